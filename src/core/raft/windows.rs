//! Send windows, which limit the bytes that a store has in flight to each other store, across all shards.
//!
//! A window equals the bytes that the receiver acknowledged in about the last election timeout. It therefore grows
//! until it fills a fast or high-latency link, while a slow link never queues much more than it can carry in that time.

use std::collections::BTreeMap;

use crate::{
    threshold::{Threshold, threshold},
    types::StoreId,
};

/// The smallest send window in bytes. It applies to a store that has acknowledged little recently.
pub(crate) const WINDOW_MIN: Threshold<u64> = threshold!("window-bytes", 128 << 10);
/// The largest send window in bytes. A connection's send queue holds more than this.
const WINDOW_MAX: u64 = 16 << 20;
/// Each shard gets at least `WINDOW_MIN` divided by this value as its share of a window.
const SHARE_PART: u64 = 8;

/// The flow control state for one destination store.
#[derive(Clone, Copy, Default)]
struct Link {
    /// The bytes that the store has acknowledged recently. The count decays on each tick.
    acknowledged: u64,
    /// The number of followers on that store that lacked entries at the last tick.
    behind: u64,
    /// The number of such followers counted so far in the current tick.
    counted: u64,
}

/// The send windows of this store, one per destination store.
#[derive(Default)]
pub(crate) struct Windows(BTreeMap<StoreId, Link>);

impl Windows {
    /// Returns the send window for `store`, in bytes.
    pub fn of(&self, store: StoreId) -> u64 {
        self.0.get(&store).map_or(0, |link| link.acknowledged).min(WINDOW_MAX).max(WINDOW_MIN.get())
    }

    /// Records that `store` has acknowledged `bytes` more bytes.
    pub fn acknowledge(&mut self, store: StoreId, bytes: u64) {
        self.0.entry(store).or_default().acknowledged += bytes;
    }

    /// Records the progress of one follower on `store` for this tick, and returns its share of the window in bytes.
    pub(super) fn share(&mut self, store: StoreId, acknowledged: u64, is_behind: bool) -> u64 {
        let window = self.of(store);
        let link = self.0.entry(store).or_default();
        link.acknowledged += acknowledged;
        link.counted += u64::from(is_behind);
        (window / link.behind.max(1)).max(WINDOW_MIN.get() / SHARE_PART)
    }

    /// Finishes a tick after all followers have been counted, and decays the acknowledged bytes.
    pub fn end_tick(&mut self, election_ticks: u64) {
        self.0.retain(|_, link| {
            link.acknowledged -= link.acknowledged.div_ceil(election_ticks);
            link.behind = std::mem::take(&mut link.counted);
            link.acknowledged + link.behind > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_what_its_link_carries_in_a_time_out_and_is_shared() {
        let (mut windows, store) = (Windows::default(), StoreId(1));
        let mut shares = [0; 4];
        for _ in 0..100 {
            shares = shares.map(|_| windows.share(store, 25_000, true));
            windows.end_tick(10);
        }
        assert!((850_000..=1_000_000).contains(&windows.of(store)), "{}", windows.of(store));
        assert!(shares.iter().sum::<u64>() <= 1_000_000);
        (0..200).for_each(|_| windows.end_tick(10));
        assert!(windows.0.is_empty() && windows.of(store) == WINDOW_MIN.get());
    }
}
