//! Gives the [slack](crate::engine::reclaim) of the files back to the disk, also when no further commit comes. It
//! flushes what waits in memory, moves the deferred rows into the tree, and collects extents that a flush would leave
//! alone. If much of redb's file is free then, it is [rewritten](crate::engine::tree::rewrite).
//!
//! A rewrite also helps against an old view. redb reuses no page while an older transaction reads, but that view stays
//! with the old file. Such a file keeps its page cache, which redb can neither empty nor shrink. So the next rewrite is
//! *postponed* until the old file is closed, as long as the disk has ample space.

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

/// A file is rewritten if it is larger than its copy by this part of the copy.
const WASTED_PART: u64 = 3;

/// Whether the rewrite of a file that occupies `pages` bytes may wait for old files to be closed. The disk must keep
/// room for the copy while the file grows, and stay well above the 1.25 reserves at which a store ends its views.
pub(super) fn may_postpone(tree: &Tree, pages: u64, available: u64, reserve: u64) -> bool {
    tree.bytes_of_old_files() > 0 && available / 2 > reserve.saturating_add(pages)
}

/// The progress of [`Engine::shrink`](crate::engine::Engine::shrink).
#[derive(Clone, Copy, Debug)]
pub struct Shrinking {
    pub(super) live: Live,
    slack_bytes_max: u64,
    reserve: u64,
    /// Extents with at most this share of live bytes are collected. `None` if it only flushes.
    live_share: Option<f64>,
    remedy: Remedy,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    EndSegment,
    Begin,
    Collect {
        /// The last flush before it began.
        began: FlushNumber,
        /// The last flush whose rows have to reach the tree.
        awaited: FlushNumber,
    },
    Rewrite,
    /// It is done, except for the rewrite.
    Postponed,
    Done,
}

impl Shrinking {
    /// Collects the extents with at most `live_share` of live bytes. redb's file is rewritten if that frees more than
    /// `slack_bytes_max`, while the disk keeps half of `reserve` beside the copy.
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

    /// Only moves all waiting rows into the tree.
    pub(super) fn flush_only() -> Shrinking {
        Shrinking { live_share: None, ..Shrinking::new(Live::default(), 0, 0, 0.0) }
    }

    /// It also does the work that a scrub has asked for.
    pub(super) fn with_remedy(self, remedy: Remedy) -> Shrinking {
        Shrinking { remedy, ..self }
    }

    pub(super) fn collects(&self) -> bool {
        self.live_share.is_some()
    }

    /// Whether nothing is left to do.
    pub fn is_done(&self) -> bool {
        matches!(self.step, Step::Postponed | Step::Done)
    }

    pub(super) fn is_postponed(&self) -> bool {
        self.step == Step::Postponed
    }
}

/// The steps, which the engine calls.
impl Shrinking {
    /// Whether the segment in use has to end before [`Self::advance`].
    pub(in crate::engine) fn needs_segment_end(&self) -> bool {
        self.step == Step::EndSegment
    }

    pub(in crate::engine) fn note_segment_end(&mut self) {
        self.step = Step::Begin;
    }

    /// Begins the next flush, or does a part of the rewrite. No flush may be under way.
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

    /// Tells the scrub of the work that is done.
    pub(in crate::engine) fn report(&self, remedies: &Remedies) {
        // A rewrite may have ended for lack of space, so it counts only where its file is replaced.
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
        // Copies may free nothing: an old view keeps the collected extents, and so does a file without holes. So they
        // must leave the space that the flush of later deletions needs.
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

    /// The next flush may need `flush_bytes` of free space.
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
            // Below five eighths of its reserve a store takes no writes, however much slack it has. Only the rewrite
            // can end that, so it may take all but the space for a flush.
            let kept = if available < self.reserve / 8 * 5 { flush_bytes } else { self.reserve / 2 };
            let rows = rows_in_tree(tree, self.live)?;
            let needed = PAGES_PER_ROWS * rows;
            // The copy has full leaves, so it is no less dense than this file has ever been.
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
                // A checkpoint may have ended a copy.
                let removed = disk.open(&aside(path)).map_or(Ok(()), |_| disk.remove(&aside(path)));
                removed.map_err(EngineError::disk)?;
                return Ok(if is_postponed { Step::Postponed } else { Step::Done });
            }
            return tree.begin_rewrite(disk, path).map(|()| Step::Rewrite);
        }
        if available < flush_bytes {
            tree.abandon_rewrite();
            if self.remedy == Remedy::Rewrite {
                // The copy has taken more than was estimated, so the next one waits for more than this one had.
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
