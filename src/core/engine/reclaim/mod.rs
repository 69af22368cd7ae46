//! Decides when to reclaim disk space. The *slack* of an engine is the space that its files occupy, minus the space
//! that its live rows need. New rows can reuse the slack, or a [shrink job](crate::engine::reclaim::shrink) can return
//! it to the file system. So a store uses this one figure to determine how full its disk is, and the [`Reclaimer`] uses
//! it to decide when to shrink.

pub mod growth;
pub mod shrink;
pub mod usage;

use std::{path::Path, sync::atomic::Ordering};

use self::{
    shrink::{Shrinking, may_postpone},
    usage::{LIVE_SHARE_IF_SHORT, Live, Usage, calibrate, flush_bytes},
};
use super::{
    EngineError,
    health::Health,
    memtable::Backlog,
    repair::scrub::{Remedies, Remedy},
    tree::{
        PAGES_PER_ROWS, Tree,
        files::{folder_of, occupied},
    },
};
use crate::{
    env::Disk,
    probe::probe,
    threshold::{Threshold, threshold},
};

/// A shrink job garbage-collects the extents whose live fraction is at most this.
const LIVE_SHARE: f64 = 0.75;
/// The files are shrunk again only after the slack has grown by their size divided by this number.
const GROWN_PART: u64 = 16;
/// A bulk deletion is assumed to be in progress if the live bytes fall by more than one part in this many between two
/// checks.
const FALLING_PART: u64 = 256;
/// The number of consecutive checks without a flush after which an engine counts as lightly loaded. After as many
/// checks without a change in the backlog, it counts as idle.
const CALM_LOOKS: u32 = 3;
/// The number of pending deletions that justifies flushing an idle engine. Scans have to skip them until they reach the
/// B-tree.
const REMOVALS_MIN: Threshold<u64> = threshold!("flushed-removals", 1024);
/// Skipping this many deleted rows in a scan costs about as much as flushing one row.
const PASSES_PER_ROW: u64 = 8;

/// The components of an engine that a [`Reclaimer`] inspects.
pub struct Parts<'a> {
    pub tree: &'a mut Tree,
    pub backlog: Backlog,
    /// Counts the deletions of user keys in the backlog. It is a callback because counting is expensive.
    pub count_removals: &'a dyn Fn() -> u64,
    pub remedies: &'a Remedies,
    pub health: &'a Health,
}

/// Decides when an engine should shrink its files.
#[derive(Clone, Copy, Debug)]
pub struct Reclaimer {
    slack_bytes_max: u64,
    reserve: u64,
    /// The lowest slack in bytes seen since the last shrink job. Another job could not reclaim this much either.
    floor: u64,
    /// The number of the last flush, and the number of checks since it changed.
    last_flush: (u64, u32),
    /// The backlog in rows at the last check, and the number of checks since it changed.
    last_rows: (u64, u32),
    /// The live size that the last shrink job was based on. The next check consumes it.
    shrunk_for: Option<Live>,
    /// Whether the last shrink job postponed its rewrite of the file.
    is_rewrite_postponed: bool,
    /// The live size at the last check.
    last_live: Live,
    /// The current multiplier on the user keys per flush, see [`growth`].
    growth: usize,
}

impl Reclaimer {
    /// Creates a reclaimer from the settings `limits.file-slack-max` and `limits.disk-reserve`, both in bytes.
    pub fn new(slack_bytes_max: u64, reserve: u64) -> Reclaimer {
        Reclaimer {
            slack_bytes_max,
            reserve,
            floor: 0,
            last_flush: (0, 0),
            last_rows: (0, 0),
            shrunk_for: None,
            is_rewrite_postponed: false,
            last_live: Live::default(),
            growth: 1,
        }
    }

    /// Returns the flush [growth factor](growth::factor) computed by the last check.
    pub(super) fn growth(&self) -> usize {
        self.growth
    }

    /// Measures the slack, and returns it with the shrink job that is due, if any. Implements
    /// [`Engine::look_for_slack`](super::Engine::look_for_slack).
    pub(super) fn look<D: Disk>(
        &mut self,
        mut engine: Parts,
        disk: &D,
        path: &Path,
        live: Option<Live>,
    ) -> Result<(u64, Option<Shrinking>), EngineError> {
        // If the free space cannot be measured, assume that the disk is not full.
        let available = disk.space(folder_of(path)).map_or(u64::MAX, |space| space.available);
        let (slack, due) = self.decide(&mut engine, (disk, path), live, available)?;
        let spare_bytes = available.saturating_sub(self.reserve);
        self.growth = growth::factor(engine.tree.sizes(), engine.tree.file_bytes(), spare_bytes);
        let remedy = engine.remedies.due();
        let needed = engine.remedies.space_awaited().max(self.reserve / 2);
        let has_space = available >= needed;
        engine.remedies.await_space(if has_space || remedy == Remedy::None { 0 } else { needed });
        let for_scrub = match remedy {
            _ if !has_space => None,
            Remedy::None => None,
            Remedy::Flush => due.or(Some(Shrinking::flush_only())),
            Remedy::Rewrite => Some(Shrinking::new(live.unwrap_or_default(), self.slack_bytes_max, self.reserve, 0.0)),
        };
        Ok((slack, for_scrub.map(|shrinking| shrinking.with_remedy(remedy)).or(due)))
    }

