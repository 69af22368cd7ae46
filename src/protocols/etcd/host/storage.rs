//! The interface through which the etcd layer reads and writes rows in the cluster.

use std::ops::Range;

use bytes::Bytes;
pub use matrixkv_base::types::{StaleRead, StalenessBound};
use matrixkv_base::{
    types::KeyRange,
    wire::{Edit, Program, ProgramResult, ScanDetail},
};

use super::ResultFuture;

/// A page of rows in ascending key order, and the start key of the next page if more rows may follow.
pub type RowPage = (Vec<(Bytes, Bytes)>, Option<Bytes>);

/// A request to read the first rows of a key range.
#[derive(Clone)]
pub struct Scan {
    /// The key range to scan.
    pub range: KeyRange,
    /// Whether to return values, or only keys.
    pub detail: ScanDetail,
    /// The maximum number of rows to return.
    pub rows_max: usize,
    /// The approximate maximum total size of the returned rows, in bytes.
    pub bytes_max: usize,
    /// The queue in which the scan waits if the store is busy with other scans.
    pub queue: ScanQueueChoice,
}

/// The queue in which an expensive scan waits at a store. Stores serve the queues round-robin, for fairness.
#[derive(Clone, Copy)]
pub enum ScanQueueChoice {
    /// The scan runs without waiting in any of the store's scan queues. Used to read the keyspace's metadata row (the
    /// head), which every request needs and which is usually cheap to read.
    Unqueued,
    /// The queue for the node's background work, such as committing and applying writes.
    Background,
    /// The queue for the scans that clients request in one keyspace. The number identifies that keyspace.
    ClientScansOfKeyspace(u64),
}

impl Scan {
    /// Returns a scan that reads both keys and values. It waits in the queue for the node's background scans, not in
    /// one for a keyspace's clients.
    pub(crate) fn with_values(range: KeyRange, rows_max: usize, bytes_max: usize) -> Scan {
        Scan { range, detail: ScanDetail::Values, rows_max, bytes_max, queue: ScanQueueChoice::Background }
    }

    /// Returns a scan that reads only the keys in `range`, without their values. It waits in the queue for the node's
    /// background scans, not in one for a keyspace's clients.
    pub(crate) fn keys(range: KeyRange, rows_max: usize, bytes_max: usize) -> Scan {
        Scan { detail: ScanDetail::Keys, ..Scan::with_values(range, rows_max, bytes_max) }
    }

    pub(crate) fn in_queue(self, queue: ScanQueueChoice) -> Scan {
        Scan { queue, ..self }
    }
}

/// Reads and writes rows in the shards of the cluster.
pub trait Storage: Send + Sync + 'static {
    /// Reads one row linearizably.
    fn get(&self, key: Bytes) -> ResultFuture<'_, Option<Bytes>>;
    /// Reads rows in key order. Each row is read linearizably, but the scan as a whole is not atomic.
    fn scan(&self, scan: Scan) -> ResultFuture<'_, RowPage>;
    /// Reads one row from the local replica if that satisfies `freshness`, which saves a round trip. Otherwise behaves
    /// like [`Self::get`].
    fn get_stale(&self, key: Bytes, freshness: StalenessBound) -> ResultFuture<'_, StaleRead<Option<Bytes>>>;
    /// Scans the local replica if that satisfies `freshness`, which saves a round trip. Otherwise behaves like
    /// [`Self::scan`].
    fn scan_stale(&self, scan: Scan, freshness: StalenessBound) -> ResultFuture<'_, StaleRead<RowPage>>;
    /// Returns the total size of the rows in `range`, in bytes, without reading their values.
    fn size(&self, range: KeyRange) -> ResultFuture<'_, u64>;
    /// Returns the number of rows in `range`.
    fn count(&self, range: KeyRange) -> ResultFuture<'_, u64>;
    /// Runs `program` as a transaction. `space` says how much of the disk reserve the transaction may use. Fails with
    /// [`crate::ErrorCause::NoSpace`] if the disk is fuller than that allows.
    fn transact(&self, program: Program, space: DiskSpacePolicy) -> ResultFuture<'_, ProgramResult>;
    /// Groups the sorted `rows` by shard, using this node's cached routes. Returns one range of indexes for each shard.
    fn group_by_shard(&self, rows: &[(Bytes, Edit)]) -> Vec<Range<usize>>;
}

/// The disk space that a transaction may use. A transaction that only removes rows may always use the space that
/// `limits.disk-reserve` holds back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DiskSpacePolicy {
    /// The transaction must leave the space that `limits.disk-reserve` holds back free.
    MayNotUseReserve,
    /// The transaction may use the free disk space, including half of the space that `limits.disk-reserve` holds back.
    /// Used for writes that eventually free space: deletions, and everything that a compaction depends on.
    MayUseReserve,
}
