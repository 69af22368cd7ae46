//! Probes: rare situations, declared in one line where they occur. A check can only judge what a run reaches, so the
//! simulator counts how often each probe was reached, and a sweep fails over one that never was.
//!
//! A probe changes nothing and no node reads it. Counts are kept for one thread, since the simulator runs each seed on
//! a thread of its own, and only after [`listen`]: in a server a probe costs one load, and its condition is not
//! evaluated.
//!
//! A probe is known by its situation and its [`Area`]. No seed depends on the file or the line, so code can move while
//! the trace hashes stay.
//!
//! Routes and commands are declared by the tables and enums that requests are dispatched on ([`probe_each`]), so a new
//! one is a probe from its first day.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::Mutex,
};

#[doc(hidden)]
pub use inventory::submit;

/// Declares a situation that seeds must reach, in an [`Area`]: `probe!(Reads, "a read waits")`, or with a condition,
/// `probe!(Reads, is_late, "a read waits")`.
#[macro_export]
macro_rules! declare_probe {
    ($area:ident, $situation:literal) => {
        $crate::probe::probe!($area, true, $situation)
    };
    ($area:ident, $condition:expr, $situation:expr) => {{
        $crate::probe::submit!($crate::probe::Probe {
            situation: $situation,
            area: $crate::probe::Area::$area,
            file: file!(),
            line: line!(),
        });
        if $crate::probe::is_listening() && $condition {
            $crate::probe::reach($situation);
        }
    }};
}
pub use declare_probe as probe;

/// Declares a situation for each member of a list, and counts that of one member if the condition holds:
/// `probe_each!(is_served, "Redis serves", name, Name::iter())`. Members are written with `Display`.
#[macro_export]
macro_rules! declare_probes {
    ($condition:expr, $title:literal, $member:expr, $members:expr) => {{
        $crate::probe::submit!($crate::probe::Family {
            title: $title,
            members: || $members.into_iter().map(|member| member.to_string()).collect(),
            file: file!(),
            line: line!(),
        });
        if $crate::probe::is_listening() && $condition {
            $crate::probe::reach($crate::probe::situation_of($title, &$member));
        }
    }};
}
pub use declare_probes as probe_each;

/// A declared situation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Probe {
    /// The situation in words, which are its name too. Probes are sorted by it.
    pub situation: &'static str,
    /// The part of the product that it belongs to.
    pub area: Area,
    /// The file that declares it, for reports only.
    pub file: &'static str,
    /// The line in that file.
    pub line: u32,
}

/// A part of the product. A family of seeds names the areas at whose probes it aims its faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Area {
    /// Which nodes and data folders a cluster takes.
    Admission,
    /// Backups, exports and restores.
    Backups,
    /// The Rust client.
    Client,
    /// The turns and syncs of a store.
    Commits,
    /// Consistent snapshots of several shards.
    Cuts,
    /// Values and entries that cannot be read.
    Damage,
    /// Requests that go around a broken link.
    Detours,
    /// Full disks, and files that shrink.
    DiskSpace,
    /// The journal, the flushes and the files of the storage engine.
    Engine,
    /// The layer for etcd's API.
    Etcd,
    /// How a cluster forms, and who succeeds a member of Prophet.
    Founding,
    /// Replicas that are added, removed and destroyed.
    Membership,
    /// Throttling, and work that is taken off the driver.
    Overload,
    /// Prophet's requests and scheduling.
    Prophet,
    /// The routes of HTTP and the commands of Redis.
    Protocols,
    /// Elections, replication and the log.
    Raft,
    /// Deletions of key ranges.
    RangeDeletions,
    /// Reads and scans.
    Reads,
    /// Recovery from a lost majority.
    Recovery,
    /// Damaged files that a node sets aside and replaces.
    Refills,
    /// Client sessions, and writes that arrive twice.
    Retries,
    /// A request's way to its leader.
    Routing,
    /// Raft snapshots.
    Snapshots,
    /// Splits and merges of shards.
    SplitsAndMerges,
    /// Locks and commits.
    Transactions,
    /// Keys that expire.
    Ttls,
    /// Cluster versions and rolling upgrades.
    Upgrades,
    /// Users and their rights.
    Users,
    /// Watches of plain keys.
    Watches,
    /// How a shard applies a write.
    Writes,
}

