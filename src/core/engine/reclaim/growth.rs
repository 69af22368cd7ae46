//! Lets flushes grow with the file. Each flush saves the state of redb's allocator, so with a fixed number of rows for a
//! flush, the cost of a load would grow with the square of its size.
//!
//! The number of rows is limited to keep the space of a flush within the disk's reserve. So flushes grow only while the
//! disk has ample space. If another program takes that, the flush leaves its keys in a run, as a start does.

use crate::{
    engine::{Sizes, tree::backend::BLOCK_BYTES},
    threshold::{Threshold, threshold},
};

/// A flush takes its usual number of keys once more for so many bytes of the file.
const FILE_BYTES: Threshold<u64> = threshold!("flush-growth-bytes", 2 << 30);
/// The memory of a key beside its bytes must not exceed that of a segment by much.
const KEY_BYTES_MIN: usize = 64;
/// Free pages for each row of a grown segment: it stands for two keys, each of which may split a page, and two segments
/// wait. The rest is for the time until the next look at the disk.
const PAGES_PER_ROW: u64 = 16;

/// The factor by which a segment takes more of the users' keys, if the disk has so many `spare_bytes` beyond its reserve.
pub fn factor(sizes: &Sizes, file_bytes: u64, spare_bytes: u64) -> usize {
    let by_file = 1 + file_bytes / FILE_BYTES.get();
    let by_space = spare_bytes / (sizes.segment_rows as u64).saturating_mul(PAGES_PER_ROW * BLOCK_BYTES as u64);
    let by_memory = sizes.segment_bytes / sizes.segment_rows.saturating_mul(2 * KEY_BYTES_MIN);
    (by_file.min(by_space) as usize).min(by_memory).max(1)
}
