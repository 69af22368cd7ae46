//! The way of a batch into the journal. [`Engine::commit`] returns when the batch is durable. [`Engine::stage`] returns
//! at once, and [`Engine::sync`] makes all staged batches durable beside the caller's next ones.
//!
//! Invariant: one call at a time writes the journal's file. A sync covers the batches that were staged when it began
//! (test `a_commit_is_atomic_and_durable`).

use std::sync::atomic::Ordering;

use super::{Engine, Inner, lock};
use crate::{
    engine::{
        Batch, EngineError,
        memtable::{Memtable, layers::Layer},
        tree::Occasion,
        wal::{Wal, journal::Journal, record},
    },
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
};

/// Bytes of a batch that is written in a fraction of a millisecond.
const BRIEF_BYTES_MAX: Threshold<u64> = threshold!("brief-batch-bytes", 256 << 10);

/// A node that stops leaves the rows that it has applied, for `matrixkv inspect`.
impl Drop for Inner {
    fn drop(&mut self) {
        if let (Ok(Wal::Idle(journal)), None) = (self.wal.get_mut(), self.health.error()) {
            // Nothing depends on batches that are not synced.
            let _ = journal.write(false);
        }
    }
}

impl Engine {
    /// Commits `batch`. It is durable afterwards, unless it may be lost. After a failed commit all others fail. It
    /// blocks: call it through [`Disk::offload`](crate::env::Disk::offload).
    pub fn commit(&self, batch: Batch) -> Result<(), EngineError> {
        self.with_journal(|journal| {
            if self.write(journal, batch)? {
                self.set_durable(journal.mark().number);
            }
            Ok(())
        })
    }

    /// Adds `batch` to the state that views show, and gives its number. Only the memory has it until the next
    /// [`Self::sync`] or commit. It never blocks: if the journal is full or busy, the batch comes back.
    #[allow(clippy::result_large_err, reason = "the error is the argument itself")]
    pub fn stage(&self, batch: Batch) -> Result<u64, Batch> {
        let mut wal = self.wal();
        let Some(journal) = wal.idle().filter(|journal| self.fits(journal, &batch)) else { return Err(batch) };
        // The view of the batch is dropped here, so that the newest layer can change in place.
        let (changes, hints) = batch.into_changes();
        let references = self.memtable().references(hints, &changes);
        journal.append(&changes, &references);
        self.memtable().add(changes);
        Ok(journal.mark().number.0)
    }

    /// Whether batches are staged that the journal's file lacks.
    pub fn has_staged(&self) -> bool {
        self.wal().idle().is_some_and(|journal| journal.has_unwritten())
    }

    /// Writes the staged batches, so that they outlast the process. With `must_sync` they are durable afterwards, see
    /// [`Self::last_durable`]. It blocks like [`Self::commit`], and after an error all commits fail.
    pub fn sync(&self, must_sync: bool) -> Result<(), EngineError> {
        let _writing = lock(&self.0.writing);
        self.check()?;
        let unwritten = self.wal().idle().expect("only a failed commit keeps it").take_unwritten();
        planted!(SkipSync, let must_sync = false);
        unwritten.write(must_sync).map_err(EngineError::disk).inspect_err(|error| self.fail(error))?;
        if must_sync {
            self.set_durable(unwritten.last);
        }
        self.wal().idle().expect("no commit came between").reuse(unwritten);
        Ok(())
    }

    /// Whether a commit of `batch` would only append a short record to the journal, without a sync.
    pub fn is_brief(&self, batch: &Batch) -> bool {
        !batch.must_sync()
            && batch.bytes() <= BRIEF_BYTES_MAX.get()
            && self.0.writing.try_lock().is_ok()
            && self.wal().idle().is_some_and(|journal| self.fits(journal, batch))
    }

