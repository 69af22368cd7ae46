//! Returns the [slack](crate::engine::reclaim) in the files to the file system, even if no further commits arrive. A
//! shrink job flushes the memtable, merges the deferred rows into the B-tree, and garbage-collects extents that a
//! regular flush would skip. If much of the redb file is then free, the file is
//! [rewritten](crate::engine::tree::rewrite).
//!
//! A rewrite also limits the cost of a long-lived view. redb reuses no page while an older read transaction is open,
//! but after a rewrite that view pins only the old file. The old file keeps its page cache, which redb can neither
//! clear nor shrink. So the next rewrite is *postponed* until the old file is closed, as long as the disk has ample
//! space.

use std::path::Path;

use crate::{
    engine::{
        EngineError,
        memtable::Backlog,
        numbers::FlushNumber,
        reclaim::usage::{Live, flush_bytes, rows_in_tree},
        repair::scrub::{Remedies, Remedy},
        tree::{
            PAGES_PER_ROWS, Tree,
            files::{aside, folder_of, occupied},
        },
    },
    env::Disk,
    log, planted,
    probe::probe,
};

/// A file is rewritten only if its wasted space exceeds the estimated size of the copy divided by this number.
const WASTED_PART: u64 = 3;

/// Returns whether the rewrite of a file that occupies `pages` bytes can wait until previously replaced files are
/// closed. The disk must keep room for the copy while the file grows, and stay well above 1.25 times the reserve, where
/// a store drops its views.
pub(super) fn may_postpone(tree: &Tree, pages: u64, available: u64, reserve: u64) -> bool {
    tree.bytes_of_old_files() > 0 && available / 2 > reserve.saturating_add(pages)
}

/// A job that shrinks an engine's files. Each call of [`Engine::shrink`](crate::engine::Engine::shrink) advances it by
/// one step.
#[derive(Clone, Copy, Debug)]
pub struct Shrinking {
    pub(super) live: Live,
    slack_bytes_max: u64,
    reserve: u64,
    /// The job garbage-collects the extents whose live fraction is at most this. `None` if the job only flushes.
    live_share: Option<f64>,
    remedy: Remedy,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    EndSegment,
    Begin,
    Collect {
        /// The last flush that had started when the job began.
        began: FlushNumber,
        /// The last flush whose deferred rows must reach the B-tree before the job can proceed.
        awaited: FlushNumber,
    },
    Rewrite,
    /// The job has finished, but its rewrite of the file was postponed.
    Postponed,
    Done,
}

impl Shrinking {
    /// Creates a job that garbage-collects the extents whose live fraction is at most `live_share`. It then rewrites
    /// the redb file if that frees more than `slack_bytes_max`, and if half of `reserve` stays free alongside the copy.
    pub fn new(live: Live, slack_bytes_max: u64, reserve: u64, live_share: f64) -> Shrinking {
        Shrinking {
            live,
            slack_bytes_max,
            reserve,
            live_share: Some(live_share),
            remedy: Remedy::None,
            step: Step::EndSegment,
        }
    }

    /// Creates a job that only moves all unflushed and deferred rows into the B-tree.
    pub(super) fn flush_only() -> Shrinking {
        Shrinking { live_share: None, ..Shrinking::new(Live::default(), 0, 0, 0.0) }
    }

    /// Makes the job also perform the repair that a scrub has requested.
    pub(super) fn with_remedy(self, remedy: Remedy) -> Shrinking {
        Shrinking { remedy, ..self }
    }

    pub(super) fn collects(&self) -> bool {
        self.live_share.is_some()
    }

    /// Returns whether the job has finished.
    pub fn is_done(&self) -> bool {
        matches!(self.step, Step::Postponed | Step::Done)
    }

    pub(super) fn is_postponed(&self) -> bool {
        self.step == Step::Postponed
    }
}

/// The steps of a shrink job, which the engine drives.
impl Shrinking {
    /// Returns whether the engine must close the active WAL segment before it calls [`Self::advance`].
    pub(in crate::engine) fn needs_segment_end(&self) -> bool {
        self.step == Step::EndSegment
    }

    pub(in crate::engine) fn note_segment_end(&mut self) {
        self.step = Step::Begin;
    }

    /// Starts the job's next flush, or performs one step of the rewrite. Must not be called while a flush is in
    /// progress.
    pub(in crate::engine) fn advance<D: Disk>(
        &mut self,
        tree: &mut Tree,
        (disk, path): (&D, &Path),
        backlog: Backlog,
        remedies: &Remedies,
    ) -> Result<(), EngineError> {
        self.step = match self.step {
            Step::Begin => self.collect(tree, (disk, path), tree.last_flush(), tree.last_flush())?,
            Step::Collect { began, awaited } => self.collect(tree, (disk, path), began, awaited)?,
            Step::Rewrite => self.rewrite(tree, (disk, path), flush_bytes(backlog, self.reserve), remedies)?,
            Step::EndSegment | Step::Postponed | Step::Done => self.step,
        };
        Ok(())
    }

