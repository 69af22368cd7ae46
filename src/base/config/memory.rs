//! The parts of `limits.memory-max`. Each has a limit of its own, so that none takes another one's memory. The rest is
//! for memory that is not counted: copies on their way, tasks, connections.

use std::time::Duration;

use super::Limits;
use crate::threshold::{Threshold, threshold};

/// Bytes if neither the file nor the system gives a number, as in the simulator.
const DEFAULT: u64 = 256 << 20;
/// redb needs some memory.
const CACHE_MIN: u64 = 4 << 20;
/// In a server only the memory limits the page cache.
const CACHE_MAX: Threshold<u64> = threshold!("page-cache-bytes", u64::MAX);
/// The runs of deferred rows have so many segments at most, since a start reads them all.
const DEFERRED_SEGMENTS_MAX: usize = 32;
/// No reserve makes a segment of the journal shorter than this.
const SEGMENT_MIN: u64 = 1 << 20;
/// A view keeps the data file from reusing pages, so their number is limited however much memory there is.
const SNAPSHOTS_MAX: usize = 64;

impl Limits {
    fn memory(&self) -> u64 {
        self.memory_max.unwrap_or(DEFAULT)
    }

    /// Bytes of request bodies, and as many of answers; enough for the longest.
    pub fn bodies_bytes_max(&self) -> usize {
        usize::try_from(self.memory() / 8).unwrap_or(usize::MAX).max(self.body_bytes_max)
    }

    /// Bytes of Redis pipelines that have arrived while their clients read no replies.
    pub fn pipelines_bytes_max(&self) -> usize {
        usize::try_from(self.memory() / 4).unwrap_or(usize::MAX)
    }

    /// Bytes of requests that wait in a store until they are done. Entry, log and row each have a copy of them.
    pub fn requests_bytes_max(&self) -> usize {
        usize::try_from(self.memory() / 12).unwrap_or(usize::MAX)
    }

    /// Bytes that reads may find in one turn of a store, and one value more. They do not count as answers yet.
    pub fn turn_answers_bytes_max(&self) -> u64 {
        self.memory() / 32
    }

    /// Bytes of the changes that a store keeps for watches.
    pub fn history_bytes_max(&self) -> usize {
        usize::try_from(self.watch_history_bytes.min(self.memory() / 16)).unwrap_or(usize::MAX)
    }

    /// Bytes of the changes that a store keeps for a continuous backup.
    pub fn backup_history_bytes_max(&self) -> usize {
        usize::try_from(self.backup_history_bytes.min(self.memory() / 32)).unwrap_or(usize::MAX)
    }

    /// Bytes of the page caches of `store.redb` and of the copy that a compaction writes.
    pub fn cache_bytes(&self) -> usize {
        usize::try_from((self.memory() / 4).max(CACHE_MIN).min(CACHE_MAX.get())).unwrap_or(usize::MAX)
    }

    /// Bytes of a segment of the journal of `store.redb`. Two segments are in memory at most.
    pub fn segment_bytes(&self) -> usize {
        // The rows of both segments take their space only when they are flushed, out of the reserve or the ballast.
        let by_reserve = if self.disk_reserve == 0 { u64::MAX } else { (self.disk_reserve / 32).max(SEGMENT_MIN) };
        self.journal_bytes_max.min(usize::try_from(by_reserve.min(self.memory() / 32)).unwrap_or(usize::MAX))
    }

    /// Bytes of the flushed rows that wait in memory until their neighbours make a page of `store.redb` worth writing.
    pub fn deferred_bytes(&self) -> usize {
        usize::try_from(self.memory() / 8).unwrap_or(usize::MAX).min(DEFERRED_SEGMENTS_MAX * self.segment_bytes())
    }

    /// Snapshots that a store sends at once; more wait until raft asks for them again. Each holds a view, and so the
    /// rows that were in memory when it began: up to two segments of the journal. So do exports, of which there are
    /// half as many.
    pub fn snapshots_max(&self) -> usize {
        let segments = 2 * self.segment_bytes() as u64;
        usize::try_from(self.memory() / 4 / segments.max(1)).unwrap_or(usize::MAX).clamp(1, SNAPSHOTS_MAX)
    }

    /// The longest pause of writes for a cut. Unless `cut-pause-max` is set, a slow cluster gets a second.
    pub fn longest_cut_pause(&self) -> Duration {
        if self.cut_pause_grows { Duration::from_secs(1) } else { self.cut_pause_max }
    }

    /// Bytes of messages that wait for the store, and as many for Prophet.
    pub fn inbox_bytes_max(&self) -> usize {
        usize::try_from(self.memory() / 8).unwrap_or(usize::MAX)
    }

    /// Bytes of a snapshot's chunk. While a chunk is read, sent and stored, there are several copies of it.
    pub fn chunk_bytes_max(&self) -> u64 {
        self.memory() / 64
    }

    /// Bytes that may wait for one peer and channel.
    pub fn queue_bytes_max(&self) -> u64 {
        self.peer_queue_bytes_max.min((self.memory() / 16).max(self.value_bytes_max as u64 * 2))
    }
}
