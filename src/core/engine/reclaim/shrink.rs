//! Shrinks the data files, so that their [unused space](crate::engine::reclaim) returns to the file system even if no
//! further commits arrive. A shrink job flushes the memtable, merges the rows of the sorted runs into the B-tree, and
//! garbage-collects value log extents that a regular flush would skip. If much of the redb file is then free, the file
//! is [rewritten](crate::engine::tree::rewrite).
//!
//! A rewrite also limits the cost of a long-lived read view. redb reuses no page while an older read transaction is
//! open, but after a rewrite that view pins only the old file. However, the old file keeps its page cache, which redb
//! can neither clear nor shrink. To bound that memory, the next rewrite is *postponed* until the old file is closed, as
//! long as the disk has ample space.

use std::path::Path;

use crate::{
    engine::{
        EngineError,
        memtable::FlushBacklog,
        numbers::FlushNumber,
        reclaim::usage::{LiveDataSize, live_tree_bytes, space_needed_for_flush},
        repair::scrub::{PendingScrubRepair, ScrubRepairAction},
        tree::{
            FILE_BYTES_PER_ROW_BYTE, Tree,
            files::{occupied_bytes, parent_dir, temp_path},
        },
    },
    env::Disk,
    log, planted,
    probe::probe,
};

/// A file is rewritten to save space only if that frees more than the estimated size of the new file divided by this
/// number.
const REWRITE_WASTE_THRESHOLD_DIVISOR: u64 = 3;

/// Returns whether the rewrite of a file that occupies `file_bytes` bytes can be postponed. Files that earlier rewrites
/// replaced stay on disk while read views still use them, and a postponed rewrite waits until they are released.
///
/// Postponing requires ample disk space. There must be room for the rewritten copy even if the file grows meanwhile.
/// Free space must also stay well above 1.25 times the disk reserve, because below that the store drops its long-lived
/// views.
pub(super) fn may_postpone_file_rewrite(
    tree: &Tree,
    file_bytes: u64,
    available_bytes: u64,
    reserve_bytes: u64,
) -> bool {
    tree.replaced_file_bytes() > 0 && available_bytes / 2 > reserve_bytes.saturating_add(file_bytes)
}

/// A job that shrinks an engine's files. Each call of [`Engine::shrink`](crate::engine::Engine::shrink) advances it by
/// one step.
#[derive(Clone, Copy, Debug)]
pub struct ShrinkJob {
    pub(super) live_data_size: LiveDataSize,
    reclaimable_bytes_max: u64,
    disk_reserve_bytes: u64,
    /// The job garbage-collects each extent of the value log in which live values make up at most this fraction of the
    /// bytes. `None` if the job only flushes rows into the B-tree, and collects no garbage.
    gc_live_ratio_max: Option<f64>,
    scrub_repair_action: ScrubRepairAction,
    step: ShrinkStep,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ShrinkStep {
    CloseSegment,
    Begin,
    CollectGarbage {
        /// The number of the last flush that had started when this shrink job began.
        flush_at_start: FlushNumber,
        /// The shrink job proceeds only once the sorted runs of this flush, and of all earlier flushes, are merged into
        /// the B-tree.
        awaited_flush: FlushNumber,
    },
    RewriteFile,
    /// The job has finished, but its rewrite of the file was postponed.
    Postponed,
    Done,
}

impl ShrinkJob {
    /// Creates a job that frees disk space in two steps. It first garbage-collects the value log extents whose live
    /// fraction is at most `gc_live_ratio_max`. It then rewrites the redb file into a compact copy, provided that this
    /// frees more than `reclaimable_bytes_max` bytes, and that half of `disk_reserve_bytes` stays free while both files
    /// exist.
    pub fn new(
        live: LiveDataSize,
        reclaimable_bytes_max: u64,
        disk_reserve_bytes: u64,
        gc_live_ratio_max: f64,
    ) -> ShrinkJob {
        ShrinkJob {
            live_data_size: live,
            reclaimable_bytes_max,
            disk_reserve_bytes,
            gc_live_ratio_max: Some(gc_live_ratio_max),
            scrub_repair_action: ScrubRepairAction::None,
            step: ShrinkStep::CloseSegment,
        }
    }

