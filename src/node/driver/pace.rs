//! Paces background work that no client waits for: incoming snapshots and garbage removal. At full speed, every request
//! would wait behind a slice of that work on each node that it passes through.

use std::time::Duration;

use matrixkv_base::types::Instant;

/// After each period of background work, that work pauses for this multiple of the period's duration. Applies only
/// while clients are active.
const PAUSE_TO_WORK_RATIO: u32 = 4;
/// The maximum pause after a slice of background work, such as writing an incoming raft snapshot. The cap ensures that
/// a store still receives new replicas when it is busy or its disk is slow.
const BACKGROUND_WORK_PAUSE_MAX: Duration = Duration::from_millis(50);
/// The interval for rechecking a lagging flush while background work or client writes are waiting for it.
pub(super) const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct BackgroundPacer {
    resume_at: Instant,
}

impl BackgroundPacer {
    /// Starts a pause of background work, whose length is proportional to the time that this work has just taken.
    /// Called after a ready cycle that did background work from `began` to `ended` while clients were active.
    pub fn pause_after_background_work(&mut self, began: Instant, ended: Instant) {
        self.resume_at = ended + (ended.since(began) * PAUSE_TO_WORK_RATIO).min(BACKGROUND_WORK_PAUSE_MAX);
    }

    /// Returns the time to check again if background work must pause, or `None` if it may run. The work also pauses
    /// while the flush is behind, because it could fill the WAL faster than the flush drains it.
    pub fn paused_until(&self, now: Instant, is_flush_behind: bool) -> Option<Instant> {
        is_flush_behind.then(|| now + FLUSH_POLL_INTERVAL).or((now < self.resume_at).then_some(self.resume_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_grows_with_the_slice_up_to_a_limit() {
        let mut pace = BackgroundPacer::default();
        let at = |millis| Instant::default() + Duration::from_millis(millis);
        pace.pause_after_background_work(at(100), at(102));
        assert_eq!([102, 109, 110].map(|now| pace.paused_until(at(now), false)), [Some(at(110)), Some(at(110)), None]);
        assert_eq!(pace.paused_until(at(110), true), Some(at(120)));
        pace.pause_after_background_work(at(200), at(9000));
        assert_eq!(pace.paused_until(at(9000), false), Some(at(9050)));
    }
}
