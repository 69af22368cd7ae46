//! The state of this node. Its tasks report facts here, and ports, probes and `ctl status` read the one [`State`] that
//! follows from them, so they cannot disagree.

mod last_tick;
mod rejoin;
mod upgrade;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

use tokio::sync::Notify;

pub(crate) use self::{last_tick::LastTick, rejoin::Rejoined};
use self::{rejoin::Rejoin, upgrade::Upgrade};
use crate::{
    health::JOIN_CLUSTERS,
    mutex::lock,
    restore::{Restore, Wait},
    types::Instant,
};

/// The trouble of a node that is [`State::CutOff`].
pub(crate) const NO_SERVICE: &str = "no shard can be read through this node";

/// The state of a node. Where several apply, it is the first of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// It got SIGTERM. It serves until `shutdown-delay` is over, so that load balancers can notice.
    Stopping,
    /// Its cluster is new and not yet replicated, so it refuses writes, for this reason.
    Starting(String),
    /// No shard has answered it for longer than an election takes.
    CutOff,
    /// Only the reserve of its disk is left. It still reads, and passes writes on to leaders with space.
    DiskFull,
    Serving,
}

/// One thing that was looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// The subject.
    pub name: &'static str,
    /// Whether the node is not ready without it.
    pub is_needed: bool,
    /// The problem, if there is one.
    pub trouble: Option<String>,
}

impl Check {
    /// Whether the node is not ready because of it.
    pub(crate) fn fails(&self) -> bool {
        self.is_needed && self.trouble.is_some()
    }
}

/// The hosts among `peers` that belong to other clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OtherClusters {
    /// A sentence that names them.
    pub what: String,
    /// Whether they are most of the list. Then this node may be the stray one.
    pub are_most: bool,
}

/// All that a node knows of its own state.
#[derive(Default)]
pub(crate) struct NodeStatus {
    is_stopping: AtomicBool,
    /// Whether `why_no_writes` has a reason. Each write looks at this, and takes no lock.
    is_starting: AtomicBool,
    why_no_writes: Mutex<Option<String>>,
    /// The start of a node with a role file and a new data directory. It refuses reads as long as it refuses writes.
    start_with_role: OnceLock<Instant>,
    is_cut_off: AtomicBool,
    /// Wakes the ports when `is_cut_off` changes.
    contact_changed: Notify,
    /// Notified when a node of the cluster is heard to serve the API of etcd.
    etcd_is_served: Notify,
    /// Ports that have closed for an outage, and are not open again.
    closed_ports: AtomicUsize,
    /// Whether a shard has answered this node, and whether a request has failed, since the last look for an outage.
    has_served: AtomicBool,
    has_failed: AtomicBool,
    is_disk_full: AtomicBool,
    other_clusters: Mutex<Option<OtherClusters>>,
    /// The reason why it has not joined its cluster yet, if there is a more exact one than a new folder.
    why_not_joined: Mutex<Option<Arc<str>>>,
    /// The likely mistakes of its start, by topic.
    doubts: Mutex<BTreeMap<&'static str, String>>,
    restore: Mutex<Restore>,
    pub rejoin: Rejoin,
    pub upgrade: Upgrade,
    pub store_tick: LastTick,
}

impl NodeStatus {
    pub fn state(&self) -> State {
        if self.is_stopping() {
            State::Stopping
        } else if let Some(why) = self.why_no_writes() {
            State::Starting(why)
        } else if self.is_cut_off() || self.closed_ports.load(Relaxed) > 0 {
            // A client that waits for a ready node must find all its ports open.
            State::CutOff
        } else if self.is_disk_full.load(Relaxed) {
            State::DiskFull
        } else {
            State::Serving
        }
    }

    /// The check of `/ready` that has trouble because of the state, if one has.
    pub fn failed_check(&self) -> Option<Check> {
        let (name, trouble) = match self.state() {
            State::Stopping => ("shutdown", "this node is shutting down".into()),
            // The nodes that it waits for may start only once it is ready, as with `depends_on` in a Compose file.
            State::Starting(why) if self.start_with_role.get().is_some() => {
                return Some(Check { name: "replication", is_needed: false, trouble: Some(why) });
            }
            State::Starting(why) => ("replication", why),
            State::CutOff => ("shards", NO_SERVICE.into()),
            State::DiskFull | State::Serving => return None,
        };
        Some(Check { name, is_needed: true, trouble: Some(trouble) })
    }

