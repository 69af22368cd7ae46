//! The work beside the commits: flushes, the return of space, scrubs, repairs and new formats. Unless a method says
//! otherwise it blocks, so call it through [`Disk::offload`], and after its error all commits fail.
//!
//! A flush races with the commits. If the segment in use fills up before the other one is flushed, a commit has to
//! write both, and its store waits for that.

use std::{path::Path, sync::atomic::Ordering};

use bytes::Bytes;

use super::Engine;
use crate::{
    engine::{
        Blocks, DamagedValue, EngineError, FlushLag, Live, Reclaimer, Shrinking, Table,
        memtable::layers,
        reclaim::{Parts, usage::flush_bytes},
        repair::{self, Repair, scrub::Remedy},
        tree::{FlushPart, Tree},
    },
    env::{Disk, ReadFault},
};

/// A paced flush is done when this share of the other segment is full.
const DONE_AT: f64 = 0.7;
/// A flush is late if more than these shares of the other segment are full, at its beginning and at its end. The rest
/// is for entries that are on their way, and for those of other leaders.
const LATE_AT: (f64, f64) = (0.35, 0.85);
/// The same for a flush that is overdue, since those other leaders do not slow down.
const OVERDUE_AT: (f64, f64) = (0.55, 0.85);

/// Flushes and formats.
impl Engine {
    /// Runs `work` on the tree. Its error is kept before any other work gets the tree.
    fn with_tree<T>(&self, work: impl FnOnce(&mut Tree) -> Result<T, EngineError>) -> Result<T, EngineError> {
        let mut tree = self.tree();
        self.check()?;
        work(&mut tree).inspect_err(|error| self.fail(error))
    }

    /// Whether [`Self::flush`] has something to write. It never blocks.
    pub fn must_flush(&self) -> bool {
        self.memtable().is_frozen()
    }

    /// Writes a part of a full segment. Whether there is more.
    pub fn flush(&self) -> Result<bool, EngineError> {
        self.with_tree(|tree| {
            let frozen = self.memtable().frozen();
            if let Some((layers, mark)) = frozen.filter(|_| !tree.is_flushing()) {
                // The segment has grown while the disk had more space.
                let is_too_large = self.memtable().frozen_rows() > 2 * self.0.sizes.segment_rows;
                tree.begin_flush(&layers, mark, if is_too_large { self.0.sizes.segment_rows } else { usize::MAX });
            }
            // A flush without batches may have come first.
            Ok(self.flush_part(tree)? || self.must_flush())
        })
    }

    /// Does the next part of the flush under way, if there is one. Whether it has more.
    fn flush_part(&self, tree: &mut Tree) -> Result<bool, EngineError> {
        let Some(FlushPart { has_batches, share_done }) = tree.flush_part()? else { return Ok(false) };
        let Some(share_done) = share_done else {
            self.memtable().flushed(tree.tables().clone(), has_batches);
            return tree.release().map(|()| false);
        };
        if has_batches {
            self.memtable().set_share_flushed(share_done);
        }
        Ok(true)
    }

    /// Whether the flush under way may pause: a larger share of it is done than of the segment in use is full.
    pub fn is_flush_ahead(&self) -> bool {
        let used = self.share_used();
        self.tree().share_flushed().is_some_and(|done| DONE_AT * done > used)
    }

    /// Whether a flush should be done by now. It never blocks.
    pub fn is_flush_behind(&self) -> bool {
        self.must_flush() && self.share_used() > DONE_AT
    }

    /// How far a flush lags behind the commits. It never blocks.
    pub fn flush_lag(&self) -> FlushLag {
        let Some(done) = self.memtable().share_flushed() else { return FlushLag::None };
        let used = self.share_used();
        let is_past = |(first, last): (f64, f64)| used > first + (last - first) * done;
        match (is_past(LATE_AT), is_past(OVERDUE_AT)) {
            (_, true) => FlushLag::Overdue,
            (true, false) => FlushLag::Late,
            (false, false) => FlushLag::None,
        }
    }

    /// How full the segment in use is, from 0 to 1.
    fn share_used(&self) -> f64 {
        let by_bytes = self.wal().idle().map_or(1.0, |journal| journal.share_used());
        let (memtable, sizes) = (self.memtable(), &self.0.sizes);
        let in_memory = memtable.bytes() as f64 / sizes.segment_bytes as f64;
        by_bytes.max(in_memory).max(memtable.rows() as f64 / sizes.segment_rows as f64)
    }

