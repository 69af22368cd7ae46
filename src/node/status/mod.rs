//! The state of this node. Its tasks report their observations here. Ports, health probes and `ctl status` all read the
//! single [`NodeState`] that is derived from them, so they cannot disagree.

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

use matrixkv_base::{mutex::lock, types::Instant};
use matrixkv_core::{
    health::MULTIPLE_CLUSTERS_HELP,
    restore::{NodeRestoreState, RestorePlanWaiter},
};
use tokio::sync::Notify;

pub(crate) use self::{last_tick::LastTick, rejoin::RejoinStatus};
use self::{rejoin::RejoinTracker, upgrade::UpgradeHold};

/// The problem that is reported for a node in [`NodeState::Isolated`].
pub(crate) const ISOLATED_NODE_PROBLEM: &str = "no shard can be read through this node";

/// The overall state of a node. If several variants apply, the first one wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node received SIGTERM. It keeps serving for `shutdown-delay`, so that load balancers can notice.
    Stopping,
    /// The cluster is new and not yet replicated, so the node rejects writes with the given reason.
    Starting(String),
    /// No shard has responded to the node for longer than an election takes.
    Isolated,
    /// Only the disk's reserve is left. The node still serves reads, and forwards writes to leaders that have space.
    DiskFull,
    /// The node serves all requests.
    Serving,
}

/// The result of one readiness check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadinessCheck {
    /// The name of the check, such as `shards` or `replication`.
    pub name: &'static str,
    /// Whether this check must pass for the node to report itself as ready.
    pub is_required: bool,
    /// The problem that the check found, or `None` if it passed.
    pub problem: Option<String>,
}

impl ReadinessCheck {
    /// Returns whether this check makes the node not ready.
    pub fn blocks_readiness(&self) -> bool {
        self.is_required && self.problem.is_some()
    }
}

/// Describes the hosts in the `peers` setting that belong to other clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeersInOtherClusters {
    /// A message that lists the hosts in the `peers` setting that belong to other clusters.
    pub description: String,
    /// Whether most of the hosts in the `peers` setting belong to other clusters. If so, it may be this node that has
    /// joined the wrong cluster.
    pub contain_most_configured_peers: bool,
}

/// Everything that a node knows about its own state.
#[derive(Default)]
pub struct NodeStatus {
    is_stopping: AtomicBool,
    /// Whether the node is still starting and rejects writes, in which case `why_writes_refused` holds the reason.
    /// Every write checks this flag instead of that field, to avoid locking its mutex.
    is_starting: AtomicBool,
    why_writes_refused: Mutex<Option<String>>,
    /// The node's start time, set only if the node rejects reads as well as writes during startup; see
    /// [`Self::extend_write_refusal_to_reads`]. A node does so if its data directory is new, other machines can reach
    /// it, and it has an explicit Prophet role instead of a `peers` list. It may then have bootstrapped a second
    /// cluster, and would report every key as missing.
    refuses_reads_since: OnceLock<Instant>,
    is_isolated: AtomicBool,
    /// Wakes the ports when `is_isolated` changes.
    isolation_changed: Notify,
    /// Notified when this node learns that some node of the cluster serves the etcd API.
    etcd_api_discovered: Notify,
    /// The number of listening ports that this node has closed because of an outage, and has not reopened yet.
    ports_closed_by_outage: AtomicUsize,
    /// Whether a shard has responded to this node since the last check for an outage.
    has_recent_shard_response: AtomicBool,
    /// Whether a request has failed since the last check for an outage.
    has_recent_request_failure: AtomicBool,
    is_disk_full: AtomicBool,
    peers_in_other_clusters: Mutex<Option<PeersInOtherClusters>>,
    /// The reason why the node has not joined its cluster yet. `None` if nothing more specific is known than that its
    /// data directory is new.
    why_not_joined: Mutex<Option<Arc<str>>>,
    /// Warnings about likely mistakes in how the node was started, by topic.
    startup_warnings: Mutex<BTreeMap<&'static str, String>>,
    restore_state: Mutex<NodeRestoreState>,
    pub(crate) rejoin: RejoinTracker,
    /// Whether this node keeps the cluster at its old version, so that an upgrade can still be rolled back.
    pub upgrade_hold: UpgradeHold,
    pub(crate) last_store_tick: LastTick,
}

