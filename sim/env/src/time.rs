//! Virtual time. madsim's clock defines the *true* time. Each incarnation of a node sees it through its own [`Clock`],
//! which starts at a random value and may run fast, run slow, stop or jump ahead. A machine's [`WallClock`] is correct
//! until a fault steps it.
//!
//! Limits of the model: a timer that was set before a clock fault wakes at its original time, and only then reads the
//! faulty clock.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use madsim::time::{Instant, TimeHandle, sleep};
use matrixkv::types::{self, Rng};

use crate::lock;

/// The true Unix time at which a run begins, in the year 2026.
const EPOCH: Duration = Duration::from_secs(1_780_000_000);

/// The maximum skew between healthy wall clocks.
const SKEW_MAX: Duration = Duration::from_millis(200);

/// Drift is measured in parts per million.
const MILLION: i128 = 1_000_000;

/// How often a sleeper checks whether a stopped clock has resumed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum initial value of a new incarnation's clock.
const START_MAX: Duration = Duration::from_secs(1 << 30);

/// Returns the true time in nanoseconds since the start of the run, or `None` outside the runtime.
pub fn now() -> Option<u64> {
    TimeHandle::try_current().map(|time| time.elapsed().as_nanos() as u64)
}

/// Sleeps for `duration` with nanosecond precision. madsim's own sleep lasts at least a millisecond.
pub fn pause(duration: Duration) -> impl Future<Output = ()> + Send + 'static {
    let mut timer = Box::pin(sleep(Duration::ZERO));
    timer.as_mut().reset(Instant::now() + duration);
    timer
}

/// The monotonic clock of one incarnation of a machine. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Clock(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    /// The time that the clock showed at the true time `at`.
    shown: u64,
    at: u64,
    /// How fast the clock runs ahead, in parts per million.
    drift: i128,
}

impl Clock {
    /// Creates a clock with a random initial value and no drift.
    pub fn new(rng: &mut Rng, now: u64) -> Self {
        let shown = rng.duration(Duration::ZERO, START_MAX).as_nanos() as u64;
        Self(Arc::new(Mutex::new(State { shown, at: now, drift: 0 })))
    }

    /// Returns the clock's reading at the true time `now`.
    pub fn show(&self, now: u64) -> types::Instant {
        types::Instant(lock(&self.0).show(now))
    }

    /// Converts a duration on this clock into true time, at the current drift. Returns `None` if the clock is stopped.
    pub fn true_duration(&self, shown: Duration) -> Option<Duration> {
        let drift = lock(&self.0).drift;
        let nanos = shown.as_nanos().min(u64::MAX as u128) as i128;
        (drift > -MILLION)
            .then(|| Duration::from_nanos(((nanos * MILLION + MILLION + drift - 1) / (MILLION + drift)) as u64))
    }

    /// Sleeps until `duration` has passed on this clock.
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static {
        let clock = self.clone();
        async move {
            let until = clock.show(now().unwrap_or(0)) + duration;
            pause(clock.true_duration(duration).unwrap_or(POLL_INTERVAL)).await;
            loop {
                let left = until.since(clock.show(now().unwrap_or(0)));
                if left.is_zero() {
                    return;
                }
                pause(clock.true_duration(left).unwrap_or(POLL_INTERVAL)).await;
            }
        }
    }

    /// Makes the clock run fast by `millionths` parts per million from `now` on, or slow if the value is negative.
    pub fn set_drift(&self, now: u64, millionths: i32) {
        assert!(millionths >= -1_000_000, "a clock never runs backwards");
        let mut state = lock(&self.0);
        *state = State { shown: state.show(now), at: now, drift: millionths.into() };
    }

    /// Advances the clock instantly.
    pub fn jump(&self, by: Duration) {
        lock(&self.0).shown += by.as_nanos() as u64;
    }
}

/// The wall clock of a machine. It survives restarts, and faults of the monotonic clock do not affect it. Clones share
/// the same state.
#[derive(Clone, Debug)]
pub struct WallClock {
    /// A small constant offset from the true time.
    skew: Duration,
    error_millis: Arc<AtomicI64>,
}

impl WallClock {
    /// Creates a clock with a skew that is typical under NTP.
    pub fn new(rng: &mut Rng) -> Self {
        WallClock { skew: rng.duration(Duration::ZERO, SKEW_MAX), error_millis: Arc::default() }
    }

    /// Returns the clock's Unix time at the true time `now`.
    pub fn show(&self, now: u64) -> Duration {
        let correct_start = EPOCH + self.skew;
        let error = self.error_millis();
        let amount = Duration::from_millis(error.unsigned_abs());
        // An error that reaches before 1970 resets the clock to that year, and it keeps running from there.
        let start = if error < 0 { correct_start.saturating_sub(amount) } else { correct_start + amount };
        start + Duration::from_nanos(now)
    }

    /// Returns how many milliseconds the clock is ahead, or a negative number if it is behind.
    pub fn error_millis(&self) -> i64 {
        self.error_millis.load(Relaxed)
    }

    /// Steps the clock, so that it is ahead of the true time by `error` milliseconds.
    pub fn set_error_millis(&self, error: i64) {
        self.error_millis.store(error, Relaxed);
    }
}

impl State {
    fn show(&self, now: u64) -> u64 {
        self.shown + (i128::from(now - self.at) * (MILLION + self.drift) / MILLION) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_drifts_and_jumps_but_never_back() {
        let clock = Clock::new(&mut Rng::new(1), 1000);
        let start = clock.show(1000);
        clock.set_drift(2_001_000, 100_000);
        assert_eq!(clock.show(2_001_000) - start, Duration::from_millis(2));
        assert_eq!(clock.show(12_001_000) - start, Duration::from_millis(13));
        assert_eq!(clock.true_duration(Duration::from_millis(11)), Some(Duration::from_millis(10)));
        clock.jump(Duration::from_secs(3600));
        assert_eq!(clock.show(12_001_000) - start, Duration::from_millis(3_600_013));
        clock.set_drift(12_001_000, -1_000_000);
        assert_eq!(clock.show(99_001_000) - start, Duration::from_millis(3_600_013));
        assert_eq!(clock.true_duration(Duration::from_millis(11)), None);
    }
}
