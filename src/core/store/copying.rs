//! Paces background row I/O, here called *copying*: writing incoming snapshots, and deleting garbage.

use std::time::Duration;

use super::{Store, lifecycle::replica::StateKind, readers::job::BackgroundWork, tokens::InternalProposer};
use crate::{
    engine::{Batch, EngineError},
    types::Instant,
};

/// How long a store counts as serving clients after it last received a request or applied a write.
const CLIENT_ACTIVITY_WINDOW: Duration = Duration::from_secs(1);

/// Lets the driver pause background row I/O (writing incoming snapshots and deleting garbage) in favour of client
/// requests.
#[derive(Default)]
pub struct BackgroundIoPacer {
    is_paused: bool,
    last_client_activity: Instant,
}

impl BackgroundIoPacer {
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Records client activity: a request arrived, or a write was applied.
    #[inline]
    pub fn record_client_activity(&mut self, now: Instant) {
        self.last_client_activity = now;
    }
}

/// Whether the store must wait for the sync of a batch that writes snapshot rows or deletes garbage.
#[derive(Clone, Copy, PartialEq)]
pub enum BatchSyncMode {
    /// The store keeps working while the write batch is synced to disk, and delays only the acknowledgements that
    /// depend on it. If the node crashes before the sync completes, it writes or deletes the batch's rows again after
    /// the restart.
    Deferred,
    /// The store blocks until the write batch is synced to disk, because that batch starts the installation of a raft
    /// snapshot.
    Blocking,
}

impl Store {
    pub(super) fn has_rows_to_copy(&self) -> bool {
        let is_free = |kind| !self.jobs.background_reads.is_waiting_for_prefetch(kind);
        self.can_sweep_garbage() && is_free(BackgroundWork::GarbageDeletion)
            || self.jobs.incoming_snapshots.has_rows_to_copy()
            || self.jobs.incoming_snapshots.has_staged_rows_to_delete()
                && is_free(BackgroundWork::AbortedSnapshotCleanup)
            || !self.replicas.in_state(StateKind::Installing).is_empty()
                && is_free(BackgroundWork::SnapshotInstallations)
    }

    /// Pauses or resumes the background work that writes the rows of incoming raft snapshots and deletes rows that are
    /// no longer needed. Returns whether the pause is now holding back any such work.
    pub fn set_background_io_paused(&mut self, is_paused: bool) -> bool {
        self.jobs.copy_pacer.is_paused = is_paused;
        self.continue_tombstone_sweeps();
        is_paused && (self.has_rows_to_copy() || self.jobs.is_tombstone_sweep_due)
    }

    /// Returns whether the next ready cycle will write snapshot rows or delete garbage while clients are using this
    /// store.
    pub fn has_bulk_writes_under_load(&self) -> bool {
        let has_work = || {
            self.has_rows_to_copy()
                || self.cx.proposal_tokens.shards_awaiting_outcome(InternalProposer::TombstoneSweep).next().is_some()
        };
        !self.jobs.copy_pacer.is_paused
            && self.cx.now.since(self.jobs.copy_pacer.last_client_activity) < CLIENT_ACTIVITY_WINDOW
            && has_work()
    }

    /// Runs `work`, which writes snapshot rows or deletes garbage rows in `batch`, unless such background I/O is
    /// paused. If `work` returns [`BatchSyncMode::Deferred`], the store keeps running while those writes are synced to
    /// disk.
    pub(super) fn run_pausable_background_work(
        &mut self,
        batch: &mut Batch,
        work: impl FnOnce(&mut Store, &mut Batch) -> Result<BatchSyncMode, EngineError>,
    ) -> Result<(), EngineError> {
        if self.jobs.copy_pacer.is_paused {
            return Ok(());
        }
        // Defer the batch's disk sync only if `work` alone made the sync necessary. The changes that were already in
        // the batch may require the store to wait for it.
        let was_awaited = batch.must_wait_for_sync();
        if work(self, batch)? == BatchSyncMode::Deferred && batch.must_wait_for_sync() && !was_awaited {
            batch.defer_sync();
        }
        Ok(())
    }
}