impl NodeStatus {
    /// Returns the most severe state that currently applies.
    pub fn state(&self) -> NodeState {
        if self.is_stopping() {
            NodeState::Stopping
        } else if let Some(reason) = self.why_writes_refused() {
            NodeState::Starting(reason)
        } else if self.is_isolated() || self.ports_closed_by_outage.load(Relaxed) > 0 {
            // Report the node as isolated until all ports that closed during an outage have reopened. A client that
            // waits for the node to become ready expects to be able to connect.
            NodeState::Isolated
        } else if self.is_disk_full.load(Relaxed) {
            NodeState::DiskFull
        } else {
            NodeState::Serving
        }
    }

    /// Returns the `/ready` check that reports the node's state as a problem, or `None` if the state allows serving.
    pub fn failed_check(&self) -> Option<ReadinessCheck> {
        let (name, problem) = match self.state() {
            NodeState::Stopping => ("shutdown", "this node is shutting down".into()),
            // Report the problem, but keep this node ready. It is waiting for other nodes, and those may be started
            // only once it is ready, as with `depends_on` in a Compose file.
            NodeState::Starting(reason) if self.refuses_reads_since.get().is_some() => {
                return Some(ReadinessCheck { name: "replication", is_required: false, problem: Some(reason) });
            }
            NodeState::Starting(reason) => ("replication", reason),
            NodeState::Isolated => ("shards", ISOLATED_NODE_PROBLEM.into()),
            NodeState::DiskFull | NodeState::Serving => return None,
        };
        Some(ReadinessCheck { name, is_required: true, problem: Some(problem) })
    }

