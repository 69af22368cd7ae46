//! Estimates the bytes that an engine has to keep. The rest of its files is slack.
//!
//! redb counts its free pages only by reading all others. So the pages of the live rows are estimated from their bytes,
//! by the density that the file had when it was fullest.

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

/// A flush writes a page for each row at worst, and so many for redb itself.
const FLUSH_PAGES_MIN: u64 = 32;
/// On a disk that is short, extents with at most this share of live bytes are collected.
pub const LIVE_SHARE_IF_SHORT: f64 = 0.9375;

/// The rows that the owner of an engine has. It knows of deletions long before a flush does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Live {
    /// Bytes of keys and values in [`crate::engine::Table::Data`].
    pub rows: u64,
    /// Bytes of the entries in [`crate::engine::Table::Log`].
    pub logs: u64,
}

/// The bytes that the files occupy, and the slack in them.
pub struct Usage {
    pub occupied: u64,
    pub slack: u64,
}

impl Usage {
    /// Of `tree`, whose file is at `path` and occupies `pages` bytes.
    pub fn of<D: Disk>(tree: &Tree, disk: &D, path: &Path, live: Live, pages: u64) -> Result<Usage, EngineError> {
        let live_pages = (rows_in_tree(tree, live)? as f64 * tree.density()) as u64;
        let long = if tree.tables().values.is_some() { occupied(disk, &value_log::path_beside(path))? } else { 0 };
        // No collection gets the last garbage of an extent back.
        let live_long = tree.extents().bytes().0.min((long_rows(tree, live) as f64 / LIVE_SHARE_IF_SHORT) as u64);
        let old_files = tree.bytes_of_old_files();
        let slack = pages.saturating_sub(live_pages) + long.saturating_sub(live_long) + old_files;
        Ok(Usage { occupied: pages + long + old_files, slack })
    }
}

/// The bytes of the live long values, about. Those of deferred rows are not counted in their extents yet.
fn long_rows(tree: &Tree, live: Live) -> u64 {
    let (all, counted) = tree.extents().bytes();
    all.min(counted + tree.bytes_kept_for_deferred()).min(live.rows)
}

/// The bytes of the live rows in redb's file, about.
pub fn rows_in_tree(tree: &Tree, live: Live) -> Result<u64, EngineError> {
    Ok(live.rows - long_rows(tree, live) + live.logs + tree.tables().keys_in_tree()? * ROW_BYTES as u64)
}

/// The live rows are in at most `pages` bytes of redb's file, as far as they are flushed.
pub fn calibrate(tree: &mut Tree, backlog: Backlog, live: Live, pages: u64) -> Result<(), EngineError> {
    let frozen = if backlog.has_frozen { tree.sizes().segment_bytes } else { 0 };
    let unflushed = tree.tables().deferred.bytes() + frozen + backlog.bytes;
    let flushed = rows_in_tree(tree, live)?.saturating_sub(unflushed as u64);
    tree.note_density(pages as f64 / flushed.max(1) as f64);
    Ok(())
}

/// The free bytes that a flush of the `backlog` may need. The `reserve` is meant to be four times the most.
pub fn flush_bytes(backlog: Backlog, reserve: u64) -> u64 {
    planted!(OverrateFlush, return reserve / 4);
    let pages = (backlog.rows + FLUSH_PAGES_MIN) * BLOCK_BYTES as u64;
    let rows = PAGES_PER_ROWS * backlog.bytes as u64;
    if backlog.has_frozen { reserve / 4 } else { (pages + rows).min(reserve / 4) }
}
