//! Checks that operations on thousands of keys are as safe as those on a few: bulk loads, mass expiry and mass
//! deletion.

mod bursts;

use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{client::scan::audit_prefix, knobs::Knobs, plan::Plan, world::World};

const KEYS_MAX: usize = 100_000;

/// The knobs of the client with many keys.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Bulk {
    /// Keys that one client writes and reads in bursts, beside those of the other clients.
    pub bulk_keys: usize,
}

impl Workload for Bulk {
    fn check(&self, _: &Knobs) -> Result<(), String> {
        match self.bulk_keys {
            keys if keys > KEYS_MAX => Err(format!("bulk-keys: {keys}, must be 0 to {KEYS_MAX}")),
            _ => Ok(()),
        }
    }

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if self.bulk_keys == 0 {
            return;
        }
        let loading = bursts::load(world.clone(), self.bulk_keys, plan.end_at);
        world.watcher().spawn(loading).await.expect("clients do not die");
        phases.wait_for(Phase::Healed).await;
        audit_prefix(&world, bursts::PREFIX).await;
        world.record().count("scans of thousands of keys", 1);
    }
}
