//! Checks that a key expires when its TTL is over and not before, so a shard's clock must never run ahead of true time.
//! At the end of a run, no key of any workload may outlive a short TTL. A trial also checks the exact moment of expiry.

mod ageing;
mod lock;
mod outage;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::outage::Outage;
use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    check::Invariant,
    client::{audit, fast_clocks},
    cluster::probe::eventually,
    fault::witness_keys,
    knobs::{Clients, thresholds::FIRST_AGE},
    plan::Plan,
    world::World,
};

/// A run waits for TTLs up to this length to expire.
const AWAITED_MAX: Duration = Duration::from_secs(10);

/// The knobs of TTLs.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Ttls {
    /// Whether a run with at most one fault continues for twelve simulated minutes with a single client, to check long
    /// TTLs and the expiry of write ids.
    pub ages: bool,
    /// The outage that follows when the cluster has settled, to check TTLs and retries across it: `none`, `stop-all`,
    /// `stop-majority`, `freeze-all` or `merge-in-election`.
    pub outage: Outage,
}

impl Workload for Ttls {
    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        let record = world.record();
        phases.wait_for(Phase::Healed).await;
        // Skip this for a cluster that starts with aged shards, whose clocks have counted years before the run.
        let begins_old = world.knobs().thresholds.contains_key(FIRST_AGE);
        if let Some(why) = record.observer.model().clocks.hasty_shard(&fast_clocks(&plan)).filter(|_| !begins_old) {
            record.violation(Invariant::Keys, world.now(), why);
        }
        // A shard frozen by a stuck merge removes no keys.
        eventually(&world, async || match record.observer.model().expiring_key(AWAITED_MAX, &witness_keys()) {
            Some(key) if !world.has_stuck_merge() => Err(format!("key {key} outlives its TTL")),
            _ => Ok(()),
        })
        .await;
        phases.wait_for(Phase::Read).await;
        if record.observer.model().is_calm_since(world.now()) {
            let has_leases = world.knobs().workloads.contains(&Clients::Leases);
            if has_leases && audit(&world, Invariant::Converged, lock::watch_locks).await {
                record.count("runs whose locks ended on time", 1);
            }
            if self.ages && audit(&world, Invariant::Answer, ageing::age).await {
                record.count("runs of twelve minutes", 1);
            }
        }
        phases.wait_for(Phase::Commands).await;
        outage::check(&world, &plan, self.outage).await;
    }
}
