//! A backup has what was acknowledged before it, and a cluster that is restored from it equals it.

mod content;
mod copy;
mod restore;
mod undo;

use matrixkv::{
    probe::Area,
    types::{ClusterVersion, Rng},
};
use serde::{Deserialize, Serialize};

use super::{
    bulk::Bulk,
    family::{Family, Workload},
    phases::{Phase, Phases},
    transactions::Transactions,
};
use crate::{
    knobs::{Clients, Knobs, millis, pick},
    plan::Plan,
    world::World,
};

/// The knobs of backups.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Backups {
    /// Whether an administrator backs the cluster up during the faults, and restores it into a new one in the end.
    pub backs_up: bool,
    /// Incremental backups that follow that backup, 2 at most. The last one is restored.
    pub increments: usize,
    /// Whether the calls of each backup fail at their sites, also after the healing, so that it tries a shard again.
    pub fails_backup_calls: bool,
}

impl Workload for Backups {
    const FAMILIES: &[Family] = &[Family {
        name: "backups",
        weight: 4,
        knobs: back_up,
        faults: &["split-at", "merge-at", "merge-and-split", "kill-leader", "add-replica", "configure"],
        areas: &[Area::Backups, Area::Cuts],
    }];

    fn check(&self, _: &Knobs) -> Result<(), String> {
        if self.increments > 2 { Err(format!("increments: {}, must be 0 to 2", self.increments)) } else { Ok(()) }
    }

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if !self.backs_up {
            return;
        }
        let copying = copy::back_up_under_faults(world.clone(), plan.heal_at, self.increments);
        let Some(backup) = world.watcher().spawn(copying).await.expect("clients do not die") else { return };
        phases.wait_for(Phase::Stopped).await;
        restore::demand_equal_restore(&world, backup, self.increments).await;
    }
}

fn back_up(knobs: &mut Knobs, rng: &mut Rng) {
    // A restore is cheap where values are short and keys are few.
    if knobs.get::<Bulk>().bulk_keys > 0 {
        return;
    }
    (knobs.large_value_bytes, knobs.shard_capacity) = (0, knobs.shard_capacity.max(256));
    let increments = if knobs.all_know(ClusterVersion::TRANSACTIONS) { pick(rng, &[0, 1, 2, 2]) } else { 0 };
    knobs.set(Backups { backs_up: true, increments, ..Backups::default() });
    // An increment shows most where keys stay, go and expire, and a backup of one moment beside transactions.
    if rng.chance(0.4) {
        Transactions::add_to(knobs, millis(1000));
    } else {
        knobs.workloads.insert(if knobs.has_redis() && rng.chance(0.6) { Clients::Leases } else { Clients::Set });
    }
}
