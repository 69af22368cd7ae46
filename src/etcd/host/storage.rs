//! The rows of the cluster, as the layer reads and writes them.

use std::ops::Range;

use bytes::Bytes;
use matrixkv_base::{
    types::{Instant, KeyRange},
    wire::{Edit, Program, Ran, ScanDetail},
};

use super::Pending;

/// Ascending rows, and the start of the next page if there may be one.
pub type RowPage = (Vec<(Bytes, Bytes)>, Option<Bytes>);

/// A request for the first rows of a range.
#[derive(Clone)]
pub struct Scan {
    /// Their keys.
    pub range: KeyRange,
    /// Whether they have values.
    pub detail: ScanDetail,
    /// Their number at most.
    pub rows_max: usize,
    /// Their bytes at most, about.
    pub bytes_max: usize,
    /// Where it waits while a store has many scans.
    pub queue: Queue,
}

/// The queues of costly scans take turns.
#[derive(Clone, Copy)]
pub enum Queue {
    /// It does not wait. That is for the read of the head, which each request needs, and which is mostly short.
    None,
    /// That of the node's own work, such as its sequencers.
    Node,
    /// That of the clients of the keyspace with this number.
    Clients(u64),
}

/// How old the rows of a read may be. A replica has all that was committed before a linearizable read of it began.
#[derive(Clone, Copy)]
pub struct Recency {
    /// The last such read of the replica must have begun after this time.
    pub required: Instant,
    /// Unless it has begun after this one too, the next is made in the background.
    pub wanted: Instant,
}

/// Rows that may be older than the request for them.
pub struct Recent<T> {
    /// What was read.
    pub rows: T,
    /// They have all that was committed before this time; `None` if they were read linearizably.
    pub as_of: Option<Instant>,
}

impl Scan {
    /// A scan of the node itself, with values.
    pub(crate) fn values(range: KeyRange, rows_max: usize, bytes_max: usize) -> Scan {
        Scan { range, detail: ScanDetail::Values, rows_max, bytes_max, queue: Queue::Node }
    }

    /// The same without values.
    pub(crate) fn keys(range: KeyRange, rows_max: usize, bytes_max: usize) -> Scan {
        Scan { detail: ScanDetail::Keys, ..Scan::values(range, rows_max, bytes_max) }
    }

    pub(crate) fn in_queue(self, queue: Queue) -> Scan {
        Scan { queue, ..self }
    }
}

/// The shards of a cluster.
pub trait Storage: Send + Sync + 'static {
    /// Reads a row, linearizably.
    fn get(&self, key: Bytes) -> Pending<'_, Option<Bytes>>;
    /// Reads rows in order. Each is read linearizably, but not all at one moment.
    fn scan(&self, scan: Scan) -> Pending<'_, RowPage>;
    /// As [`Self::get`], but without a round trip if this node has a replica that is recent enough.
    fn get_recent(&self, key: Bytes, recency: Recency) -> Pending<'_, Recent<Option<Bytes>>>;
    /// The same for [`Self::scan`].
    fn scan_recent(&self, scan: Scan, recency: Recency) -> Pending<'_, Recent<RowPage>>;
    /// The bytes of the rows in `range`. It reads no values.
    fn size(&self, range: KeyRange) -> Pending<'_, u64>;
    /// The number of the rows in `range`.
    fn count(&self, range: KeyRange) -> Pending<'_, u64>;
    /// Runs a transaction. It fails with [`crate::Cause::NoSpace`] if the disks lack that kind of `space`.
    fn transact(&self, program: Program, space: Space) -> Pending<'_, Ran>;
    /// The places of ascending `rows`, in one range for each shard, as far as this node knows.
    fn by_shard(&self, rows: &[(Bytes, Edit)]) -> Vec<Range<usize>>;
}

/// The space on the disks that a transaction may take. One that only removes rows always has the reserve.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Space {
    /// That beyond `limits.disk-reserve`.
    Free,
    /// Half of the reserve too. It is for the writes that lead to free space: deletions, and all that a compaction needs.
    Reserve,
}
