//! Thousands of keys are as safe as a few: a load, an expiry of many keys at once, a mass deletion.

mod bursts;

use matrixkv::{probe::Subsystem, types::Rng};
use serde::{Deserialize, Serialize};

use super::{
    family::{Family, Workload},
    phases::{Phase, Phases},
};
use crate::{
    knobs::{KeyShape, Knobs, millis},
    plan::Plan,
    world::World,
};

const KEYS_MAX: usize = 100_000;

/// The knobs of the client with many keys.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Bulk {
    /// Keys that one client writes and reads in bursts, beside those of the other clients.
    pub bulk_keys: usize,
}

impl Workload for Bulk {
    const FAMILIES: &[Family] = &[Family {
        name: "thousands of keys",
        weight: 2,
        knobs: make_bulky,
        faults: &["kill", "power-loss", "add-replica", "checkpoint-crash", "slow-disk"],
        areas: &[
            Subsystem::Engine,
            Subsystem::DiskSpace,
            Subsystem::RangeDeletions,
            Subsystem::Overload,
            Subsystem::Reads,
        ],
    }];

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

/// Many keys, and limits with which a pipeline of them passes in time.
fn make_bulky(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.set(Bulk { bulk_keys: rng.between(1000, 2500) as usize });
    knobs.allow_heavy_load();
    knobs.shard_capacity = knobs.shard_capacity.max(16 << 10);
    (knobs.key_shape, knobs.batch_bytes_max) = (KeyShape::Short, 256 << 10);
    (knobs.inflight_max, knobs.chunk_bytes) = (knobs.inflight_max.max(16), knobs.chunk_bytes.max(4096));
    knobs.journal_bytes_max = knobs.journal_bytes_max.max(32 << 10);
    (knobs.requests_max, knobs.short_queues) = (Knobs::usual().requests_max, false);
    knobs.request_deadline = knobs.request_deadline.max(millis(2000));
}