    /// Gives the file at `path`, which is this one, the full layout. Each step is durable on its own, so the next call
    /// continues after a power cut. [`Self::index_part`] then indexes the rows that the file has already.
    pub fn raise_format<D: Disk>(&self, disk: &D, path: &Path) -> Result<(), EngineError> {
        self.with_tree(|tree| {
            if tree.tables().values.is_none() {
                tree.add_value_log(disk, path)?;
                self.publish(tree);
            }
            while !tree.tables().has_full_layout {
                while self.flush_part(tree)? {}
                tree.raise_format()?;
                self.publish(tree);
            }
            Ok(())
        })
    }

    /// Whether the index lacks rows that the file had before [`Self::raise_format`]. It never blocks.
    pub fn must_index(&self) -> bool {
        self.memtable().tables().index.as_ref().is_some_and(|index| !index.is_complete())
    }

    /// Adds a part of those rows to the index, unless a flush is under way.
    pub fn index_part(&self) -> Result<(), EngineError> {
        self.with_tree(|tree| {
            if !tree.is_flushing() {
                tree.index_part()?;
                self.publish(tree);
            }
            Ok(())
        })
    }

    /// Recounts extents, live bytes, runs and the index, and panics at a difference. It is for tests, and does
    /// nothing while a flush is under way.
    pub fn audit(&self) -> Result<(), EngineError> {
        self.with_tree(|tree| tree.audit())
    }
}

/// Space.
impl Engine {
    /// Gives the slack of the file at `path`, which is this one, and the shrinking that is due. Without `live` the
    /// pages are counted, which suits a small file. Call it about once a second.
    pub fn look_for_slack<D: Disk>(
        &self,
        reclaimer: &mut Reclaimer,
        disk: &D,
        path: &Path,
        live: Option<Live>,
    ) -> Result<(u64, Option<Shrinking>), EngineError> {
        let count_removals = &|| {
            let (tables, layers) = self.memtable().parts();
            let deferred = tables.deferred.rows().filter(|row| row.value.is_none());
            (deferred.count() + layers::removals(&layers, Table::Data)) as u64
        };
        let mut tree = self.tree();
        let backlog = self.memtable().backlog();
        let remedies = &self.0.remedies;
        let health = &*self.0.health;
        let parts = Parts { tree: &mut tree, backlog, count_removals, remedies, health };
        let found = reclaimer.look(parts, disk, path, live).inspect_err(|error| self.fail(error))?;
        self.memtable().set_growth(reclaimer.growth());
        Ok(found)
    }

    /// Does a part of `shrinking`, in the file at `path`, which is this one. It does nothing while
    /// [`Self::must_flush`].
    pub fn shrink<D: Disk>(&self, disk: &D, path: &Path, mut shrinking: Shrinking) -> Result<Shrinking, EngineError> {
        self.check()?;
        if self.must_flush() {
            return Ok(shrinking);
        }
        if shrinking.needs_segment_end() {
            self.end_segment()?;
            shrinking.note_segment_end();
            return Ok(shrinking);
        }
        self.with_tree(|tree| {
            if tree.is_flushing() {
                return self.flush_part(tree).map(drop);
            }
            let backlog = self.memtable().backlog();
            shrinking.advance(tree, (disk, path), backlog, &self.0.remedies)?;
            self.publish(tree);
            Ok(())
        })?;
        shrinking.report(&self.0.remedies);
        Ok(shrinking)
    }

    /// Whether [`Self::release`] has something to do. It never blocks.
    pub fn can_release(&self) -> bool {
        self.0.tree.try_lock().is_ok_and(|tree| tree.can_release())
    }

    /// Gives the space back that views have held since the last flush.
    pub fn release(&self) -> Result<(), EngineError> {
        self.with_tree(Tree::release)
    }

    /// Bytes of the disk that redb uses. Reads all pages.
    pub fn bytes_used(&self) -> Result<u64, EngineError> {
        self.tree().bytes_used()
    }

    /// Bytes of the value log that are in use, garbage included.
    pub fn bytes_of_long_values(&self) -> u64 {
        self.tree().extents().bytes().0
    }

