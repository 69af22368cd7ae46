//! The bounds of lifetimes.

use std::{ops::Range, time::Duration};

/// Shards count whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

/// The faults that make a clock run ahead: when each acts, and how far ahead it gets.
#[derive(Clone, Debug, Default)]
pub struct FastClocks(pub Vec<(Range<Duration>, Duration)>);

impl FastClocks {
    /// How much more than the true time a clock can count between two moments.
    pub fn gain(&self, from: Duration, until: Duration) -> Duration {
        self.0.iter().filter(|(acts, _)| acts.start <= until && from <= acts.end).map(|(_, gain)| *gain).sum()
    }
}

/// The simulator's knowledge of time while calls are judged.
#[derive(Clone, Debug, Default)]
pub struct Timing {
    /// The clocks that run ahead.
    pub clocks: FastClocks,
    /// Since when the cluster is calm and no shard got a new leader, if it is.
    pub steady_since: Option<Duration>,
    /// How long a key may stay after its lifetime in a steady cluster.
    pub grace: Duration,
}

/// A lifetime, which began during the call that set it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expiry {
    pub lifetime: Duration,
    pub asked: Duration,
    pub answered: Option<Duration>,
}

impl Timing {
    /// The least that is left of a lifetime up to `until`.
    pub(super) fn least_left(&self, expiry: Expiry, until: Duration) -> Duration {
        let counted = until.saturating_sub(expiry.asked) + self.clocks.gain(expiry.asked, until);
        expiry.lifetime.saturating_sub(counted + ROUNDING)
    }

    /// The most that is left from `from` on. A new leader may begin the count again.
    pub(super) fn most_left(&self, expiry: Expiry, from: Duration) -> Duration {
        expiry.lifetime.saturating_sub(self.surely_counted(expiry, from)) + ROUNDING
    }

    /// Whether the key must be gone from `from` on.
    pub(super) fn is_overdue(&self, expiry: Expiry, from: Duration) -> bool {
        self.surely_counted(expiry, from) > expiry.lifetime + self.grace
    }

    fn surely_counted(&self, expiry: Expiry, from: Duration) -> Duration {
        let began = expiry.answered.zip(self.steady_since).map(|(answered, steady)| answered.max(steady));
        began.map_or(Duration::ZERO, |began| from.saturating_sub(began))
    }
}
