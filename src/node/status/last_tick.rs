//! The time of a driver's last tick. A driver that is blocked on its disk stops ticking, while the rest of the node
//! keeps running.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use matrixkv_base::types::Instant;

/// When a driver last ticked, used to detect that it has stalled. Clones share the same value.
#[derive(Clone)]
pub struct LastTick(Arc<AtomicU64>);

impl Default for LastTick {
    /// Sets the time of the last tick to the far future, so that an event loop that has not started yet does not appear
    /// stalled.
    fn default() -> LastTick {
        LastTick(Arc::new(AtomicU64::new(u64::MAX)))
    }
}

impl LastTick {
    pub fn set(&self, now: Instant) {
        self.0.store(now.0, Relaxed);
    }

    /// Returns the time that has passed since the driver (the event loop of a store or of Prophet) last ticked.
    #[inline]
    pub fn age(&self, now: Instant) -> Duration {
        now.since(Instant(self.0.load(Relaxed)))
    }
}
