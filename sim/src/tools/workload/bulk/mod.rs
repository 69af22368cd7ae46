//! Thousands of keys are as safe as a few: a load, an expiry of many keys at once, a mass deletion.

mod bursts;

use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{knobs::Knobs, plan::Plan, world::World};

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
        let client = world.watcher().spawn(bursts::load(world.clone(), plan, self.bulk_keys)).await;
        phases.wait_for(Phase::Healed).await;
        world.watcher().spawn(client.expect("clients do not die").audit()).await.expect("clients do not die");
    }
}
