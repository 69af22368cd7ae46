//! Detects a hung disk. A driver can do nothing else while it reads or commits, and the system call cannot be
//! cancelled. So a task on a separate thread checks whether a turn has been running for too long, and exits the node if
//! so. That closes the node's connections, and other stores take over its leaderships.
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

use crate::{env::Env, node::NodeError};

/// The number of checks per stall timeout. A hung disk is detected at most one check late.
const LOOKS: u32 = 8;

/// Tracks the running turns or reads of one task, to detect one that hangs. Cheap to clone; all clones share one state.
#[derive(Clone, Debug, Default)]
pub(in crate::node) struct Watch(Arc<Turns>);

#[derive(Debug, Default)]
struct Turns {
    begun: AtomicU64,
    ended: AtomicU64,
}

/// A guard that marks a turn as running until it is dropped.
pub(in crate::node) struct Underway<'a>(&'a Turns);

impl Watch {
    /// Marks the start of a turn, which lasts until the returned guard is dropped.
    pub fn begin(&self) -> Underway<'_> {
        self.0.begun.fetch_add(1, Ordering::Relaxed);
        Underway(&self.0)
    }

    /// Returns the number of finished turns if any turn is running, and `None` otherwise. Concurrent scans count as a
    /// single hung turn for as long as none of them finishes.
    fn underway(&self) -> Option<u64> {
        let (ended, begun) = (self.0.ended.load(Ordering::Relaxed), self.0.begun.load(Ordering::Relaxed));
        (begun > ended).then_some(ended)
    }

    /// Fails once a turn has been running for longer than `limit`. Returns `Ok` when all other clones have been
    /// dropped.
    pub async fn watch<E: Env>(self, env: E, limit: Duration) -> Result<(), NodeError> {
        let (mut seen, mut looks) = (None, 0);
        let turns = Arc::downgrade(&self.0);
        drop(self);
        loop {
            env.sleep(limit / LOOKS).await;
            let Some(turns) = turns.upgrade() else { return Ok(()) };
            let current = Watch(turns).underway();
            looks = if current.is_some() && current == seen { looks + 1 } else { 0 };
            seen = current;
            if looks >= LOOKS {
                return Err(NodeError::DiskStalled(limit));
            }
        }
    }
}

impl Drop for Underway<'_> {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{real::RealEnv, within};

    #[tokio::test]
    async fn one_turn_that_does_not_end_is_reported_and_many_short_ones_are_not() {
        let (env, watch, limit) = (RealEnv::new(), Watch::default(), Duration::from_millis(80));
        let busy = async {
            loop {
                let _turn = watch.begin();
                env.sleep(Duration::from_millis(5)).await;
            }
        };
        let many = within(&env, limit * 5, async {
            tokio::select! { biased; reported = watch.clone().watch(env.clone(), limit) => reported, () = busy => unreachable!() }
        });
        assert!(many.await.is_none());
        let _hangs = watch.begin();
        let reported = within(&env, limit * 50, watch.clone().watch(env.clone(), limit)).await;
        assert!(reported.unwrap().unwrap_err().to_string().contains("limits.disk-stall-max"));
    }
}
