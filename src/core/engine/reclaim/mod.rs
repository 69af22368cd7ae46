//! Decides when to reclaim disk space. The *slack* of an engine is the space that its files occupy, minus the space
//! that its live rows need. New rows can reuse the slack, or a [shrink job](crate::engine::reclaim::shrink) can return
//! it to the file system. So a store uses this one figure to determine how full its disk is, and the [`Reclaimer`] uses
//! it to decide when to shrink.

pub mod growth;
pub mod shrink;
pub mod usage;

use std::{path::Path, sync::atomic::Ordering};

use self::{
    shrink::{ShrinkJob, may_postpone_file_rewrite},
    usage::{DiskUsage, LOW_SPACE_GC_LIVE_RATIO, LiveDataSize, calibrate_file_to_row_ratio, space_needed_for_flush},
};
use super::{
    EngineError,
    health::DiskHealth,
    memtable::FlushBacklog,
    repair::scrub::{PendingScrubRepair, ScrubRepairAction},
    tree::{
        FILE_BYTES_PER_ROW_BYTE, Tree,
        files::{occupied_bytes, parent_dir},
    },
};
use crate::{
    env::Disk,
    probe::probe,
    threshold::{Threshold, threshold},
};

/// A shrink job garbage-collects the value log extents whose live fraction is at most this.
const SHRINK_GC_LIVE_RATIO_MAX: f64 = 0.75;
/// Limits how often the data files are shrunk. Since the last shrink, their reclaimable space must have grown by more
/// than `occupied space / this number`.
const REPEAT_SHRINK_THRESHOLD_DIVISOR: u64 = 16;
/// A bulk deletion is assumed to be in progress if the live bytes fall by more than one part in this many between two
/// calls of [`Reclaimer::check_reclaimable_space`].
const BULK_DELETE_THRESHOLD_DIVISOR: u64 = 256;
/// The number of consecutive calls of [`Reclaimer::check_reclaimable_space`] (about one per second) over which an
/// engine's activity is judged. If no flush has run during that many calls, the engine counts as lightly loaded. If the
/// number of rows that are not merged into the B-tree has not changed, it counts as idle.
const ACTIVITY_WINDOW_CHECKS: u32 = 3;
/// An idle engine is flushed once this many deletions have not reached the B-tree yet, because until then every scan
/// has to skip over them.
const DELETIONS_FOR_IDLE_FLUSH_MIN: Threshold<u64> = threshold!("flushed-removals", 1024);
/// Skipping this many deleted rows in a scan costs about as much as flushing one row.
const SKIPPED_DELETIONS_PER_FLUSHED_ROW: u64 = 8;

/// The parts of a storage engine that a [`Reclaimer`] inspects to decide whether the engine's files should be shrunk.
pub struct ReclaimerInputs<'a> {
    pub tree: &'a mut Tree,
    pub flush_backlog: FlushBacklog,
    /// Returns the number of deletions of user keys that have not been flushed to the B-tree yet. It is a callback so
    /// that the count, which is expensive, is computed only when needed.
    pub count_unflushed_deletions: &'a dyn Fn() -> u64,
    pub scrub_repairs: &'a PendingScrubRepair,
    pub health: &'a DiskHealth,
}

/// Decides when an engine should shrink its files.
#[derive(Clone, Copy, Debug)]
pub struct Reclaimer {
    reclaimable_bytes_max: u64,
    disk_reserve_bytes: u64,
    /// The lowest slack (reclaimable bytes) seen since the last shrink job. That job left this much behind, so only
    /// slack above it justifies another one.
    reclaimable_bytes_baseline: u64,
    /// The sequence number of the last flush, and how many calls of [`Self::check_reclaimable_space`] have passed
    /// without a new one.
    last_flush_and_idle_checks: (u64, u32),
    /// The number of rows that had not reached the B-tree at the last call of [`Self::check_reclaimable_space`], and
    /// for how many calls that number has stayed the same.
    backlog_idle_tracker: (u64, u32),
    /// The size of the live data when the last shrink job started. The next call of [`Self::check_reclaimable_space`]
    /// uses it to compute how much reclaimable space that job left behind.
    live_size_at_last_shrink: Option<LiveDataSize>,
    /// Whether the last shrink job postponed its rewrite of the redb file.
    is_file_rewrite_postponed: bool,
    /// The size of the live data at the last call of [`Self::check_reclaimable_space`].
    last_live_size: LiveDataSize,
    /// The current multiplier for the maximum number of user keys per flush. It is raised for a large data file, see
    /// [`growth`].
    keys_per_flush_multiplier: usize,
}

