//! Probes are coverage marks for rare situations, declared in one line where the situation occurs. A checker can only
//! verify what a run reaches, so the simulator counts the hits of each probe, and a sweep of seeds fails if a probe is
//! never hit.
//!
//! A probe has no side effects, and no node reads it. Counts are thread-local, since the simulator runs each seed on
//! its own thread, and are only kept after [`start_counting_hits`]. In production a probe costs a single load, and its
//! condition is not evaluated.
//!
//! A probe is identified by its description and its [`Subsystem`]. No seed depends on the file or line, so moving code
//! does not change trace hashes.
//!
//! The probes for HTTP routes and Redis commands are generated from the tables and enums that dispatch requests
//! ([`probe_each`]), so a new route or command gets a probe automatically.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::Mutex,
};

#[doc(hidden)]
pub use inventory::submit;

/// Declares a probe, which is a situation that some simulator seed must reach, in a [`Subsystem`]: `probe!(Reads, "a
/// read waits")`, or with a condition, `probe!(Reads, has_timed_out, "a read waits")`.
#[macro_export]
macro_rules! declare_probe {
    ($subsystem:ident, $situation:literal) => {
        $crate::probe::probe!($subsystem, true, $situation)
    };
    ($subsystem:ident, $condition:expr, $situation:expr) => {{
        $crate::probe::submit!($crate::probe::Probe {
            description: $situation,
            subsystem: $crate::probe::Subsystem::$subsystem,
            file: file!(),
            line: line!(),
        });
        if $crate::probe::is_listening() && $condition {
            $crate::probe::record_hit($situation);
        }
    }};
}
pub use declare_probe as probe;

/// Declares one probe for each member of a list, and counts a hit for the given member if the condition holds:
/// `probe_each!(is_served, "Redis serves", name, Name::iter())`. Members are formatted with `Display`.
#[macro_export]
macro_rules! declare_probes {
    ($condition:expr, $title:literal, $member:expr, $members:expr) => {{
        $crate::probe::submit!($crate::probe::ProbeGroup {
            title: $title,
            member_names: || $members.into_iter().map(|member| member.to_string()).collect(),
            source_file: file!(),
            line: line!(),
        });
        if $crate::probe::is_listening() && $condition {
            $crate::probe::record_hit($crate::probe::intern_probe_name($title, &$member));
        }
    }};
}
pub use declare_probes as probe_each;

/// A coverage mark for a rare situation that the simulator must reach, as declared with `probe!`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Probe {
    /// The description of the situation, which also serves as the probe's name. Probes are sorted by it.
    pub description: &'static str,
    /// The subsystem that the probe belongs to.
    pub subsystem: Subsystem,
    /// The source file that declares the probe. Only used in reports.
    pub file: &'static str,
    /// The source line that declares the probe.
    pub line: u32,
}

/// A part of the system, by which coverage probes and fault injection sites are grouped. A simulator scenario lists
/// subsystems, and injects its faults when a probe in one of them is hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subsystem {
    /// Fencing, which keeps removed nodes and stale copies of data directories out of the cluster.
    Fencing,
    /// Backups, exports and restores.
    Backups,
    /// The Rust client.
    Client,
    /// A store's ready cycles, and the commits and syncs of their write batches.
    Commits,
    /// Consistent snapshots across several shards.
    ConsistentSnapshots,
    /// Corrupt or unreadable values and log entries.
    Corruption,
    /// Requests that are relayed around a broken network link.
    Relay,
    /// Full disks, and shrinking files to reclaim space.
    DiskSpace,
    /// The storage engine's WAL, flushes and data files.
    Engine,
    /// The layer that implements etcd's API.
    Etcd,
    /// Cluster bootstrap, and the replacement of Prophet members.
    Bootstrap,
    /// Adding, removing and destroying replicas.
    Membership,
    /// Handling overload: throttling requests, and moving work out of a store's event loop.
    Overload,
    /// Prophet's requests and scheduling.
    Prophet,
    /// HTTP routes and Redis commands.
    Protocols,
    /// Raft elections, replication and the log.
    Raft,
    /// Deletions of key ranges.
    RangeDeletions,
    /// Reads and scans.
    Reads,
    /// Recovery from the loss of a quorum.
    Recovery,
    /// Quarantining corrupt data files, and replicating the data back onto the emptied node.
    QuarantineRecovery,
    /// Client sessions, and the deduplication of retried writes.
    Retries,
    /// Routing a request to the shard's leader.
    Routing,
    /// Raft snapshots.
    Snapshots,
    /// Splits and merges of shards.
    SplitsAndMerges,
    /// Transaction locks and commits.
    Transactions,
    /// Keys that expire.
    Ttls,
    /// Cluster versions and rolling upgrades.
    Upgrades,
    /// Users and their permissions.
    Users,
    /// Watches of ordinary keys, as opposed to those of the etcd layer.
    Watches,
    /// Applying client writes to a shard's state machine.
    Writes,
}

