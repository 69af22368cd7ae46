//! Checks that nodes of different builds work together, and that an older release's data opens without loss.

mod archives;
mod held;
mod migration;

use matrixkv::types::ClusterVersion;
use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{knobs::Knobs, plan::Plan, world::World};

/// The knobs of upgrades, besides `old-builds`, `old-version` and `holds-upgrade`, which are part of the nodes'
/// configuration.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Upgrades {
    /// Whether the killed cluster of a release is migrated under power cuts in the end. The seed picks the release.
    pub migrates: bool,
}

impl Workload for Upgrades {
    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        match knobs.old_version {
            Some(_) if !knobs.old_builds => Err("old-version: it needs old-builds".into()),
            Some(version)
                if !(ClusterVersion::OLDEST_SUPPORTED..=ClusterVersion::NEWEST_SUPPORTED).contains(&version) =>
            {
                let (oldest, newest) = (ClusterVersion::OLDEST_SUPPORTED.0, ClusterVersion::NEWEST_SUPPORTED.0);
                Err(format!("old-version: {}, must be {oldest} to {newest}", version.0))
            }
            _ => Ok(()),
        }
    }

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if world.knobs().is_upgrade_held() {
            held::finish(world.clone(), plan.heal_at, plan.end_at).await;
        }
        if self.migrates {
            phases.wait_for(Phase::Stopped).await;
            migration::require_complete_migration(&world).await;
        }
    }
}
