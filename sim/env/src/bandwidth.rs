//! A queue that is served at a fixed rate: one direction of a machine's link, or the writes to a disk.

use std::{num::NonZeroU64, time::Duration};

/// The queue. Without a rate nothing takes time. Times are true nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Bandwidth {
    /// Bytes a second.
    pub rate: Option<NonZeroU64>,
    /// When all that is queued has passed.
    busy_until: u64,
}

impl Bandwidth {
    /// Queues `bytes` at `now`. Gives the time at which they have passed.
    pub fn enqueue(&mut self, now: u64, bytes: u64) -> u64 {
        let Some(rate) = self.rate else { return now };
        self.busy_until = self.drained_at(now) + (u128::from(bytes) * 1_000_000_000 / u128::from(rate.get())) as u64;
        self.busy_until
    }

    /// The time at which all has passed that is queued at `now`.
    pub fn drained_at(&self, now: u64) -> u64 {
        self.busy_until.max(now)
    }

    /// The bytes that pass in `time`, if there is a limit.
    pub fn bytes_in(&self, time: Duration) -> Option<u64> {
        self.rate.map(|rate| (u128::from(rate.get()) * time.as_nanos() / 1_000_000_000) as u64)
    }
}
