//! The interfaces through which the etcd layer uses its node. They are used as trait objects, so the layer is compiled
//! only once for both the server and the simulator.

mod budget;
mod limits;
mod storage;

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select};
use matrixkv_base::types::Instant;

pub(crate) use self::{
    budget::{MemoryBudget, attach_permit},
    limits::{Limits, SCAN_PAGE_ROWS_MAX},
};
pub use self::{
    limits::WRITE_REQUEST_BYTES_MAX,
    storage::{DiskSpacePolicy, RowPage, Scan, ScanQueueChoice, StaleRead, StalenessBound, Storage},
};
use crate::format::Error;

/// A boxed future that resolves to the result of a request.
pub type ResultFuture<'a, T, E = Error> = BoxFuture<'a, Result<T, E>>;

/// A guard that holds memory, or a slot among the in-flight requests, until it is dropped.
pub type Permit<'a> = Box<dyn Send + Sync + 'a>;

/// The services that a node provides to the etcd layer: time, tasks, memory, cluster metadata and calls to other nodes.
pub trait Host: Send + Sync + 'static {
    /// Returns the current time of the node's monotonic clock.
    fn now(&self) -> Instant;
    /// Resolves after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
    /// Runs `task` in the background until it completes or the node exits.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>);
    /// Yields to the other runnable tasks, so that the caller can process their requests in one batch.
    fn yield_now(&self) -> BoxFuture<'_, ()>;
    /// Returns a random non-zero number.
    fn random(&self) -> u64;
    /// Resolves when the node shuts down.
    fn stopped(&self) -> BoxFuture<'_, ()>;
    /// Returns whether this node has had no response from any shard for longer than an election takes.
    fn is_isolated(&self) -> bool;
    /// Returns whether the shard of `key` lacked a quorum within the last `period`, solely because of stalled disks.
    fn is_quorum_stalled(&self, key: &[u8], period: Duration) -> bool;
    /// Returns whether the node has begun to shut down. It may keep serving until [`Self::stopped`] resolves.
    fn is_stopping(&self) -> bool;
    /// Fails if a load balancer should not send requests to this node.
    fn check_readiness(&self) -> ResultFuture<'_, ()>;
    /// Reserves `bytes` from one of the pools of `memory-max`. Returns `None` if the pool is exhausted.
    fn reserve_memory(&self, pool: MemoryPoolKind, bytes: usize) -> Option<Permit<'static>>;
    /// Updates the metrics with a change in the number of watchers, and with the number of events sent.
    fn record_watch_metrics(&self, watchers: i64, events: u64);

    /// Fails until this node has registered with Prophet.
    fn require_node_registered(&self) -> Result<(), Error>;
    /// Returns a number that increases with each restore of the cluster from volume snapshots, or zero if there was
    /// none. A node may learn of a restore only by contacting a shard, so the number is reliable only after it has read
    /// a row.
    fn restore_generation(&self) -> u64;
    /// Returns how many times a recovery from quorum loss has rolled back the row `key`, as of this node's last access
    /// to its shard. Returns `None` if the shard's route is unknown.
    fn quorum_loss_recovery_count(&self, key: &[u8]) -> Option<u64>;
    /// Returns whether the key range in which the etcd layer stores its rows has been reserved for it. Until then, keys
    /// in that range belong to the clients of other protocols.
    fn is_etcd_key_range_reserved(&self) -> ResultFuture<'_, bool>;
    /// Permanently reserves the key range in which the etcd layer stores its rows. Fails if the cluster version is too
    /// old, or if the range contains keys.
    fn reserve_etcd_key_range(&self) -> ResultFuture<'_, ()>;
    /// Returns the ids of the nodes whose full disks block writes to a shard that stores etcd data, based on their last
    /// heartbeats.
    fn nodes_with_full_disk(&self) -> Vec<u64>;

    /// Returns the cluster id and this node's id.
    fn cluster_and_node_id(&self) -> (u64, u64);
    /// Returns the nodes of the cluster.
    fn nodes(&self) -> Vec<Node>;
    /// Returns the id of the node believed to lead the shard of `key`. `failures` is the number of earlier results that
    /// proved wrong. If it is not zero, the result may be the node of another replica of that shard.
    fn leader_of(&self, key: &[u8], failures: usize) -> Option<u64>;
    /// Returns whether this node leads the shard of `key`, and its replica has served a linearizable read that began at
    /// or after `time`.
    fn has_led_since(&self, key: &[u8], time: Instant) -> bool;
    /// Returns a number that changes whenever this node becomes the leader of a shard that stores etcd data. It is zero
    /// while the node leads no such shard.
    fn local_leadership_version(&self) -> u64;
    /// Extends the timeout `usual`, which suits nearby nodes, to allow for the network latency of this cluster.
    fn add_round_trip_margin(&self, usual: Duration) -> Duration;
    /// Delivers `message` to [`crate::EtcdLayer::handle_call`] on another node, at most once, and returns the response.
    fn call_node(&self, node: u64, message: Bytes, timeout: Duration) -> ResultFuture<'_, Bytes>;
}

/// A node of the cluster.
pub struct Node {
    /// The id of the node's store.
    pub id: u64,
    /// The node's name.
    pub name: String,
    /// The node's raft address, as a URL.
    pub peer_url: String,
    /// The URL at which the node serves etcd clients. Empty if it has no etcd port, and `None` if it has not announced
    /// that yet.
    pub client_url: Option<String>,
    /// The node's `auto-compaction-retention`. `None` if the node has no etcd port, or has not reported the setting in
    /// a store heartbeat.
    pub auto_compaction_retention: Option<Duration>,
}

/// One of the memory pools into which `memory-max` is divided.
#[derive(Clone, Copy)]
pub enum MemoryPoolKind {
    /// Memory for in-flight requests.
    Requests,
    /// Memory for responses that clients have not read yet.
    Responses,
    /// Memory for the responses to range reads. It comes from the pool of [`Self::Responses`], but must leave a quarter
    /// of that pool for other responses unless the pool is entirely unused.
    RangeReads,
    /// Memory for events that watchers have not read yet, and for large range responses that are streamed.
    Events,
}

impl dyn Host {
    /// Runs `work` and returns its output, or `None` if it takes longer than `timeout`.
    pub(crate) async fn with_timeout<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        match select(pin!(work), self.sleep(timeout)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}
