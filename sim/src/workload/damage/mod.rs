//! Checks that corruption is detected before it reaches a response, and is repaired without an administrator. Read
//! errors and a full disk must lose no data. At the end of each run, the simulator checks that no corruption markers
//! remain on the disks, and reads every row from them.

use std::time::Duration;

use matrixkv::probe::Subsystem;
use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    check::{Invariant, sums::CORRUPTION_MARKER},
    cluster::{Cluster, probe},
    fault::InnerCalls,
    plan::Plan,
    world::World,
};

/// In a healthy cluster, a node that may delete its quarantined files does so within this time.
const TIME_TO_REMOVE: Duration = Duration::from_secs(20);

/// The knobs for corruption.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Damage {
    /// Whether repairs, scrubs and verifications are late at their sites for the whole run. Unlike the fault
    /// `inner-calls`, this reaches the repair of a lasting fault.
    pub delays_repairs: bool,
}

impl Workload for Damage {
    async fn simulate(self, world: World, _: Plan, phases: Phases) {
        if self.delays_repairs {
            madsim::task::spawn(
                InnerCalls::delays_in(&[Subsystem::Corruption, Subsystem::QuarantineRecovery]).inflict(world.clone()),
            );
        }
        phases.wait_for(Phase::Idle).await;
        let marked = || world.nodes_up().into_iter().find(|node| world.disk(*node).has_file(CORRUPTION_MARKER));
        let has_no_mark = || marked().map_or(Ok(()), |node| Err(format!("node{node} keeps its mark of damage")));
        probe::eventually(&world, async || has_no_mark()).await;
        let Some(node) = world.model().intents.damage.files_aside else { return };
        if world.model().shards.iter().any(|shard| shard.epoch.quorum_loss_count() > 0) {
            world.sleep(TIME_TO_REMOVE).await;
            if world.disk(node).content("damaged-1.store.redb").is_none() {
                let why =
                    format!("node{node} removes the files that it has set aside, although a recovery lost writes");
                world.record().violation(Invariant::Durable, world.now(), why);
            }
        }
    }
}
