//! Checks that the admin endpoints report the true state, that commands take effect, and that no procedure in the
//! manual loses data. The procedures themselves are implemented as faults, so that a plan can schedule them.

mod inspector;
mod mistakes;
mod views;

use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    cluster::{Cluster, probe, verification},
    plan::Plan,
    world::World,
};

/// The knobs of the inspector.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Administration {
    /// Whether an administrator asks for all routes of the API during the run. The nodes then learn where all shards
    /// are, so that they have few stale routes.
    pub is_inspected: bool,
}

impl Workload for Administration {
    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if self.is_inspected {
            inspector::inspect(world.clone(), plan.end_at).await;
        }
        phases.wait_for(Phase::Commands).await;
        let has_changed = world.has_changed_settings() || world.members().len() != world.knobs().prophet_nodes;
        if !self.is_inspected && !has_changed {
            return;
        }
        inspector::audit(&world, self.is_inspected).await;
        if self.is_inspected {
            verification::require_no_corruption(&world).await;
        }
        probe::eventually(&world, async || probe::is_fully_replicated(&world).await).await;
    }
}
