//! The queue of committed entries that are not applied yet. Entries wait when the ready cycle (one call of
//! `Group::ready`) has used up its budget for reading rows, or when the next entry [takes
//! over](crate::raft::Machine::shard_taken_over_by) a key range, needs an [uncached row](super::cold), or needs a
//! [corrupt value](super::stall).

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};

use crate::{
    engine::{CacheMiss, ReadBlockingMode},
    probe::probe,
    types::Shard,
};

/// After this many cache misses, an entry is applied with blocking disk reads instead of waiting for another prefetch,
/// because the caches may be too small for all its rows.
const CACHE_MISSES_MAX: u8 = 3;
/// The maximum number of entries whose rows are prefetched together.
const ENTRIES_PER_PREFETCH_MAX: usize = 1024;

pub(super) struct ApplyQueue {
    /// The entries to apply: those deferred by the last ready cycle, followed by those committed since.
    entries: Vec<Entry>,
    /// The remaining budget, in bytes, for reading existing rows while applying entries in this ready cycle. An entry
    /// is charged only for the bytes that it reads in excess of its own size.
    row_read_bytes_left: u64,
    /// Whether the last ready cycle left so many committed entries unapplied that this replica, if it is a follower,
    /// must stop accepting new entries.
    has_backlog: bool,
    /// Set if the next entry would take over a key range, as a merge with a neighbour does. Holds the shard with that
    /// range. The entry is not applied until the store confirms that the range is free.
    pending_range_takeover: Option<Box<Shard>>,
    /// Whether the store has confirmed that the key range of `pending_range_takeover` is free, so that the next entry
    /// may be applied. Valid for the group's next ready cycle only.
    is_range_takeover_allowed: bool,
    stall: Option<Box<CorruptValueStall>>,
    /// Whether entries that need uncached rows are deferred while the store prefetches them. Otherwise applying blocks
    /// on the disk.
    defers_entries_on_cache_miss: bool,
    row_prefetch: RowPrefetchState,
    /// The number of cache misses that the next entry has had.
    cache_misses: u8,
    /// The number of committed raft entries for which the next prefetch loads the stored rows into the cache.
    entries_per_prefetch: usize,
}

/// The outcome of prefetching the rows that an entry needs.
#[derive(Clone, Copy)]
pub(crate) enum PrefetchOutcome {
    Done,
    /// The prefetch is taking too long, so the next attempt to apply the entry reads its rows itself and blocks on the
    /// disk.
    TimedOut,
    /// The store did not start the prefetch, but postponed it. The cache miss that triggered the prefetch therefore
    /// does not count as a failed attempt.
    NotStarted,
}

/// The state of the prefetch of uncached rows for the next entry.
enum RowPrefetchState {
    Idle,
    /// Applying the next committed entry failed on a row that is not cached. Holds that cache miss until the store
    /// takes it and starts the prefetch.
    CacheMissed(Box<CacheMiss>),
    InProgress,
}

/// The state of a replica that cannot apply its next committed entry, because the value of `key` is corrupt.
pub(super) struct CorruptValueStall {
    key: Bytes,
    /// Whether the group's next ready cycle retries the entry that needs the corrupt value.
    may_retry_entry: bool,
    /// Whether the replica has stopped waiting for the corrupt value to be repaired, and waits for a raft snapshot
    /// instead. It must then append no entries, because a snapshot can be installed only if it covers the replica's
    /// whole log.
    needs_snapshot: bool,
    /// Whether the replica keeps appending log entries although it cannot apply them. It must do so if a value is
    /// corrupt on all replicas. The command that deletes the affected key comes later in the leader's log, and
    /// committing it may require this replica's acknowledgement.
    awaits_lost_key_deletion: bool,
    /// Whether the row with the corrupt value must be removed before the stalled entry is applied again.
    must_discard_corrupt_row: bool,
}

impl CorruptValueStall {
    /// Returns the key whose corrupt row must be deleted before the stalled raft entry is applied again, if any.
    pub fn key_to_discard(&self) -> Option<&Bytes> {
        self.must_discard_corrupt_row.then_some(&self.key)
    }
}

impl ApplyQueue {
    pub fn new() -> ApplyQueue {
        ApplyQueue {
            entries: Vec::new(),
            row_read_bytes_left: u64::MAX,
            has_backlog: false,
            pending_range_takeover: None,
            is_range_takeover_allowed: false,
            stall: None,
            defers_entries_on_cache_miss: false,
            row_prefetch: RowPrefetchState::Idle,
            cache_misses: 0,
            entries_per_prefetch: ENTRIES_PER_PREFETCH_MAX,
        }
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[inline]
    pub fn push(&mut self, entries: Vec<Entry>) {
        if self.entries.is_empty() { self.entries = entries } else { self.entries.extend(entries) }
    }

    /// Returns whether a ready cycle could apply an entry.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.entries.is_empty() && !self.is_next_entry_blocked()
    }

