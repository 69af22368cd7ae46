//! Lets the number of rows per flush grow with the size of the data file. Every flush saves the state of redb's page
//! allocator, which grows with the file. With a fixed number of rows per flush, the cost of a bulk load would therefore
//! be quadratic in its size.
//!
//! The limit on rows per flush exists to keep the space that a flush needs within the disk reserve, so it is raised
//! only while the disk has ample free space. If another program then takes that space, the flush writes its keys as a
//! sorted run, which needs less space than merging them into the B-tree. The checkpoint at startup does the same.

use crate::{
    engine::{EngineOptions, tree::backend::BLOCK_BYTES},
    threshold::{Threshold, threshold},
};

/// The limit on the keys per flush is multiplied by a factor that grows with the data file. The factor increases by one
/// each time the file grows by this many bytes.
const FILE_BYTES_PER_FLUSH_INCREASE: Threshold<u64> = threshold!("flush-growth-bytes", 2 << 30);
/// The key limit of a WAL segment is never raised above the segment's size in bytes divided by this value. This keeps
/// the memory overhead of the keys in a flush from greatly exceeding the size of a segment.
const SEGMENT_BYTES_PER_KEY_MIN: usize = 64;
/// The free disk pages required per row of a WAL segment's row limit, before that limit is raised. A flush may need
/// four: a user key counts as half a row, each key may split a B-tree page, and two segments may be waiting for a
/// flush. The rest is a safety margin, since free space is checked only periodically.
const FREE_PAGES_PER_ROW_MIN: u64 = 16;

/// Returns the factor by which to multiply the limit on the number of user keys in a WAL segment, and thus in one
/// flush. The factor grows with `file_bytes`, the size of the data file. `spare_bytes` is the free disk space beyond
/// the disk reserve.
pub fn keys_per_flush_multiplier(options: &EngineOptions, file_bytes: u64, spare_bytes: u64) -> usize {
    let by_file = 1 + file_bytes / FILE_BYTES_PER_FLUSH_INCREASE.get();
    let by_space =
        spare_bytes / (options.rows_per_flush_max as u64).saturating_mul(FREE_PAGES_PER_ROW_MIN * BLOCK_BYTES as u64);
    let by_memory =
        options.wal_segment_bytes / options.rows_per_flush_max.saturating_mul(2 * SEGMENT_BYTES_PER_KEY_MIN);
    (by_file.min(by_space) as usize).min(by_memory).max(1)
}
