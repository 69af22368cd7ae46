//! Background work that runs concurrently with commits: flushes, space reclamation, scrubs, repairs and format
//! upgrades. Unless documented otherwise, each method blocks and must be called through `Platform::offload`, and after
//! it returns an error all commits fail.
//!
//! A flush races with the commits. If the active WAL segment fills up before the other one is flushed, a commit has to
//! write both segments to redb, and the store stalls until it finishes.

use std::{path::Path, sync::atomic::Ordering};

use bytes::Bytes;

use super::Engine;
use crate::{
    engine::{
        BlockCheckResult, CorruptValue, EngineError, FlushLag, LiveDataSize, Reclaimer, ShrinkJob, Table,
        memtable::layers,
        reclaim::{ReclaimerInputs, usage::space_needed_for_flush},
        repair::{self, RepairView, scrub::ScrubRepairAction},
        tree::{FlushProgress, Tree},
    },
    env::{Disk, ReadFault},
};

/// A flush is paced to finish by the time this fraction of the active WAL segment is full.
const FLUSH_TARGET_WAL_FILL: f64 = 0.7;
/// A running flush is late if the fill level of the active WAL segment exceeds a threshold, which rises linearly from
/// the first value to the second as the flush progresses. Local leaders then delay new writes. The remaining space is
/// for raft entries that are already in flight, and for those from leaders on other nodes.
const LATE_FLUSH_WAL_FILL_LEVELS: (f64, f64) = (0.35, 0.85);
/// The fill levels of the active WAL segment above which a running flush is overdue, at the start and at the end of the
/// flush. Followers on this node then delay appends from their leaders. The lower [`LATE_FLUSH_WAL_FILL_LEVELS`] are
/// not enough on their own: exceeding them slows down only the shard leaders on this node, while leaders on other nodes
/// keep sending entries.
const OVERDUE_FLUSH_WAL_FILL_LEVELS: (f64, f64) = (0.55, 0.85);

/// Methods that flush rows from memory to the data files, and that upgrade the format of those files.
impl Engine {
    /// Runs `work` with the tree locked. An error is recorded before the lock is released, so no other work continues
    /// after it.
    fn with_tree<T>(&self, work: impl FnOnce(&mut Tree) -> Result<T, EngineError>) -> Result<T, EngineError> {
        let mut tree = self.lock_tree();
        self.check_disk_health()?;
        work(&mut tree).inspect_err(|error| self.record_fatal_error(error))
    }

    /// Returns whether a full segment is waiting for [`Self::flush`]. Never blocks.
    pub fn must_flush(&self) -> bool {
        self.memtable().is_frozen()
    }

    /// Performs one step of flushing a full WAL segment. Returns whether more work remains.
    pub fn flush(&self) -> Result<bool, EngineError> {
        self.with_tree(|tree| {
            let frozen = self.memtable().frozen_layers();
            if let Some((layers, position)) = frozen.filter(|_| !tree.is_flushing()) {
                // The WAL segment that is being flushed may hold far more rows than the current limit, if it was filled
                // while the disk had more free space and the limit was higher. In that case cap the number of rows that
                // this flush writes into the B-tree, since each may need a new page.
                let is_too_large = self.memtable().frozen_rows() > 2 * self.0.options.rows_per_flush_max;
                tree.begin_flush(
                    &layers,
                    position,
                    if is_too_large { self.0.options.rows_per_flush_max } else { usize::MAX },
                );
            }
            // Report that work remains if a full WAL segment is still waiting to be flushed. That can be so even after
            // a flush has finished, because it may have been a background flush that only merged sorted runs or
            // collected garbage.
            Ok(self.flush_step(tree)? || self.must_flush())
        })
    }

    /// Performs the next step of the flush in progress, if there is one. Returns whether more steps remain.
    fn flush_step(&self, tree: &mut Tree) -> Result<bool, EngineError> {
        let Some(FlushProgress { includes_wal_segment, fraction_done }) = tree.flush_step()? else {
            return Ok(false);
        };
        let Some(fraction_done) = fraction_done else {
            self.memtable().install_flushed_tables(tree.flushed_tables().clone(), includes_wal_segment);
            return tree.free_unreferenced_space().map(|()| false);
        };
        if includes_wal_segment {
            self.memtable().set_flush_progress(fraction_done);
        }
        Ok(true)
    }

