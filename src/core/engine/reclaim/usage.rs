//! Estimates the disk space that an engine's live data needs. The rest of its files is slack.
//!
//! redb can count its free pages only by reading all the others. So the space for the live rows is estimated from their
//! size, using the ratio of file bytes to row bytes that the file had when it was fullest.

use std::path::Path;

use crate::{
    engine::{
        EngineError,
        memtable::Backlog,
        tree::{PAGES_PER_ROWS, Tree, backend::BLOCK_BYTES, files::occupied, rows::ROW_BYTES},
        value_log,
    },
    env::Disk,
    planted,
};

/// The pages that a flush writes for redb's own metadata, in addition to at most one page per row.
const FLUSH_PAGES_MIN: u64 = 32;
/// When the disk is low on space, extents whose live fraction is at most this are garbage-collected.
pub const LIVE_SHARE_IF_SHORT: f64 = 0.9375;

/// The size of the live data, as reported by the engine's owner. The owner knows of deletions long before they are
/// flushed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Live {
    /// The total size in bytes of the keys and values in [`crate::engine::Table::Data`].
    pub rows: u64,
    /// The total size in bytes of the raft entries in [`crate::engine::Table::Log`].
    pub logs: u64,
}

/// The disk space that an engine's files occupy, and how much of it is reclaimable slack, in bytes.
pub struct Usage {
    pub occupied: u64,
    pub slack: u64,
}

impl Usage {
    /// Estimates the disk usage of `tree`, whose redb file is at `path` and occupies `pages` bytes.
    pub fn of<D: Disk>(tree: &Tree, disk: &D, path: &Path, live: Live, pages: u64) -> Result<Usage, EngineError> {
        let live_pages = (rows_in_tree(tree, live)? as f64 * tree.density()) as u64;
        let long = if tree.tables().values.is_some() { occupied(disk, &value_log::path_beside(path))? } else { 0 };
        // Garbage collection skips extents that are almost fully live, so their garbage does not count as slack.
        let live_long = tree.extents().bytes().0.min((long_rows(tree, live) as f64 / LIVE_SHARE_IF_SHORT) as u64);
        let old_files = tree.bytes_of_old_files();
        let slack = pages.saturating_sub(live_pages) + long.saturating_sub(live_long) + old_files;
        Ok(Usage { occupied: pages + long + old_files, slack })
    }
}

/// Estimates the live bytes in the value log. Extents do not yet count the values of deferred rows, so those are added
/// separately.
fn long_rows(tree: &Tree, live: Live) -> u64 {
    let (all, counted) = tree.extents().bytes();
    all.min(counted + tree.bytes_kept_for_deferred()).min(live.rows)
}

/// Estimates the size in bytes of the live rows in the redb file.
pub fn rows_in_tree(tree: &Tree, live: Live) -> Result<u64, EngineError> {
    Ok(live.rows - long_rows(tree, live) + live.logs + tree.tables().keys_in_tree()? * ROW_BYTES as u64)
}

/// Updates the tree's estimate of file bytes per row byte, given that the flushed live rows fit in `pages` bytes of the
/// redb file.
pub fn calibrate(tree: &mut Tree, backlog: Backlog, live: Live, pages: u64) -> Result<(), EngineError> {
    let frozen = if backlog.has_frozen { tree.sizes().segment_bytes } else { 0 };
    let unflushed = tree.tables().deferred.bytes() + frozen + backlog.bytes;
    let flushed = rows_in_tree(tree, live)?.saturating_sub(unflushed as u64);
    tree.note_density(pages as f64 / flushed.max(1) as f64);
    Ok(())
}

/// Returns the free disk space in bytes that a flush of `backlog` may need. The result is capped at a quarter of
/// `reserve`, which is meant to cover the largest flush.
pub fn flush_bytes(backlog: Backlog, reserve: u64) -> u64 {
    planted!(OverrateFlush, return reserve / 4);
    let pages = (backlog.rows + FLUSH_PAGES_MIN) * BLOCK_BYTES as u64;
    let rows = PAGES_PER_ROWS * backlog.bytes as u64;
    if backlog.has_frozen { reserve / 4 } else { (pages + rows).min(reserve / 4) }
}
