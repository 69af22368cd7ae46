//! Nodes of different builds work together, and the data of an older release open whole.

mod held;
mod migration;

use serde::{Deserialize, Serialize};

use super::{
    family::{Family, Workload},
    phases::{Phase, Phases},
};
use crate::{plan::Plan, world::World};

/// The knobs of upgrades, beside `old-builds` and `holds-upgrade`, which are in the nodes' configuration.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Upgrades {
    /// Whether a cluster of data format 6 is migrated under power cuts in the end.
    pub migrates: bool,
}

impl Workload for Upgrades {
    const FAMILIES: &[Family] = &[Family {
        name: "upgrades",
        weight: 3,
        knobs: |knobs, rng| {
            knobs.begin_with_old_builds();
            knobs.holds_upgrade = rng.chance(0.5);
            knobs.set(Upgrades { migrates: rng.chance(0.2) });
        },
        faults: &["restart", "kill", "kill-loop", "power-loss-all"],
        sources: &["prophet/version", "router/upgrade", "node/start"],
    }];

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if world.knobs().is_upgrade_held() {
            held::finish(world.clone(), plan.heal_at, plan.end_at).await;
        }
        if self.migrates {
            phases.wait_for(Phase::Stopped).await;
            migration::demand_whole_migration(&world).await;
        }
    }
}