    /// The free bytes that a flush of the waiting rows may need, with this `reserve`. It never blocks.
    pub fn flush_bytes(&self, reserve: u64) -> u64 {
        flush_bytes(self.memtable().backlog(), reserve)
    }
}

/// Scrubs and repairs. Here commits go on after an error, unless it is one of a write.
impl Engine {
    /// Reads about `bytes` of the file at `path`, which is this one, from `offset` on.
    pub fn read_blocks<D: Disk>(&self, disk: &D, path: &Path, offset: u64, bytes: u64) -> Result<Blocks, EngineError> {
        let mut tree = self.tree();
        self.check()?;
        match Blocks::read(disk, path, offset, bytes).map_err(EngineError::disk)? {
            // A flush writes blocks long before their checksums.
            Blocks { fault: Some(_), .. } if tree.is_flushing() => {
                while self.flush_part(&mut tree).inspect_err(|error| self.fail(error))? {}
                Ok(Blocks { next: Some(offset), fault: None })
            }
            Blocks { fault: Some(error), .. } if ReadFault::of(&error).is_none() => Err(EngineError::disk(error)),
            blocks => Ok(blocks),
        }
    }

    /// As [`Self::read_blocks`], for a scrub that has begun at offset zero. Gives the next offset, if there is more to
    /// check. The next calls of [`Self::look_for_slack`] act on the result.
    pub fn check_blocks<D: Disk>(
        &self,
        disk: &D,
        path: &Path,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<u64>, EngineError> {
        Ok(self.0.remedies.judge(self.read_blocks(disk, path, offset, bytes)?, path))
    }

    /// Whether a wrong block waits for the rewrite of its file.
    pub fn is_rewrite_due(&self) -> bool {
        self.0.remedies.due() == Remedy::Rewrite
    }

    /// Whether the work that a scrub has asked for is not done yet, and the disk has space for it.
    pub fn is_renewing(&self) -> bool {
        self.0.remedies.due() != Remedy::None && self.0.remedies.space_awaited() == 0
    }

    /// The free bytes that the disk needs before a wrong block can be repaired; `None` if none waits for that.
    pub fn space_for_rewrite(&self) -> Option<u64> {
        Some(self.0.remedies.space_awaited()).filter(|bytes| *bytes > 0 && self.is_rewrite_due())
    }

    fn repairs(&self) -> Repair<'_> {
        Repair::new(&self.0.health, self.memtable().parts())
    }

    /// Whether a damaged value was listed since the last call.
    pub fn take_has_new_damage(&self) -> bool {
        let has_news = &self.0.health.damage.has_news;
        has_news.load(Ordering::Relaxed) && has_news.swap(false, Ordering::Acquire)
    }

    /// The damaged values that were met and are not repaired.
    pub fn damaged_values(&self) -> Vec<DamagedValue> {
        self.repairs().listed()
    }

    /// The length of [`Self::damaged_values`].
    pub fn damaged_count(&self) -> usize {
        self.0.health.damage.values().len()
    }

    /// Whether the key still has this value. Otherwise only older views need it.
    pub fn is_current(&self, damaged: &DamagedValue) -> Result<bool, EngineError> {
        self.repairs().is_current(damaged)
    }

    /// Whether a new read proves that the value is gone from this disk. It is also listed after a mere read error.
    pub fn is_destroyed(&self, damaged: &DamagedValue) -> bool {
        self.repairs().is_destroyed(damaged)
    }

    /// Takes a value off the list, until it is read again.
    pub fn forget_damage(&self, damaged: &DamagedValue) {
        self.0.health.damage.forget(damaged.offset()..damaged.offset() + 1);
    }

    /// The value of `key` with this hash, for another store. It is also found for a while after it was replaced, since
    /// that store may need it to apply the very command that has replaced it here.
    pub fn find_copy(&self, key: &[u8], hash: u64) -> Result<Option<Bytes>, EngineError> {
        self.repairs().find_copy(key, hash)
    }

    /// Writes the record of a damaged value again, durably. Without a `copy` that works if only the bytes before the
    /// value are damaged. Says whether it is repaired.
    pub fn repair(&self, damaged: &DamagedValue, copy: Option<Bytes>) -> Result<bool, EngineError> {
        let tree = self.tree();
        self.check()?;
        repair::write_again(&tree, &self.0.health, damaged, copy)
    }
}
