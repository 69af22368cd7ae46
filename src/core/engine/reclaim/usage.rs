//! Estimates the disk space that an engine's live data needs. The rest of its files is slack.
//!
//! redb can count its free pages only by reading every page that is in use. So the space for the live rows is estimated
//! from their size, using the ratio of file bytes to row bytes that the file had when it was fullest.

use std::path::Path;

use crate::{
    engine::{
        EngineError,
        memtable::FlushBacklog,
        tree::{FILE_BYTES_PER_ROW_BYTE, Tree, backend::BLOCK_BYTES, files::occupied_bytes, rows::ROW_OVERHEAD_BYTES},
        value_log,
    },
    env::Disk,
    planted,
};

/// The pages that a flush writes for redb's own metadata, in addition to at most one page per row.
const METADATA_PAGES_PER_FLUSH: u64 = 32;
/// When the disk is low on space, value log extents whose live fraction is at most this are garbage-collected.
pub const LOW_SPACE_GC_LIVE_RATIO: f64 = 0.9375;

/// The size of the live data, as reported by the store that uses the engine. The store knows of deletions long before
/// they are flushed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LiveDataSize {
    /// The total size in bytes of the keys and values in [`crate::engine::Table::Data`].
    pub user_data_bytes: u64,
    /// The total size in bytes of the raft entries in [`crate::engine::Table::Log`].
    pub raft_log_bytes: u64,
}

/// The disk space that an engine's files occupy, and how much of it can be reclaimed, in bytes.
pub struct DiskUsage {
    pub occupied_bytes: u64,
    pub reclaimable_bytes: u64,
}

impl DiskUsage {
    /// Estimates the disk usage of `tree`, whose redb file is at `path` and occupies `file_bytes` bytes.
    pub fn estimate(
        tree: &Tree,
        disk: &dyn Disk,
        path: &Path,
        live: LiveDataSize,
        file_bytes: u64,
    ) -> Result<DiskUsage, EngineError> {
        let needed_file_bytes = (live_tree_bytes(tree, live)? as f64 * tree.lowest_file_to_row_ratio()) as u64;
        let value_log_bytes = if tree.flushed_tables().value_log.is_some() {
            occupied_bytes(disk, &value_log::value_log_path(path))?
        } else {
            0
        };
        // Garbage collection skips extents whose live fraction exceeds `LOW_SPACE_GC_LIVE_RATIO`. Count the garbage
        // that may remain in them as needed, since it cannot be reclaimed.
        let needed_value_log_bytes = tree
            .value_log_extents()
            .total_and_live_bytes()
            .0
            .min((live_value_log_bytes(tree, live) as f64 / LOW_SPACE_GC_LIVE_RATIO) as u64);
        let old_files = tree.replaced_file_bytes();
        let reclaimable_bytes = file_bytes.saturating_sub(needed_file_bytes)
            + value_log_bytes.saturating_sub(needed_value_log_bytes)
            + old_files;
        Ok(DiskUsage { occupied_bytes: file_bytes + value_log_bytes + old_files, reclaimable_bytes })
    }
}

/// Estimates the live bytes in the value log. The live-byte counters of its extents include only the values that the
/// B-tree points to. This adds the values of rows that are still in sorted runs, and not yet merged into the B-tree.
fn live_value_log_bytes(tree: &Tree, live: LiveDataSize) -> u64 {
    let (all, counted) = tree.value_log_extents().total_and_live_bytes();
    all.min(counted + tree.bytes_pinned_by_deferred_rows()).min(live.user_data_bytes)
}

/// Estimates the size in bytes of the live rows in the redb file.
pub fn live_tree_bytes(tree: &Tree, live: LiveDataSize) -> Result<u64, EngineError> {
    Ok(live.user_data_bytes - live_value_log_bytes(tree, live)
        + live.raft_log_bytes
        + tree.flushed_tables().keys_in_tree()? * ROW_OVERHEAD_BYTES as u64)
}

/// Updates the tree's estimate of how many bytes of the redb file one byte of row data takes. `file_bytes` is the
/// number of file bytes that the flushed live rows are known to fit into.
pub fn calibrate_file_to_row_ratio(
    tree: &mut Tree,
    backlog: FlushBacklog,
    live: LiveDataSize,
    file_bytes: u64,
) -> Result<(), EngineError> {
    let frozen = if backlog.has_frozen_segment { tree.engine_options().wal_segment_bytes } else { 0 };
    let unflushed = tree.flushed_tables().deferred_rows.encoded_bytes() + frozen + backlog.bytes;
    let flushed = live_tree_bytes(tree, live)?.saturating_sub(unflushed as u64);
    tree.record_file_to_row_ratio(file_bytes as f64 / flushed.max(1) as f64);
    Ok(())
}

/// Returns the free disk space in bytes that a flush of `backlog` may need. The result is capped at a quarter of
/// `reserve`, which is meant to cover the largest flush.
pub fn space_needed_for_flush(backlog: FlushBacklog, reserve: u64) -> u64 {
    planted!(OverestimateFlushSpace, return reserve / 4);
    let pages = (backlog.rows + METADATA_PAGES_PER_FLUSH) * BLOCK_BYTES as u64;
    let rows = FILE_BYTES_PER_ROW_BYTE * backlog.bytes as u64;
    if backlog.has_frozen_segment { reserve / 4 } else { (pages + rows).min(reserve / 4) }
}