inventory::collect!(Probe);

/// The coverage probes that one [`probe_each`] declares, for example one for each Redis command.
#[doc(hidden)]
pub struct ProbeGroup {
    pub source_file: &'static str,
    pub line: u32,
    pub title: &'static str,
    pub member_names: fn() -> Vec<String>,
}

inventory::collect!(ProbeGroup);

impl ProbeGroup {
    fn probes(&self) -> impl Iterator<Item = Probe> {
        let ProbeGroup { source_file: file, line, title, member_names } = *self;
        member_names().into_iter().map(move |member| Probe {
            description: intern_probe_name(title, &member),
            subsystem: Subsystem::Protocols,
            file,
            line,
        })
    }
}

/// Returns the probe name for one member of a probe group. Names are interned, and never freed.
#[cold]
#[doc(hidden)]
pub fn intern_probe_name(title: &str, member: &dyn Display) -> &'static str {
    static INTERNED_NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let name = format!("{title} {member}");
    let mut names = INTERNED_NAMES.lock().expect("lock poisoned");
    if let Some(known) = names.get(name.as_str()) {
        return known;
    }
    let name: &str = name.leak();
    names.insert(name);
    name
}

/// The number of hits of each probe, by name.
pub type ProbeHitCounts = BTreeMap<&'static str, u64>;

thread_local! {
    static IS_LISTENING: Cell<bool> = const { Cell::new(false) };
    static PROBE_HIT_LISTENER: Cell<fn(&'static str)> = const { Cell::new(|_| {}) };
    static PROBE_HIT_COUNTS: RefCell<ProbeHitCounts> = const { RefCell::new(BTreeMap::new()) };
}

/// Returns all probes in this build, whether hit or not, sorted by name.
pub fn all_probes() -> Vec<Probe> {
    let mut probes: Vec<_> = inventory::iter::<Probe>.into_iter().copied().collect();
    probes.extend(route_and_command_probes());
    probes.sort();
    probes
}

/// Returns the probes that represent an HTTP route or a Redis command.
pub fn route_and_command_probes() -> Vec<Probe> {
    inventory::iter::<ProbeGroup>.into_iter().flat_map(ProbeGroup::probes).collect()
}

/// Starts counting the probes that this thread hits.
pub fn start_counting_hits() {
    IS_LISTENING.set(true);
}

/// Sets a `listener` that is called with the name of each probe hit that this thread counts. The listener must not call
/// code that contains probes.
#[doc(hidden)]
pub fn set_listener(listener: fn(&'static str)) {
    PROBE_HIT_LISTENER.set(listener);
}

/// Runs `work` without counting its probe hits. A checker that calls server code must not add to the seed's coverage.
pub fn without_counting_probes<T>(work: impl FnOnce() -> T) -> T {
    let was_listening = IS_LISTENING.replace(false);
    let result = work();
    IS_LISTENING.set(was_listening);
    result
}

/// Returns and resets this thread's hit counts.
pub fn take_hit_counts() -> ProbeHitCounts {
    PROBE_HIT_COUNTS.take()
}

#[inline]
#[doc(hidden)]
pub fn is_listening() -> bool {
    IS_LISTENING.get()
}

/// Counts a hit of the probe named `situation`, and notifies the listener.
#[cold]
#[doc(hidden)]
pub fn record_hit(situation: &'static str) {
    PROBE_HIT_COUNTS.with_borrow_mut(|counts| *counts.entry(situation).or_default() += 1);
    PROBE_HIT_LISTENER.get()(situation);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_counts_only_while_its_thread_listens_and_its_condition_holds() {
        let pass = |number: u32| probe!(Reads, number > 1, "a test passes a probe");
        pass(2);
        start_counting_hits();
        [1, 2, 3].into_iter().for_each(pass);
        assert_eq!(take_hit_counts(), ProbeHitCounts::from([("a test passes a probe", 2)]));
        assert_eq!(take_hit_counts(), ProbeHitCounts::new());
    }

    #[test]
    fn each_member_of_a_probe_group_is_counted_separately() {
        start_counting_hits();
        for number in [1, 2, 2] {
            probe_each!(number > 1, "a test passes number", number, 1..=2);
        }
        assert_eq!(take_hit_counts(), ProbeHitCounts::from([("a test passes number 2", 2)]));
        assert!(all_probes().iter().any(|probe| probe.description == "a test passes number 1"));
    }
}