    /// Returns whether the next entry is waiting for the store to free a key range for a merge, prefetch rows or repair
    /// a value.
    #[inline]
    fn is_next_entry_blocked(&self) -> bool {
        self.pending_range_takeover.is_some()
            || self.needs_row_prefetch()
            || self.stall.as_ref().is_some_and(|stall| !stall.may_retry_entry)
    }

    /// Returns whether this ready cycle must stop applying entries.
    #[inline]
    pub fn is_blocked(&self) -> bool {
        self.row_read_bytes_left == 0 || self.is_next_entry_blocked()
    }

    /// Returns whether the last attempt to apply an entry was put off, because the entry waits for a key range to
    /// become free, needs an uncached row, or needs a corrupt value.
    #[inline]
    pub fn has_deferred_entry(&self) -> bool {
        self.pending_range_takeover.is_some() || self.needs_row_prefetch() || self.stall.is_some()
    }

    #[inline]
    pub fn take_entries(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.entries)
    }

    /// Starts a ready cycle of the group. Returns whether the first queued entry may [take
    /// over](crate::raft::Machine::shard_taken_over_by) another shard's key range in a merge, because the store has
    /// confirmed that the range is free. That confirmation is valid for one ready cycle only.
    #[inline]
    pub fn begin_ready_cycle(&mut self) -> bool {
        self.has_backlog = false;
        std::mem::take(&mut self.is_range_takeover_allowed)
    }

    /// Postpones applying the committed `entries` until the next ready cycle. If their size exceeds `backlog_bytes`,
    /// also marks the queue as having a backlog.
    #[cold]
    pub fn defer(&mut self, entries: Vec<Entry>, backlog_bytes: u64) {
        assert!(self.entries.is_empty(), "entries are applied in order");
        probe!(
            Raft,
            !entries.is_empty() && !self.has_deferred_entry(),
            "a turn has read its share of rows, and leaves committed entries to the next one"
        );
        let bytes: usize = entries.iter().map(|entry| size_of::<Entry>() + entry.data.len()).sum();
        self.has_backlog = bytes as u64 > backlog_bytes;
        self.entries = entries;
    }

    /// Drops the first `covered` entries, which a snapshot has replaced, and clears whatever they were waiting for.
    pub fn drop_entries_covered_by_snapshot(&mut self, covered: usize) {
        self.entries.drain(..covered);
        (self.pending_range_takeover, self.stall, self.row_prefetch) = (None, None, RowPrefetchState::Idle);
    }

    /// Returns whether a follower must drop incoming entries, which would otherwise pile up in memory. The leader
    /// resends them later.
    #[inline]
    pub fn drops_new_entries(&self) -> bool {
        match &self.stall {
            Some(stall) => stall.needs_snapshot || self.has_backlog && !stall.awaits_lost_key_deletion,
            None => self.has_backlog,
        }
    }

    #[inline]
    pub fn row_read_bytes_left(&self) -> u64 {
        self.row_read_bytes_left
    }

    #[inline]
    pub fn set_row_read_budget(&mut self, bytes: u64) {
        self.row_read_bytes_left = bytes;
    }

    #[inline]
    pub fn consume_row_read_budget(&mut self, bytes: u64) {
        self.row_read_bytes_left = self.row_read_bytes_left.saturating_sub(bytes);
    }
}

/// Prefetching the rows that a committed entry needs and that are not cached, so that applying the entry does not block
/// on the disk.
impl ApplyQueue {
    #[inline]
    pub fn enable_deferral_on_cache_miss(&mut self) {
        self.defers_entries_on_cache_miss = true;
    }

    pub fn defers_entries_on_cache_miss(&self) -> bool {
        self.defers_entries_on_cache_miss
    }

    #[inline]
    fn needs_row_prefetch(&self) -> bool {
        !matches!(self.row_prefetch, RowPrefetchState::Idle)
    }

    /// Returns the entries whose rows the next prefetch should read.
    pub fn entries_to_prefetch(&self) -> impl Iterator<Item = &Entry> {
        self.entries
            .iter()
            .filter(|entry| entry.get_entry_type() == EntryType::EntryNormal)
            .take(self.entries_per_prefetch)
    }

    /// Returns whether the next entry's reads wait for the disk on a cache miss, or fail so that the entry is deferred.
    #[inline]
    pub fn blocking_mode(&self) -> ReadBlockingMode {
        if self.defers_entries_on_cache_miss && self.cache_misses < CACHE_MISSES_MAX {
            ReadBlockingMode::NonBlocking
        } else {
            ReadBlockingMode::Blocking
        }
    }

    #[inline]
    pub fn reset_cache_misses(&mut self) {
        self.cache_misses = 0;
    }

    /// Postpones applying the current raft entry because it needs a row that is not cached. Also adjusts the number of
    /// entries whose rows the next prefetch loads.
    #[cold]
    pub fn defer_entry_on_cache_miss(&mut self, miss: Box<CacheMiss>) {
        probe!(Raft, "an entry is put off until its cold rows are read");
        self.row_prefetch = RowPrefetchState::CacheMissed(miss);
        // Prefetch for fewer entries if the same entry misses the cache again. A prefetch that is larger than the
        // caches evicts its own first rows, and would be repeated for every entry of a backlog.
        self.entries_per_prefetch = if self.cache_misses == 0 {
            ENTRIES_PER_PREFETCH_MAX.min(2 * self.entries_per_prefetch)
        } else {
            self.entries_per_prefetch.div_ceil(4)
        };
        self.cache_misses += 1;
    }

