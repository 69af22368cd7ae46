//! The write path from a batch to the WAL. [`Engine::commit`] returns once the batch is durable.
//! [`Engine::commit_to_memory`] *stages* a batch in memory and returns immediately, and [`Engine::sync`] later makes
//! all staged batches durable while the caller prepares further ones.
//!
//! Invariant: only one call at a time writes the WAL file. A sync covers all batches that were staged when it began
//! (test `a_commit_is_atomic_and_durable`).

use std::sync::atomic::Ordering;

use super::{Engine, EngineInner, lock};
use crate::{
    engine::{
        Batch, EngineError,
        memtable::{Memtable, layers::Layer},
        tree::CheckpointReason,
        wal::{WalState, file::WalFile, record},
    },
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
};

/// The maximum size in bytes of a write batch whose commit counts as fast, see [`Engine::can_commit_quickly`]. Writing
/// a batch of this size takes a fraction of a millisecond.
const FAST_COMMIT_BYTES_MAX: Threshold<u64> = threshold!("brief-batch-bytes", 256 << 10);

/// Writes any staged batches on shutdown, so that `matrixkv inspect` sees the rows that the node has applied.
impl Drop for EngineInner {
    fn drop(&mut self) {
        if let (Ok(WalState::Idle(wal)), None) = (self.wal.get_mut(), self.health.error()) {
            // Ignore a failure to write the batches. They were never reported as durable, so nothing depends on them.
            let _ = wal.write(false);
        }
    }
}

impl Engine {
    /// Commits `batch`, and makes it durable unless `Batch::skip_sync` was called on it. After a failed commit, all
    /// later commits fail. This method blocks, so call it through `Platform::offload`.
    pub fn commit(&self, batch: Batch) -> Result<(), EngineError> {
        self.with_wal_file(|wal| {
            if self.write_or_checkpoint(wal, batch)? {
                self.set_last_durable_batch(wal.last_position().last_batch_number);
            }
            Ok(())
        })
    }

    /// Stages `batch`, which makes it visible to new views, and returns its sequence number. The batch stays in memory
    /// only, until the next [`Self::sync`] or commit. Never blocks: if the WAL is full or busy, the batch is returned
    /// as the error.
    #[allow(clippy::result_large_err, reason = "the error is the argument itself")]
    pub fn commit_to_memory(&self, batch: Batch) -> Result<u64, Batch> {
        let mut wal = self.wal();
        let Some(file) = wal.idle_file().filter(|file| self.fits_in_segment(file, &batch)) else {
            return Err(batch);
        };
        // Consuming the batch drops the read view that it holds. Do that now, because the newest memtable layer can be
        // updated in place only if no view refers to it.
        let (changes, hints) = batch.into_changes();
        let references = self.memtable().locate_values_in_raft_entries(hints, &changes);
        file.append(&changes, &references);
        self.memtable().add(changes);
        Ok(file.last_position().last_batch_number.0)
    }

    /// Returns whether any staged batches have not yet been written to the WAL file.
    pub fn has_unwritten_batches(&self) -> bool {
        self.wal().idle_file().is_some_and(|wal| wal.has_unwritten())
    }

    /// Writes the staged batches to the WAL file, so that they survive a process crash. With `must_sync` it also makes
    /// them durable, see [`Self::last_durable_batch`]. Blocks like [`Self::commit`]. After an error, all commits fail.
    pub fn sync(&self, must_sync: bool) -> Result<(), EngineError> {
        let _writing = lock(&self.0.wal_write_lock);
        self.check_disk_health()?;
        let unwritten = self.wal().idle_file().expect("the WAL is idle unless a commit has failed").take_unwritten();
        planted!(SkipSync, let must_sync = false);
        unwritten
            .write(must_sync)
            .map_err(EngineError::from_redb)
            .inspect_err(|error| self.record_fatal_error(error))?;
        if must_sync {
            self.set_last_durable_batch(unwritten.last_batch);
        }
        self.wal().idle_file().expect("no commit can start while the WAL write lock is held").recycle_buffer(unwritten);
        Ok(())
    }

    /// Returns whether committing `batch` would only append a short record to the WAL, without a sync.
    pub fn can_commit_quickly(&self, batch: &Batch) -> bool {
        !batch.must_sync()
            && batch.bytes() <= FAST_COMMIT_BYTES_MAX.get()
            && self.0.wal_write_lock.try_lock().is_ok()
            && self.wal().idle_file().is_some_and(|wal| self.fits_in_segment(wal, batch))
    }

