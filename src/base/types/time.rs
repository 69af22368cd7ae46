//! Monotonic time as a plain value. State machines receive the time as an argument.

use std::{
    fmt,
    ops::{Add, Sub},
    time::Duration,
};

/// A point on a node's monotonic clock, in nanoseconds. Instants are only comparable within one incarnation of one
/// node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct Instant(pub u64);

impl Instant {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A clock that never jumps, for measuring how long a peer has been silent. A pause of the local process or an
/// adjustment of its clock must not count as silence of the peer.
#[derive(Clone, Copy, Debug)]
pub struct Steady {
    /// The current time of this clock, with jumps removed.
    shown: Instant,
    /// The latest reading of the underlying clock.
    seen: Instant,
    leap_max: Duration,
}

impl Steady {
    /// Creates a clock that starts at `now`, and advances by at most `leap_max` between two calls of [`Self::at`].
    pub fn new(now: Instant, leap_max: Duration) -> Self {
        Steady { shown: now, seen: now, leap_max }
    }

    /// Advances the clock, given that the underlying clock reads `now`. Returns the time with jumps removed, and the
    /// duration that this call skipped.
    pub fn at(&mut self, now: Instant) -> (Instant, Duration) {
        let passed = now.since(self.seen);
        self.shown = self.shown + passed.min(self.leap_max);
        self.seen = self.seen.max(now);
        (self.shown, passed.saturating_sub(self.leap_max))
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Instant> for Instant {
    type Output = Duration;

    fn sub(self, earlier: Instant) -> Duration {
        self.since(earlier)
    }
}

impl fmt::Debug for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.6}s", self.0 as f64 / 1e9)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_clock_goes_on_and_does_not_leap() {
        let (start, second) = (Instant(7), Duration::from_secs(1));
        let mut steady = Steady::new(start, second);
        assert_eq!(steady.at(start + second), (start + second, Duration::ZERO));
        assert_eq!(steady.at(start + second * 3600), (start + second * 2, second * 3598));
        assert_eq!(steady.at(start + second * 3600), (start + second * 2, Duration::ZERO));
        assert_eq!(steady.at(start + second * 3600 + second / 2), (start + second * 5 / 2, Duration::ZERO));
    }
}