    /// Clears the scrub's pending flush request, if this job has completed it.
    pub(in crate::engine) fn report(&self, remedies: &Remedies) {
        // A requested rewrite is not cleared here, because the job may have abandoned it for lack of space. It is
        // cleared when the file is replaced.
        if self.is_done() && self.remedy == Remedy::Flush {
            remedies.end(Remedy::Flush);
        }
        planted!(VerifyPassesDamage, remedies.end(if self.is_done() { self.remedy } else { Remedy::None }));
    }

    fn collect<D: Disk>(
        &self,
        tree: &mut Tree,
        (disk, path): (&D, &Path),
        began: FlushNumber,
        awaited: FlushNumber,
    ) -> Result<Step, EngineError> {
        // Relocating values may free nothing: an old view pins the collected extents, and a file system without holes
        // keeps them too. So leave enough space to flush later deletions.
        let needed = self.reserve / 4 + (tree.sizes().segment_bytes as u64).min(self.reserve / 4);
        let has_space = disk.space(folder_of(path)).map_err(EngineError::disk)?.available >= needed;
        planted!(CollectIntoLastSpace, let has_space = true);
        let awaited = if tree.tables().deferred.oldest.is_some_and(|oldest| oldest <= awaited) {
            tree.begin_moving_deferred();
            awaited
        } else if tree.begin_collection(self.live_share.filter(|_| has_space), began.next()) {
            tree.last_flush()
        } else {
            return Ok(if self.collects() { Step::Rewrite } else { Step::Done });
        };
        probe!(DiskSpace, "a flush runs without a full segment, to give space back");
        Ok(Step::Collect { began, awaited })
    }

    /// Starts, continues or abandons the rewrite of the redb file. `flush_bytes` is the free space that the next flush
    /// may need.
    fn rewrite<D: Disk>(
        &self,
        tree: &mut Tree,
        (disk, path): (&D, &Path),
        flush_bytes: u64,
        remedies: &Remedies,
    ) -> Result<Step, EngineError> {
        let before = occupied(disk, path)?;
        let available = disk.space(folder_of(path)).map_err(EngineError::disk)?.available;
        if !tree.is_rewriting() {
            // With less than five eighths of its reserve free, a store rejects writes however much slack it has. Only a
            // rewrite can resolve that, so it may use all space except what a flush needs.
            let kept = if available < self.reserve / 8 * 5 { flush_bytes } else { self.reserve / 2 };
            let rows = rows_in_tree(tree, self.live)?;
            let needed = PAGES_PER_ROWS * rows;
            // The copy has full leaves, so it is at least as dense as this file has ever been.
            let copy = (rows as f64 * tree.density()) as u64;
            let slack_max = if available < self.reserve { self.reserve / 16 } else { u64::MAX };
            let is_wasteful = before.saturating_sub(copy) > self.slack_bytes_max.min(slack_max).max(copy / WASTED_PART);
            let is_repair = self.remedy == Remedy::Rewrite;
            let is_postponed = is_wasteful && !is_repair && may_postpone(tree, before, available, self.reserve);
            probe!(DiskSpace, is_postponed, "a rewrite waits for the views of the file that the last one replaced");
            if !is_wasteful && !is_repair || is_postponed || available < kept + needed {
                if is_repair {
                    remedies.await_space(kept + needed);
                }
                // Remove the partial copy that remains if a checkpoint aborted an earlier rewrite.
                let removed = disk.open(&aside(path)).map_or(Ok(()), |_| disk.remove(&aside(path)));
                removed.map_err(EngineError::disk)?;
                return Ok(if is_postponed { Step::Postponed } else { Step::Done });
            }
            return tree.begin_rewrite(disk, path).map(|()| Step::Rewrite);
        }
        if available < flush_bytes {
            tree.abandon_rewrite();
            if self.remedy == Remedy::Rewrite {
                // The copy needed more space than estimated, so the next attempt waits for more than this one had.
                remedies.await_space(available + occupied(disk, &aside(path))? + self.reserve / 2);
            }
            return disk.remove(&aside(path)).map(|()| Step::Done).map_err(EngineError::disk);
        }
        if !tree.rewrite_part(disk, path, before)? {
            return Ok(Step::Rewrite);
        }
        remedies.end(self.remedy);
        let after = occupied(disk, path)?;
        let path = path.display();
        log::info!(%path, before, after, "compacted a file that was mostly free");
        Ok(Step::Done)
    }
}
