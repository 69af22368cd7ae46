//! Deterministic random numbers. State machines receive a generator as an argument, and only the `Platform` creates
//! one.

use std::time::Duration;

/// A seeded random number generator. The same seed always produces the same sequence.
#[derive(Debug, Clone)]
pub struct Rng(fastrand::Rng);

impl Rng {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    /// Derives a new generator whose output is independent of this generator's subsequent output.
    pub fn fork(&mut self) -> Rng {
        Rng(self.0.fork())
    }

    /// Returns a random id. The id is never zero, since zero means "not yet known" in every id type.
    pub fn nonzero_id(&mut self) -> u64 {
        self.0.u64(1..)
    }

    /// Returns a random number in `0..bound`. `bound` must not be zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.u64(..bound)
    }

    /// Returns a random number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.u64(low..=high)
    }

    /// Returns true with probability `p`, which ranges from 0 to 1.
    pub fn chance(&mut self, p: f64) -> bool {
        self.0.f64() < p
    }

    /// Returns a random duration in `low..=high`.
    pub fn duration(&mut self, low: Duration, high: Duration) -> Duration {
        Duration::from_nanos(self.between(low.as_nanos() as u64, high.as_nanos() as u64))
    }

    /// Returns a random duration between half of `base` and `base`, for use in backoff.
    pub fn jitter(&mut self, base: Duration) -> Duration {
        self.duration(base / 2, base)
    }
}
