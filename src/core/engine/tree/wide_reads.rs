//! Widens the reads of long scans. A load, a snapshot and a rewrite leave their leaves side by side in the file, and a
//! disk reads 128 kB for about the price of one page.

use std::{collections::VecDeque, ops::Range};

use crate::probe::probe;

/// The bytes of a wide read. Such reads are aligned, so that no two of them overlap.
const WINDOW_BYTES: u64 = 128 << 10;
/// A page counts as the neighbour of an earlier read up to this distance, since branches lie between the leaves.
const DISTANCE_MAX: u64 = 8 << 10;
/// Reads that are remembered. Several scans run at once, and a load may have written several ranges in turn.
const RECENT_MAX: usize = 32;

/// The last reads that scans have begun in one file.
#[derive(Debug, Default)]
pub struct WideReads(VecDeque<Range<u64>>);

impl WideReads {
    /// The bytes to read for a scan that misses `page`.
    pub fn widen(&mut self, page: Range<u64>) -> Range<u64> {
        let is_near =
            |read: &Range<u64>| read.start <= page.end + DISTANCE_MAX && page.start <= read.end + DISTANCE_MAX;
        // A scan also misses a page that is on its way. That is no sign that its neighbours will be needed.
        let read = match self.0.iter().position(|read| *read != page && is_near(read)) {
            Some(place) => {
                probe!(Engine, "a scan reads neighbouring leaves at once");
                self.0.remove(place);
                page.start / WINDOW_BYTES * WINDOW_BYTES..page.end.next_multiple_of(WINDOW_BYTES)
            }
            None => page,
        };
        self.0.retain(|earlier| *earlier != read);
        self.0.truncate(RECENT_MAX - 1);
        self.0.push_front(read.clone());
        read
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn reads_for(pages: impl Iterator<Item = u64>) -> (usize, u64) {
        let mut wide = WideReads::default();
        let reads = pages.map(|page| wide.widen(page * 4096..(page + 1) * 4096));
        let reads = BTreeSet::from_iter(reads.map(|read| (read.start, read.end)));
        (reads.len(), reads.iter().map(|(start, end)| (end - start) / 4096).sum())
    }

    #[test]
    fn neighbours_share_reads_in_either_order_and_scattered_pages_waste_none() {
        assert_eq!(reads_for(0..320), (11, 321));
        assert_eq!(reads_for((0..320).rev()), (11, 321));
        assert_eq!(reads_for((0..320).map(|nth| nth % 4 * 8000 + nth / 4)), (16, 388));
        assert_eq!(reads_for((0..320).map(|nth| nth / 2 * 50)), (160, 160));
    }
}
