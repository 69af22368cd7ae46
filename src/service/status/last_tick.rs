//! The time of a driver's last tick. A driver that waits for its disk does not tick, while the rest of its node runs on.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::types::Instant;

/// Cheap to clone; all clones share one state.
#[derive(Clone)]
pub(crate) struct LastTick(Arc<AtomicU64>);

impl Default for LastTick {
    /// A driver that has not started is not late.
    fn default() -> LastTick {
        LastTick(Arc::new(AtomicU64::new(u64::MAX)))
    }
}

impl LastTick {
    pub fn set(&self, now: Instant) {
        self.0.store(now.0, Relaxed);
    }

    /// The time since the last tick.
    #[inline]
    pub fn age(&self, now: Instant) -> Duration {
        now.since(Instant(self.0.load(Relaxed)))
    }
}
