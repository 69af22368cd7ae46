//! A backup has what was acknowledged before it, and a cluster that is restored from it equals it.

mod content;
mod copy;
mod points;
mod restore;
mod ttls;
mod undo;

use matrixkv::{probe::Subsystem, types::Rng};
use serde::{Deserialize, Serialize};

use super::{
    bulk::Bulk,
    family::{Family, Workload},
    phases::{Phase, Phases},
    transactions::Transactions,
};
use crate::{
    knobs::{Clients, Knobs, millis, pick, seeded_rng},
    plan::Plan,
    world::World,
};

/// The share of the seeds of other families that make a backup, if their values are short and their shards not tiny.
const SHARE: f64 = 0.3;
const SHARD_BYTES_MIN: u64 = 256;

/// The knobs of backups.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Backups {
    /// Whether an administrator backs the cluster up during the faults, and restores it into a new one in the end.
    pub backs_up: bool,
    /// Incremental backups that follow that backup, 2 at most. The last one is restored.
    pub increments: usize,
    /// Whether that backup is a continuous one, without increments. One of its points is restored.
    pub follows: bool,
    /// Whether the calls of each backup fail at their sites, also after the healing, so that it tries a shard again.
    pub fails_backup_calls: bool,
}

impl Workload for Backups {
    const FAMILIES: &[Family] = &[Family {
        name: "backups",
        weight: 4,
        knobs: back_up,
        faults: &["split-at", "merge-at", "merge-and-split", "kill-leader", "add-replica", "configure"],
        areas: &[Subsystem::Backups, Subsystem::ConsistentSnapshots],
    }];

    fn check(&self, _: &Knobs) -> Result<(), String> {
        if self.follows && !(self.backs_up && self.increments == 0) {
            return Err("follows needs backs-up, and excludes increments".into());
        }
        if self.increments > 2 { Err(format!("increments: {}, must be 0 to 2", self.increments)) } else { Ok(()) }
    }

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if !self.backs_up {
            return;
        }
        let clocks = ttls::Clocks::of(&plan);
        let copied = match self.follows {
            true => world.watcher().spawn(points::follow_under_faults(world.clone(), plan.heal_at, clocks)).await,
            false => {
                world
                    .watcher()
                    .spawn(copy::back_up_under_faults(world.clone(), plan.heal_at, self.increments, clocks))
                    .await
            }
        };
        let Some(backup) = copied.expect("clients do not die") else { return };
        phases.wait_for(Phase::Stopped).await;
        restore::demand_equal_restore(&world, backup).await;
    }
}

impl Backups {
    /// Adds the workload to some seeds, after their families have shaped the cluster, so that it meets each of them.
    pub(crate) fn add_to_some(knobs: &mut Knobs) {
        let mut rng = seeded_rng(knobs.seed, "backups of any family");
        let is_cheap = knobs.get::<Bulk>().bulk_keys == 0 && knobs.large_value_bytes == 0;
        let fits = is_cheap && knobs.shard_capacity >= SHARD_BYTES_MIN && !knobs.get::<Backups>().backs_up;
        if fits && rng.chance(SHARE) {
            choose_backup(knobs, &mut rng);
        }
    }
}

fn back_up(knobs: &mut Knobs, rng: &mut Rng) {
    // A restore is cheap where values are short and keys are few.
    if knobs.get::<Bulk>().bulk_keys > 0 {
        return;
    }
    (knobs.large_value_bytes, knobs.shard_capacity) = (0, knobs.shard_capacity.max(SHARD_BYTES_MIN));
    choose_backup(knobs, rng);
    // An increment shows most where keys stay, go and expire, and a backup of one moment beside transactions.
    if rng.chance(0.4) {
        Transactions::add_to(knobs, millis(1000));
    } else {
        knobs.workloads.insert(if rng.chance(0.6) { Clients::Leases } else { Clients::Set });
    }
}

/// Chooses among a single backup, increments and points.
fn choose_backup(knobs: &mut Knobs, rng: &mut Rng) {
    let increments = pick(rng, &[0, 1, 2, 2]);
    let follows = seeded_rng(knobs.seed, "follows").chance(0.5);
    knobs.set(Backups {
        backs_up: true,
        increments: if follows { 0 } else { increments },
        follows,
        ..Backups::default()
    });
}
