//! Measures the delays in this node's own processing, from which Prophet detects that the node is slow.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use matrixkv_base::types::Instant;

/// Number of recent delay samples that are kept.
const DELAY_SAMPLES_MAX: usize = 9;
/// Minimum number of recent samples that a median requires.
const MEDIAN_SAMPLES_MIN: usize = 3;
/// Samples older than this are excluded from the median.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(15);

/// The most recent measurements of a delay, newest first.
#[derive(Default)]
pub(crate) struct DelaySamples(VecDeque<(Instant, Duration)>);

impl DelaySamples {
    pub fn add(&mut self, now: Instant, delay: Duration) {
        self.0.truncate(DELAY_SAMPLES_MAX - 1);
        self.0.push_front((now, delay));
    }

    /// Returns the most recent sample, regardless of its age.
    pub fn latest(&self) -> Option<Duration> {
        self.0.front().map(|(_, delay)| *delay)
    }

    /// Returns the median of the recent samples, or `None` if there are too few.
    pub fn median(&self, now: Instant) -> Option<Duration> {
        let recent = self.0.iter().filter(|(at, _)| now.since(*at) <= SAMPLE_AGE_MAX);
        let mut delays: Vec<_> = recent.map(|(_, delay)| *delay).collect();
        delays.sort_unstable();
        (delays.len() >= MEDIAN_SAMPLES_MIN).then(|| delays[(delays.len() - 1) / 2])
    }
}

/// A weighted mean of durations.
#[derive(Default)]
pub(crate) struct WeightedMean {
    weighted_sum_micros: AtomicU64,
    weight: AtomicU64,
}

impl WeightedMean {
    fn add(&self, time: Duration, weight: u64) {
        self.weighted_sum_micros.fetch_add((time.as_micros() as u64).saturating_mul(weight), Relaxed);
        self.weight.fetch_add(weight, Relaxed);
    }

    /// Returns the mean since the last call, and resets it. `None` if nothing was measured.
    pub fn take_mean(&self) -> Option<Duration> {
        self.weighted_sum_micros.swap(0, Relaxed).checked_div(self.weight.swap(0, Relaxed)).map(Duration::from_micros)
    }
}

/// The delays of a node's drivers, the tasks that run its event loops: disk commits and ready cycles.
#[derive(Default)]
pub(crate) struct EventLoopDelays {
    /// Mean commit duration, weighted by duration, since a longer commit delays proportionally more requests.
    pub commit_duration: WeightedMean,
    /// Mean time by which a ready cycle exceeded the CPU time budgeted for the work that it did. Only the excess
    /// counts, so that a busy node is not mistaken for a slow one.
    pub ready_cycle_overrun: WeightedMean,
}

impl EventLoopDelays {
    pub fn record_commit(&self, took: Duration) {
        self.commit_duration.add(took, took.as_micros() as u64);
    }

    pub fn record_ready_cycle_overrun(&self, excess: Duration) {
        self.ready_cycle_overrun.add(excess, 1);
    }
}