inventory::collect!(Probe);

/// The situations of one [`probe_each`].
#[doc(hidden)]
pub struct Family {
    pub file: &'static str,
    pub line: u32,
    pub title: &'static str,
    pub members: fn() -> Vec<String>,
}

inventory::collect!(Family);

impl Family {
    fn probes(&self) -> impl Iterator<Item = Probe> {
        let Family { file, line, title, members } = *self;
        let area = Area::Protocols;
        members().into_iter().map(move |member| Probe { situation: situation_of(title, &member), area, file, line })
    }
}

/// The name of a member's situation. Each name is allocated once and kept for ever.
#[cold]
#[doc(hidden)]
pub fn situation_of(title: &str, member: &dyn Display) -> &'static str {
    static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let name = format!("{title} {member}");
    let mut names = NAMES.lock().expect("no holder panics");
    if let Some(known) = names.get(name.as_str()) {
        return known;
    }
    let name: &str = name.leak();
    names.insert(name);
    name
}

/// How often each situation was reached.
pub type Counts = BTreeMap<&'static str, u64>;

thread_local! {
    static IS_LISTENING: Cell<bool> = const { Cell::new(false) };
    static LISTENER: Cell<fn(&'static str)> = const { Cell::new(|_| {}) };
    static COUNTS: RefCell<Counts> = const { RefCell::new(BTreeMap::new()) };
}

/// All probes of this build, reached or not, in the order of their names.
pub fn declared() -> Vec<Probe> {
    let mut probes: Vec<_> = inventory::iter::<Probe>.into_iter().copied().collect();
    probes.extend(requests());
    probes.sort();
    probes
}

/// The probes that stand for a route or a command.
pub fn requests() -> Vec<Probe> {
    inventory::iter::<Family>.into_iter().flat_map(Family::probes).collect()
}

/// Counts the probes that this thread reaches from now on.
pub fn listen() {
    IS_LISTENING.set(true);
}

/// Calls `listener` with each situation that this thread counts from now on. It must not call the code that has probes.
#[doc(hidden)]
pub fn report_to(listener: fn(&'static str)) {
    LISTENER.set(listener);
}

/// Does `work` without counting its probes: a check that runs the product's code reaches nothing for the seed.
pub fn muted<T>(work: impl FnOnce() -> T) -> T {
    let was_listening = IS_LISTENING.replace(false);
    let result = work();
    IS_LISTENING.set(was_listening);
    result
}

/// Takes out what this thread has reached since the last call.
pub fn take() -> Counts {
    COUNTS.take()
}

#[inline]
#[doc(hidden)]
pub fn is_listening() -> bool {
    IS_LISTENING.get()
}

#[cold]
#[doc(hidden)]
pub fn reach(situation: &'static str) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(situation).or_default() += 1);
    LISTENER.get()(situation);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_counts_only_while_its_thread_listens_and_its_condition_holds() {
        let pass = |number: u32| probe!(Reads, number > 1, "a test passes a probe");
        pass(2);
        listen();
        [1, 2, 3].into_iter().for_each(pass);
        assert_eq!(take(), Counts::from([("a test passes a probe", 2)]));
        assert_eq!(take(), Counts::new());
    }

    #[test]
    fn each_member_of_a_family_is_declared_and_counted_on_its_own() {
        listen();
        for number in [1, 2, 2] {
            probe_each!(number > 1, "a test passes number", number, 1..=2);
        }
        assert_eq!(take(), Counts::from([("a test passes number 2", 2)]));
        assert!(declared().iter().any(|probe| probe.situation == "a test passes number 1"));
    }
}
