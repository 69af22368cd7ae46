//! All that the layer needs of a node. The traits are objects, so the layer is compiled once for all worlds.

mod budget;
mod limits;
mod storage;

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select};
use matrixkv_base::types::Instant;

use crate::format::Error;

pub(crate) use self::{
    budget::{Budget, holding},
    limits::{Limits, PAGE_ROWS},
};
pub use self::{
    limits::REQUEST_BYTES,
    storage::{Queue, Recency, Recent, RowPage, Scan, Space, Storage},
};

/// The outcome of a request.
pub type Pending<'a, T, E = Error> = BoxFuture<'a, Result<T, E>>;

/// Memory or a place among the requests in flight, until it is dropped.
pub type Permit<'a> = Box<dyn Send + Sync + 'a>;

/// A node.
pub trait Host: Send + Sync + 'static {
    /// Its monotonic clock.
    fn now(&self) -> Instant;
    /// Resolves after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
    /// Runs `task` until it ends or the node dies.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>);
    /// Lets the tasks run that are ready, so that the caller finds their requests at once.
    fn let_others_run(&self) -> BoxFuture<'_, ()>;
    /// A random number other than zero.
    fn random(&self) -> u64;
    /// Resolves when the node shuts down.
    fn stopped(&self) -> BoxFuture<'_, ()>;
    /// Whether no shard has answered this node for longer than an election takes.
    fn is_cut_off(&self) -> bool;
    /// Whether the shard of `key` has lacked its majority within the last `period`, and only because disks stood still.
    fn has_waited_for_disks(&self, key: &[u8], period: Duration) -> bool;
    /// Whether the node has begun to shut down. It may still serve until [`Self::stopped`].
    fn is_stopping(&self) -> bool;
    /// Fails if a load balancer should send no requests to this node.
    fn readiness(&self) -> Pending<'_, ()>;
    /// Takes bytes of `memory-max`, if the pool has them.
    fn memory(&self, pool: Pool, bytes: usize) -> Option<Permit<'static>>;
    /// Reports to the metrics that watchers have come or gone, and that events were sent.
    fn count_watches(&self, watchers: i64, events: u64);

    /// Fails until this node has registered with Prophet.
    fn demand_registered(&self) -> Result<(), Error>;
    /// A number that is higher after each restore of the cluster from snapshots, or zero. It is final once this node has
    /// read a row.
    fn restored(&self) -> u64;
    /// How often a recovery from a lost majority has taken the row `key` back, as of this node's last access to its shard.
    fn recoveries(&self, key: &[u8]) -> Option<u64>;
    /// Whether the range of the layer is reserved. Until it is, its keys are those of other clients.
    fn is_reserved(&self) -> Pending<'_, bool>;
    /// Reserves that range for good, if the cluster has the version and no key lies in the range.
    fn reserve(&self) -> Pending<'_, ()>;
    /// The ids of the nodes whose full disks keep a shard of the layer from taking writes, by their last heartbeats.
    fn full_nodes(&self) -> Vec<u64>;

    /// The ids of the cluster and of this node.
    fn identity(&self) -> (u64, u64);
    /// The nodes of the cluster.
    fn nodes(&self) -> Vec<Node>;
    /// The id of the node that leads the shard of `key`, as far as this node knows. After `failures` wrong guesses it
    /// may name another replica.
    fn leader_of(&self, key: &[u8], failures: usize) -> Option<u64>;
    /// Whether this node leads the shard of `key`, and its own replica has served a linearizable read that began at `time`
    /// or later.
    fn has_led_since(&self, key: &[u8], time: Instant) -> bool;
    /// A number that changes when this node gets the leadership of a shard of the layer. It is zero while it has none.
    fn leaderships(&self) -> u64;
    /// The time to wait for an answer that takes up to `usual` between near nodes.
    fn patience(&self, usual: Duration) -> Duration;
    /// Passes `message` to [`crate::Layer::answer`] on another node, at most once. Only a node whose
    /// [`Self::demand_version`] has succeeded, or that was called itself, knows that all others understand it.
    fn call(&self, node: u64, message: Bytes, timeout: Duration) -> Pending<'_, Bytes>;
}

/// A node of the cluster.
pub struct Node {
    /// Its store.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Where the other nodes send it the messages of raft, as a URL.
    pub peer_url: String,
    /// Where it serves etcd's clients, if it has told the cluster; empty if it has no such port.
    pub url: Option<String>,
    /// Its `auto-compaction-retention`, if it has that port and has told the cluster.
    pub retention: Option<Duration>,
}

/// A part of `memory-max`.
#[derive(Clone, Copy)]
pub enum Pool {
    /// For requests that are not done.
    Requests,
    /// For answers that their clients have not read.
    Answers,
    /// The same for lists, which must leave a quarter of that pool to the other answers unless it is all free.
    Lists,
    /// For events that their watchers have not read, and for long lists.
    Events,
}

impl dyn Host {
    /// The output of `work`, unless it takes longer than `timeout`.
    pub(crate) async fn within<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        match select(pin!(work), self.sleep(timeout)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}
