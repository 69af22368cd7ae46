//! Divides `limits.memory-max` into budgets. Each budget has its own limit, so that one consumer cannot starve another.
//! The remainder covers untracked memory, such as temporary copies, tasks and connections.

use std::time::Duration;

use super::Limits;
use crate::threshold::{Threshold, threshold};

/// The memory limit in bytes if neither the configuration nor the system provides one, as in the simulator.
const DEFAULT_MEMORY_LIMIT_BYTES: u64 = 256 << 20;
/// The minimum size of the page cache in bytes, since redb needs some memory to work.
const PAGE_CACHE_BYTES_MIN: u64 = 4 << 20;
/// A cap on the page cache for simulations. In production only the memory limit applies.
const PAGE_CACHE_BYTES_MAX: Threshold<u64> = threshold!("page-cache-bytes", u64::MAX);
/// The maximum size of the [deferred rows](Limits::deferred_rows_bytes_max) (flushed rows that are not in redb's B-tree
/// yet), as a multiple of the WAL segment size. Limited because a node has to read all of them at startup.
const DEFERRED_ROWS_SEGMENTS_MAX: usize = 32;
/// The WAL segment size is capped at a fraction of `disk-reserve`. This is the minimum of that cap, in bytes.
const WAL_SEGMENT_BYTES_MIN: u64 = 1 << 20;
/// The maximum number of raft snapshots that a store sends concurrently, regardless of memory. Each pins a read view of
/// the engine, which keeps the data file from reusing pages.
const OUTGOING_SNAPSHOTS_MAX: usize = 64;

impl Limits {
    fn memory_budget_bytes(&self) -> u64 {
        self.memory_max.unwrap_or(DEFAULT_MEMORY_LIMIT_BYTES)
    }

    /// Returns the budget in bytes for request bodies, which always fits the largest body. Responses get an equal
    /// budget.
    pub fn request_bodies_bytes_max(&self) -> usize {
        usize::try_from(self.memory_budget_bytes() / 8).unwrap_or(usize::MAX).max(self.body_bytes_max)
    }

    /// Returns the budget in bytes for pipelined Redis commands that arrive while their clients are not reading
    /// replies.
    pub fn redis_pipelines_bytes_max(&self) -> usize {
        usize::try_from(self.memory_budget_bytes() / 4).unwrap_or(usize::MAX)
    }

    /// Returns the memory budget in bytes for the pending requests of a store. It is a small share of the node's
    /// memory, because each request is also copied into a raft entry, the raft log and the written row.
    pub fn requests_bytes_max(&self) -> usize {
        usize::try_from(self.memory_budget_bytes() / 12).unwrap_or(usize::MAX)
    }

    /// Returns how many bytes the reads in one ready cycle of a store may return in total. The last value may exceed
    /// the limit. A separate limit is needed because these bytes are not yet charged to the memory budget for
    /// responses.
    pub fn cycle_response_bytes_max(&self) -> u64 {
        self.memory_budget_bytes() / 32
    }

    /// Returns the budget in bytes for the change history that a store keeps for watches.
    pub fn watch_history_bytes_max(&self) -> usize {
        usize::try_from(self.watch_history_bytes.min(self.memory_budget_bytes() / 16)).unwrap_or(usize::MAX)
    }

    /// Returns the budget in bytes for the change history that a store keeps for continuous backups.
    pub fn backup_history_bytes_max(&self) -> usize {
        usize::try_from(self.backup_history_bytes.min(self.memory_budget_bytes() / 32)).unwrap_or(usize::MAX)
    }

    /// Returns the size in bytes of redb's page cache for `store.redb`. The same size applies to the new copy of that
    /// file which is written when the file is compacted.
    pub fn page_cache_bytes(&self) -> usize {
        usize::try_from((self.memory_budget_bytes() / 4).max(PAGE_CACHE_BYTES_MIN).min(PAGE_CACHE_BYTES_MAX.get()))
            .unwrap_or(usize::MAX)
    }

    /// Returns the size in bytes of one WAL segment of `store.redb`. At most two segments are in memory.
    pub fn wal_segment_bytes(&self) -> usize {
        // Limit the segment size to a fraction of the disk reserve. Rows take space in the data file only once they are
        // flushed from the WAL, and a nearly full disk must still be able to flush both segments. Their rows must
        // therefore fit into the reserve, or into the space that deleting the ballast (placeholder) file frees.
        let by_reserve =
            if self.disk_reserve == 0 { u64::MAX } else { (self.disk_reserve / 32).max(WAL_SEGMENT_BYTES_MIN) };
        self.journal_bytes_max
            .min(usize::try_from(by_reserve.min(self.memory_budget_bytes() / 32)).unwrap_or(usize::MAX))
    }

    /// Returns the memory budget in bytes for deferred rows, which have been flushed but not yet merged into the
    /// B-tree. They wait in memory until enough rows with nearby keys have accumulated to make a page of `store.redb`
    /// worth writing.
    pub fn deferred_rows_bytes_max(&self) -> usize {
        usize::try_from(self.memory_budget_bytes() / 8)
            .unwrap_or(usize::MAX)
            .min(DEFERRED_ROWS_SEGMENTS_MAX * self.wal_segment_bytes())
    }

    /// Returns the maximum number of raft snapshots that a store sends concurrently. Further snapshots wait until raft
    /// requests them again.
    ///
    /// Each snapshot pins a read view of the engine, which keeps up to two WAL segments of rows in memory. An export
    /// also pins a read view, so the number of concurrent exports is limited to half the returned number.
    pub fn outgoing_snapshots_max(&self) -> usize {
        let segments = 2 * self.wal_segment_bytes() as u64;
        usize::try_from(self.memory_budget_bytes() / 4 / segments.max(1))
            .unwrap_or(usize::MAX)
            .clamp(1, OUTGOING_SNAPSHOTS_MAX)
    }

    /// Returns the longest time for which a consistent snapshot may pause writes. This is `cut-pause-max` if that
    /// setting is given. Otherwise it is one second, because a slow cluster may exceed the setting's default.
    pub fn write_pause_max(&self) -> Duration {
        if self.is_write_pause_adaptive { Duration::from_secs(1) } else { self.cut_pause_max }
    }

    /// Returns the budget in bytes for the messages in the store's inbox. Prophet's inbox gets an equal budget.
    pub fn inbox_bytes_max(&self) -> usize {
        usize::try_from(self.memory_budget_bytes() / 8).unwrap_or(usize::MAX)
    }

    /// Returns the maximum size in bytes of a raft snapshot chunk. Several copies of a chunk exist while it is read,
    /// sent and stored.
    pub fn snapshot_chunk_bytes_max(&self) -> u64 {
        self.memory_budget_bytes() / 64
    }

    /// Returns the maximum size in bytes of the send queue for one peer and channel.
    pub fn send_queue_bytes_max(&self) -> u64 {
        self.peer_queue_bytes_max.min((self.memory_budget_bytes() / 16).max(self.value_bytes_max as u64 * 2))
    }
}
