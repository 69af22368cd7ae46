//! Exponential backoff. The caller adds jitter and sleeps, since each caller has its own random generator and deadline.

use std::time::Duration;

/// The delays between retries of one operation. Each delay is twice the previous one, up to a maximum.
///
/// Invariant: `min <= delay <= max`.
#[derive(Clone, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    delay: Duration,
}

impl Backoff {
    /// Creates a backoff whose delay grows from `min` to `max`.
    #[inline]
    pub fn new(min: Duration, max: Duration) -> Backoff {
        assert!(!min.is_zero() && min <= max, "backoff requires a positive delay of at most max");
        Backoff { min, max, delay: min }
    }

    /// Returns the current delay without increasing it.
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Returns the delay to wait after a failed attempt, and doubles it for the next call. The first delay is `min`.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay;
        self.grow_delay_past_latency(delay);
        delay
    }

    /// Sets the delay to twice the larger of the current delay and `latency`, capped at `max`, and returns it.
    pub fn grow_delay_past_latency(&mut self, latency: Duration) -> Duration {
        self.delay = self.delay.max(latency).saturating_mul(2).min(self.max);
        self.delay
    }

    /// Resets the delay to `min`.
    pub fn reset(&mut self) {
        self.delay = self.min;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn delays_double_up_to_the_limit_and_start_again_after_a_reset() {
        let mut backoff = Backoff::new(20 * MS, 100 * MS);
        for _ in 0..2 {
            assert_eq!([(); 5].map(|()| backoff.next_delay().as_millis()), [20, 40, 80, 100, 100]);
            backoff.reset();
        }
    }

    #[test]
    fn delay_grows_with_latency_and_never_shrinks() {
        let mut backoff = Backoff::new(2 * MS, 500 * MS);
        let delays = [0, 50, 1, 900, 0].map(|latency| backoff.grow_delay_past_latency(latency * MS).as_millis());
        assert_eq!(delays, [4, 100, 200, 500, 500]);
    }

    #[test]
    fn many_failures_do_not_overflow() {
        let mut backoff = Backoff::new(MS, Duration::MAX);
        assert_eq!((0..200).map(|_| backoff.next_delay()).max(), Some(Duration::MAX));
    }

    #[test]
    #[should_panic = "a positive delay"]
    fn zero_minimum_delay_panics() {
        Backoff::new(Duration::ZERO, MS);
    }
}