    /// This node's part in restores from snapshots.
    pub fn restore(&self) -> MutexGuard<'_, Restore> {
        lock(&self.restore)
    }

    /// The reason why the node waits for a restore, if it does. It runs neither its store nor Prophet then.
    pub fn why_restore_waits(&self) -> Option<String> {
        self.restore().wait.as_ref().map(Wait::why)
    }

    pub fn begin_shutdown(&self) {
        self.is_stopping.store(true, Relaxed);
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Relaxed)
    }

    /// Writes are refused, since the new cluster lacks this.
    pub fn refuse_writes(&self, lack: &str) {
        *lock(&self.why_no_writes) = Some(format!("the cluster takes writes once it is replicated, and {lack}"));
        self.is_starting.store(true, Relaxed);
    }

    /// Makes [`Self::refuse_writes`] cover reads too. A node without a list of peers may have founded a second cluster
    /// after it has lost its data directory, and would then call every key missing.
    pub fn refuse_reads_too(&self, start: Instant) {
        self.start_with_role.get_or_init(|| start);
    }

    /// The time at which this node has started, if it refuses reads too at present.
    #[inline]
    pub fn serves_no_key_since(&self) -> Option<Instant> {
        if self.is_starting.load(Relaxed) { self.start_with_role.get().copied() } else { None }
    }

    /// Writes pass from now on.
    pub fn take_writes(&self) {
        *lock(&self.why_no_writes) = None;
        self.is_starting.store(false, Relaxed);
    }

    /// The reason why writes are refused, if they are.
    #[inline]
    pub fn why_no_writes(&self) -> Option<String> {
        if self.is_starting.load(Relaxed) { lock(&self.why_no_writes).clone() } else { None }
    }

    pub fn set_cut_off(&self, is_cut_off: bool) {
        self.is_cut_off.store(is_cut_off, Relaxed);
        self.contact_changed.notify_waiters();
    }

    /// Resolves when the node is cut off, or with `false` when it is not.
    pub async fn until_cut_off(&self, wanted: bool) {
        loop {
            // It is made before the look, so that no change passes unnoticed.
            let changed = self.contact_changed.notified();
            if self.is_cut_off() == wanted {
                return;
            }
            changed.await;
        }
    }

    pub fn note_etcd_is_served(&self) {
        self.etcd_is_served.notify_one();
    }

    /// Resolves after that note, for one caller.
    pub async fn until_etcd_is_served(&self) {
        self.etcd_is_served.notified().await;
    }

    /// Counts a port as closed, until the result is dropped.
    pub fn close_port(&self) -> impl Drop {
        struct Closed<'a>(&'a AtomicUsize);

        impl Drop for Closed<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Relaxed);
            }
        }

        self.closed_ports.fetch_add(1, Relaxed);
        Closed(&self.closed_ports)
    }

    /// A shard has answered a request.
    #[inline]
    pub fn note_success(&self) {
        // All requests come here, and a store by each would make the cores take turns at this cache line.
        if !self.has_served.load(Relaxed) {
            self.has_served.store(true, Relaxed);
        }
    }

    /// A valid request has failed, or its client has given up.
    pub fn note_failure(&self) {
        self.has_failed.store(true, Relaxed);
    }

    /// Whether a shard has answered since the last call.
    pub fn take_success(&self) -> bool {
        self.has_served.swap(false, Relaxed)
    }

    /// Whether a request has failed since the last call.
    pub fn take_failure(&self) -> bool {
        self.has_failed.swap(false, Relaxed)
    }

    pub fn set_disk_full(&self, is_full: bool) {
        self.is_disk_full.store(is_full, Relaxed);
    }

    pub fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Relaxed)
    }

    pub fn set_other_clusters(&self, others: Option<OtherClusters>) {
        *lock(&self.other_clusters) = others;
    }

    pub fn other_clusters(&self) -> Option<OtherClusters> {
        lock(&self.other_clusters).clone()
    }

    /// The check of `/ready` that fails beside other clusters. Clients of one service would get different answers.
    pub fn check_peers(&self) -> Option<Check> {
        let OtherClusters { what, are_most } = self.other_clusters()?;
        Some(Check { name: "peers", is_needed: are_most, trouble: Some(format!("{what}; {JOIN_CLUSTERS}")) })
    }

    /// Clients get this reason while the node has not joined its cluster.
    pub fn explain_wait(&self, why: &str) {
        *lock(&self.why_not_joined) = Some(why.into());
    }

    /// That reason, with the doubts.
    pub fn why_not_joined(&self) -> Arc<str> {
        let why = lock(&self.why_not_joined).clone();
        let why = why.unwrap_or_else(|| "its folder is new, and it waits for a majority of Prophet".into());
        match self.doubts() {
            Some(doubts) => format!("{why}; {doubts}").into(),
            None => why,
        }
    }

    /// Records or withdraws a likely mistake of the node's start. Returns whether that is news.
    pub fn doubt(&self, topic: &'static str, doubt: Option<&str>) -> bool {
        let mut doubts = lock(&self.doubts);
        let before = match doubt {
            Some(doubt) => doubts.insert(topic, doubt.to_owned()),
            None => doubts.remove(topic),
        };
        before.as_deref() != doubt
    }

    /// All such mistakes, each with its remedy.
    pub fn doubts(&self) -> Option<String> {
        let doubts: Vec<_> = lock(&self.doubts).values().cloned().collect();
        (!doubts.is_empty()).then(|| doubts.join("; "))
    }
}
