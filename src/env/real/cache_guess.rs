//! Guesses from recent read latencies whether a file is in the page cache, on file systems that lack `RWF_NOWAIT`. One
//! of those is overlayfs, which backs a container's own directories.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::{Duration, Instant},
};

/// A read counts as cached if it takes at most this long, plus one nanosecond per byte.
const CACHED_READ_LATENCY_MAX: Duration = Duration::from_micros(60);
/// The number of consecutive fast reads after which a file counts as cached again.
const FAST_READS_TO_ASSUME_CACHED: u32 = 64;

/// Estimates from read latencies whether one file is in the page cache.
#[derive(Debug, Default)]
pub(super) struct PageCacheEstimator {
    is_enabled: AtomicBool,
    /// The number of further consecutive reads that must be as fast as a cache hit before the file counts as cached.
    /// Zero if it already does.
    fast_reads_until_cached: AtomicU32,
}

impl PageCacheEstimator {
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Relaxed)
    }

    /// Starts to guess from read latencies whether the file is in the page cache. Called once the file system turns out
    /// not to support non-blocking reads.
    pub fn enable(&self) {
        self.is_enabled.store(true, Relaxed);
    }

    pub fn is_file_likely_uncached(&self) -> bool {
        self.fast_reads_until_cached.load(Relaxed) > 0
    }

    /// Runs `read`, which reads `bytes` bytes. If `is_enabled`, also records its latency, which is used to guess
    /// whether the file is in the page cache.
    #[allow(clippy::disallowed_methods, reason = "it measures a system call of the real disk")]
    pub fn run_timed_read<T>(&self, bytes: usize, read: impl FnOnce() -> T) -> T {
        if !self.is_enabled() {
            return read();
        }
        let began = Instant::now();
        let result = read();
        self.record_latency(bytes, began.elapsed());
        result
    }

    fn record_latency(&self, bytes: usize, took: Duration) {
        if took > CACHED_READ_LATENCY_MAX + Duration::from_nanos(bytes as u64) {
            self.fast_reads_until_cached.store(FAST_READS_TO_ASSUME_CACHED, Relaxed);
        } else {
            let _ = self.fast_reads_until_cached.try_update(Relaxed, Relaxed, |left| left.checked_sub(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_read_makes_the_file_cold_until_many_were_quick() {
        let guess = PageCacheEstimator::default();
        let micros = Duration::from_micros;
        guess.record_latency(1 << 20, micros(500));
        assert!(!guess.is_file_likely_uncached(), "a large read is slow even from the page cache");
        guess.record_latency(4096, micros(500));
        (1..FAST_READS_TO_ASSUME_CACHED).for_each(|_| guess.record_latency(4096, micros(2)));
        assert!(guess.is_file_likely_uncached());
        guess.record_latency(4096, micros(2));
        assert!(!guess.is_file_likely_uncached());
    }
}