    fn decide<D: Disk>(
        &mut self,
        Parts { tree, backlog, count_removals, health, .. }: &mut Parts,
        (disk, path): (&D, &Path),
        live: Option<Live>,
        available: u64,
    ) -> Result<(u64, Option<Shrinking>), EngineError> {
        let is_short = available < self.reserve;
        let pages = occupied(disk, path)?;
        let pages_before = tree.note_file_bytes(pages);
        let live = match live {
            Some(live) => live,
            None if pages > self.slack_bytes_max => Live { rows: 0, logs: tree.bytes_used()? / PAGES_PER_ROWS },
            None => return Ok((0, None)),
        };
        if pages_before == 0 && is_short {
            // After a restart the number of free pages is unknown. A nearly full disk depends on them, so count them.
            calibrate(tree, *backlog, live, tree.bytes_used()?)?;
        } else if pages != pages_before {
            // A file whose size has just changed has no free pages: it grows only when it runs out, and a rewrite
            // leaves none.
            calibrate(tree, *backlog, live, pages)?;
        }
        // Compute the floor from the live size that the last job used, so that rows deleted during that job count as
        // new slack and can trigger another one.
        if let Some(earlier) = self.shrunk_for.take() {
            self.floor = Usage::of(tree, disk, path, earlier, pages)?.slack;
        }
        let Usage { occupied, slack } = Usage::of(tree, disk, path, live, pages)?;
        self.floor = self.floor.min(slack);
        let is_calm = count_same(&mut self.last_flush, tree.last_flush().0) >= CALM_LOOKS;
        let is_idle = count_same(&mut self.last_rows, backlog.rows) == CALM_LOOKS;
        let shrinking = |live_share| Some(Shrinking::new(live, self.slack_bytes_max, self.reserve, live_share));
        let growth = slack - self.floor;
        // With less than half of the reserve free, deletions arrive only in raft snapshots. So only new slack is worth
        // the space that a flush needs.
        if is_short {
            let has_gain =
                available >= self.reserve / 2 || available >= flush_bytes(*backlog, self.reserve) && growth > 0;
            return Ok((slack, shrinking(LIVE_SHARE_IF_SHORT).filter(|_| has_gain)));
        }
        // Check a postponed rewrite separately. The floor includes the slack that it would reclaim, so the growth test
        // below might never fire.
        if self.is_rewrite_postponed && !may_postpone(tree, pages, available, self.reserve) {
            return Ok((slack, shrinking(LIVE_SHARE)));
        }
        // Detect a bulk deletion: a rewrite during one would copy rows that are about to be deleted.
        let live_before = std::mem::replace(&mut self.last_live, live).rows;
        let is_falling = live.rows < live_before - live_before / FALLING_PART;
        // Under load, shrink only if over half of the space is slack: regular flushes collect garbage at a third of the
        // cost.
        if growth > self.slack_bytes_max.max(occupied / GROWN_PART) && (is_calm || slack > occupied / 2 && !is_falling)
        {
            return Ok((slack, shrinking(LIVE_SHARE)));
        }
        let is_due = is_idle && count_removals() >= REMOVALS_MIN.get() || take_are_scans_slow(health, *backlog);
        probe!(DiskSpace, is_due, "removed rows are flushed early, since scans pass over them");
        Ok((slack, is_due.then(Shrinking::flush_only)))
    }

    /// Records that a shrink job has finished. The next check measures the slack that it left.
    pub fn has_shrunk(&mut self, shrinking: &Shrinking) {
        self.shrunk_for = shrinking.collects().then_some(shrinking.live);
        if shrinking.collects() {
            self.is_rewrite_postponed = shrinking.is_postponed();
        }
    }
}

/// Records `value`, and returns the number of calls since it last changed.
fn count_same((last, count): &mut (u64, u32), value: u64) -> u32 {
    *count = if std::mem::replace(last, value) == value { count.saturating_add(1) } else { 0 };
    *count
}

/// Returns whether scans have spent more time skipping deleted rows than flushing the whole backlog would take. If so,
/// resets the count of skipped rows.
fn take_are_scans_slow(health: &Health, backlog: Backlog) -> bool {
    let passed = &health.passed_removals;
    let are_slow = passed.load(Ordering::Relaxed) > PASSES_PER_ROW * (backlog.rows + REMOVALS_MIN.get());
    if are_slow {
        passed.store(0, Ordering::Relaxed);
    }
    are_slow
}
