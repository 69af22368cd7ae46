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
pub(crate) const SEND_WINDOW_MIN: Threshold<u64> = threshold!("window-bytes", 128 << 10);
/// The largest send window in bytes. It is smaller than a connection's send queue, so a full window fits into that
/// queue.
const SEND_WINDOW_MAX: u64 = 16 << 20;
/// All shards that replicate to one store share that store's send window, the limit on the bytes in flight to it. Each
/// shard's share is at least `SEND_WINDOW_MIN` divided by this value, however many shards there are.
const SHARES_OF_SMALLEST_WINDOW_MAX: u64 = 8;

/// The flow control state for one destination store.
#[derive(Clone, Copy, Default)]
struct StoreSendWindow {
    /// The bytes that the store has acknowledged recently. The count decays on each tick.
    acknowledged_bytes: u64,
    /// The number of followers on the destination store that were behind their leader's log at the last tick.
    lagging_followers: u64,
    /// The number of followers on the destination store that were found to lack entries so far in the current tick.
    lagging_followers_this_tick: u64,
}

/// The send windows of this store, one per destination store.
#[derive(Default)]
pub(crate) struct SendWindows(BTreeMap<StoreId, StoreSendWindow>);

impl SendWindows {
    /// Returns the send window for `store`, in bytes.
    pub fn window_bytes_for(&self, store: StoreId) -> u64 {
        self.0
            .get(&store)
            .map_or(0, |destination| destination.acknowledged_bytes)
            .min(SEND_WINDOW_MAX)
            .max(SEND_WINDOW_MIN.get())
    }

    /// Records that `store` has acknowledged `bytes` more bytes.
    pub fn acknowledge(&mut self, store: StoreId, bytes: u64) {
        self.0.entry(store).or_default().acknowledged_bytes += bytes;
    }

    /// Records the bytes that one follower on `store` has acknowledged in this tick, and whether it lags. Returns that
    /// follower's share, in bytes, of the send window that all followers on `store` divide among themselves.
    pub(super) fn allot_follower_send_window(&mut self, store: StoreId, acknowledged: u64, is_behind: bool) -> u64 {
        let window = self.window_bytes_for(store);
        let destination = self.0.entry(store).or_default();
        destination.acknowledged_bytes += acknowledged;
        destination.lagging_followers_this_tick += u64::from(is_behind);
        (window / destination.lagging_followers.max(1)).max(SEND_WINDOW_MIN.get() / SHARES_OF_SMALLEST_WINDOW_MAX)
    }

    /// Called at the end of each raft tick, after all followers have been recorded. For each peer store, saves the
    /// number of followers that lagged in this tick, and reduces the count of recently acknowledged bytes by `1 /
    /// election_ticks` of its value.
    pub fn end_tick(&mut self, election_ticks: u64) {
        self.0.retain(|_, destination| {
            destination.acknowledged_bytes -= destination.acknowledged_bytes.div_ceil(election_ticks);
            destination.lagging_followers = std::mem::take(&mut destination.lagging_followers_this_tick);
            destination.acknowledged_bytes + destination.lagging_followers > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_tracks_link_throughput_and_is_shared() {
        let mut windows = SendWindows::default();
        let store = StoreId(1);
        let mut shares = [0; 4];
        for _ in 0..100 {
            shares = shares.map(|_| windows.allot_follower_send_window(store, 25_000, true));
            windows.end_tick(10);
        }
        assert!(
            (850_000..=1_000_000).contains(&windows.window_bytes_for(store)),
            "{}",
            windows.window_bytes_for(store)
        );
        assert!(shares.iter().sum::<u64>() <= 1_000_000);
        (0..200).for_each(|_| windows.end_tick(10));
        assert!(windows.0.is_empty() && windows.window_bytes_for(store) == SEND_WINDOW_MIN.get());
    }
}
