//! Gives the space of deleted rows back to the disk, in format 12, also when no further commit comes. It flushes what
//! waits in memory, moves the deferred rows into the tree, and collects extents that a flush would leave alone. If most
//! of redb's file is free then, it is [rewritten](super::rewrite).

use std::path::Path;

use super::{
    Engine, EngineError,
    files::{aside, folder_of, replace},
    flushed::Tables,
    rewrite::Rewrite,
    rows::ROW_BYTES,
    tree::Tree,
};
use crate::{
    env::{Disk, File},
    probe::probe,
};

/// Extents with at most this share of live bytes are collected.
const LIVE_SHARE: f64 = 0.75;
/// The bytes of a new file, as a multiple of those of its rows: pages may be half empty.
const PAGES_PER_ROWS: u64 = 2;
/// A part of a rewrite copies this part of a segment.
const REWRITE_PARTS: usize = 16;

/// The facts that [`Engine::shrink`] needs of its caller.
#[derive(Clone, Copy, Debug)]
pub struct Shrinking {
    /// Bytes of keys and values in [`Table::Data`](super::Table::Data).
    held: u64,
    slack_bytes_max: u64,
    reserve: u64,
    step: Step,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    EndSegment,
    Begin,
    /// The last flush before it began, and the last one whose rows have to reach the tree.
    Collect(u64, u64),
    Rewrite,
    /// With the free bytes in redb's file, at most.
    Done(u64),
}

impl Shrinking {
    /// For rows of `held` bytes. redb's file is rewritten if more than half of it and more than `slack_bytes_max` bytes
    /// are free, while the disk has `reserve` bytes beside the copy.
    pub fn new(held: u64, slack_bytes_max: u64, reserve: u64) -> Shrinking {
        Shrinking { held, slack_bytes_max, reserve, step: Step::EndSegment }
    }

    /// When it is done: the most bytes that can be free in redb's file.
    pub fn free_pages_max(&self) -> Option<u64> {
        if let Step::Done(bytes) = self.step { Some(bytes) } else { None }
    }
}

impl Engine {
    /// Does a part of `shrinking`, in the file at `path`, which is this one. It does nothing while
    /// [`Self::must_flush`]. It blocks like [`Self::flush`], and after an error all commits fail.
    pub fn shrink<D: Disk>(&self, disk: &D, path: &Path, shrinking: Shrinking) -> Result<Shrinking, EngineError> {
        self.check()?;
        let step = match shrinking.step {
            _ if self.must_flush() => Ok(shrinking.step),
            _ if !self.is_format_raised() => Ok(Step::Done(u64::MAX)),
            Step::EndSegment => self.end_segment().map(|()| Step::Begin),
            _ => self.shrink_part(&mut self.tree(), disk, path, &shrinking),
        };
        step.map(|step| Shrinking { step, ..shrinking }).inspect_err(|error| self.fail(error))
    }

    /// Whether [`Self::release`] has something to do. It never blocks.
    pub fn can_release(&self) -> bool {
        self.0.tree.try_lock().is_ok_and(|tree| self.under_way().is_none() && tree.can_release())
    }

    /// Gives the space back that views have held since the last flush. It blocks like [`Self::flush`].
    pub fn release(&self) -> Result<(), EngineError> {
        let mut tree = self.tree();
        self.check()?;
        if self.under_way().is_some() { Ok(()) } else { tree.release().inspect_err(|error| self.fail(error)) }
    }

    /// Bytes of the file of long values that are in use, garbage included. It blocks while a flush writes a part.
    pub fn bytes_of_long_values(&self) -> u64 {
        self.tree().extents.bytes().0
    }

    /// The bytes of the rows in redb's file, about, if the users' keys and values have `held` bytes.
    pub(super) fn rows_in_tree(&self, tree: &Tree, held: u64) -> Result<u64, EngineError> {
        let tables = self.memory().tables();
        let (all, live) = tree.extents.bytes();
        let apart = if tables.deferred.oldest.is_some() { all } else { live };
        let rows = if tables.values.is_some() { tables.keys_in_tree()? } else { 0 };
        Ok(held.saturating_sub(apart) + rows * ROW_BYTES as u64)
    }

    fn shrink_part<D: Disk>(
        &self,
        tree: &mut Tree,
        disk: &D,
        path: &Path,
        with: &Shrinking,
    ) -> Result<Step, EngineError> {
        if self.under_way().is_some() {
            return self.flush_part(tree).map(|_| with.step);
        }
        let (began, awaited) = match with.step {
            Step::Begin => (tree.last_flush, tree.last_flush),
            Step::Collect(began, awaited) => (began, awaited),
            Step::Rewrite => return self.rewrite_part(tree, disk, path, with),
            Step::EndSegment | Step::Done(_) => return Ok(with.step),
        };
        let is_waiting = self.memory().tables().deferred.oldest.is_some_and(|oldest| oldest <= awaited);
        let mut flush = self.begin_flush(tree, [], None);
        flush.slice_min = self.0.sizes.segment_rows;
        if !is_waiting && !flush.collect_sparse(tree, LIVE_SHARE, began + 1) {
            return Ok(Step::Rewrite);
        }
        probe!("a flush runs without a full segment, to give space back");
        *self.under_way() = Some(flush);
        Ok(Step::Collect(began, if is_waiting { awaited } else { tree.last_flush }))
    }

    fn rewrite_part<D: Disk>(
        &self,
        tree: &mut Tree,
        disk: &D,
        path: &Path,
        with: &Shrinking,
    ) -> Result<Step, EngineError> {
        let occupied = disk.open(path).and_then(|file| file.occupied()).map_err(EngineError::disk)?;
        let rows = self.rows_in_tree(tree, with.held)?;
        let available = disk.space(folder_of(path)).map_err(EngineError::disk)?.available;
        let done = Step::Done(occupied.saturating_sub(rows));
        let Some(mut rewrite) = tree.rewrite.take() else {
            let needed = PAGES_PER_ROWS * rows;
            let is_wasteful = occupied.saturating_sub(needed) > with.slack_bytes_max.max(occupied / 2);
            if !is_wasteful || available < 2 * with.reserve + needed {
                // A checkpoint may have ended a copy.
                let removed = disk.open(&aside(path)).map_or(Ok(()), |_| disk.remove(&aside(path)));
                return removed.map(|()| done).map_err(EngineError::disk);
            }
            tree.rewrite = Some(Rewrite::begin(disk, path, self.0.sizes.cache_bytes, &self.0.failure)?);
            return Ok(Step::Rewrite);
        };
        if available < with.reserve {
            drop(rewrite);
            return disk.remove(&aside(path)).map(|()| done).map_err(EngineError::disk);
        }
        if rewrite.copy_part(&tree.database, (self.0.sizes.segment_bytes / REWRITE_PARTS).max(1))? {
            tree.rewrite = Some(rewrite);
            return Ok(Step::Rewrite);
        }
        probe!("a running node rewrites a file that is mostly free");
        let database = rewrite.finish(&tree.database)?;
        self.check()?;
        replace(disk, path)?;
        let before = self.memory().tables();
        let tables = Tables::open(&database, before.deferred.clone(), before.values.clone())?;
        let old = std::mem::replace(&mut tree.database, database);
        tree.retire(&before, Vec::new(), Some(old));
        self.memory().flushed(tables, false);
        Ok(Step::Done(0))
    }
}
