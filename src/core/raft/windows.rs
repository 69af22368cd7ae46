//! The bytes that a store may have on their way to each other store, over all its shards. A window is what the receiver
//! has acknowledged in about an election time-out. So it grows until it fills a fast or a long link, and a narrow link
//! never has much more in its queues than it carries in that time.

use std::collections::BTreeMap;

use crate::{
    threshold::{Threshold, threshold},
    types::StoreId,
};

/// The window of a store that has acknowledged little.
pub(crate) const WINDOW_MIN: Threshold<u64> = threshold!("window-bytes", 128 << 10);
/// The largest window. The queue of a connection holds more.
const WINDOW_MAX: u64 = 16 << 20;
/// The share of a shard is at least this part of the least window.
const SHARE_PART: u64 = 8;

#[derive(Clone, Copy, Default)]
struct Link {
    /// Acknowledged bytes. Old ones fade.
    acknowledged: u64,
    /// The replicas there that lacked entries at the last tick, and those that have been counted in this one.
    behind: u64,
    counted: u64,
}

/// The windows of one store.
#[derive(Default)]
pub(crate) struct Windows(BTreeMap<StoreId, Link>);

impl Windows {
    /// The window for `store`.
    pub fn of(&self, store: StoreId) -> u64 {
        self.0.get(&store).map_or(0, |link| link.acknowledged).min(WINDOW_MAX).max(WINDOW_MIN.get())
    }

    /// `store` has acknowledged so many more bytes.
    pub fn acknowledge(&mut self, store: StoreId, bytes: u64) {
        self.0.entry(store).or_default().acknowledged += bytes;
    }

    /// Counts a follower on `store` in this tick, and gives its share of the window.
    pub(super) fn share(&mut self, store: StoreId, acknowledged: u64, is_behind: bool) -> u64 {
        let window = self.of(store);
        let link = self.0.entry(store).or_default();
        link.acknowledged += acknowledged;
        link.counted += u64::from(is_behind);
        (window / link.behind.max(1)).max(WINDOW_MIN.get() / SHARE_PART)
    }

    /// All followers of this tick are counted.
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
