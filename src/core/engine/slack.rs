//! The *slack* of an engine: the bytes that its files occupy, less those that its live rows need. New rows can use the
//! slack, or [shrinking](super::shrink) can give it back to the disk. So this one figure tells a store how full its
//! disk is, and tells the [`Reclaimer`] when to shrink.
//!
//! redb counts its free pages only by reading all others. So the pages of the live rows are estimated from their bytes,
//! by the density that the file had when it was fullest.

use std::{path::Path, sync::atomic::Ordering};

use super::{
    Engine, EngineError, Shrinking, Table,
    backend::{BLOCK_BYTES, on_disk},
    files::{folder_of, occupied},
    layers,
    live::{Live, PAGES_PER_ROWS},
    renewal::Renewal,
    rows::ROW_BYTES,
    tree::Tree,
    values,
};
use crate::{
    env::Disk,
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
};

/// A flush writes a page for each row at worst, and so many for redb itself.
const FLUSH_PAGES_MIN: u64 = 32;
/// Extents with at most this share of live bytes are collected while shrinking, and the same on a disk that is short.
const LIVE_SHARE: f64 = 0.75;
const LIVE_SHARE_IF_SHORT: f64 = 0.9375;
/// The slack must have grown by this part of the files before they are shrunk again.
const GROWN_PART: u64 = 16;
/// An engine is calm after so many looks without a flush.
const CALM_LOOKS: u32 = 3;
/// So many removed rows are worth a flush of an idle engine. Scans pass over them until the tree has lost them.
const REMOVALS_MIN: Threshold<u64> = threshold!("flushed-removals", 1024);
/// Passing over so many removed rows costs about as much as the flush of one row.
const PASSES_PER_ROW: u64 = 8;

/// The bytes that the files occupy, and the slack in them.
struct Usage {
    occupied: u64,
    slack: u64,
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
    /// The bytes of redb's file at the last look.
    last_pages: Option<u64>,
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
            last_pages: None,
        }
    }

    /// Gives the slack of `engine`, whose file is at `path`, and the shrinking that is due. Without `live` the pages
    /// are counted, which suits a small file. Call it about once a second. It blocks like [`Engine::flush`], and
    /// after an error all commits fail.
    pub fn look<D: Disk>(
        &mut self,
        engine: &Engine,
        disk: &D,
        path: &Path,
        live: Option<Live>,
    ) -> Result<(u64, Option<Shrinking>), EngineError> {
        // A disk that cannot be measured does not count as full.
        let available = disk.space(folder_of(path)).map_or(u64::MAX, |space| space.available);
        let (slack, due) =
            self.decide(engine, (disk, path), live, available).inspect_err(|error| engine.fail(error))?;
        let renewal = engine.renewal();
        let needed = engine.space_awaited().max(self.reserve / 2);
        let has_space = available >= needed;
        engine.await_space(if has_space || renewal == Renewal::None { 0 } else { needed });
        let for_scrub = match renewal {
            _ if !has_space => None,
            Renewal::None => None,
            Renewal::Flush => due.or(Some(Shrinking::flush_only())),
            Renewal::Rewrite => Some(Shrinking::new(live.unwrap_or_default(), self.slack_bytes_max, self.reserve, 0.0)),
        };
        Ok((slack, for_scrub.map(|shrinking| shrinking.with_renewal(renewal)).or(due)))
    }

    fn decide<D: Disk>(
        &mut self,
        engine: &Engine,
        (disk, path): (&D, &Path),
        live: Option<Live>,
        available: u64,
    ) -> Result<(u64, Option<Shrinking>), EngineError> {
        let (is_short, pages) = (available < self.reserve, occupied(disk, path)?);
        let live = match live {
            Some(live) => live,
            None if pages > self.slack_bytes_max => Live { rows: 0, logs: engine.bytes_used()? / PAGES_PER_ROWS },
            None => return Ok((0, None)),
        };
        match self.last_pages.replace(pages) {
            // A start knows nothing of the free pages, and a full disk cannot do without them.
            None if is_short => engine.calibrate(live, engine.bytes_used()?)?,
            // The file grows when it has no free page.
            Some(before) if pages > before => engine.calibrate(live, pages)?,
            _ => {}
        }
        // Rows that were deleted during a shrinking need another one.
        if let Some(earlier) = self.shrunk_for.take() {
            self.floor = engine.usage(disk, path, earlier, pages)?.slack;
        }
        let Usage { occupied, slack } = engine.usage(disk, path, live, pages)?;
        self.floor = self.floor.min(slack);
        let is_calm = count_same(&mut self.last_flush, engine.tree().last_flush) >= CALM_LOOKS;
        let is_idle = count_same(&mut self.last_rows, engine.rows_waiting()) == CALM_LOOKS;
        let shrinking = |live_share| Some(Shrinking::new(live, self.slack_bytes_max, self.reserve, live_share));
        let growth = slack - self.floor;
        // Below half of the reserve no deletion comes but in a snapshot, so only new slack is worth the space of a
        // flush.
        if is_short {
            let has_gain = available >= self.reserve / 2 || available >= engine.flush_bytes(self.reserve) && growth > 0;
            return Ok((slack, shrinking(LIVE_SHARE_IF_SHORT).filter(|_| has_gain)));
        }
        // Under load the flushes collect garbage by themselves, at a third of the cost.
        if growth > self.slack_bytes_max.max(occupied / GROWN_PART) && (is_calm || slack > occupied / 2) {
            return Ok((slack, shrinking(LIVE_SHARE)));
        }
        let is_due = is_idle && engine.removals_waiting() >= REMOVALS_MIN.get() || engine.take_are_scans_slow();
        probe!(DiskSpace, is_due, "removed rows are flushed early, since scans pass over them");
        Ok((slack, is_due.then(Shrinking::flush_only)))
    }

    /// A shrinking is done. The next look finds what it has left.
    pub fn has_shrunk(&mut self, shrinking: &Shrinking) {
        self.shrunk_for = shrinking.collects().then_some(shrinking.live);
    }
}