impl Reclaimer {
    /// Creates a reclaimer from the settings `limits.file-slack-max` and `limits.disk-reserve`, both in bytes.
    pub fn new(reclaimable_bytes_max: u64, disk_reserve_bytes: u64) -> Reclaimer {
        Reclaimer {
            reclaimable_bytes_max,
            disk_reserve_bytes,
            reclaimable_bytes_baseline: 0,
            last_flush_and_idle_checks: (0, 0),
            backlog_idle_tracker: (0, 0),
            live_size_at_last_shrink: None,
            is_file_rewrite_postponed: false,
            last_live_size: LiveDataSize::default(),
            keys_per_flush_multiplier: 1,
        }
    }

    /// Returns the multiplier for the maximum number of user keys in one flush. It grows with the data file, and is the
    /// last value computed by [`growth::keys_per_flush_multiplier`].
    pub(super) fn keys_per_flush_multiplier(&self) -> usize {
        self.keys_per_flush_multiplier
    }

    /// Measures the slack (reclaimable bytes), and returns it with the shrink job that is due, if any. Implements
    /// [`Engine::check_reclaimable_space`](super::Engine::check_reclaimable_space).
    pub(super) fn check_reclaimable_space(
        &mut self,
        mut inputs: ReclaimerInputs,
        disk: &dyn Disk,
        path: &Path,
        live: Option<LiveDataSize>,
    ) -> Result<(u64, Option<ShrinkJob>), EngineError> {
        // If the free space cannot be measured, assume that the disk is not full.
        let available = disk.space(parent_dir(path)).map_or(u64::MAX, |space| space.available_bytes);
        let (slack, due) = self.decide_shrink(&mut inputs, (disk, path), live, available)?;
        let spare_bytes = available.saturating_sub(self.disk_reserve_bytes);
        self.keys_per_flush_multiplier =
            growth::keys_per_flush_multiplier(inputs.tree.engine_options(), inputs.tree.file_bytes(), spare_bytes);
        let repair = inputs.scrub_repairs.action();
        let needed = inputs.scrub_repairs.required_free_bytes().max(self.disk_reserve_bytes / 2);
        let has_space = available >= needed;
        inputs.scrub_repairs.set_required_free_bytes(if has_space || repair == ScrubRepairAction::None {
            0
        } else {
            needed
        });
        let for_scrub = match repair {
            _ if !has_space => None,
            ScrubRepairAction::None => None,
            ScrubRepairAction::FlushWal => due.or(Some(ShrinkJob::flush_only())),
            ScrubRepairAction::RewriteFile => {
                Some(ShrinkJob::new(live.unwrap_or_default(), self.reclaimable_bytes_max, self.disk_reserve_bytes, 0.0))
            }
        };
        Ok((slack, for_scrub.map(|job| job.with_scrub_repair(repair)).or(due)))
    }

