//! Paces background row I/O, here called *copying*: writing incoming snapshots, and deleting garbage.

use std::time::Duration;

use super::{Store, lifecycle::replica::State, readers::job::Slice, tokens::Proposer};
use crate::{
    engine::{Batch, EngineError},
    types::Instant,
};

/// How long a store counts as serving clients after it last received a request or applied a write.
const IN_USE_FOR: Duration = Duration::from_secs(1);

/// The state that lets the driver pause background copying in favour of client requests.
#[derive(Default)]
pub struct Copying {
    is_paused: bool,
    last_used: Instant,
}

impl Copying {
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Records client activity: a request arrived, or a write was applied.
    #[inline]
    pub fn note_client(&mut self, now: Instant) {
        self.last_used = now;
    }
}

/// Whether the store must wait for the sync of a batch that contains background copying.
#[derive(Clone, Copy, PartialEq)]
pub enum Commit {
    /// The store keeps working during the sync. Only acknowledgements wait, and after a crash the work is redone.
    Deferred,
    /// The store blocks until the batch is synced, because a snapshot installation begins in it.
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

    /// Pauses or resumes background work on incoming snapshots and garbage. Returns whether any such work is now held
    /// back.
    pub fn pause_copying(&mut self, is_paused: bool) -> bool {
        self.copying.is_paused = is_paused;
        self.go_on_sweeping();
        is_paused && (self.has_rows_to_copy() || self.is_sweep_due)
    }

    /// Returns whether the next turn will do background copying while clients are using this store.
    pub fn copies_beside_clients(&self) -> bool {
        let has_work = || self.has_rows_to_copy() || self.tokens.pending(Proposer::Sweep).next().is_some();
        !self.copying.is_paused && self.now.since(self.copying.last_used) < IN_USE_FOR && has_work()
    }

    /// Runs the background task `work` unless copying is paused, and defers the batch's sync if `work` allows that.
    pub(super) fn copy(
        &mut self,
        batch: &mut Batch,
        work: impl FnOnce(&mut Store, &mut Batch) -> Result<Commit, EngineError>,
    ) -> Result<(), EngineError> {
        if self.copying.is_paused {
            return Ok(());
        }
        // Never defer a sync that earlier changes in this batch must wait for.
        let was_awaited = batch.must_wait();
        if work(self, batch)? == Commit::Deferred && batch.must_wait() && !was_awaited {
            batch.defer_sync();
        }
        Ok(())
    }
}
