//! The values of an [extent](super::extents) that redb has places of, as bits in memory. The collection of an extent
//! then searches the tree only for these.
//!
//! No value depends on a map: an extent is freed by its count alone.

use crate::threshold::{Threshold, threshold};

/// A bit stands for each n-th byte. A value has the bit of the first such byte in it, if there is one.
const STRIDE: Threshold<u64> = threshold!("live-map-stride", 256);

/// The default knows of no value.
#[derive(Default)]
pub(super) struct LiveMap(Box<[u8]>);

impl LiveMap {
    /// For an extent of so many bytes, of which redb has no place yet.
    pub fn new(bytes: u64) -> LiveMap {
        LiveMap(vec![0; bytes.div_ceil(8 * STRIDE.get()) as usize].into())
    }

    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// redb has got or lost the value with so many `bytes`, `at` this byte of the extent.
    pub fn flip(&mut self, at: u64, bytes: u64) {
        if let Some((byte, mask)) = self.bit(at, bytes) {
            self.0[byte] ^= mask;
        }
    }

    /// Whether redb is known to lack the place of that value.
    pub fn is_garbage(&self, at: u64, bytes: u64) -> bool {
        self.bit(at, bytes).is_some_and(|(byte, mask)| self.0[byte] & mask == 0)
    }

    fn bit(&self, at: u64, bytes: u64) -> Option<(usize, u8)> {
        let nth = at.div_ceil(STRIDE.get());
        Some(((nth / 8) as usize, 1 << (nth % 8)))
            .filter(|(byte, _)| nth * STRIDE.get() < at + bytes && *byte < self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn no_live_value_is_garbage_and_each_other_long_one_is(values in vec((1..2 * STRIDE.get(), 0..4), 1..50)) {
            let start = |nth: usize| values[..nth].iter().map(|(bytes, _)| bytes).sum::<u64>();
            let (mut map, mut empty) = (LiveMap::new(start(values.len())), LiveMap::default());
            for (nth, &(bytes, flips)) in values.iter().enumerate() {
                (0..flips).for_each(|_| map.flip(start(nth), bytes));
                empty.flip(start(nth), bytes);
            }
            for (nth, &(bytes, flips)) in values.iter().enumerate() {
                let (is_live, is_garbage) = (flips % 2 == 1, map.is_garbage(start(nth), bytes));
                prop_assert!(is_live != is_garbage || !is_live && bytes < STRIDE.get());
                prop_assert!(!empty.is_garbage(start(nth), bytes));
            }
        }
    }
}