    fn decide_shrink(
        &mut self,
        ReclaimerInputs { tree, flush_backlog: backlog, count_unflushed_deletions, health, .. }: &mut ReclaimerInputs,
        (disk, path): (&dyn Disk, &Path),
        live: Option<LiveDataSize>,
        available_bytes: u64,
    ) -> Result<(u64, Option<ShrinkJob>), EngineError> {
        let is_low_on_space = available_bytes < self.disk_reserve_bytes;
        let file_bytes = occupied_bytes(disk, path)?;
        let previous_file_bytes = tree.replace_file_bytes(file_bytes);
        let live = match live {
            Some(live) => live,
            None if file_bytes > self.reclaimable_bytes_max => {
                LiveDataSize { user_data_bytes: 0, raft_log_bytes: tree.bytes_used()? / FILE_BYTES_PER_ROW_BYTE }
            }
            None => return Ok((0, None)),
        };
        if previous_file_bytes == 0 && is_low_on_space {
            // After a restart, the number of free pages in the redb file is unknown. Count them exactly if the disk is
            // nearly full, because they then determine whether the store has room for writes.
            calibrate_file_to_row_ratio(tree, *backlog, live, tree.bytes_used()?)?;
        } else if file_bytes != previous_file_bytes {
            // The size of the redb file has just changed, so recalibrate the ratio of file bytes to row bytes on the
            // assumption that all its pages are in use. redb grows a file only when it has no free pages, and rewriting
            // a file leaves none either.
            calibrate_file_to_row_ratio(tree, *backlog, live, file_bytes)?;
        }
        // Record the reclaimable space that the last shrink job left, as the baseline for starting the next job. Use
        // the live size from the job's start, so that rows deleted during the job count as growth and can trigger
        // another job.
        if let Some(earlier) = self.live_size_at_last_shrink.take() {
            self.reclaimable_bytes_baseline =
                DiskUsage::estimate(tree, disk, path, earlier, file_bytes)?.reclaimable_bytes;
        }
        let DiskUsage { occupied_bytes: occupied, reclaimable_bytes: slack } =
            DiskUsage::estimate(tree, disk, path, live, file_bytes)?;
        self.reclaimable_bytes_baseline = self.reclaimable_bytes_baseline.min(slack);
        let is_lightly_loaded =
            update_unchanged_streak(&mut self.last_flush_and_idle_checks, tree.last_flush_number().0)
                >= ACTIVITY_WINDOW_CHECKS;
        let is_idle = update_unchanged_streak(&mut self.backlog_idle_tracker, backlog.rows) == ACTIVITY_WINDOW_CHECKS;
        let shrink_job = |gc_live_ratio_max| {
            Some(ShrinkJob::new(live, self.reclaimable_bytes_max, self.disk_reserve_bytes, gc_live_ratio_max))
        };
        let growth = slack - self.reclaimable_bytes_baseline;
        // When the disk is low on space, always run a shrink job, unless less than half of the disk reserve is free.
        // The store then accepts no log entries, so rows are rarely deleted and a job has little to gain. In that case,
        // run one only if the reclaimable space has grown, and the disk has room for the job's own flush.
        if is_low_on_space {
            let has_gain = available_bytes >= self.disk_reserve_bytes / 2
                || available_bytes >= space_needed_for_flush(*backlog, self.disk_reserve_bytes) && growth > 0;
            return Ok((slack, shrink_job(LOW_SPACE_GC_LIVE_RATIO).filter(|_| has_gain)));
        }
        // Start a postponed file rewrite as soon as it can no longer wait. The `growth` check below might never start
        // it, because `growth` counts only the space that became reclaimable since the last shrink job. The space that
        // this rewrite would free is older, and is part of the baseline (`reclaimable_bytes_baseline`).
        if self.is_file_rewrite_postponed
            && !may_postpone_file_rewrite(tree, file_bytes, available_bytes, self.disk_reserve_bytes)
        {
            return Ok((slack, shrink_job(SHRINK_GC_LIVE_RATIO_MAX)));
        }
        // Detect whether a bulk deletion is in progress. Rewriting the data file at such a time would waste work on
        // copying rows that are about to be deleted.
        let live_before = std::mem::replace(&mut self.last_live_size, live).user_data_bytes;
        let is_falling = live.user_data_bytes < live_before - live_before / BULK_DELETE_THRESHOLD_DIVISOR;
        // Under load, start a shrink job only if over half of the occupied space is reclaimable. Otherwise leave the
        // work to regular flushes, which reclaim space at a third of the cost.
        if growth > self.reclaimable_bytes_max.max(occupied / REPEAT_SHRINK_THRESHOLD_DIVISOR)
            && (is_lightly_loaded || slack > occupied / 2 && !is_falling)
        {
            return Ok((slack, shrink_job(SHRINK_GC_LIVE_RATIO_MAX)));
        }
        let is_due = is_idle && count_unflushed_deletions() >= DELETIONS_FOR_IDLE_FLUSH_MIN.get()
            || take_flush_request_from_scans(health, *backlog);
        probe!(DiskSpace, is_due, "removed rows are flushed early, since scans pass over them");
        Ok((slack, is_due.then(ShrinkJob::flush_only)))
    }

    /// Records that a shrink job has finished. The next [`Self::check_reclaimable_space`] measures the reclaimable
    /// space that the job left.
    pub fn on_shrink_done(&mut self, job: &ShrinkJob) {
        self.live_size_at_last_shrink = job.collects_garbage().then_some(job.live_data_size);
        if job.collects_garbage() {
            self.is_file_rewrite_postponed = job.is_postponed();
        }
    }
}

/// Counts for how many consecutive calls `value` has stayed the same. `last` is the value from the previous call.
/// Returns the updated `count`, which is zero if the value has just changed.
fn update_unchanged_streak((last, count): &mut (u64, u32), value: u64) -> u32 {
    *count = if std::mem::replace(last, value) == value { count.saturating_add(1) } else { 0 };
    *count
}

/// Returns whether scans have spent more time skipping deleted rows than flushing the whole backlog would take. If so,
/// resets the count of skipped rows.
fn take_flush_request_from_scans(health: &DiskHealth, backlog: FlushBacklog) -> bool {
    let skipped = &health.deleted_rows_skipped_by_scans;
    let are_slow = skipped.load(Ordering::Relaxed)
        > SKIPPED_DELETIONS_PER_FLUSHED_ROW * (backlog.rows + DELETIONS_FOR_IDLE_FLUSH_MIN.get());
    if are_slow {
        skipped.store(0, Ordering::Relaxed);
    }
    are_slow
}
