//! Detects a hung disk. A driver can do nothing else while it reads or commits, and the system call cannot be
//! cancelled. So a task on a separate thread checks whether a ready cycle or a read has been running for too long, and
//! exits the node if so. That closes the node's connections, and other stores take over its leaderships.
//!
//! The watchdog counts its own checks instead of elapsed time, so that a paused process (a suspended machine, a paused
//! container) is not mistaken for a hung disk.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use matrixkv_env::Platform;

use crate::NodeError;

/// The number of checks per stall timeout. A hung disk is detected at most one check late.
const CHECKS_PER_TIMEOUT: u32 = 8;

/// Tracks the running disk operations of one task, to detect one that hangs. Cheap to clone; all clones share one
/// state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watchdog(Arc<CycleCounters>);

#[derive(Debug, Default)]
struct CycleCounters {
    started_cycles: AtomicU64,
    finished_cycles: AtomicU64,
}

/// A guard that marks a disk operation as running for the [`Watchdog`] until it is dropped.
pub(crate) struct CycleGuard<'a>(&'a CycleCounters);

impl Watchdog {
    /// Marks the start of an operation that may hang on the disk, such as a ready cycle or a read. The operation lasts
    /// until the returned guard is dropped.
    pub fn begin_cycle(&self) -> CycleGuard<'_> {
        self.0.started_cycles.fetch_add(1, Ordering::Relaxed);
        CycleGuard(&self.0)
    }

    /// Returns the number of disk operations that have finished so far, or `None` if none is running. The disk counts
    /// as hung only if this number stops growing. A slow scan therefore raises no alarm as long as other concurrent
    /// scans finish.
    fn finished_cycle_count_if_busy(&self) -> Option<u64> {
        let finished = self.0.finished_cycles.load(Ordering::Relaxed);
        let started = self.0.started_cycles.load(Ordering::Relaxed);
        (started > finished).then_some(finished)
    }

    /// Fails once disk operations have been running for longer than `limit` without any of them finishing. Returns `Ok`
    /// when all other clones have been dropped.
    pub async fn run(self, env: Platform, limit: Duration) -> Result<(), NodeError> {
        let mut last_progress = None;
        let mut stalled_checks = 0;
        let cycles = Arc::downgrade(&self.0);
        drop(self);
        loop {
            env.sleep(limit / CHECKS_PER_TIMEOUT).await;
            let Some(cycles) = cycles.upgrade() else { return Ok(()) };
            let current = Watchdog(cycles).finished_cycle_count_if_busy();
            stalled_checks = if current.is_some() && current == last_progress { stalled_checks + 1 } else { 0 };
            last_progress = current;
            if stalled_checks >= CHECKS_PER_TIMEOUT {
                return Err(NodeError::DiskStalled(limit));
            }
        }
    }
}

impl Drop for CycleGuard<'_> {
    fn drop(&mut self) {
        self.0.finished_cycles.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_env::{real::RealEnv, within};

    use super::*;

    #[tokio::test]
    async fn reports_a_hung_cycle_but_not_many_short_ones() {
        let env = RealEnv::new().into_platform();
        let watchdog = Watchdog::default();
        let limit = Duration::from_millis(80);
        let busy = async {
            loop {
                let _guard = watchdog.begin_cycle();
                env.sleep(Duration::from_millis(5)).await;
            }
        };
        let many = within(&env, limit * 5, async {
            tokio::select! { biased; reported = watchdog.clone().run(env.clone(), limit) => reported, () = busy => unreachable!() }
        });
        assert!(many.await.is_none());
        let _hangs = watchdog.begin_cycle();
        let reported = within(&env, limit * 50, watchdog.clone().run(env.clone(), limit)).await;
        assert!(reported.unwrap().unwrap_err().to_string().contains("limits.disk-stall-max"));
    }
}