    /// Whether the segment in use takes this batch.
    fn fits(&self, journal: &Journal, batch: &Batch) -> bool {
        let (bytes, memory) = (record::length(batch.changes()), self.memtable());
        journal.has_space(bytes)
            && memory.bytes() + bytes <= journal.limit()
            && memory.rows() + memory.rows_of(batch.changes()) <= self.0.sizes.segment_rows
    }

    /// Lets the next flush write all rows that wait in memory, though their segment is not full. It blocks like
    /// [`Self::commit`], and after an error all commits fail.
    pub fn end_segment(&self) -> Result<(), EngineError> {
        self.with_journal(|journal| {
            if !self.must_flush() && self.memtable().rows() > 0 {
                journal.switch_segment().map_err(EngineError::disk)?;
                self.memtable().freeze(journal.mark());
            }
            Ok(())
        })
    }

    /// Takes the journal out for `work`, so that nothing is staged meanwhile, or on top of an error.
    fn with_journal(&self, work: impl FnOnce(&mut Journal) -> Result<(), EngineError>) -> Result<(), EngineError> {
        let _writing = lock(&self.0.writing);
        self.check()?;
        let mut journal = self.wal().begin_commit()?;
        let result = work(&mut journal).inspect_err(|error| self.fail(error));
        self.wal().end_commit(result.is_ok().then_some(journal));
        result
    }

    /// Whether this batch is durable now, and with it all earlier ones.
    fn write(&self, journal: &mut Journal, batch: Batch) -> Result<bool, EngineError> {
        let must_sync = batch.must_sync();
        planted!(SkipSync, let must_sync = false);
        let fits = self.fits(journal, &batch);
        let (changes, hints) = batch.into_changes();
        planted!(ReuseSegment if !fits && self.must_flush(), let fits = {
            let rows = self.memtable().rows_of(&changes);
            let fits = record::length(&changes) <= journal.limit() && rows <= self.0.sizes.segment_rows;
            if fits {
                journal.switch_segment().map_err(EngineError::disk)?;
            }
            fits
        });
        if !fits {
            let is_other_free = !self.must_flush();
            let is_too_long = record::length(&changes) > journal.limit();
            if !is_other_free || is_too_long || self.memtable().rows_of(&changes) > self.0.sizes.segment_rows {
                probe!(Engine, !is_other_free, "a commit overtakes a flush, since both segments are full");
                probe!(Engine, is_too_long, "a batch is longer than a segment of the journal");
                self.checkpoint(journal, [&changes], Occasion::Commit)?;
                self.0.writes_through.fetch_add(1, Ordering::Relaxed);
                return Ok(true);
            }
            journal.switch_segment().map_err(EngineError::disk)?;
            self.memtable().freeze(journal.mark());
        }
        let references = self.memtable().references(hints, &changes);
        journal.append(&changes, &references);
        journal.write(must_sync).map_err(EngineError::disk)?;
        probe!(Engine, self.must_flush(), "a batch is committed beside a flush");
        self.memtable().add(changes);
        Ok(must_sync)
    }

    /// Makes all rows in memory and these later ones durable in the files at once, and empties the journal.
    pub(super) fn checkpoint<'a>(
        &self,
        journal: &mut Journal,
        later: impl IntoIterator<Item = &'a Layer>,
        occasion: Occasion,
    ) -> Result<(), EngineError> {
        let mut tree = self.tree();
        let (layers, mark) = (self.memtable().layers(), journal.next_mark());
        let layers = layers.iter().map(|layer| &**layer).chain(later.into_iter().map(|layer| -> &Layer { layer }));
        // The error is kept before the tree is unlocked, or a flush could go on with it.
        tree.checkpoint(layers, mark, occasion).inspect_err(|error| self.fail(error))?;
        journal.begin(mark).map_err(EngineError::disk).inspect_err(|error| self.fail(error))?;
        *self.memtable() = Memtable::new(tree.tables().clone());
        tree.release().inspect_err(|error| self.fail(error))
    }
}
