//! Guesses from recent read latencies whether a file is in the page cache, on file systems that lack `RWF_NOWAIT`. One
//! of those is overlayfs, which backs a container's own directories.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::{Duration, Instant},
};

/// A read counts as cached if it takes at most this long, plus one nanosecond per byte.
const CACHED_MAX: Duration = Duration::from_micros(60);
/// The number of consecutive fast reads after which a file counts as cached again.
const QUICK_READS: u32 = 64;

/// Estimates from read latencies whether one file is in the page cache.
#[derive(Debug, Default)]
pub(super) struct CacheGuess {
    is_needed: AtomicBool,
    /// The number of fast reads still needed before the file counts as cached.
    cold_for: AtomicU32,
}

impl CacheGuess {
    pub fn is_needed(&self) -> bool {
        self.is_needed.load(Relaxed)
    }

    /// Enables the estimate, once the file system turns out not to support non-blocking reads.
    pub fn set_needed(&self) {
        self.is_needed.store(true, Relaxed);
    }

    pub fn is_cold(&self) -> bool {
        self.cold_for.load(Relaxed) > 0
    }

    /// Runs `read`, which reads `bytes` bytes, and records its latency if the estimate is enabled.
    #[allow(clippy::disallowed_methods, reason = "it measures a system call of the real disk")]
    pub fn timed<T>(&self, bytes: usize, read: impl FnOnce() -> T) -> T {
        if !self.is_needed() {
            return read();
        }
        let began = Instant::now();
        let result = read();
        self.note(bytes, began.elapsed());
        result
    }

    fn note(&self, bytes: usize, took: Duration) {
        if took > CACHED_MAX + Duration::from_nanos(bytes as u64) {
            self.cold_for.store(QUICK_READS, Relaxed);
        } else {
            let _ = self.cold_for.try_update(Relaxed, Relaxed, |left| left.checked_sub(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_read_makes_the_file_cold_until_many_were_quick() {
        let (guess, micros) = (CacheGuess::default(), Duration::from_micros);
        guess.note(1 << 20, micros(500));
        assert!(!guess.is_cold(), "a long value takes its time from memory too");
        guess.note(4096, micros(500));
        (1..QUICK_READS).for_each(|_| guess.note(4096, micros(2)));
        assert!(guess.is_cold());
        guess.note(4096, micros(2));
        assert!(!guess.is_cold());
    }
}