    /// Returns whether the flush in progress may pause, because it is ahead of the rate at which the active WAL segment
    /// fills.
    pub fn is_flush_ahead_of_writes(&self) -> bool {
        let used = self.wal_segment_fill_ratio();
        self.lock_tree().flush_progress().is_some_and(|done| FLUSH_TARGET_WAL_FILL * done > used)
    }

    /// Returns whether a flush is still pending although the active WAL segment is past the fill level by which the
    /// flush should have finished. Never blocks.
    pub fn is_flush_behind(&self) -> bool {
        self.must_flush() && self.wal_segment_fill_ratio() > FLUSH_TARGET_WAL_FILL
    }

    /// Returns how far the flush lags behind the commits. Never blocks.
    pub fn flush_lag(&self) -> FlushLag {
        let Some(done) = self.memtable().flush_progress() else { return FlushLag::None };
        let used = self.wal_segment_fill_ratio();
        let is_past = |(first, last): (f64, f64)| used > first + (last - first) * done;
        match (is_past(LATE_FLUSH_WAL_FILL_LEVELS), is_past(OVERDUE_FLUSH_WAL_FILL_LEVELS)) {
            (_, true) => FlushLag::Overdue,
            (true, false) => FlushLag::FallingBehind,
            (false, false) => FlushLag::None,
        }
    }

    /// Returns how full the active WAL segment is, from 0 to 1.
    fn wal_segment_fill_ratio(&self) -> f64 {
        let by_bytes = self.wal().idle_file().map_or(1.0, |wal| wal.segment_fill_ratio());
        let memtable = self.memtable();
        let options = &self.0.options;
        let in_memory = memtable.bytes() as f64 / options.wal_segment_bytes as f64;
        by_bytes.max(in_memory).max(memtable.estimated_flush_pages() as f64 / options.rows_per_flush_max as f64)
    }

    /// Upgrades this engine's file, located at `path`, to the current format, which adds a value log, a table of row
    /// headers and an index. Each step is durable on its own, so the next call resumes after a power failure.
    /// [`Self::continue_row_metadata_index_build`] then indexes the existing rows.
    pub fn upgrade_format(&self, disk: &dyn Disk, path: &Path) -> Result<(), EngineError> {
        self.with_tree(|tree| {
            if tree.flushed_tables().value_log.is_none() {
                tree.add_value_log(disk, path)?;
                self.publish_tree_to_views(tree);
            }
            while !tree.flushed_tables().has_current_format {
                while self.flush_step(tree)? {}
                tree.upgrade_format()?;
                self.publish_tree_to_views(tree);
            }
            Ok(())
        })
    }

    /// Returns whether the index of rows with locks and TTLs still lacks rows that were written before
    /// [`Self::upgrade_format`]. Never blocks.
    pub fn is_row_metadata_index_incomplete(&self) -> bool {
        self.memtable().flushed_tables().row_metadata_index.as_ref().is_some_and(|index| !index.is_fully_built())
    }

    /// Runs one step of building the index of rows with locks and TTLs, by adding some of the rows that predate the
    /// index. See [`Self::is_row_metadata_index_incomplete`]. Does nothing while a flush is in progress.
    pub fn continue_row_metadata_index_build(&self) -> Result<(), EngineError> {
        self.with_tree(|tree| {
            if !tree.is_flushing() {
                tree.continue_row_metadata_index_build()?;
                self.publish_tree_to_views(tree);
            }
            Ok(())
        })
    }

    /// Checks the in-memory bookkeeping against the files (value log extents and their live bytes, deferred rows, and
    /// the index of rows with locks and TTLs), and panics on a mismatch. Intended for tests. Does nothing while a flush
    /// is in progress.
    pub fn assert_bookkeeping_matches_files(&self) -> Result<(), EngineError> {
        self.with_tree(|tree| tree.audit())
    }
}

