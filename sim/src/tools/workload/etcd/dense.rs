//! The seeds that belong to the keyspace alone: many clients, so that commits have several commands, and faults that aim
//! at the sequencer.

use std::time::Duration;

use matrixkv::{probe::Subsystem, types::Rng};

use super::Etcd;
use crate::{
    fault::{AtProbe, DiskFull, Fault, Harm, draw_soon},
    knobs::{KeyShape, Knobs, millis, pick, seeded_rng},
    plan::{Plan, Profile, Timed},
    target::Target,
    workload::Family,
};

/// Their share of the seeds without a lasting fault.
const SHARE: f64 = 0.16;

/// It has no weight, since its seeds have no second family.
pub(super) const FAMILY: Family = Family {
    name: "keyspaces",
    weight: 0,
    knobs: shape,
    faults: &["isolate", "kill-leader", "restart", "reset"],
    areas: &[Subsystem::Etcd],
};

/// Probes that each of these seeds reaches again and again on the node of the sequencer.
const AT_SEQUENCER: [&str; 5] = [
    "an etcd sequencer sends a commit with revisions",
    "an etcd applier sends a transaction",
    "an etcd commit changes a lease beside other commands",
    "an etcd lease expires",
    "an etcd sequencer follows the leader of its shard",
];

/// Each threshold of the layer with values below its usual one. The least has one event or row at a time.
const SMALL: [(&str, [u64; 3]); 5] = [
    ("etcd-apply-keys", [1, 3, 60]),
    ("etcd-long-lease-seconds", [1, 2, 4]),
    ("etcd-page-rows", [1, 2, 4]),
    ("etcd-part-bytes", [1, 150, 600]),
    ("etcd-tail-bytes", [1, 4000, 30_000]),
];

fn shape(knobs: &mut Knobs, rng: &mut Rng) {
    // All else that would hold the clients up is left out.
    knobs.allow_heavy_load();
    (knobs.clients, knobs.think_max, knobs.key_shape, knobs.shards) = (1, millis(1000), KeyShape::Short, 1);
    (knobs.shard_capacity, knobs.requests_max) =
        (pick(rng, &[64 << 20, 64 << 20, 32 << 10]), Knobs::usual().requests_max);
    knobs.chunk_bytes = knobs.chunk_bytes.max(4096);
    knobs.journal_bytes_max = knobs.journal_bytes_max.max(128 << 10);
    knobs.etcd_clients = rng.between(8, 20) as usize;
    knobs.etcd_retention = millis(pick(rng, &[0, 2000, 6000]));
    knobs.has_users = rng.chance(0.3);
    if rng.chance(0.6) {
        // A late commit gathers the next commands, and a late read meets the applier.
        (knobs.links.late, knobs.links.late_by) = (0.05, millis(100));
    }
    let has_stalled_crowd = rng.chance(0.12);
    if has_stalled_crowd {
        (knobs.short_queues, knobs.shard_capacity, knobs.chunk_bytes) = (true, 64 << 20, 4 << 20);
        (knobs.large_value_bytes, knobs.journal_bytes_max) = (300 << 10, 1 << 20);
    } else {
        for (name, values) in SMALL {
            if rng.chance(0.4) {
                knobs.thresholds.insert(name.into(), pick(rng, &values));
            }
        }
    }
    let restores_keyspace = !has_stalled_crowd && rng.chance(0.25);
    knobs.set(Etcd { is_dense: true, has_stalled_crowd, restores_keyspace, ..Etcd::default() });
}

impl Etcd {
    /// Whether `seed` has only the family of this workload.
    pub(crate) fn has_own_seed(seed: u64) -> bool {
        seeded_rng(seed, "is of keyspaces").chance(SHARE)
    }

    /// Adds harms of the sequencer's node to the plan of such a seed, and a time in which all disks are full.
    pub(crate) fn aim(plan: &mut Plan, knobs: &Knobs, profile: &Profile) {
        let needs_calm = |fault: &Fault| fault.takes_a_voter() || matches!(fault, Fault::Damage(_) | Fault::BitFlip(_));
        if plan.faults.iter().any(|timed| needs_calm(&timed.fault)) {
            return;
        }
        let mut rng = seeded_rng(knobs.seed, "at the sequencer");
        let until = plan.liveness.as_ref().map_or(plan.heal_at, |liveness| liveness.from);
        let harms = [
            Harm::Kill,
            Harm::Pause,
            Harm::Isolate,
            Harm::Deaf,
            Harm::DiskStall,
            Harm::Stop,
            Harm::Stop,
            Harm::LostAnswer,
            Harm::LostAnswer,
        ];
        for _ in 0..profile.frequency("at-probe").map_or(0, |_| rng.between(1, 4)) {
            let (probe, harm) = (pick(&mut rng, &AT_SEQUENCER).into(), pick(&mut rng, &harms));
            let (delay, lasts) = (draw_soon(&mut rng, 4), rng.duration(millis(200), millis(4000)));
            let fault = AtProbe { probe, hit: 1, patience: Duration::ZERO, delay, further: 0, harm, lasts };
            plan.faults.push(Timed::new(rng.duration(until / 6, until * 5 / 6), fault.into()));
        }
        if profile.frequency("disk-full").is_some() && rng.chance(0.3) {
            let (at, lasts) = (rng.duration(until / 4, until * 2 / 3), rng.duration(until / 12, until / 4));
            // Too little for writes, and enough for a compaction.
            let full = |node| DiskFull { node: Target::Node(node), left: knobs.disk_reserve() * 7 / 8, lasts };
            plan.faults.extend((0..knobs.nodes).map(|node| Timed::new(at, full(node).into())));
        }
        plan.faults.sort_by_key(|timed| timed.at);
    }
}
