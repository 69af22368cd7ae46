//! Checks that a backup contains every write acknowledged before it started, and that a cluster restored from it equals
//! it.

mod closed;
mod content;
mod copy;
mod restore;
mod saved_point;
mod series;
mod storage;
mod ttls;
mod undo;

use serde::{Deserialize, Serialize};

pub use self::{series::LastingProblem, storage::SimStorage};
use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    knobs::{Knobs, seeded_rng},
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
    /// Whether that backup is a continuous one, without increments. One of its points is restored.
    pub follows: bool,
    /// A problem that another continuous backup meets, once the cluster is healthy again.
    pub lasting_backup_problem: LastingProblem,
    /// Whether the calls of each backup fail at their sites, also after the healing, so that it tries a shard again.
    pub fails_backup_calls: bool,
}

impl Workload for Backups {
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
        let (own, clocks) = (world.clone(), ttls::Clocks::of(&plan));
        let copied = match self.follows {
            true => world.watcher().spawn(series::follow_under_faults(own, plan.heal_at, clocks)),
            false => world.watcher().spawn(copy::back_up_under_faults(own, plan.heal_at, self.increments, clocks)),
        };
        let Some(backup) = copied.await.expect("clients do not die") else { return };
        let problem = self.lasting_backup_problem;
        if problem != LastingProblem::Nothing {
            phases.wait_for(Phase::Healed).await;
            let check =
                series::check_lasting_problem(world.clone(), problem, seeded_rng(world.knobs().seed, "problem"));
            if let Err(error) = world.watcher().spawn(check).await.expect("clients do not die") {
                return copy::wrong(&world, error).unwrap_or_default();
            }
        }
        phases.wait_for(Phase::Stopped).await;
        restore::require_equal_restore(&world, backup).await;
    }
}
