//! Handles cache misses: entries and reads that need *cold* (uncached) rows, and old log entries that a lagging
//! follower needs. The group waits while its store prefetches them on another thread, so that disk reads do not block
//! other groups.

use super::*;
use crate::probe::probe;

/// The approximate maximum bytes of entries whose rows are prefetched together. The first entry is always included.
const PREFETCH_ENTRY_BYTES_MAX: usize = 256 << 10;

/// The state of the prefetch of uncached log entries for a lagging follower.
pub(super) enum LogPrefetchState {
    Idle,
    /// Log entries for a lagging follower are being prefetched from disk. Holds raft-rs's request for them, and the
    /// cache miss to load, which becomes `None` once the store has started the prefetch.
    Reading(Box<EntryFetchRequest>, Option<Box<CacheMiss>>),
    /// The prefetch of old log entries has finished. If they are still not cached, the next read blocks on the disk
    /// instead of prefetching again.
    Done,
}

impl<M: Machine> Group<M> {
    /// Enables deferral of entries that need an uncached row. Such an entry then waits for
    /// [`Self::retry_after_prefetch`] instead of blocking on the disk.
    #[inline]
    pub(crate) fn enable_deferral_on_cache_miss(&mut self) {
        self.apply_queue.enable_deferral_on_cache_miss();
    }

    /// If this ready cycle postponed applying the next raft entry because it needs an uncached row, removes and returns
    /// that cache miss. Also returns the payloads of the upcoming entries, so that their rows can be prefetched too.
    #[inline]
    pub(crate) fn take_cache_miss(&mut self) -> Option<(Box<CacheMiss>, Vec<Bytes>)> {
        let miss = self.apply_queue.take_cache_miss()?;
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let fits = bytes < PREFETCH_ENTRY_BYTES_MAX;
            bytes += entry.data.len();
            fits
        };
        Some((miss, self.apply_queue.entries_to_prefetch().take_while(fits).map(|entry| entry.data.clone()).collect()))
    }

    /// Makes the next ready cycle try again to apply the entry that was deferred because it needed an uncached row, as
    /// reported by [`Self::take_cache_miss`].
    pub(crate) fn retry_after_prefetch(&mut self, outcome: PrefetchOutcome) {
        self.apply_queue.retry_after_prefetch(outcome);
    }

    /// Returns whether the next read of old raft log entries blocks on the disk after a cache miss, or fails instead.
    /// The first call after a prefetch always returns `Blocking`, so that the read succeeds even if the entries are
    /// still not cached.
    pub(super) fn take_log_read_blocking_mode(&mut self) -> ReadBlockingMode {
        if matches!(self.log_prefetch, LogPrefetchState::Done) {
            self.log_prefetch = LogPrefetchState::Idle;
            return ReadBlockingMode::Blocking;
        }
        if self.apply_queue.defers_entries_on_cache_miss() {
            ReadBlockingMode::NonBlocking
        } else {
            ReadBlockingMode::Blocking
        }
    }

    /// Defers a read of old log entries for a lagging follower until they have been prefetched from disk. Only one
    /// prefetch runs at a time. If one is already running, `request` is dropped, and the next heartbeat triggers it
    /// again.
    pub(super) fn wait_for_log_prefetch(&mut self, request: EntryFetchRequest, miss: Box<CacheMiss>) {
        probe!(Raft, "a follower waits until the old entries of its leader are read");
        if matches!(self.log_prefetch, LogPrefetchState::Idle) {
            self.log_prefetch = LogPrefetchState::Reading(Box::new(request), Some(miss));
        }
    }

    /// Takes the cache miss of this ready cycle's read of old log entries, if there was one.
    #[inline]
    pub(crate) fn take_log_cache_miss(&mut self) -> Option<Box<CacheMiss>> {
        if let LogPrefetchState::Reading(_, miss) = &mut self.log_prefetch { miss.take() } else { None }
    }

    /// Retries the read of old log entries after the prefetch for [`Self::take_log_cache_miss`] has finished.
    pub(crate) fn retry_log_read(&mut self) {
        if let LogPrefetchState::Reading(request, _) = std::mem::replace(&mut self.log_prefetch, LogPrefetchState::Done)
        {
            self.raft.mut_store().requeue_fetch(*request);
        }
    }

    /// Parks a read that [`Self::ready`] has just returned, while its rows are read from disk. The read stays parked
    /// until [`Self::resume_read`] or a role change. Returns false, and does not park the read, on a candidate: it can
    /// serve [stale reads](Self::queue_stale_read), but must have no pending reads during an election.
    pub(crate) fn park_read_awaiting_disk(&mut self, token: RequestToken) -> bool {
        matches!(self.raft.state, StateRole::Leader | StateRole::Follower)
            && self.pending_reads.waiting_for_disk.insert(token)
    }

    /// Removes a read that was waiting for its rows to be read from disk. Returns false if the read was already
    /// aborted.
    pub(crate) fn remove_read_awaiting_disk(&mut self, token: RequestToken) -> bool {
        self.pending_reads.waiting_for_disk.remove(&token)
    }

    /// Makes a later ready cycle return a read that was waiting for its rows to be read from disk. Its read index is
    /// already applied, so serving it from any later state is still linearizable.
    pub(crate) fn resume_read(&mut self, token: RequestToken) {
        let index = self.apply_state.applied;
        let now = self.now();
        self.pending_reads.resume_after_disk_read(token, index, now);
    }
}
