//! The routes for administrators show the true state, commands take effect, and no procedure of the manual loses data.
//! The procedures themselves are faults, so that a plan can name their times.

mod inspector;
mod mistakes;
mod views;

use matrixkv::{probe::Subsystem, types::Rng};
use serde::{Deserialize, Serialize};

use super::{
    family::{Family, Workload},
    phases::{Phase, Phases},
};
use crate::{
    cluster::{Cluster, probe, verification},
    knobs::{Knobs, millis, pick},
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
    const FAMILIES: &[Family] = &[
        Family {
            name: "inspection",
            weight: 2,
            knobs: |knobs, _| knobs.set(Administration { is_inspected: true }),
            faults: &["configure", "cut-leader", "drain", "slow-disk", "cut-link", "bad-frames"],
            areas: &[Subsystem::Prophet, Subsystem::Relay],
        },
        Family {
            name: "removals",
            weight: 3,
            knobs: make_space_for_moves,
            faults: &["remove-store", "remove-member", "drain", "remove-replica", "kill", "isolate"],
            areas: &[Subsystem::Membership],
        },
        Family {
            name: "rash removals",
            weight: 2,
            knobs: make_space_for_moves,
            faults: &["remove-voter", "remove-store"],
            areas: &[Subsystem::Membership],
        },
        Family {
            name: "maintenance",
            weight: 2,
            knobs: make_space_for_moves,
            faults: &["replace-disks", "rolling-restart", "drain"],
            areas: &[Subsystem::Bootstrap, Subsystem::Prophet],
        },
        Family {
            name: "lost folders",
            weight: 2,
            knobs: make_space_for_moves,
            faults: &["empty-folder", "drain"],
            areas: &[Subsystem::Bootstrap],
        },
        Family {
            name: "old folders",
            weight: 1,
            knobs: make_space_for_moves,
            faults: &["old-folder"],
            areas: &[Subsystem::Fencing],
        },
        Family {
            name: "disasters",
            weight: 4,
            knobs: |knobs, rng| {
                knobs.replicas = if knobs.nodes == 5 && rng.chance(0.4) { 5 } else { knobs.replicas.max(3) };
            },
            faults: &["lose-majority", "split-at", "configure"],
            areas: &[Subsystem::Recovery],
        },
    ];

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
            verification::demand_sound(&world).await;
        }
        probe::eventually(&world, async || probe::is_fully_replicated(&world).await).await;
    }
}

/// Three replicas and a spare node, all there from the start. In most seeds a silent store soon counts as down.
fn make_space_for_moves(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.replicas = 3;
    knobs.starts.fill(millis(0));
    if knobs.store_heartbeat <= millis(1000) && rng.chance(0.5) {
        knobs.store_down_time = millis(pick(rng, &[2000, 6000]));
    }
}
