//! The *slack* of an engine: the bytes that its files occupy, less those that its live rows need. New rows can use the
//! slack, or [shrinking](crate::engine::reclaim::shrink) can give it back to the disk. So this one figure tells a store
//! how full its disk is, and tells the [`Reclaimer`] when to shrink.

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

/// Extents with at most this share of live bytes are collected while shrinking.
const LIVE_SHARE: f64 = 0.75;
/// The slack must have grown by this part of the files before they are shrunk again.
const GROWN_PART: u64 = 16;
/// The rows are being deleted in bulk if they lose this part between two looks.
const FALLING_PART: u64 = 256;
/// An engine is calm after so many looks without a flush.
const CALM_LOOKS: u32 = 3;
/// So many removed rows are worth a flush of an idle engine. Scans pass over them until the tree has lost them.
const REMOVALS_MIN: Threshold<u64> = threshold!("flushed-removals", 1024);
/// Passing over so many removed rows costs about as much as the flush of one row.
const PASSES_PER_ROW: u64 = 8;

/// The parts of an engine that a [`Reclaimer`] looks at.
pub struct Parts<'a> {
    pub tree: &'a mut Tree,
    pub backlog: Backlog,
    /// Counts the users' removals in the backlog, which takes time.
    pub count_removals: &'a dyn Fn() -> u64,
    pub remedies: &'a Remedies,
    pub health: &'a Health,
}

/// Decides when an engine shrinks.
#[derive(Clone, Copy, Debug)]
pub struct Reclaimer {
    slack_bytes_max: u64,
    reserve: u64,
    /// The least slack since the last shrinking. Another one would not get that back either.
    floor: u64,
    /// The last flush, and the looks since it.
    last_flush: (u64, u32),
    /// The rows in memory at the last look, and the looks since that number has changed.
    last_rows: (u64, u32),
    /// The rows for which the last shrinking has worked, until the next look.
    shrunk_for: Option<Live>,
    /// The last shrinking has postponed its rewrite.
    is_rewrite_postponed: bool,
    /// The live rows at the last look.
    last_live: Live,
    /// See [`growth`].
    growth: usize,
}

impl Reclaimer {
    /// For `limits.file-slack-max` and `limits.disk-reserve`.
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

    /// The [factor](growth::factor) that the last look has found.
    pub(super) fn growth(&self) -> usize {
        self.growth
    }

    /// See [`Engine::look_for_slack`](super::Engine::look_for_slack).
    pub(super) fn look<D: Disk>(
        &mut self,
        mut engine: Parts,
        disk: &D,
        path: &Path,
        live: Option<Live>,
    ) -> Result<(u64, Option<Shrinking>), EngineError> {
        // A disk that cannot be measured does not count as full.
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
            // A start knows nothing of the free pages, and a full disk cannot do without them.
            calibrate(tree, *backlog, live, tree.bytes_used()?)?;
        } else if pages != pages_before {
            // The file grows when it has no free page, and a rewrite leaves none.
            calibrate(tree, *backlog, live, pages)?;
        }
        // Rows that were deleted during a shrinking need another one.
        if let Some(earlier) = self.shrunk_for.take() {
            self.floor = Usage::of(tree, disk, path, earlier, pages)?.slack;
        }
        let Usage { occupied, slack } = Usage::of(tree, disk, path, live, pages)?;
        self.floor = self.floor.min(slack);
        let is_calm = count_same(&mut self.last_flush, tree.last_flush().0) >= CALM_LOOKS;
        let is_idle = count_same(&mut self.last_rows, backlog.rows) == CALM_LOOKS;
        let shrinking = |live_share| Some(Shrinking::new(live, self.slack_bytes_max, self.reserve, live_share));
        let growth = slack - self.floor;
        // Below half of the reserve no deletion comes but in a snapshot, so only new slack is worth the space of a
        // flush.
        if is_short {
            let has_gain =
                available >= self.reserve / 2 || available >= flush_bytes(*backlog, self.reserve) && growth > 0;
            return Ok((slack, shrinking(LIVE_SHARE_IF_SHORT).filter(|_| has_gain)));
        }
        // The floor includes the slack that this rewrite would return, so there may be no growth.
        if self.is_rewrite_postponed && !may_postpone(tree, pages, available, self.reserve) {
            return Ok((slack, shrinking(LIVE_SHARE)));
        }
        // A rewrite during a large deletion would copy the rows that are about to go.
        let live_before = std::mem::replace(&mut self.last_live, live).rows;
        let is_falling = live.rows < live_before - live_before / FALLING_PART;
        // Under load the flushes collect garbage by themselves, at a third of the cost.
        if growth > self.slack_bytes_max.max(occupied / GROWN_PART) && (is_calm || slack > occupied / 2 && !is_falling)
        {
            return Ok((slack, shrinking(LIVE_SHARE)));
        }
        let is_due = is_idle && count_removals() >= REMOVALS_MIN.get() || take_are_scans_slow(health, *backlog);
        probe!(DiskSpace, is_due, "removed rows are flushed early, since scans pass over them");
        Ok((slack, is_due.then(Shrinking::flush_only)))
    }

    /// A shrinking is done. The next look finds what it has left.
    pub fn has_shrunk(&mut self, shrinking: &Shrinking) {
        self.shrunk_for = shrinking.collects().then_some(shrinking.live);
        if shrinking.collects() {
            self.is_rewrite_postponed = shrinking.is_postponed();
        }
    }
}

/// Gives the number of calls since `value` has changed.
fn count_same((last, count): &mut (u64, u32), value: u64) -> u32 {
    *count = if std::mem::replace(last, value) == value { count.saturating_add(1) } else { 0 };
    *count
}

/// Whether scans have spent more time on removed rows than a flush of all waiting rows takes. Then it counts anew.
fn take_are_scans_slow(health: &Health, backlog: Backlog) -> bool {
    let passed = &health.passed_removals;
    let are_slow = passed.load(Ordering::Relaxed) > PASSES_PER_ROW * (backlog.rows + REMOVALS_MIN.get());
    if are_slow {
        passed.store(0, Ordering::Relaxed);
    }
    are_slow
}
