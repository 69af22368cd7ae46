//! Checks the recipes that programs rely on: the Rust client's lock and election, and a counter whose retries return
//! the original result.

mod counter;
mod holders;
mod progress;

use futures_util::future::join;
use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{plan::Plan, world::World};

/// The knobs of locks.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Locks {
    /// Whether programs compete for a lock of the Rust client, and a client sends each addition to a counter twice.
    pub takes_locks: bool,
}

impl Workload for Locks {
    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if !self.takes_locks {
            return;
        }
        let waiter = world.watcher().spawn(progress::wait(world.clone()));
        let both = join(holders::compete(world.clone(), plan.clone()), counter::count(world.clone(), plan));
        world.watcher().spawn(both).await.expect("clients do not die");
        phases.wait_for(Phase::Healed).await;
        progress::release(&world, || waiter.is_finished()).await;
        waiter.abort();
        phases.wait_for(Phase::Read).await;
        if world.model().is_calm_since(world.now()) {
            world.watcher().spawn(progress::outlast_outage(world.clone())).await.expect("clients do not die");
        }
    }
}

/// Returns whether a recovery from a lost majority may have undone writes.
fn has_lost_writes(world: &World) -> bool {
    world.model().shards.recovered() > 0
}
