//! Gives the [slack](super::slack) of the files back to the disk, also when no further commit comes. It flushes what
//! waits in memory, moves the deferred rows into the tree, and collects extents that a flush would leave alone. If much
//! of redb's file is free then, it is [rewritten](super::rewrite).
//!
//! A rewrite also helps against an old view. redb reuses no page while an older transaction reads, but that view stays
//! with the old file.

use std::path::Path;

use super::{
    Engine, EngineError,
    files::{aside, close, folder_of, occupied, reattach, replace},
    flushed::Tables,
    live::{Live, PAGES_PER_ROWS},
    renewal::Renewal,
    rewrite::Rewrite,
    tree::Tree,
};
use crate::{env::Disk, log, planted, probe::probe};

/// A part of a rewrite copies this part of a segment.
const REWRITE_PARTS: usize = 16;
/// A file is rewritten if it is larger than its copy by this part of the copy.
const WASTED_PART: u64 = 3;

/// The progress of [`Engine::shrink`].
#[derive(Clone, Copy, Debug)]
pub struct Shrinking {
    pub(super) live: Live,
    slack_bytes_max: u64,
    reserve: u64,
    /// Extents with at most this share of live bytes are collected. `None` if it only flushes.
    live_share: Option<f64>,
    renewal: Renewal,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    EndSegment,
    Begin,
    /// The last flush before it began, and the last one whose rows have to reach the tree.
    Collect(u64, u64),
    Rewrite,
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
            renewal: Renewal::None,
            step: Step::EndSegment,
        }
    }

    /// Only moves all waiting rows into the tree.
    pub(super) fn flush_only() -> Shrinking {
        Shrinking { live_share: None, ..Shrinking::new(Live::default(), 0, 0, 0.0) }
    }

    /// It also does the work that a scrub has asked for.
    pub(super) fn with_renewal(self, renewal: Renewal) -> Shrinking {
        Shrinking { renewal, ..self }
    }

    pub(super) fn collects(&self) -> bool {
        self.live_share.is_some()
    }

    /// Whether nothing is left to do.
    pub fn is_done(&self) -> bool {
        self.step == Step::Done
    }
}

impl Engine {
    /// Does a part of `shrinking`, in the file at `path`, which is this one. It does nothing while
    /// [`Self::must_flush`]. It blocks like [`Self::flush`], and after an error all commits fail.
    pub fn shrink<D: Disk>(&self, disk: &D, path: &Path, shrinking: Shrinking) -> Result<Shrinking, EngineError> {
        self.check()?;
        let step = match shrinking.step {
            _ if self.must_flush() => Ok(shrinking.step),
            Step::EndSegment => self.end_segment().map(|()| Step::Begin),
            _ => self.shrink_part(&mut self.tree(), disk, path, &shrinking),
        };
        let shrinking = Shrinking { step: step.inspect_err(|error| self.fail(error))?, ..shrinking };
        // A rewrite may have ended for lack of space, so it counts only where its file is replaced.
        if shrinking.is_done() && shrinking.renewal == Renewal::Flush {
            self.renewed(Renewal::Flush);
        }
        planted!(VerifyPassesDamage, self.renewed(if shrinking.is_done() { shrinking.renewal } else { Renewal::None }));
        Ok(shrinking)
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
            Step::EndSegment | Step::Done => return Ok(with.step),
        };
        let is_waiting = self.memory().tables().deferred.oldest.is_some_and(|oldest| oldest <= awaited);
        let mut flush = self.begin_flush(tree, [], None);
        flush.slice_min = self.0.sizes.segment_rows;
        // Copies may free nothing: an old view keeps the collected extents, and so does a file without holes. So they
        // must leave the space that the flush of later deletions needs.
        let needed = with.reserve / 4 + (self.0.sizes.segment_bytes as u64).min(with.reserve / 4);
        let has_space = disk.space(folder_of(path)).map_err(EngineError::disk)?.available >= needed;
        planted!(CollectIntoLastSpace, let has_space = true);
        let live_share = with.live_share.filter(|_| has_space);
        if !is_waiting && !live_share.is_some_and(|share| flush.collect_sparse(tree, share, began + 1)) {
            return Ok(if with.collects() { Step::Rewrite } else { Step::Done });
        }
        probe!(DiskSpace, "a flush runs without a full segment, to give space back");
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
        let before = occupied(disk, path)?;
        let available = disk.space(folder_of(path)).map_err(EngineError::disk)?.available;
        // Below five eighths of its reserve a store takes no writes, however much slack it has. Only the rewrite can
        // end that, so it may take all but the space for a flush.
        let kept = if available < with.reserve / 8 * 5 { self.flush_bytes(with.reserve) } else { with.reserve / 2 };
        let Some(mut rewrite) = tree.rewrite.take() else {
            let needed = PAGES_PER_ROWS * self.rows_in_tree(tree, with.live)?;
            let slack_max = if available < with.reserve { with.reserve / 16 } else { u64::MAX };
            let is_wasteful =
                before.saturating_sub(needed) > with.slack_bytes_max.min(slack_max).max(needed / WASTED_PART);
            if !is_wasteful && with.renewal != Renewal::Rewrite || available < kept + needed {
                if with.renewal == Renewal::Rewrite {
                    self.await_space(kept + needed);
                }
                // A checkpoint may have ended a copy.
                let removed = disk.open(&aside(path)).map_or(Ok(()), |_| disk.remove(&aside(path)));
                return removed.map(|()| Step::Done).map_err(EngineError::disk);
            }
            tree.rewrite = Some(Rewrite::begin(disk, path, self.0.sizes.copy_cache_bytes(), &self.0.failure)?);
            return Ok(Step::Rewrite);
        };
        if available < self.flush_bytes(with.reserve) {
            drop(rewrite);
            if with.renewal == Renewal::Rewrite {
                // The copy has taken more than was estimated, so the next one waits for more than this one had.
                self.await_space(available + occupied(disk, &aside(path))? + with.reserve / 2);
            }
            return disk.remove(&aside(path)).map(|()| Step::Done).map_err(EngineError::disk);
        }
        if rewrite.copy_part(&tree.database, (self.0.sizes.segment_bytes / REWRITE_PARTS).max(1))? {
            tree.rewrite = Some(rewrite);
            return Ok(Step::Rewrite);
        }
        probe!(DiskSpace, "a running node rewrites a file that is mostly free");
        close(disk, &aside(path), rewrite.finish(&tree.database)?, &self.0.failure)?;
        replace(disk, path)?;
        // redb cannot enlarge the cache of an open file.
        let file = disk.open(path).map_err(EngineError::disk)?;
        let database = reattach(file, self.0.sizes.file_cache_bytes(), self.0.failure.clone())?;
        self.renewed(with.renewal);
        let after = occupied(disk, path)?;
        log::info!(path = %path.display(), before, after, "compacted a file that was mostly free");
        let old = self.memory().tables();
        let tables = Tables::open(&database, old.deferred.clone(), old.values.clone())?;
        tree.replace_file(&old, database, before);
        self.memory().flushed(tables, false);
        Ok(Step::Done)
    }
}
