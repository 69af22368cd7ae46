//! All that the layer needs of a node. The traits are objects, so the layer is compiled once for all worlds.

use std::{ops::Range, pin::pin, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select};
use matrixkv_base::{
    config::Config,
    threshold::{Threshold, threshold},
    types::{ClusterVersion, Instant, KeyRange},
    wire::{Edit, Program, Ran, ScanDetail},
};

use crate::Status;

/// Bytes of events in one row of the log, and of rows in one page or one transaction of the applier.
const PART_BYTES: Threshold<usize> = threshold!("etcd-part-bytes", 2 << 20);
/// Rows of one page.
pub(crate) const PAGE_ROWS: Threshold<usize> = threshold!("etcd-page-rows", 1000);
/// Bytes of the log that a node keeps in memory, for all keyspaces together.
const TAIL_BYTES: Threshold<usize> = threshold!("etcd-tail-bytes", 32 << 20);
/// etcd's default for the longest write.
pub const REQUEST_BYTES: usize = 3 << 19;
/// Bytes of an event beside its keys and values, with room to spare.
const EVENT_OVERHEAD: usize = 256;
/// Bytes of `memory-max` for each lease that a keyspace may have.
const MEMORY_FOR_A_LEASE: usize = 4 << 10;

/// The outcome of a request to the cluster. [`Status::TIMED_OUT`] says that a write may have happened.
pub type Pending<'a, T> = BoxFuture<'a, Result<T, Status>>;

/// Memory or a place among the requests in flight, until it is dropped.
pub type Permit<'a> = Box<dyn Send + Sync + 'a>;

/// Ascending rows, and the start of the next page if there may be one.
pub type RowPage = (Vec<(Bytes, Bytes)>, Option<Bytes>);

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
    /// Whether the node has begun to shut down. It may still serve until [`Self::stopped`].
    fn is_stopping(&self) -> bool;
    /// Fails if a load balancer should send no requests to this node.
    fn readiness(&self) -> Pending<'_, ()>;
    /// Takes bytes of `memory-max`, if the pool has them.
    fn memory(&self, pool: Pool, bytes: usize) -> Option<Permit<'static>>;
    /// Reports to the metrics that watchers have come or gone, and that events were sent.
    fn count_watches(&self, watchers: i64, events: u64);

    /// Fails unless the cluster has the version in which all nodes know the layer.
    fn demand_version(&self) -> Result<(), Status>;
    /// Whether all nodes know what this version has added.
    fn knows(&self, version: ClusterVersion) -> bool;
    /// A number that is higher after each restore of the cluster from snapshots, or zero. It is final once this node has
    /// read a row.
    fn restored(&self) -> u64;
    /// Whether the range of the layer is reserved. Until it is, its keys are those of other clients.
    fn is_reserved(&self) -> Pending<'_, bool>;
    /// Reserves that range for good, if the cluster has the version and no key lies in the range.
    fn reserve(&self) -> Pending<'_, ()>;
    /// Reads a row, linearizably.
    fn get(&self, key: Bytes) -> Pending<'_, Option<Bytes>>;
    /// Reads rows in order. Each is read linearizably, but not all at one moment.
    fn scan(&self, range: KeyRange, detail: ScanDetail, rows_max: usize, bytes_max: usize) -> Pending<'_, RowPage>;
    /// The bytes of the rows in `range`. It reads no values.
    fn size(&self, range: KeyRange) -> Pending<'_, u64>;
    /// The number of the rows in `range`.
    fn count(&self, range: KeyRange) -> Pending<'_, u64>;
    /// Runs a transaction. It fails with [`Status::NO_SPACE`] if the disks lack that kind of `space`.
    fn transact(&self, program: Program, space: Space) -> Pending<'_, Ran>;
    /// The places of ascending `rows`, in one range for each shard, as far as this node knows.
    fn by_shard(&self, rows: &[(Bytes, Edit)]) -> Vec<Range<usize>>;
    /// The ids of the nodes whose full disks keep a shard of the layer from taking writes, by their last heartbeats.
    fn full_nodes(&self) -> Vec<u64>;

    /// The ids of the cluster and of this node.
    fn identity(&self) -> (u64, u64);
    /// The nodes of the cluster.
    fn nodes(&self) -> Vec<Node>;
    /// The id of the node that leads the shard of `key`, as far as this node knows. After `failures` wrong guesses it
    /// may name another replica.
    fn leader_of(&self, key: &[u8], failures: usize) -> Option<u64>;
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

/// The space on the disks that a transaction may take. One that only removes rows always has the reserve.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Space {
    /// That beyond `limits.disk-reserve`.
    Free,
    /// Half of the reserve too. It is for the writes that lead to free space: deletions, and all that a compaction needs.
    Reserve,
}

/// A part of `memory-max`.
#[derive(Clone, Copy)]
pub enum Pool {
    /// For requests that are not done.
    Requests,
    /// For answers that their clients have not read.
    Answers,
    /// For events that their watchers have not read, and for long lists.
    Events,
}

/// The other end of a connection.
pub trait Peer: Send + Sync + 'static {
    /// The sender of a request with this name and token of a user, or without any.
    fn sign_in<'a>(&'a self, login: Option<(&'a str, &'a [u8])>) -> Pending<'a, Box<dyn Caller>>;
}

