//! Monotonic time as a plain value. State machines receive the time as an argument.

use std::{
    fmt,
    ops::{Add, Sub},
    time::Duration,
};

/// A point on a node's monotonic clock, in nanoseconds. Instants are only comparable within one run of one node.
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
pub struct SteadyClock {
    /// The current time of this clock, with jumps removed.
    steady_now: Instant,
    /// The latest reading of the underlying clock.
    last_reading: Instant,
    advance_max: Duration,
}

impl SteadyClock {
    /// Creates a clock that starts at `now`, and advances by at most `advance_max` between two calls of
    /// [`Self::advance`].
    pub fn new(now: Instant, advance_max: Duration) -> Self {
        SteadyClock { steady_now: now, last_reading: now, advance_max }
    }

    /// Advances this clock by the time that the underlying clock, which now reads `now`, has advanced since the last
    /// call, but by at most `advance_max`. Returns this clock's new time, and the excess over `advance_max` that was
    /// not counted.
    pub fn advance(&mut self, now: Instant) -> (Instant, Duration) {
        let passed = now.since(self.last_reading);
        self.steady_now = self.steady_now + passed.min(self.advance_max);
        self.last_reading = self.last_reading.max(now);
        (self.steady_now, passed.saturating_sub(self.advance_max))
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
    fn steady_clock_advances_without_jumping() {
        let start = Instant(7);
        let second = Duration::from_secs(1);
        let mut steady = SteadyClock::new(start, second);
        assert_eq!(steady.advance(start + second), (start + second, Duration::ZERO));
        assert_eq!(steady.advance(start + second * 3600), (start + second * 2, second * 3598));
        assert_eq!(steady.advance(start + second * 3600), (start + second * 2, Duration::ZERO));
        assert_eq!(steady.advance(start + second * 3600 + second / 2), (start + second * 5 / 2, Duration::ZERO));
    }
}
