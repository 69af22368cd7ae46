//! Keeps ready cycles from blocking on the disk. The store hands each read of *cold* (uncached) rows to its node as a
//! [`ReadJob`], which runs on a reader thread and comes back as an input. There are two kinds of jobs.
//!
//! - A page of a consistent snapshot or an export, and a chunk of a raft snapshot, depend only on a pinned view. The
//!   job performs the whole read.
//! - All other work needs the current state of the store, so it runs in a ready cycle with
//!   [`ReadBlockingMode::NonBlocking`]. On a cold row the work fails without changing anything, a job
//!   [prefetches](prefetch) the rows, and the work is retried. No result from another thread can therefore be stale.
//!   Work that keeps missing eventually blocks on the disk, since the caches are evidently too small.
//!
//! Without reader threads, as in stories and after a corrupt page was found, a store does all reads in its ready
//! cycles.
//!
//! Invariants:
//! - a ready cycle never blocks on a user row unless its code explicitly allows that (asserted in
//!   `engine/blocking_mode.rs`);
//! - the pages being read fit into the memory for responses (asserted).

mod drive;
pub mod job;
pub mod prefetch;

use std::collections::BTreeMap;

use self::job::{BackgroundWork, ReadJob, ReadOutput, ReadQueueKind};
use super::StoreConfig;
use crate::{
    engine::{EngineError, ReadBlockingMode, View},
    invariant::invariant,
    probe::probe,
    types::ShardId,
};

/// The maximum number of export or consistent snapshot pages that are read concurrently. The limit is lower if they
/// would not fit into [`StoreConfig::response_bytes_max`].
const CONCURRENT_PAGE_READS_MAX: usize = 4;
/// Background work that needs an uncached row stops, and is retried once a reader thread has prefetched the row. After
/// this many consecutive cache misses, it blocks on the disk instead.
const CONSECUTIVE_CACHE_MISSES_MAX: u8 = 3;

/// The read jobs that a store has queued or running on reader threads.
#[derive(Default)]
pub struct ReadJobScheduler {
    uses_reader_threads: bool,
    /// The read jobs that the store has queued, but not yet passed to the node to run on its reader threads.
    jobs: Vec<ReadJob>,
    /// The kinds of background work whose last attempt stopped at a row that was not cached, each with its count of
    /// cache misses and the state of its prefetch.
    cache_misses: BTreeMap<BackgroundWork, CacheMissState>,
    pages_in_flight: usize,
    pages_in_flight_max: usize,
    /// For each shard that is prefetching rows for its entries, the ticks since the prefetch began.
    entry_prefetch_age_ticks: BTreeMap<ShardId, usize>,
    /// The first disk error that a job has reported. The next ready cycle returns it, which makes the node exit.
    failure: Option<EngineError>,
}

/// The prefetch state of one kind of background work, such as splits: how many times in a row it has needed an uncached
/// row, and whether a prefetch for it is in flight.
#[derive(Default)]
struct CacheMissState {
    consecutive_misses: u8,
    is_prefetching: bool,
}

impl ReadJobScheduler {
    fn enable_reader_threads(&mut self, config: &StoreConfig, page_bytes: u64) {
        self.uses_reader_threads = true;
        self.pages_in_flight_max =
            ((config.response_bytes_max / page_bytes) as usize).clamp(1, CONCURRENT_PAGE_READS_MAX);
    }

    #[inline]
    pub fn uses_reader_threads(&self) -> bool {
        self.uses_reader_threads
    }

    /// Returns whether there is a queued read job or a read error, which the store's next ready cycle must pass on to
    /// the node.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.jobs.is_empty() || self.failure.is_some()
    }

    /// Queues `read` for a reader thread. An error of the read is attributed to `shard`.
    pub fn submit(
        &mut self,
        queue: ReadQueueKind,
        shard: Option<ShardId>,
        read: impl FnOnce() -> (ReadOutput, Result<(), EngineError>) + Send + 'static,
    ) -> &mut ReadJob {
        assert!(self.uses_reader_threads, "read job submitted while reader threads are disabled");
        self.jobs.push_mut(ReadJob::new(queue, shard, Box::new(read)))
    }

    /// Returns whether a reader thread may start to read another page of results, without exceeding the limit on such
    /// concurrent reads. Always true if reader threads are disabled.
    #[inline]
    pub fn has_room_for_page(&self) -> bool {
        !self.uses_reader_threads || self.pages_in_flight < self.pages_in_flight_max
    }

    /// Queues `read`, which reads one page of results, for a reader thread, and returns `None`. If reader threads are
    /// disabled, runs it on this thread instead and returns its output.
    fn submit_or_run_page_read(
        &mut self,
        shard: ShardId,
        read: impl FnOnce() -> ReadOutput + Send + 'static,
    ) -> Option<ReadOutput> {
        invariant!(self.has_room_for_page(), "over {} pages are read at once", self.pages_in_flight_max);
        if !self.uses_reader_threads {
            return Some(read());
        }
        self.pages_in_flight += 1;
        self.submit(ReadQueueKind::Bulk, Some(shard), move || (read(), Ok(())));
        None
    }

    /// Returns whether background work of this `kind` is waiting for a prefetch.
    #[inline]
    pub fn is_waiting_for_prefetch(&self, kind: BackgroundWork) -> bool {
        !self.cache_misses.is_empty() && self.cache_misses.get(&kind).is_some_and(|missed| missed.is_prefetching)
    }

    /// Runs one increment of background work, which scans at most about `bytes` of `view`, up to the key `end`. Returns
    /// `None` if the work has to wait for a prefetch. `work` must therefore be safe to retry after it fails with
    /// [`EngineError::NotCached`].
    ///
    /// `work` must return that error even if it has already processed some rows, because after
    /// `CONSECUTIVE_CACHE_MISSES_MAX` such errors in a row it is run with blocking reads. Without that fallback, each
    /// attempt would process only a row or two whenever a prefetch evicts its own rows from the cache.
    pub fn try_run_background_work<T>(
        &mut self,
        kind: BackgroundWork,
        (view, end, bytes): (&View, &[u8], u64),
        work: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<Option<T>, EngineError> {
        if self.is_waiting_for_prefetch(kind) {
            return Ok(None);
        }
        let miss_count = self.cache_misses.remove(&kind).map_or(0, |missed| missed.consecutive_misses);
        let blocking_mode = if self.uses_reader_threads && miss_count < CONSECUTIVE_CACHE_MISSES_MAX {
            ReadBlockingMode::NonBlocking
        } else {
            ReadBlockingMode::Blocking
        };
        let miss = match blocking_mode.run_in_this_mode(work) {
            Err(EngineError::NotCached(miss)) => miss,
            result => return result.map(Some),
        };
        probe!(Overload, "a slice of background work waits until its cold rows are read");
        self.cache_misses.insert(kind, CacheMissState { consecutive_misses: miss_count + 1, is_prefetching: true });
        let rows = view.prefetcher();
        let end = end.to_vec();
        self.submit(ReadQueueKind::Bulk, None, move || {
            (ReadOutput::BackgroundWork(kind), prefetch::prefetch_for_background_work(&rows, kind, &miss, &end, bytes))
        });
        Ok(None)
    }
}