    /// Creates a job that only moves all rows from the memtable and the sorted runs into the B-tree.
    pub(super) fn flush_only() -> ShrinkJob {
        ShrinkJob { gc_live_ratio_max: None, ..ShrinkJob::new(LiveDataSize::default(), 0, 0, 0.0) }
    }

    /// Makes the job also perform the repair that a scrub has requested.
    pub(super) fn with_scrub_repair(self, scrub_repair: ScrubRepairAction) -> ShrinkJob {
        ShrinkJob { scrub_repair_action: scrub_repair, ..self }
    }

    pub(super) fn collects_garbage(&self) -> bool {
        self.gc_live_ratio_max.is_some()
    }

    /// Returns whether the job has finished.
    pub fn is_done(&self) -> bool {
        matches!(self.step, ShrinkStep::Postponed | ShrinkStep::Done)
    }

    pub(super) fn is_postponed(&self) -> bool {
        self.step == ShrinkStep::Postponed
    }
}

/// The methods with which the engine runs a shrink job step by step.
impl ShrinkJob {
    /// Returns whether the engine must close the active WAL segment before it calls [`Self::advance`].
    pub(in crate::engine) fn needs_wal_segment_closed(&self) -> bool {
        self.step == ShrinkStep::CloseSegment
    }

    pub(in crate::engine) fn on_wal_segment_closed(&mut self) {
        self.step = ShrinkStep::Begin;
    }

    /// Performs the next step of shrinking the data files: starts the next flush that the job needs, or copies more
    /// rows into the new file of a rewrite. Must not be called while a flush is in progress.
    pub(in crate::engine) fn advance(
        &mut self,
        tree: &mut Tree,
        (disk, path): (&dyn Disk, &Path),
        backlog: FlushBacklog,
        scrub_repairs: &PendingScrubRepair,
    ) -> Result<(), EngineError> {
        self.step = match self.step {
            ShrinkStep::Begin => {
                self.collect_garbage(tree, (disk, path), tree.last_flush_number(), tree.last_flush_number())?
            }
            ShrinkStep::CollectGarbage { flush_at_start, awaited_flush } => {
                self.collect_garbage(tree, (disk, path), flush_at_start, awaited_flush)?
            }
            ShrinkStep::RewriteFile => self.rewrite(
                tree,
                (disk, path),
                space_needed_for_flush(backlog, self.disk_reserve_bytes),
                scrub_repairs,
            )?,
            ShrinkStep::CloseSegment | ShrinkStep::Postponed | ShrinkStep::Done => self.step,
        };
        Ok(())
    }

    /// Marks the scrub's pending repair as done, if that repair is a flush of the WAL and this job has finished.
    pub(in crate::engine) fn mark_scrub_repair_done(&self, scrub_repairs: &PendingScrubRepair) {
        // If the scrub requested a rewrite of the file instead of a flush, do not mark its request as done here: this
        // job may have skipped the rewrite for lack of disk space. That request is marked as done when the file is
        // replaced.
        if self.is_done() && self.scrub_repair_action == ScrubRepairAction::FlushWal {
            scrub_repairs.mark_repair_done(ScrubRepairAction::FlushWal);
        }
        planted!(
            ScrubReportsFalseRepair,
            scrub_repairs.mark_repair_done(if self.is_done() {
                self.scrub_repair_action
            } else {
                ScrubRepairAction::None
            })
        );
    }

    fn collect_garbage(
        &self,
        tree: &mut Tree,
        (disk, path): (&dyn Disk, &Path),
        flush_at_start: FlushNumber,
        awaited: FlushNumber,
    ) -> Result<ShrinkStep, EngineError> {
        // Collecting garbage copies live values to new extents, and may free no space in return: an old view may still
        // pin the collected extents, and a file system that cannot punch holes never releases them. So skip it if space
        // is short. The remaining space is needed to flush the deletes with which clients can free more.
        let needed = self.disk_reserve_bytes / 4
            + (tree.engine_options().wal_segment_bytes as u64).min(self.disk_reserve_bytes / 4);
        let has_space = disk.space(parent_dir(path)).map_err(EngineError::from_redb)?.available_bytes >= needed;
        planted!(GcUsesLastSpace, let has_space = true);
        let awaited_flush = if tree.flushed_tables().deferred_rows.oldest_flush.is_some_and(|oldest| oldest <= awaited)
        {
            tree.begin_merging_deferred_rows();
            awaited
        } else if tree.begin_garbage_collection(self.gc_live_ratio_max.filter(|_| has_space), flush_at_start.next()) {
            tree.last_flush_number()
        } else {
            return Ok(if self.collects_garbage() { ShrinkStep::RewriteFile } else { ShrinkStep::Done });
        };
        probe!(DiskSpace, "a flush runs without a full segment, to give space back");
        Ok(ShrinkStep::CollectGarbage { flush_at_start, awaited_flush })
    }