/// Space reclamation.
impl Engine {
    /// Returns the slack (reclaimable bytes) of this engine's file, located at `path`, and the shrink job that is due,
    /// if any. Call this about once a second.
    ///
    /// `live` is the size of the file's live data. If `live` is `None`, that size is found by reading all of redb's
    /// used pages, which suits only a small file.
    pub fn check_reclaimable_space(
        &self,
        reclaimer: &mut Reclaimer,
        disk: &dyn Disk,
        path: &Path,
        live: Option<LiveDataSize>,
    ) -> Result<(u64, Option<ShrinkJob>), EngineError> {
        let count_unflushed_deletions = &|| {
            let (tables, layers) = self.memtable().tables_and_layers();
            let deferred = tables.deferred_rows.rows().filter(|row| row.value.is_none());
            (deferred.count() + layers::count_deletions(&layers, Table::Data)) as u64
        };
        let mut tree = self.lock_tree();
        let flush_backlog = self.memtable().backlog();
        let scrub_repairs = &self.0.scrub_repairs;
        let health = &*self.0.health;
        let inputs =
            ReclaimerInputs { tree: &mut tree, flush_backlog, count_unflushed_deletions, scrub_repairs, health };
        let found = reclaimer
            .check_reclaimable_space(inputs, disk, path, live)
            .inspect_err(|error| self.record_fatal_error(error))?;
        self.memtable().set_keys_per_flush_multiplier(reclaimer.keys_per_flush_multiplier());
        Ok(found)
    }

    /// Performs one step of `job` on this engine's file, located at `path`, and returns the updated job. Does
    /// nothing while [`Self::must_flush`] is true.
    pub fn shrink(&self, disk: &dyn Disk, path: &Path, mut job: ShrinkJob) -> Result<ShrinkJob, EngineError> {
        self.check_disk_health()?;
        if self.must_flush() {
            return Ok(job);
        }
        if job.needs_wal_segment_closed() {
            self.close_wal_segment()?;
            job.on_wal_segment_closed();
            return Ok(job);
        }
        self.with_tree(|tree| {
            if tree.is_flushing() {
                return self.flush_step(tree).map(drop);
            }
            let backlog = self.memtable().backlog();
            job.advance(tree, (disk, path), backlog, &self.0.scrub_repairs)?;
            self.publish_tree_to_views(tree);
            Ok(())
        })?;
        job.mark_scrub_repair_done(&self.0.scrub_repairs);
        Ok(job)
    }

    /// Returns whether [`Self::release_space`] would free any space. Never blocks.
    pub fn can_release_space(&self) -> bool {
        self.0.tree.try_lock().is_ok_and(|tree| tree.has_unreferenced_space())
    }

    /// Frees the value log extents and the replaced redb files that only old views needed, once those views have been
    /// dropped.
    pub fn release_space(&self) -> Result<(), EngineError> {
        self.with_tree(Tree::free_unreferenced_space)
    }

    /// Returns the disk space in bytes of the pages that redb has allocated. Reads all pages.
    pub fn bytes_used(&self) -> Result<u64, EngineError> {
        self.lock_tree().bytes_used()
    }

    /// Returns the bytes of the value log that are in use, including garbage.
    pub fn value_log_bytes(&self) -> u64 {
        self.lock_tree().value_log_extents().total_and_live_bytes().0
    }

    /// Returns the free disk space in bytes that a flush of the pending rows may need, given the disk `reserve`. Never
    /// blocks.
    pub fn space_needed_for_flush(&self, reserve: u64) -> u64 {
        space_needed_for_flush(self.memtable().backlog(), reserve)
    }
}

/// Methods that scrub the data files for corruption and repair them. An error from these methods does not make later
/// commits fail, unless it was an error in writing to the disk.
impl Engine {
    /// Reads about `bytes` of this engine's file, located at `path`, starting at `offset`, and verifies the block
    /// checksums.
    pub fn verify_blocks(
        &self,
        disk: &dyn Disk,
        path: &Path,
        offset: u64,
        bytes: u64,
    ) -> Result<BlockCheckResult, EngineError> {
        let mut tree = self.lock_tree();
        self.check_disk_health()?;
        match BlockCheckResult::read(disk, path, offset, bytes).map_err(EngineError::from_redb)? {
            // A flush writes blocks long before their checksums, so the mismatch may be spurious. Finish the flush and
            // retry.
            BlockCheckResult { first_read_error: Some(_), .. } if tree.is_flushing() => {
                while self.flush_step(&mut tree).inspect_err(|error| self.record_fatal_error(error))? {}
                Ok(BlockCheckResult { next_offset: Some(offset), first_read_error: None })
            }
            BlockCheckResult { first_read_error: Some(error), .. } if ReadFault::from_error(&error).is_none() => {
                Err(EngineError::from_redb(error))
            }
            blocks => Ok(blocks),
        }
    }