    /// Locks and returns this node's state in a restore from volume snapshots.
    pub fn lock_restore_state(&self) -> MutexGuard<'_, NodeRestoreState> {
        lock(&self.restore_state)
    }

    /// Returns why the node is waiting for a restore, if it is. A waiting node runs neither its store nor Prophet.
    pub fn why_waiting_for_restore(&self) -> Option<String> {
        self.lock_restore_state().plan_waiter.as_ref().map(RestorePlanWaiter::wait_reason)
    }

    pub(crate) fn begin_shutdown(&self) {
        self.is_stopping.store(true, Relaxed);
    }

    /// Returns whether the node has begun to shut down.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Relaxed)
    }

    /// Makes this node reject writes, because the cluster is still forming and does not have enough replicas yet.
    /// `shortfall` describes what is missing, for the error message.
    pub fn refuse_writes(&self, shortfall: &str) {
        *lock(&self.why_writes_refused) =
            Some(format!("the cluster takes writes once it is replicated, and {shortfall}"));
        self.is_starting.store(true, Relaxed);
    }

    /// Makes [`Self::refuse_writes`] apply to reads too. A node without a peer list may have bootstrapped a second
    /// cluster after losing its data directory, and would then report every key as missing.
    pub fn extend_write_refusal_to_reads(&self, start: Instant) {
        self.refuses_reads_since.get_or_init(|| start);
    }

    /// Returns the time at which the node started, if it is still starting up and rejects reads as well as writes.
    /// Otherwise returns `None`.
    #[inline]
    pub fn refusing_reads_since(&self) -> Option<Instant> {
        if self.is_starting.load(Relaxed) { self.refuses_reads_since.get().copied() } else { None }
    }

    /// Starts accepting writes.
    pub fn accept_writes(&self) {
        *lock(&self.why_writes_refused) = None;
        self.is_starting.store(false, Relaxed);
    }

    /// Returns why writes are rejected, or `None` if they are accepted.
    #[inline]
    pub fn why_writes_refused(&self) -> Option<String> {
        if self.is_starting.load(Relaxed) { lock(&self.why_writes_refused).clone() } else { None }
    }

    pub(crate) fn set_isolated(&self, is_isolated: bool) {
        self.is_isolated.store(is_isolated, Relaxed);
        self.isolation_changed.notify_waiters();
    }

    /// Waits until the node is isolated if `wanted` is true, or until it is no longer isolated otherwise.
    pub async fn wait_for_isolation_state(&self, wanted: bool) {
        loop {
            // Register for the notification before checking the flag, so that no change is missed.
            let changed = self.isolation_changed.notified();
            if self.is_isolated() == wanted {
                return;
            }
            changed.await;
        }
    }

    /// Records that some node of the cluster serves etcd's API.
    pub fn record_etcd_api_discovered(&self) {
        self.etcd_api_discovered.notify_one();
    }

    /// Waits until [`Self::record_etcd_api_discovered`] has been called. Wakes only one waiter.
    pub async fn until_etcd_api_discovered(&self) {
        self.etcd_api_discovered.notified().await;
    }

    /// Records that one of the node's ports is closed because of an outage, until the returned guard is dropped. It
    /// does not close the port itself.
    pub fn mark_port_closed_by_outage(&self) -> impl Drop {
        self.ports_closed_by_outage.fetch_add(1, Relaxed);
        std::mem::DropGuard::new(&self.ports_closed_by_outage, |closed_ports| {
            closed_ports.fetch_sub(1, Relaxed);
        })
    }

    /// Records that a shard has responded to a request.
    #[inline]
    pub fn record_shard_response(&self) {
        // Write the flag only if it is unset: every request gets here, and writing it each time would bounce the cache
        // line between cores.
        if !self.has_recent_shard_response.load(Relaxed) {
            self.has_recent_shard_response.store(true, Relaxed);
        }
    }

    /// Records that a valid request failed, or that its client gave up waiting.
    pub fn record_request_failure(&self) {
        self.has_recent_request_failure.store(true, Relaxed);
    }

    /// Returns whether any shard has responded to a request from this node since the previous call of this method.
    pub fn take_has_recent_shard_response(&self) -> bool {
        self.has_recent_shard_response.swap(false, Relaxed)
    }

    /// Returns whether a request has failed since the last call, and resets the flag.
    pub fn take_has_recent_request_failure(&self) -> bool {
        self.has_recent_request_failure.swap(false, Relaxed)
    }

    pub(crate) fn set_disk_full(&self, is_full: bool) {
        self.is_disk_full.store(is_full, Relaxed);
    }

    /// Returns whether the node is in the state [`NodeState::Isolated`].
    pub fn is_isolated(&self) -> bool {
        self.is_isolated.load(Relaxed)
    }

    pub(crate) fn set_peers_in_other_clusters(&self, others: Option<PeersInOtherClusters>) {
        *lock(&self.peers_in_other_clusters) = others;
    }

    pub(crate) fn peers_in_other_clusters(&self) -> Option<PeersInOtherClusters> {
        lock(&self.peers_in_other_clusters).clone()
    }

    /// Returns a failing `/ready` check if some hosts in the `peers` setting belong to other clusters. Clients that
    /// reach all these hosts through one service address would get inconsistent responses.
    pub fn check_peers(&self) -> Option<ReadinessCheck> {
        let PeersInOtherClusters { description, contain_most_configured_peers: are_majority } =
            self.peers_in_other_clusters()?;
        Some(ReadinessCheck {
            name: "peers",
            is_required: are_majority,
            problem: Some(format!("{description}; {MULTIPLE_CLUSTERS_HELP}")),
        })
    }

    /// Sets the reason that clients are given while the node has not joined its cluster.
    pub fn set_why_not_joined(&self, reason: &str) {
        *lock(&self.why_not_joined) = Some(reason.into());
    }

    /// Returns why the node has not joined its cluster yet, followed by any startup warnings.
    pub fn why_not_joined(&self) -> Arc<str> {
        let reason = lock(&self.why_not_joined).clone();
        let reason = reason.unwrap_or_else(|| "its folder is new, and it waits for a majority of Prophet".into());
        match self.startup_warnings() {
            Some(warnings) => format!("{reason}; {warnings}").into(),
            None => reason,
        }
    }

    /// Sets or clears the warning about a likely startup mistake for `topic`. Returns whether it changed.
    pub fn set_startup_warning(&self, topic: &'static str, warning: Option<&str>) -> bool {
        let mut warnings = lock(&self.startup_warnings);
        let before = match warning {
            Some(warning) => warnings.insert(topic, warning.to_owned()),
            None => warnings.remove(topic),
        };
        before.as_deref() != warning
    }

    /// Returns all startup warnings in one message. Each includes its remedy.
    pub fn startup_warnings(&self) -> Option<String> {
        let warnings: Vec<_> = lock(&self.startup_warnings).values().cloned().collect();
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }
}
