//! Detects a disk that hangs. A driver that reads or commits can do nothing else, and the system call cannot be
//! cancelled. So a task on a thread of its own checks whether a turn has been running for too long, and ends the node.
//! Its connections close, and other stores take over its leaderships.
//!
//! It counts its own checks instead of time, so that a process that stood still (a suspended machine, a paused
//! container) does not blame its disk.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{env::Env, node::NodeError};

/// Checks within the longest time that a turn may take. A hanging disk is noticed at most one check late.
const LOOKS: u32 = 8;

/// The turns of one driver. Cheap to clone; all clones share one state.
#[derive(Clone, Debug, Default)]
pub(in crate::node) struct Watch(Arc<Turns>);

#[derive(Debug, Default)]
struct Turns {
    begun: AtomicU64,
    ended: AtomicU64,
}

/// A running turn, until it is dropped.
pub(in crate::node) struct Underway<'a>(&'a Turns);

impl Watch {
    /// A turn begins.
    pub fn begin(&self) -> Underway<'_> {
        self.0.begun.fetch_add(1, Ordering::Relaxed);
        Underway(&self.0)
    }

    /// While a turn runs: the number of those that have ended. Scans run side by side, and count as one that hangs
    /// while none of them ends.
    fn underway(&self) -> Option<u64> {
        let (ended, begun) = (self.0.ended.load(Ordering::Relaxed), self.0.begun.load(Ordering::Relaxed));
        (begun > ended).then_some(ended)
    }

    /// Fails when one turn has been running for longer than `limit`. Ends with the driver.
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