/// Gives the number of calls since `value` has changed.
fn count_same((last, count): &mut (u64, u32), value: u64) -> u32 {
    *count = if std::mem::replace(last, value) == value { count.saturating_add(1) } else { 0 };
    *count
}

impl Engine {
    /// Bytes of the disk that redb uses. Reads all pages.
    pub fn bytes_used(&self) -> Result<u64, EngineError> {
        let tree = self.tree();
        let transaction = tree.database.begin_write().map_err(EngineError::disk)?;
        let stats = transaction.stats().map_err(EngineError::disk)?;
        transaction.abort().map_err(EngineError::disk)?;
        Ok(on_disk(stats.allocated_pages() * stats.page_size() as u64))
    }

    /// Bytes of the file of long values that are in use, garbage included. It blocks while a flush writes a part.
    pub fn bytes_of_long_values(&self) -> u64 {
        self.tree().extents.bytes().0
    }

    /// The bytes of the live long values, about. Those of deferred rows are not counted in their extents yet.
    fn long_rows(&self, tree: &Tree, live: Live) -> u64 {
        let (all, counted) = tree.extents.bytes();
        let deferred = self.memory().tables().deferred.oldest.map_or(0, |oldest| tree.extents.bytes_since(oldest));
        all.min(counted + deferred).min(live.rows)
    }

    /// The bytes of the live rows in redb's file, about.
    pub(super) fn rows_in_tree(&self, tree: &Tree, live: Live) -> Result<u64, EngineError> {
        let keys = self.memory().tables().keys_in_tree()?;
        Ok(live.rows - self.long_rows(tree, live) + live.logs + keys * ROW_BYTES as u64)
    }

    /// The live rows are in at most `pages` bytes of redb's file, as far as they are flushed.
    fn calibrate(&self, live: Live, pages: u64) -> Result<(), EngineError> {
        let mut tree = self.tree();
        let deferred = self.memory().tables().deferred.bytes();
        // A frozen segment is not counted by the memory.
        let frozen = if self.must_flush() { self.0.sizes.segment_bytes } else { 0 };
        let unflushed = deferred + frozen + self.memory().bytes();
        let flushed = self.rows_in_tree(&tree, live)?.saturating_sub(unflushed as u64);
        tree.density = tree.density.min(pages as f64 / flushed.max(1) as f64);
        Ok(())
    }

    fn usage<D: Disk>(&self, disk: &D, path: &Path, live: Live, pages: u64) -> Result<Usage, EngineError> {
        let tree = self.tree();
        let live_pages = (self.rows_in_tree(&tree, live)? as f64 * tree.density) as u64;
        let long = if self.is_format_raised() { occupied(disk, &values::path_beside(path))? } else { 0 };
        // No collection gets the last garbage of an extent back.
        let live_long = tree.extents.bytes().0.min((self.long_rows(&tree, live) as f64 / LIVE_SHARE_IF_SHORT) as u64);
        let old_files = tree.bytes_of_old_files();
        let slack = pages.saturating_sub(live_pages) + long.saturating_sub(live_long) + old_files;
        Ok(Usage { occupied: pages + long + old_files, slack })
    }

    /// The free bytes that a flush of the waiting rows may need. The `reserve` is meant to be four times the most.
    pub fn flush_bytes(&self, reserve: u64) -> u64 {
        planted!(OverrateFlush, return reserve / 4);
        let pages = (self.rows_waiting() + FLUSH_PAGES_MIN) * BLOCK_BYTES as u64;
        let rows = PAGES_PER_ROWS * self.memory().bytes() as u64;
        if self.must_flush() { reserve / 4 } else { (pages + rows).min(reserve / 4) }
    }

    /// The rows that have not reached the tree, about.
    fn rows_waiting(&self) -> u64 {
        let memory = self.memory();
        (memory.rows() + memory.tables().deferred.len()) as u64
    }

    /// The users' removals among them.
    fn removals_waiting(&self) -> u64 {
        let (tables, layers) = self.memory().parts();
        let deferred = (0..tables.deferred.len()).filter(|nth| tables.deferred.row(*nth).value.is_none());
        (deferred.count() + layers::removals(&layers, Table::Data)) as u64
    }

    /// Whether scans have spent more time on removed rows than a flush of all waiting rows takes. Then it counts anew.
    fn take_are_scans_slow(&self) -> bool {
        let passed = &self.0.failure.passed_removals;
        let are_slow = passed.load(Ordering::Relaxed) > PASSES_PER_ROW * (self.rows_waiting() + REMOVALS_MIN.get());
        if are_slow {
            passed.store(0, Ordering::Relaxed);
        }
        are_slow
    }
}
