//! Damage is noticed before an answer comes from it, and is repaired without an administrator. Read errors and a full
//! disk cost no data. The simulator asks the disks whether marks are left, and reads every row from them at the end of
//! each run.

use std::time::Duration;

use matrixkv::{probe::Subsystem, types::Rng};
use serde::{Deserialize, Serialize};

use super::{
    bulk::Bulk,
    family::{Family, Workload},
    keys::Keys,
    phases::{Phase, Phases},
};
use crate::{
    check::{Invariant, sums::DAMAGE_MARK},
    cluster::{Cluster, probe},
    fault::InnerCalls,
    knobs::{KeyShape, Knobs, Mix, millis, pick},
    plan::Plan,
    world::World,
};

/// In a healthy cluster a node that may remove its old files does so within this time.
const TIME_TO_REMOVE: Duration = Duration::from_secs(20);

/// The knobs of damage.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Damage {
    /// Whether repairs, scrubs and verifications are late at their sites for the whole run. Unlike the fault
    /// `inner-calls`, this reaches the repair of a lasting fault.
    pub delays_repairs: bool,
}

impl Workload for Damage {
    const FAMILIES: &[Family] = &[
        Family {
            name: "damaged values",
            weight: 4,
            knobs: flush_values,
            faults: &["bit-rot", "kill", "isolate", "add-replica", "split-at", "transfer-leader"],
            areas: &[Subsystem::Corruption],
        },
        Family {
            name: "damaged files",
            weight: 3,
            knobs: flush_values,
            faults: &["bit-flip", "drain"],
            areas: &[Subsystem::QuarantineRecovery, Subsystem::Bootstrap],
        },
        Family {
            name: "quarantine",
            weight: 1,
            knobs: |knobs, _| knobs.replicas = knobs.replicas.max(3),
            faults: &["damage"],
            areas: &[Subsystem::Membership, Subsystem::Corruption],
        },
        Family {
            name: "read errors",
            weight: 2,
            knobs: grow_tree,
            faults: &["read-errors", "disk-error"],
            areas: &[Subsystem::Corruption, Subsystem::QuarantineRecovery],
        },
        Family {
            name: "full disks",
            weight: 3,
            knobs: fill_disks,
            faults: &["disk-full", "full-start", "disk-stall", "add-replica", "isolate", "kill"],
            areas: &[Subsystem::DiskSpace],
        },
    ];

    async fn simulate(self, world: World, _: Plan, phases: Phases) {
        if self.delays_repairs {
            madsim::task::spawn(
                InnerCalls::delays_in(&[Subsystem::Corruption, Subsystem::QuarantineRecovery]).inflict(world.clone()),
            );
        }
        phases.wait_for(Phase::Idle).await;
        let marked = || world.nodes_up().into_iter().find(|node| world.disk(*node).has_file(DAMAGE_MARK));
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

/// Clients write values that are long enough for their own file, and a small journal brings them there soon. Some of
/// the keys are seldom written again.
fn flush_values(knobs: &mut Knobs, rng: &mut Rng) {
    (knobs.replicas, knobs.mix) = (knobs.replicas.max(3), Mix::Both);
    knobs.starts.fill(millis(0));
    if knobs.get::<Bulk>().bulk_keys > 0 {
        return;
    }
    (knobs.journal_bytes_max, knobs.value_bytes_max) = (8 << 10, pick(rng, &[200, 200, 4000]));
    knobs.scrub_interval = millis(pick(rng, &[0, 4_000, 8_000]));
    if knobs.shard_capacity <= 1024 {
        knobs.shard_capacity = 8192;
    }
    knobs.keys = knobs.keys.max(pick(rng, &[16, 60]));
    knobs.set(Keys { cold_every: 2, ..knobs.get() });
}

/// A small journal is flushed while exports and snapshots pin old rows, which the disk then needs.
fn fill_disks(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.value_bytes_max = pick(rng, &[200, 4000]);
    knobs.journal_bytes_max = 8 << 10;
    knobs.thresholds.insert("pinned-bytes".into(), 0);
}

/// The tree has more pages than a start reads, so that a running node meets an error too.
fn grow_tree(knobs: &mut Knobs, rng: &mut Rng) {
    flush_values(knobs, rng);
    if knobs.key_shape == KeyShape::Short && rng.chance(0.5) {
        (knobs.keys, knobs.skew, knobs.value_bytes_max, knobs.shard_capacity) = (300, 1, 60, 64 << 20);
        knobs.think_max = millis(20) * knobs.clients as u32;
    }
}
