//! Background work that runs concurrently with commits: flushes, space reclamation, scrubs, repairs and format
//! upgrades. Unless documented otherwise, each method blocks and must be called through [`Disk::offload`], and after it
//! returns an error all commits fail.
//!
//! A flush races with the commits. If the active WAL segment fills up before the other one is flushed, a commit has to
//! write both segments to redb, and the store stalls until it finishes.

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

/// A flush is paced to finish by the time this fraction of the active WAL segment is full.
const DONE_AT: f64 = 0.7;
/// The fill levels of the active WAL segment above which a flush is late, at the start and at the end of the flush. The
/// remaining space is for entries that are in flight, and for those from leaders on other nodes.
const LATE_AT: (f64, f64) = (0.35, 0.85);
/// The fill levels of the active WAL segment above which a flush is overdue, at the start and at the end of the flush.
/// This second limit is needed because leaders on other nodes do not slow down for a late flush.
const OVERDUE_AT: (f64, f64) = (0.55, 0.85);

/// Flushes and format upgrades.
impl Engine {
    /// Runs `work` with the tree locked. An error is recorded before the lock is released, so no other work continues
    /// after it.
    fn with_tree<T>(&self, work: impl FnOnce(&mut Tree) -> Result<T, EngineError>) -> Result<T, EngineError> {
        let mut tree = self.tree();
        self.check()?;
        work(&mut tree).inspect_err(|error| self.fail(error))
    }

    /// Returns whether a full segment is waiting for [`Self::flush`]. Never blocks.
    pub fn must_flush(&self) -> bool {
        self.memtable().is_frozen()
    }

    /// Performs one step of flushing a full WAL segment. Returns whether more work remains.
    pub fn flush(&self) -> Result<bool, EngineError> {
        self.with_tree(|tree| {
            let frozen = self.memtable().frozen();
            if let Some((layers, mark)) = frozen.filter(|_| !tree.is_flushing()) {
                // The segment was allowed to grow while the disk had more free space. Limit the rows that go to the
                // B-tree.
                let is_too_large = self.memtable().frozen_rows() > 2 * self.0.sizes.segment_rows;
                tree.begin_flush(&layers, mark, if is_too_large { self.0.sizes.segment_rows } else { usize::MAX });
            }
            // The flush that just finished may have been one without batches, so the segment may still be waiting.
            Ok(self.flush_part(tree)? || self.must_flush())
        })
    }

    /// Performs the next step of the flush in progress, if there is one. Returns whether more steps remain.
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

    /// Returns whether the flush in progress may pause, because it is ahead of the rate at which the active WAL segment
    /// fills.
    pub fn is_flush_ahead(&self) -> bool {
        let used = self.share_used();
        self.tree().share_flushed().is_some_and(|done| DONE_AT * done > used)
    }

    /// Returns whether a flush is still pending although its pacing called for it to be finished. Never blocks.
    pub fn is_flush_behind(&self) -> bool {
        self.must_flush() && self.share_used() > DONE_AT
    }

    /// Returns how far the flush lags behind the commits. Never blocks.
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

    /// Returns how full the active WAL segment is, from 0 to 1.
    fn share_used(&self) -> f64 {
        let by_bytes = self.wal().idle().map_or(1.0, |journal| journal.share_used());
        let (memtable, sizes) = (self.memtable(), &self.0.sizes);
        let in_memory = memtable.bytes() as f64 / sizes.segment_bytes as f64;
        by_bytes.max(in_memory).max(memtable.rows() as f64 / sizes.segment_rows as f64)
    }

    /// Upgrades this engine's file, located at `path`, to the full layout. Each step is durable on its own, so the next
    /// call resumes after a power failure. [`Self::index_part`] then indexes the existing rows.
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

    /// Returns whether the index still lacks rows that were written before [`Self::raise_format`]. Never blocks.
    pub fn must_index(&self) -> bool {
        self.memtable().tables().index.as_ref().is_some_and(|index| !index.is_complete())
    }

    /// Indexes the next portion of the rows that predate the index. Does nothing while a flush is in progress.
    pub fn index_part(&self) -> Result<(), EngineError> {
        self.with_tree(|tree| {
            if !tree.is_flushing() {
                tree.index_part()?;
                self.publish(tree);
            }
            Ok(())
        })
    }

    /// Recomputes the extents, live bytes, runs and index from the files, and panics on a mismatch. Intended for tests.
    /// Does nothing while a flush is in progress.
    pub fn audit(&self) -> Result<(), EngineError> {
        self.with_tree(|tree| tree.audit())
    }
}

/// Space reclamation.
impl Engine {
    /// Returns the slack (reclaimable bytes) of this engine's file, located at `path`, and the shrink job that is due,
    /// if any. Without `live`, the used pages are counted instead, which is only suitable for a small file. Call this
    /// about once a second.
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

    /// Performs one step of `shrinking` on this engine's file, located at `path`, and returns the updated job. Does
    /// nothing while [`Self::must_flush`] is true.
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

    /// Returns whether [`Self::release`] would free any space. Never blocks.
    pub fn can_release(&self) -> bool {
        self.0.tree.try_lock().is_ok_and(|tree| tree.can_release())
    }

