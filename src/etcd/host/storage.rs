//! The rows of the cluster, as the layer reads and writes them.

use std::ops::Range;

use bytes::Bytes;
use matrixkv_base::{
    types::KeyRange,
    wire::{Edit, Program, Ran, ScanDetail},
};

use super::Pending;

/// Ascending rows, and the start of the next page if there may be one.
pub type RowPage = (Vec<(Bytes, Bytes)>, Option<Bytes>);

/// The shards of a cluster.
pub trait Storage: Send + Sync + 'static {
    /// Reads a row, linearizably.
    fn get(&self, key: Bytes) -> Pending<'_, Option<Bytes>>;
    /// Reads rows in order. Each is read linearizably, but not all at one moment.
    fn scan(&self, range: KeyRange, detail: ScanDetail, rows_max: usize, bytes_max: usize) -> Pending<'_, RowPage>;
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
