//! The delays that show a slow node.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use crate::types::Instant;

/// Samples that are kept, and that a median needs.
const SAMPLES_MAX: usize = 9;
const SAMPLES_MIN: usize = 3;
/// A sample counts for this time.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(15);

/// The latest measurements of a delay.
#[derive(Default)]
pub(crate) struct Samples(VecDeque<(Instant, Duration)>);

impl Samples {
    pub fn add(&mut self, now: Instant, delay: Duration) {
        self.0.truncate(SAMPLES_MAX - 1);
        self.0.push_front((now, delay));
    }

    /// The last one, however old it is.
    pub fn latest(&self) -> Option<Duration> {
        self.0.front().map(|(_, delay)| *delay)
    }

    /// `None` if there are too few.
    pub fn median(&self, now: Instant) -> Option<Duration> {
        let recent = self.0.iter().filter(|(at, _)| now.since(*at) <= SAMPLE_AGE_MAX);
        let mut delays: Vec<_> = recent.map(|(_, delay)| *delay).collect();
        delays.sort_unstable();
        (delays.len() >= SAMPLES_MIN).then(|| delays[(delays.len() - 1) / 2])
    }
}

/// A weighted mean of times.
#[derive(Default)]
pub(crate) struct Mean {
    micros: AtomicU64,
    weight: AtomicU64,
}

impl Mean {
    fn add(&self, time: Duration, weight: u64) {
        self.micros.fetch_add((time.as_micros() as u64).saturating_mul(weight), Relaxed);
        self.weight.fetch_add(weight, Relaxed);
    }

    /// The mean since the last call.
    pub fn take(&self) -> Option<Duration> {
        self.micros.swap(0, Relaxed).checked_div(self.weight.swap(0, Relaxed)).map(Duration::from_micros)
    }
}

/// The measurements of a node's drivers.
#[derive(Default)]
pub(crate) struct Strain {
    /// The time of a commit. Each counts by its length, as it does for the requests that meet it.
    pub commits: Mean,
    /// The time of a turn beyond what its work explains, so that a busy node is not a slow one.
    pub turns: Mean,
}

impl Strain {
    pub fn commit(&self, took: Duration) {
        self.commits.add(took, took.as_micros() as u64);
    }

    pub fn turn(&self, excess: Duration) {
        self.turns.add(excess, 1);
    }
}
