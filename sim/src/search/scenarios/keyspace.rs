//! Runs that belong to etcd's API alone, with so many clients that a commit has several commands.

use matrixkv::probe::Subsystem;

use super::{
    Scenario,
    draft::Draft,
    faults::{FORMED, Pace, SHORT_PLAN},
};
use crate::{
    fault::{Isolate, Pause},
    knobs::{KeyShape, Knobs, Mix, millis, pick, thresholds},
    target::Target,
    workload::Etcd,
};

/// The keyspace is split, moved and restored, or its watchers stop reading.
pub(super) const KEYSPACE: Scenario = Scenario {
    name: "keyspace",
    draw: |draft| {
        dedicate_to_etcd(draft);
        let (has_stalled_crowd, restores_keyspace) = draft.in_turn(&[(false, false), (false, true), (true, false)]);
        let (knobs, rng) = (&mut draft.knobs, &mut draft.rng);
        knobs.etcd_clients = rng.between(5, 12) as usize;
        knobs.has_users = rng.chance(0.3);
        if rng.chance(0.6) {
            // A late commit gathers the next commands, and a late read meets the applier.
            (knobs.links.late, knobs.links.late_by) = (0.05, millis(100));
        }
        if has_stalled_crowd {
            (knobs.short_queues, knobs.chunk_bytes) = (true, 4 << 20);
            (knobs.large_value_bytes, knobs.journal_bytes_max) = (300 << 10, 1 << 20);
        } else {
            knobs.shard_capacity = pick(rng, &[64 << 20, 64 << 20, 32 << 10]);
            thresholds::draw_small_for_etcd(&mut knobs.thresholds, rng);
        }
        let restores_prefixes = !has_stalled_crowd && !restores_keyspace;
        knobs.set(Etcd { has_stalled_crowd, restores_keyspace, restores_prefixes, ..knobs.get() });
        draft.cross(&[], 0.0);
        let mut pace = pick(&mut draft.rng, &[Pace::DENSE, Pace::SPARSE]);
        if has_stalled_crowd {
            // Frequent faults or slow links would break the crowd's streams before it has read a large value.
            pace = Pace::MILD;
            draft.make_fast();
        }
        draft.short_faults(pace)
    },
    audits: &[
        "etcd revisions",
        "etcd keyspaces split",
        "etcd keyspaces restored in place",
        "etcd prefixes restored",
        "delayed writes of etcd restores",
        "etcd leases that have outlasted a move",
    ],
};

/// One node falls behind a short log again and again, and serves reads while snapshots replace its rows.
pub(super) const LAGGING_READERS: Scenario = Scenario {
    name: "lagging readers",
    draw: |draft| {
        dedicate_to_etcd(draft);
        draft.set_nodes(3, 3);
        draft.aim(&[], &[Subsystem::Snapshots]);
        let knobs = &mut draft.knobs;
        knobs.etcd_clients = 2;
        (knobs.compact_threshold, knobs.compact_bytes) = (4, 256);
        (knobs.chunk_bytes, knobs.chunks_max) = (1024, 8);
        // Half of these clients only write, so the log grows while the node is away.
        (knobs.clients, knobs.mix, knobs.think_max) = (6, Mix::Divided, millis(40));
        // The shard with the keys then takes longer to arrive than the one with etcd's log.
        (knobs.keys, knobs.value_bytes_max) = (16, 1000);
        // Each turn of a store takes so long that reads arrive during it.
        (knobs.disk_latency, knobs.links) = ((millis(1), millis(3)), Knobs::usual().links);
        draft.cross(&[], 0.0);
        // It is the same node each time, so that it soon leads nothing and the others go on writing.
        let node = Target::Node(draft.rng.below(3) as usize);
        let (mut plan, mut at) = (draft.empty_plan(SHORT_PLAN), FORMED);
        while at < plan.heal_at {
            let lasts = draft.rng.duration(millis(500), millis(1200));
            let is_paused = draft.rng.chance(0.8);
            plan =
                if is_paused { plan.with(at, Pause { node, lasts }) } else { plan.with(at, Isolate { node, lasts }) };
            at += lasts + millis(300);
        }
        draft.add_inner_calls(plan, Pace::MILD)
    },
    audits: &["etcd revisions", "snapshots installed"],
};

/// Removes everything else that would hold the clients of etcd's API up.
fn dedicate_to_etcd(draft: &mut Draft) {
    draft.make_busy();
    draft.aim(&["isolate", "restart", "reset"], &[Subsystem::Etcd]);
    let knobs = &mut draft.knobs;
    knobs.allow_heavy_load();
    (knobs.clients, knobs.think_max) = (1, millis(1000));
    (knobs.key_shape, knobs.shards) = (KeyShape::Short, 1);
    knobs.etcd_retention = millis(pick(&mut draft.rng, &[0, 2000, 6000]));
    knobs.journal_bytes_max = knobs.journal_bytes_max.max(128 << 10);
    knobs.set(Etcd { is_dense: true, races_leases: true, ..Etcd::default() });
}
