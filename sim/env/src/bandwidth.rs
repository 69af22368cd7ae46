//! A queue that is served at a fixed rate: one direction of a machine's link, or the writes to a disk.

use std::{num::NonZeroU64, time::Duration};

/// A fixed-rate queue. Without a rate, transfers are instant. Times are in nanoseconds of true simulated time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Bandwidth {
    /// Bytes per second, or `None` for no limit.
    pub rate: Option<NonZeroU64>,
    /// When the queue will be empty.
    busy_until: u64,
}

impl Bandwidth {
    /// Queues `bytes` at `now`, and returns the time at which their transfer completes.
    pub fn enqueue(&mut self, now: u64, bytes: u64) -> u64 {
        let Some(rate) = self.rate else { return now };
        self.busy_until = self.drained_at(now) + (u128::from(bytes) * 1_000_000_000 / u128::from(rate.get())) as u64;
        self.busy_until
    }

    /// Returns the time at which everything queued as of `now` has been transferred.
    pub fn drained_at(&self, now: u64) -> u64 {
        self.busy_until.max(now)
    }

    /// Returns how many bytes can be transferred in `time`, or `None` if there is no limit.
    pub fn bytes_in(&self, time: Duration) -> Option<u64> {
        self.rate.map(|rate| (u128::from(rate.get()) * time.as_nanos() / 1_000_000_000) as u64)
    }
}