    /// Verifies blocks like [`Self::verify_blocks`], as one step of a scrub that started at offset zero. Returns the
    /// next offset if there is more to check. Later calls of [`Self::check_reclaimable_space`] schedule any repair that
    /// is needed.
    pub fn scrub_blocks(
        &self,
        disk: &dyn Disk,
        path: &Path,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<u64>, EngineError> {
        Ok(self.0.scrub_repairs.on_blocks_checked(self.verify_blocks(disk, path, offset, bytes)?, path))
    }

    /// Returns whether a scrub has found a corrupt block, and the file has yet to be rewritten to repair it.
    pub fn needs_repair_rewrite(&self) -> bool {
        self.0.scrub_repairs.action() == ScrubRepairAction::RewriteFile
    }

    /// Returns whether a flush or rewrite requested by a scrub is still pending, and is not waiting for disk space.
    pub fn is_scrub_repair_pending(&self) -> bool {
        self.0.scrub_repairs.action() != ScrubRepairAction::None && self.0.scrub_repairs.required_free_bytes() == 0
    }

    /// Returns the free disk space in bytes that is needed to repair a corrupt block, or `None` if no repair is waiting
    /// for space.
    pub fn space_needed_for_repair(&self) -> Option<u64> {
        Some(self.0.scrub_repairs.required_free_bytes()).filter(|bytes| *bytes > 0 && self.needs_repair_rewrite())
    }

    fn repair_view(&self) -> RepairView<'_> {
        RepairView::new(&self.0.health, self.memtable().tables_and_layers())
    }

    /// Returns whether a new corrupt value has been found since the last call.
    pub fn take_has_new_corruption(&self) -> bool {
        let has_new_entries = &self.0.health.corrupt_values.has_new_entries;
        has_new_entries.load(Ordering::Relaxed) && has_new_entries.swap(false, Ordering::Acquire)
    }

    /// Returns the corrupt values that have been found and not yet repaired.
    pub fn corrupt_values(&self) -> Vec<CorruptValue> {
        self.repair_view().corrupt_values()
    }

    /// Returns the number of entries in [`Self::corrupt_values`].
    pub fn corrupt_value_count(&self) -> usize {
        self.0.health.corrupt_values.values().len()
    }

    /// Returns whether the corrupt value is still the current value of its key. If not, only older views need it.
    pub fn is_current_value(&self, corrupt: &CorruptValue) -> Result<bool, EngineError> {
        self.repair_view().is_current_value(corrupt)
    }

    /// Rereads a value from the engine's list of corrupt values, and returns whether the read proves that the value is
    /// lost on this disk. The list alone is no proof, because any read error puts a value on it.
    pub fn is_corruption_confirmed(&self, corrupt: &CorruptValue) -> bool {
        self.repair_view().is_corruption_confirmed(corrupt)
    }

    /// Removes a value from the list of corrupt values. A later failed read lists it again.
    pub fn forget_corrupt_value(&self, corrupt: &CorruptValue) {
        self.0.health.corrupt_values.remove_in_offset_range(corrupt.offset()..corrupt.offset() + 1);
    }

    /// Returns the value of `key` with this hash, so that another store can repair its copy. An overwritten value is
    /// still found for a while, because that store may need it to apply the very command that overwrote it here.
    pub fn find_value_by_hash(&self, key: &[u8], hash: u64) -> Result<Option<Bytes>, EngineError> {
        self.repair_view().find_intact_value(key, hash)
    }

    /// Durably rewrites the value log record of a corrupt value, and returns whether the repair succeeded. `copy` is an
    /// intact copy of the value. Without one, the repair succeeds only if the corruption is confined to the record's
    /// header and key.
    pub fn repair(&self, corrupt: &CorruptValue, copy: Option<Bytes>) -> Result<bool, EngineError> {
        let tree = self.lock_tree();
        self.check_disk_health()?;
        repair::repair_value(&tree, &self.0.health, corrupt, copy)
    }
}
