//! Checks that a watcher gets each change of its keys once and in order, or is told to read them again.

mod program;
mod stream;
mod subject;
mod watcher;

use serde::{Deserialize, Serialize};

use self::watcher::Watchers;
use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{plan::Plan, world::World};

/// The knobs of watches.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Watches {
    /// Clients that watch the keys of the others.
    pub watches: usize,
}

impl Workload for Watches {
    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        let mut watchers = Watchers::start(&world, self.watches, plan.end_at);
        phases.wait_for(Phase::Healed).await;
        watchers.stay();
        phases.wait_for(Phase::Idle).await;
        watchers.catch_up(world.now()).await;
    }
}
