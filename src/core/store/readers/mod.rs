//! No turn waits for the disk. The store hands each read of cold rows to its node as a [`ReadJob`], which runs on a
//! reader thread and returns as an input. There are two kinds of jobs.
//!
//! - A page of a cut or an export, and a chunk of a snapshot, depend only on a pinned view. The job reads them whole.
//! - All other work needs the present state of the store. It runs in a turn with [`Patience::Fails`]. At a cold row it
//!   changes nothing, a job [prefetches](prefetch) the rows, and the work is tried again. So no result of another
//!   thread can be out of date. Work that keeps missing waits for the disk in the end, since the caches are too small.
//!
//! A store without readers, as in stories and beside a damaged page, reads everything in its turns.
//!
//! Invariants:
//! - a turn waits for no row of a user unless its code says so (asserted in `engine/patience.rs`);
//! - the pages under way fit the memory for answers (asserted).

mod drive;
pub mod job;
pub mod prefetch;

use std::collections::BTreeMap;

use self::job::{Done, Lane, ReadJob, Slice};
use super::StoreConfig;
use crate::{
    engine::{EngineError, Patience, View},
    invariant::invariant,
    probe::probe,
    types::ShardId,
};

/// Pages that are read at once, where the memory for answers has room for them.
const PAGES_MAX: usize = 4;
/// After so many misses in a row, a slice waits for the disk.
const MISSES_MAX: u8 = 3;

/// The jobs of a store.
#[derive(Default)]
pub struct Readers {
    is_enabled: bool,
    /// Those that the node has yet to get.
    jobs: Vec<ReadJob>,
    /// The kinds of slices whose last try has missed a row.
    missed: BTreeMap<Slice, Missed>,
    pages: usize,
    pages_max: usize,
    /// By shard: the ticks since the prefetch for its entries began.
    entries: BTreeMap<ShardId, usize>,
    /// A job has met an error of the disk, which ends the node.
    failure: Option<EngineError>,
}

#[derive(Default)]
struct Missed {
    times: u8,
    is_reading: bool,
}

impl Readers {
    fn enable(&mut self, config: &StoreConfig, page_bytes: u64) {
        self.is_enabled = true;
        self.pages_max = ((config.answers_bytes_max / page_bytes) as usize).clamp(1, PAGES_MAX);
    }

    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Whether the next turn has a job or an error to pass on.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.jobs.is_empty() || self.failure.is_some()
    }

    /// Runs `read`, which belongs to `shard`, on a reader thread.
    pub fn submit(
        &mut self,
        lane: Lane,
        shard: Option<ShardId>,
        read: impl FnOnce() -> (Done, Result<(), EngineError>) + Send + 'static,
    ) -> &mut ReadJob {
        assert!(self.is_enabled, "a store without readers has a job");
        self.jobs.push_mut(ReadJob::new(lane, shard, Box::new(read)))
    }

    /// Whether another page may be read now.
    #[inline]
    pub fn has_room_for_page(&self) -> bool {
        !self.is_enabled || self.pages < self.pages_max
    }

    /// Gives the page at once if there are no readers.
    fn read_page(&mut self, shard: ShardId, read: impl FnOnce() -> Done + Send + 'static) -> Option<Done> {
        invariant!(self.has_room_for_page(), "over {} pages are read at once", self.pages_max);
        if !self.is_enabled {
            return Some(read());
        }
        self.pages += 1;
        self.submit(Lane::Bulk, Some(shard), move || (read(), Ok(())));
        None
    }

    /// Whether work of this kind waits for a prefetch.
    #[inline]
    pub fn is_reading(&self, slice: Slice) -> bool {
        !self.missed.is_empty() && self.missed.get(&slice).is_some_and(|missed| missed.is_reading)
    }

    /// Does a slice of background work, which scans `view` up to `end` and about `bytes` at most. `None` if it has to
    /// wait for rows. So `work` must leave its state fit for another try when it fails with [`EngineError::Cold`].
    ///
    /// It must fail so even after some rows. If a prefetch evicts its own rows, each try does only one or two of them,
    /// and nothing but the count of misses ends that.
    pub fn try_slice<T>(
        &mut self,
        slice: Slice,
        (view, end, bytes): (&View, &[u8], u64),
        work: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<Option<T>, EngineError> {
        if self.is_reading(slice) {
            return Ok(None);
        }
        let times = self.missed.remove(&slice).map_or(0, |missed| missed.times);
        let patience = if self.is_enabled && times < MISSES_MAX { Patience::Fails } else { Patience::Waits };
        let miss = match patience.run(work) {
            Err(EngineError::Cold(miss)) => miss,
            result => return result.map(Some),
        };
        probe!(Overload, "a slice of background work waits until its cold rows are read");
        self.missed.insert(slice, Missed { times: times + 1, is_reading: true });
        let (rows, end) = (view.prefetcher(), end.to_vec());
        self.submit(Lane::Bulk, None, move || (Done::Slice(slice), prefetch::slice(&rows, slice, &miss, &end, bytes)));
        Ok(None)
    }
}
