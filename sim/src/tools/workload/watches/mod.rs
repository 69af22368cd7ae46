//! A watcher gets each change of its keys once and in order, or is told to read them again.

mod program;
mod stream;
mod subject;
mod watcher;

use matrixkv::probe::Subsystem;
use serde::{Deserialize, Serialize};

use self::watcher::Watchers;
use super::{
    family::{Family, Workload},
    phases::{Phase, Phases},
};
use crate::{knobs::pick, plan::Plan, world::World};

/// The knobs of watches.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Watches {
    /// Clients that watch the keys of the others.
    pub watches: usize,
}

impl Workload for Watches {
    const FAMILIES: &[Family] = &[Family {
        name: "watches",
        weight: 4,
        knobs: |knobs, rng| {
            knobs.set(Watches { watches: 3 });
            knobs.history_bytes = pick(rng, &[None, None, None, Some(1 << 10), Some(8 << 10)]);
        },
        faults: &[
            "split-at",
            "merge-at",
            "merge-and-split",
            "add-replica",
            "remove-replica",
            "transfer-leader",
            "kill",
            "restart",
            "bad-link",
        ],
        areas: &[Subsystem::Etcd, Subsystem::Watches],
    }];

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        let mut watchers = Watchers::start(&world, self.watches, plan.end_at);
        phases.wait_for(Phase::Healed).await;
        watchers.stay();
        phases.wait_for(Phase::Idle).await;
        watchers.catch_up(world.now()).await;
    }
}
