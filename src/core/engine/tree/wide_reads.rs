//! Widens the disk reads of long scans. Bulk loads, raft snapshots and rewrites store their leaves contiguously in the
//! file, and a disk reads 128 kB at about the cost of a single page.

use std::{collections::VecDeque, ops::Range};

use crate::probe::probe;

/// The size in bytes of the window that a sequential scan reads instead of a single page. Windows are aligned to this
/// size, so that they do not overlap.
const SCAN_READ_AHEAD_BYTES: u64 = 128 << 10;
/// Maximum distance in bytes at which a page counts as adjacent to an earlier read. Some distance is allowed because
/// branch pages lie between the leaves.
const SEQUENTIAL_READ_GAP_BYTES_MAX: u64 = 8 << 10;
/// The number of recent disk reads that are remembered in order to detect sequential scans. One is not enough: several
/// scans may run concurrently, and a bulk load may have interleaved the pages of several key ranges in the file.
const RECENT_READS_MAX: usize = 32;

/// The byte ranges that scans have recently started to read from one file, used to detect sequential access.
#[derive(Debug, Default)]
pub struct RecentScanReads(VecDeque<Range<u64>>);

impl RecentScanReads {
    /// Returns the byte range to read when a scan misses `page`: a whole aligned window if the page is near a recent
    /// read, and otherwise only the page.
    pub fn range_to_read(&mut self, page: Range<u64>) -> Range<u64> {
        let is_near = |read: &Range<u64>| {
            read.start <= page.end + SEQUENTIAL_READ_GAP_BYTES_MAX
                && page.start <= read.end + SEQUENTIAL_READ_GAP_BYTES_MAX
        };
        // Look for a recent read near this page, other than a read of the page itself. A scan can have a second cache
        // miss on a page while its first read is still in flight, and that is no evidence of sequential access.
        let read = match self.0.iter().position(|read| *read != page && is_near(read)) {
            Some(index) => {
                probe!(Engine, "a scan reads neighbouring leaves at once");
                self.0.remove(index);
                page.start / SCAN_READ_AHEAD_BYTES * SCAN_READ_AHEAD_BYTES
                    ..page.end.next_multiple_of(SCAN_READ_AHEAD_BYTES)
            }
            None => page,
        };
        self.0.retain(|earlier| *earlier != read);
        self.0.truncate(RECENT_READS_MAX - 1);
        self.0.push_front(read.clone());
        read
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn count_reads_and_pages(pages: impl Iterator<Item = u64>) -> (usize, u64) {
        let mut wide = RecentScanReads::default();
        let reads = pages.map(|page| wide.range_to_read(page * 4096..(page + 1) * 4096));
        let reads = BTreeSet::from_iter(reads.map(|read| (read.start, read.end)));
        (reads.len(), reads.iter().map(|(start, end)| (end - start) / 4096).sum())
    }

    #[test]
    fn only_adjacent_pages_widen_reads_in_either_order() {
        assert_eq!(count_reads_and_pages(0..320), (11, 321));
        assert_eq!(count_reads_and_pages((0..320).rev()), (11, 321));
        assert_eq!(count_reads_and_pages((0..320).map(|nth| nth % 4 * 8000 + nth / 4)), (16, 388));
        assert_eq!(count_reads_and_pages((0..320).map(|nth| nth / 2 * 50)), (160, 160));
    }
}
