//! Paces the copying of rows in the background: incoming snapshots, and the removal of garbage.

use std::time::Duration;

use super::{Store, lifecycle::replica::State, readers::job::Slice, tokens::Proposer};
use crate::{
    engine::{Batch, EngineError},
    types::Instant,
};

/// A store counts as used by clients for this time after a request, or after a write that it has applied.
const IN_USE_FOR: Duration = Duration::from_secs(1);

/// The state by which the driver lets copying yield to clients.
#[derive(Default)]
pub struct Copying {
    is_paused: bool,
    last_used: Instant,
}

impl Copying {
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// A request has arrived, or a write was applied.
    #[inline]
    pub fn note_client(&mut self, now: Instant) {
        self.last_used = now;
    }
}

/// The commit that a slice of copying needs.
#[derive(Clone, Copy, PartialEq)]
pub enum Commit {
    /// The store may go on during the sync: acknowledgements wait, and after a crash the work is done again.
    Deferred,
    /// The store waits for the sync, because an installation begins.
    Awaited,
}

impl Store {
    pub(super) fn has_rows_to_copy(&self) -> bool {
        let is_free = |slice| !self.readers.is_reading(slice);
        self.may_sweep() && is_free(Slice::Garbage)
            || self.features.receiving.has_rows_to_copy()
            || self.features.receiving.has_stale_rows() && is_free(Slice::Stages)
            || !self.replicas.in_state(State::Installing).is_empty() && is_free(Slice::Installations)
    }

    /// Pauses or resumes the work on incoming snapshots and on garbage. Says whether such work waits.
    pub fn pause_copying(&mut self, is_paused: bool) -> bool {
        self.copying.is_paused = is_paused;
        self.go_on_sweeping();
        is_paused && (self.has_rows_to_copy() || self.is_sweep_due)
    }

    /// Whether the next turn does a slice of that work, and clients use this store.
    pub fn copies_beside_clients(&self) -> bool {
        let has_work = || self.has_rows_to_copy() || self.tokens.pending(Proposer::Sweep).next().is_some();
        !self.copying.is_paused && self.now.since(self.copying.last_used) < IN_USE_FOR && has_work()
    }

    /// Runs `work`, unless copying is paused.
    pub(super) fn copy(
        &mut self,
        batch: &mut Batch,
        work: impl FnOnce(&mut Store, &mut Batch) -> Result<Commit, EngineError>,
    ) -> Result<(), EngineError> {
        if self.copying.is_paused {
            return Ok(());
        }
        // A sync that earlier changes in this batch wait for is never deferred.
        let was_awaited = batch.must_wait();
        if work(self, batch)? == Commit::Deferred && batch.must_wait() && !was_awaited {
            batch.defer_sync();
        }
        Ok(())
    }
}