    /// Returns whether `batch` fits in the active WAL segment, by both bytes and rows.
    fn fits_in_segment(&self, wal: &WalFile, batch: &Batch) -> bool {
        let bytes = record::encoded_len(batch.changes());
        let memtable = self.memtable();
        wal.has_space(bytes)
            && memtable.bytes() + bytes <= wal.usable_segment_bytes()
            && memtable.estimated_flush_pages() + memtable.estimated_flush_pages_for(batch.changes())
                <= self.0.options.rows_per_flush_max
    }

    /// Closes the active WAL segment before it is full, so that the next flush writes all rows in the memtable. Blocks
    /// like [`Self::commit`]. After an error, all commits fail.
    pub fn close_wal_segment(&self) -> Result<(), EngineError> {
        self.with_wal_file(|wal| {
            if !self.must_flush() && self.memtable().estimated_flush_pages() > 0 {
                wal.switch_segment().map_err(EngineError::from_redb)?;
                self.memtable().freeze(wal.last_position());
            }
            Ok(())
        })
    }

    /// Runs `work` with exclusive ownership of the WAL, so that no batch is staged meanwhile. If `work` fails, the WAL
    /// accepts no further batches.
    fn with_wal_file(&self, work: impl FnOnce(&mut WalFile) -> Result<(), EngineError>) -> Result<(), EngineError> {
        let _writing = lock(&self.0.wal_write_lock);
        self.check_disk_health()?;
        let mut wal = self.wal().begin_commit()?;
        let result = work(&mut wal).inspect_err(|error| self.record_fatal_error(error));
        self.wal().end_commit(result.is_ok().then_some(wal));
        result
    }

    /// Writes `batch` to the WAL, or checkpoints it if it does not fit. Returns whether it is durable, in which case
    /// all earlier batches are too.
    fn write_or_checkpoint(&self, wal: &mut WalFile, batch: Batch) -> Result<bool, EngineError> {
        let must_sync = batch.must_sync();
        planted!(SkipSync, let must_sync = false);
        let fits = self.fits_in_segment(wal, &batch);
        let (changes, hints) = batch.into_changes();
        if !fits {
            let is_other_free = !self.must_flush();
            let is_too_long = record::encoded_len(&changes) > wal.usable_segment_bytes();
            if !is_other_free
                || is_too_long
                || self.memtable().estimated_flush_pages_for(&changes) > self.0.options.rows_per_flush_max
            {
                probe!(Engine, !is_other_free, "a commit overtakes a flush, since both segments are full");
                probe!(Engine, is_too_long, "a batch is longer than a segment of the journal");
                self.checkpoint(wal, [&changes], CheckpointReason::OversizedBatch)?;
                self.0.wal_bypass_count.fetch_add(1, Ordering::Relaxed);
                return Ok(true);
            }
            wal.switch_segment().map_err(EngineError::from_redb)?;
            self.memtable().freeze(wal.last_position());
        }
        let references = self.memtable().locate_values_in_raft_entries(hints, &changes);
        wal.append(&changes, &references);
        wal.write(must_sync).map_err(EngineError::from_redb)?;
        probe!(Engine, self.must_flush(), "a batch is committed beside a flush");
        self.memtable().add(changes);
        Ok(must_sync)
    }

    /// Durably writes the whole memtable to the data files in one step, together with `later`, which are newer layers
    /// of changes that are not in the memtable. Then resets the WAL.
    pub(super) fn checkpoint<'a>(
        &self,
        wal: &mut WalFile,
        later: impl IntoIterator<Item = &'a Layer>,
        reason: CheckpointReason,
    ) -> Result<(), EngineError> {
        let mut tree = self.lock_tree();
        let layers = self.memtable().layers();
        let position = wal.checkpoint_position();
        let layers = layers.iter().map(|layer| &**layer).chain(later.into_iter().map(|layer| -> &Layer { layer }));
        // Record the error before unlocking the tree. Otherwise a flush could continue on a tree in a failed state.
        tree.checkpoint(layers, position, reason).inspect_err(|error| self.record_fatal_error(error))?;
        wal.reset(position).map_err(EngineError::from_redb).inspect_err(|error| self.record_fatal_error(error))?;
        *self.memtable() = Memtable::new(tree.flushed_tables().clone());
        tree.free_unreferenced_space().inspect_err(|error| self.record_fatal_error(error))
    }
}