/// The sender of a request.
pub trait Caller: Send + Sync + 'static {
    /// The name of the user; empty in a cluster without users.
    fn user(&self) -> &str;
    /// The user whose keyspace it has; empty for that of the time without users.
    fn keyspace(&self) -> &str;
    /// Whether the user may change its keyspace.
    fn may_write(&self) -> bool;
    /// Whether the same login would still give the same user.
    fn is_current(&self) -> bool;
    /// Counts a request as in flight, unless too many are.
    fn admit(&self, kind: &'static str) -> Result<Permit<'_>, Status>;
    /// Measures a request with this first key and so many bytes, for the metrics and for `ctl top`.
    fn measure<'a>(
        &'a self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        call: Pending<'a, Bytes>,
    ) -> Pending<'a, Bytes>;
}

/// The limits of the layer, which follow from those of the node.
pub(crate) struct Limits {
    pub deadline: Duration,
    /// The version of etcd that clients are told.
    pub version: String,
    /// Of this node; zero if only clients compact.
    pub retention: Duration,
    /// Of a row.
    pub key_bytes: usize,
    /// Of a write. Its event, with the value before it, fits one row.
    pub request_bytes: usize,
    pub part_bytes: usize,
    pub tail_bytes: usize,
    /// Of the keys that the node caches, for all keyspaces together.
    pub cache_bytes: usize,
    /// Of the history that deletions may add on a full disk until the next compaction, for all keyspaces together.
    pub reserve_bytes: usize,
    /// Of the answer to a read, and of the events that one revision has for one watcher.
    pub answer_bytes: usize,
    /// Of the answer to a write, which may pass from node to node.
    pub write_answer_bytes: usize,
    /// Of one keyspace.
    pub leases: usize,
    /// Of the node, which may have as many streams.
    pub watchers: usize,
}

impl Limits {
    pub fn new(config: &Config) -> Limits {
        let limits = &config.limits;
        // The rest of an entry is for the head and for the rows of leases.
        let row_bytes = limits.value_bytes_max.min(config.raft.max_entry_bytes as usize / 4 * 3);
        let memory = limits.inbox_bytes_max().saturating_mul(8);
        Limits {
            deadline: limits.request_deadline,
            version: config.etcd_version.clone(),
            retention: config.etcd_retention,
            key_bytes: limits.key_bytes_max,
            request_bytes: REQUEST_BYTES.min((row_bytes / 2).saturating_sub(EVENT_OVERHEAD)),
            part_bytes: PART_BYTES.get().min(row_bytes / 2).min(memory / 64),
            tail_bytes: TAIL_BYTES.get().min(memory / 16),
            cache_bytes: TAIL_BYTES.get().min(memory / 32),
            // With its copies in the raft log and the journal, it stays far from the half that a compaction needs.
            reserve_bytes: usize::try_from(limits.disk_reserve / 16).unwrap_or(usize::MAX),
            answer_bytes: limits.bodies_bytes_max(),
            write_answer_bytes: limits.bodies_bytes_max().min(limits.queue_bytes_max() as usize / 2),
            leases: memory / MEMORY_FOR_A_LEASE,
            watchers: limits.watchers_max,
        }
    }

    /// Bytes of any message of a client. A longer one is refused unread.
    pub fn message_bytes(&self) -> usize {
        REQUEST_BYTES + (512 << 10)
    }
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

/// Bytes that grow with a request or an answer, and count in a pool until this is dropped.
pub(crate) struct Budget<'a> {
    host: &'a dyn Host,
    pool: Pool,
    bytes: usize,
    bytes_max: usize,
    taken: usize,
    permits: Vec<Permit<'static>>,
}

impl<'a> Budget<'a> {
    /// Fewer bytes need not be counted: their call needs more memory.
    pub const UNCOUNTED: usize = 4 << 10;

    pub fn new(host: &'a dyn Host, pool: Pool, bytes_max: usize) -> Budget<'a> {
        Budget { host, pool, bytes: 0, bytes_max, taken: Self::UNCOUNTED, permits: Vec::new() }
    }

    pub fn take(&mut self, bytes: usize) -> Result<(), Status> {
        self.bytes += bytes;
        if self.bytes > self.bytes_max {
            let why = format_args!("the answer has more than {} bytes (limits.memory-max)", self.bytes_max);
            return Err(Status::exhausted(format_args!("{why}; ask for fewer keys, or for no values")));
        }
        if self.bytes > self.taken {
            // Steps of an eighth keep the permits few.
            let more = (self.bytes + self.bytes / 8).min(self.bytes_max) - self.taken;
            self.permits.push(self.host.memory(self.pool, more).ok_or(Status::TOO_MANY_REQUESTS)?);
            self.taken += more;
        }
        Ok(())
    }

    /// Later calls of [`Self::take`] may use these bytes again.
    pub fn give_back(&mut self, bytes: usize) {
        self.bytes -= bytes;
    }
}

/// `bytes`, which keep `permit` until they are written and dropped.
pub(crate) fn holding(bytes: Bytes, permit: Permit<'static>) -> Bytes {
    struct Held(Bytes, #[expect(dead_code, reason = "it is kept for its drop")] Permit<'static>);
    impl AsRef<[u8]> for Held {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }
    Bytes::from_owner(Held(bytes, permit))
}