    /// Frees the extents and replaced files that only old views needed, once those views have been dropped.
    pub fn release(&self) -> Result<(), EngineError> {
        self.with_tree(Tree::release)
    }

    /// Returns the disk space in bytes of the pages that redb has allocated. Reads all pages.
    pub fn bytes_used(&self) -> Result<u64, EngineError> {
        self.tree().bytes_used()
    }

    /// Returns the bytes of the value log that are in use, including garbage.
    pub fn bytes_of_long_values(&self) -> u64 {
        self.tree().extents().bytes().0
    }

    /// Returns the free disk space in bytes that a flush of the pending rows may need, given the disk `reserve`. Never
    /// blocks.
    pub fn flush_bytes(&self, reserve: u64) -> u64 {
        flush_bytes(self.memtable().backlog(), reserve)
    }
}

/// Scrubs and repairs. An error from these methods does not stop commits, unless a write failed.
impl Engine {
    /// Reads about `bytes` of this engine's file, located at `path`, starting at `offset`, and verifies the block
    /// checksums.
    pub fn read_blocks<D: Disk>(&self, disk: &D, path: &Path, offset: u64, bytes: u64) -> Result<Blocks, EngineError> {
        let mut tree = self.tree();
        self.check()?;
        match Blocks::read(disk, path, offset, bytes).map_err(EngineError::disk)? {
            // A flush writes blocks long before their checksums, so the mismatch may be spurious. Finish the flush and
            // retry.
            Blocks { fault: Some(_), .. } if tree.is_flushing() => {
                while self.flush_part(&mut tree).inspect_err(|error| self.fail(error))? {}
                Ok(Blocks { next: Some(offset), fault: None })
            }
            Blocks { fault: Some(error), .. } if ReadFault::of(&error).is_none() => Err(EngineError::disk(error)),
            blocks => Ok(blocks),
        }
    }

    /// Verifies blocks like [`Self::read_blocks`], as one step of a scrub that started at offset zero. Returns the next
    /// offset if there is more to check. Later calls of [`Self::look_for_slack`] schedule any repair that is needed.
    pub fn check_blocks<D: Disk>(
        &self,
        disk: &D,
        path: &Path,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<u64>, EngineError> {
        Ok(self.0.remedies.judge(self.read_blocks(disk, path, offset, bytes)?, path))
    }

    /// Returns whether a scrub has found a corrupt block, and the file has yet to be rewritten to repair it.
    pub fn is_rewrite_due(&self) -> bool {
        self.0.remedies.due() == Remedy::Rewrite
    }

    /// Returns whether a flush or rewrite requested by a scrub is still pending, and is not waiting for disk space.
    pub fn is_renewing(&self) -> bool {
        self.0.remedies.due() != Remedy::None && self.0.remedies.space_awaited() == 0
    }

    /// Returns the free disk space in bytes that is needed to repair a corrupt block, or `None` if no repair is waiting
    /// for space.
    pub fn space_for_rewrite(&self) -> Option<u64> {
        Some(self.0.remedies.space_awaited()).filter(|bytes| *bytes > 0 && self.is_rewrite_due())
    }

    fn repairs(&self) -> Repair<'_> {
        Repair::new(&self.0.health, self.memtable().parts())
    }

    /// Returns whether a new corrupt value has been found since the last call.
    pub fn take_has_new_damage(&self) -> bool {
        let has_news = &self.0.health.damage.has_news;
        has_news.load(Ordering::Relaxed) && has_news.swap(false, Ordering::Acquire)
    }

    /// Returns the corrupt values that have been found and not yet repaired.
    pub fn damaged_values(&self) -> Vec<DamagedValue> {
        self.repairs().listed()
    }

    /// Returns the number of entries in [`Self::damaged_values`].
    pub fn damaged_count(&self) -> usize {
        self.0.health.damage.values().len()
    }

    /// Returns whether the corrupt value is still the current value of its key. If not, only older views need it.
    pub fn is_current(&self, damaged: &DamagedValue) -> Result<bool, EngineError> {
        self.repairs().is_current(damaged)
    }

    /// Rereads the value, and returns whether that proves it is lost on this disk. Being listed as corrupt is no proof,
    /// because a mere read error also lists a value.
    pub fn is_destroyed(&self, damaged: &DamagedValue) -> bool {
        self.repairs().is_destroyed(damaged)
    }

    /// Removes a value from the list of corrupt values. A later failed read lists it again.
    pub fn forget_damage(&self, damaged: &DamagedValue) {
        self.0.health.damage.forget(damaged.offset()..damaged.offset() + 1);
    }

    /// Returns the value of `key` with this hash, so that another store can repair its copy. An overwritten value is
    /// still found for a while, because that store may need it to apply the very command that overwrote it here.
    pub fn find_copy(&self, key: &[u8], hash: u64) -> Result<Option<Bytes>, EngineError> {
        self.repairs().find_copy(key, hash)
    }

    /// Durably rewrites the value log record of a corrupt value, and returns whether the repair succeeded. Without a
    /// `copy`, it succeeds only if the corruption is confined to the record's header and key.
    pub fn repair(&self, damaged: &DamagedValue, copy: Option<Bytes>) -> Result<bool, EngineError> {
        let tree = self.tree();
        self.check()?;
        repair::write_again(&tree, &self.0.health, damaged, copy)
    }
}