    #[inline]
    pub fn take_cache_miss(&mut self) -> Option<Box<CacheMiss>> {
        let RowPrefetchState::CacheMissed(_) = self.row_prefetch else { return None };
        let RowPrefetchState::CacheMissed(miss) =
            std::mem::replace(&mut self.row_prefetch, RowPrefetchState::InProgress)
        else {
            return None;
        };
        Some(miss)
    }

    pub fn retry_after_prefetch(&mut self, outcome: PrefetchOutcome) {
        if self.needs_row_prefetch() {
            self.cache_misses = match outcome {
                PrefetchOutcome::Done => self.cache_misses,
                PrefetchOutcome::TimedOut => CACHE_MISSES_MAX,
                PrefetchOutcome::NotStarted => self.cache_misses.saturating_sub(1),
            };
        }
        self.row_prefetch = RowPrefetchState::Idle;
    }
}

/// Methods for applying a raft entry that takes over the key range of another shard, as a merge does.
impl ApplyQueue {
    #[inline]
    pub fn shard_to_take_over(&self) -> Option<&Shard> {
        self.pending_range_takeover.as_deref()
    }

    pub fn wait_for_range_takeover(&mut self, shard: Shard) {
        self.pending_range_takeover = Some(Box::new(shard));
    }

    pub fn allow_range_takeover(&mut self) {
        self.is_range_takeover_allowed = self.pending_range_takeover.take().is_some();
    }
}

/// Methods for a queue that is stalled because its next entry needs a corrupt value. Those that update the stall do
/// nothing if the queue is not stalled.
impl ApplyQueue {
    /// Stalls the queue because the current entry needs the corrupt value of `key`. `earlier` is the previous stall, if
    /// this attempt was a retry.
    #[cold]
    pub fn stall_on_corrupt_value(&mut self, key: Bytes, earlier: Option<Box<CorruptValueStall>>) {
        probe!(Corruption, "a replica stalls at an entry that needs a damaged value");
        let needs_snapshot = earlier.is_some_and(|earlier| earlier.key == key && earlier.needs_snapshot);
        let stall = CorruptValueStall {
            key,
            may_retry_entry: false,
            needs_snapshot,
            awaits_lost_key_deletion: false,
            must_discard_corrupt_row: false,
        };
        self.stall = Some(Box::new(stall));
    }

    /// Clears and returns the record of the corrupt value that blocks the next entry, so that the entry can be retried.
    #[inline]
    pub fn take_corrupt_value_stall(&mut self) -> Option<Box<CorruptValueStall>> {
        self.stall.take()
    }

    #[inline]
    pub fn blocking_corrupt_key(&self) -> Option<&Bytes> {
        self.stall.as_ref().map(|stall| &stall.key)
    }

    pub fn needs_snapshot(&self) -> bool {
        self.stall.as_ref().is_some_and(|stall| stall.needs_snapshot)
    }

    pub fn set_needs_snapshot(&mut self, needs_snapshot: bool) {
        if let Some(stall) = &mut self.stall {
            stall.needs_snapshot = needs_snapshot;
        }
    }

    pub fn set_awaits_lost_key_deletion(&mut self, awaits_deletion: bool) {
        if let Some(stall) = &mut self.stall {
            stall.awaits_lost_key_deletion = awaits_deletion;
        }
    }

    pub fn allow_stalled_entry_retry(&mut self) {
        if let Some(stall) = &mut self.stall {
            stall.may_retry_entry = true;
        }
    }

    /// If applying is stalled on an entry that needs a corrupt value, schedules a retry of that entry which first
    /// removes the row with that value.
    pub fn retry_without_corrupt_row(&mut self) {
        if let Some(stall) = &mut self.stall {
            (stall.may_retry_entry, stall.must_discard_corrupt_row) = (true, true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Table;

    #[test]
    fn prefetch_window_shrinks_on_repeated_misses_and_recovers() {
        let mut queue =
            ApplyQueue { entries: vec![Entry::default(); 2 * ENTRIES_PER_PREFETCH_MAX], ..ApplyQueue::new() };
        let mut window_after = |entries: usize, misses: u8| {
            for _ in 0..entries {
                for _ in 0..misses {
                    let miss =
                        CacheMiss { table: Table::Data, key: Vec::new(), is_in_value_log: false, scan_end: None };
                    queue.defer_entry_on_cache_miss(Box::new(miss));
                    queue.retry_after_prefetch(PrefetchOutcome::Done);
                }
                queue.reset_cache_misses();
            }
            queue.entries_to_prefetch().count()
        };
        assert_eq!(window_after(4, 1), ENTRIES_PER_PREFETCH_MAX);
        assert_eq!(window_after(4, CACHE_MISSES_MAX), 1);
        assert_eq!(window_after(10, 1), ENTRIES_PER_PREFETCH_MAX);
    }
}