    /// Starts, continues or abandons the rewrite of the redb file. `flush_bytes` is the free space that the next flush
    /// may need.
    fn rewrite(
        &self,
        tree: &mut Tree,
        (disk, path): (&dyn Disk, &Path),
        flush_bytes: u64,
        scrub_repairs: &PendingScrubRepair,
    ) -> Result<ShrinkStep, EngineError> {
        let before = occupied_bytes(disk, path)?;
        let available = disk.space(parent_dir(path)).map_err(EngineError::from_redb)?.available_bytes;
        if !tree.is_rewriting_file() {
            // Decide how much disk space the rewrite must leave free: normally half of the disk reserve. But with less
            // than five eighths of the reserve free, the store rejects writes even if its file has many free pages, and
            // only a rewrite returns those pages to the disk. The rewrite may then use all free space except what a
            // flush needs.
            let kept =
                if available < self.disk_reserve_bytes / 8 * 5 { flush_bytes } else { self.disk_reserve_bytes / 2 };
            let rows = live_tree_bytes(tree, self.live_data_size)?;
            let needed = FILE_BYTES_PER_ROW_BYTE * rows;
            // Estimate the size of the rewritten file from the lowest ratio of file bytes to row bytes seen so far. A
            // rewrite fills every leaf page, so its result is at least that dense.
            let copy = (rows as f64 * tree.lowest_file_to_row_ratio()) as u64;
            let slack_max = if available < self.disk_reserve_bytes { self.disk_reserve_bytes / 16 } else { u64::MAX };
            let is_wasteful = before.saturating_sub(copy)
                > self.reclaimable_bytes_max.min(slack_max).max(copy / REWRITE_WASTE_THRESHOLD_DIVISOR);
            let is_repair = self.scrub_repair_action == ScrubRepairAction::RewriteFile;
            let is_postponed = is_wasteful
                && !is_repair
                && may_postpone_file_rewrite(tree, before, available, self.disk_reserve_bytes);
            probe!(DiskSpace, is_postponed, "a rewrite waits for the views of the file that the last one replaced");
            if !is_wasteful && !is_repair || is_postponed || available < kept + needed {
                if is_repair {
                    scrub_repairs.set_required_free_bytes(kept + needed);
                }
                // Remove the partial copy that remains if a checkpoint aborted an earlier rewrite.
                let removed = disk.open(&temp_path(path)).map_or(Ok(()), |_| disk.remove(&temp_path(path)));
                removed.map_err(EngineError::from_redb)?;
                return Ok(if is_postponed { ShrinkStep::Postponed } else { ShrinkStep::Done });
            }
            return tree.begin_rewrite(disk, path).map(|()| ShrinkStep::RewriteFile);
        }
        if available < flush_bytes {
            tree.abandon_rewrite();
            if self.scrub_repair_action == ScrubRepairAction::RewriteFile {
                // The rewrite ran out of disk space, so the estimate was too low. Make the next attempt wait for more
                // free space than this one had.
                scrub_repairs.set_required_free_bytes(
                    available + occupied_bytes(disk, &temp_path(path))? + self.disk_reserve_bytes / 2,
                );
            }
            return disk.remove(&temp_path(path)).map(|()| ShrinkStep::Done).map_err(EngineError::from_redb);
        }
        if !tree.rewrite_step(disk, path, before)? {
            return Ok(ShrinkStep::RewriteFile);
        }
        scrub_repairs.mark_repair_done(self.scrub_repair_action);
        let after = occupied_bytes(disk, path)?;
        let path = path.display();
        log::info!(%path, before, after, "compacted a file that was mostly free");
        Ok(ShrinkStep::Done)
    }
}
