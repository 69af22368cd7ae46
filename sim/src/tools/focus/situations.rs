//! The situations of focused runs, by promise.

use matrixkv::types::Rng;

use super::{
    Course::{Around, Calm, Disaster, Drizzle, Laggards, Lasting, Minority, Showers, Storm, Trial},
    Situation,
};
use crate::{
    fault::Loss,
    knobs::{Clients, Knobs, LONG_DOWN_TIME, LastingFault, Mix, PROPHET_NODES, millis, pick, thresholds},
    plan::OF_CONNECTIONS,
    workload::{Backups, Copies, Etcd, Merges, Transactions, Ttls, Upgrades, Watches, copies::PutBack},
};

/// The situation in which folders come back in this way.
macro_rules! put_back {
    ($share:literal, $case:ident, $name:literal) => {
        Situation {
            name: $name,
            share: $share,
            families: &[],
            thresholds: &[],
            sites: &[],
            knobs: |knobs, _| put_back(knobs, PutBack::$case),
            course: Calm,
            audits: &[concat!("folders put back: ", $name)],
        }
    };
}

/// All situations. A test demands that each family is in one, and that each audit counts.
pub const SITUATIONS: &[Situation] = &[
    // Single keys are linearizable, and a retry is applied once.
    Situation {
        name: "contention",
        share: 2,
        families: &["contention", "detours"],
        thresholds: &["admitted"],
        sites: &[],
        knobs: busy_registers,
        course: Showers,
        audits: &["counter done"],
    },
    Situation {
        name: "raft snapshots",
        share: 2,
        families: &["snapshots", "retries"],
        thresholds: &["chunks", "slice", "split", "merge", "page-cache"],
        sites: &[],
        knobs: busy_registers,
        course: Storm,
        audits: &["writes repeated after a change of shards", "shards reshaped"],
    },
    Situation {
        name: "exactly once",
        share: 2,
        families: &["exactly once"],
        thresholds: &["duplicate", "replay", "remembered"],
        sites: &["txn-commit-answer-lost", "txn-inquiry-late"],
        // A shard then forgets a commit at the next one of another node, so a lost answer alone may meet that.
        knobs: |knobs, _| knobs.thresholds.extend(thresholds::tiny_with_prefix("commit-blocks")),
        course: Showers,
        audits: &["writes that may be retried"],
    },
    Situation {
        name: "deleted ranges",
        share: 2,
        families: &["deleted ranges", "merges"],
        thresholds: &["range", "fence", "unswept", "merge", "split", "scan", "page-cache"],
        sites: &["range-step-refused"],
        knobs: busy_registers,
        course: Showers,
        audits: &["tide done", "runs whose borders came to rest"],
    },
    Situation {
        name: "commands",
        share: 3,
        families: &["commands"],
        thresholds: &["redis", "pipeline", "remembered"],
        sites: &[],
        knobs: tight_limits,
        course: Showers,
        audits: &["commands done", "lists of all keys"],
    },
    Situation {
        name: "TTLs",
        share: 2,
        families: &["TTLs", "retries"],
        thresholds: &["expir", "known-expiries", "shard-time", "page-cache"],
        sites: &[],
        knobs: |_, _| {},
        course: Storm,
        audits: &["leases done"],
    },
    Situation {
        name: "expiry on time",
        share: 1,
        families: &["TTLs"],
        thresholds: &[],
        sites: &[],
        knobs: age,
        course: Calm,
        audits: &[
            "runs whose locks ended on time",
            "TTLs that ended on time after a split",
            "TTLs that ended on time after a merge",
            "runs of twelve minutes",
        ],
    },
    // Transactions, watches and etcd's API.
    Situation {
        name: "transactions",
        share: 3,
        families: &["transactions"],
        thresholds: &[
            "optimistic",
            "overdue",
            "transaction",
            "cached-cuts",
            "command-row",
            "commit-blocks",
            "scan-page",
        ],
        sites: &[],
        knobs: busy_transactions,
        course: Showers,
        audits: &["transactions done", "transactions scans"],
    },
    Situation {
        name: "stripes",
        share: 3,
        families: &["stripes"],
        thresholds: &[
            "optimistic",
            "overdue",
            "transaction",
            "cached-cuts",
            "scan-page",
            "watch",
            "remembered",
            "head",
        ],
        sites: &[],
        knobs: |knobs, _| knobs.set(Watches { watches: 2 }),
        course: Drizzle,
        audits: &["stripes read by transactions", "stripes scanned"],
    },
    Situation {
        name: "watches",
        share: 3,
        families: &["watches"],
        thresholds: &["watch", "short-", "token", "poll", "admitted"],
        sites: &[],
        knobs: busy_watches,
        course: Showers,
        audits: &["watches resumed", "watches that caught up"],
    },
    Situation {
        name: "keyspaces",
        share: 2,
        families: &["keyspaces"],
        thresholds: &[],
        sites: &[],
        knobs: busy_keyspace,
        course: Storm,
        audits: &["etcd revisions", "etcd keyspaces split", "etcd leases that have outlasted a move"],
    },
    Situation {
        name: "keyspace in one shard",
        share: 3,
        families: &["keyspaces"],
        thresholds: &[],
        sites: &[],
        knobs: whole_keyspace,
        course: Drizzle,
        audits: &["etcd revisions", "etcd keep-alives", "etcd compactions"],
    },
    Situation {
        name: "readers beside snapshots",
        share: 2,
        families: &["keyspaces", "snapshots"],
        thresholds: &["chunks"],
        sites: &[],
        knobs: slow_snapshots,
        course: Laggards,
        audits: &["etcd revisions", "snapshots installed"],
    },
    // Programs and tools.
    Situation {
        name: "Rust client",
        share: 2,
        families: &["locks", "batches", "tools"],
        thresholds: &["client"],
        sites: &[],
        knobs: |_, _| {},
        course: Showers,
        audits: &[
            "locks granted",
            "results replayed",
            "waiters that got a released lock",
            "calls of a gathering client",
            "keys that a tool has loaded",
        ],
    },
    Situation {
        name: "backups",
        share: 2,
        families: &["backups"],
        thresholds: &["scan", "store-page", "cached-cuts", "cut-lock", "changed-keys", "backup-history", "point-"],
        sites: &[],
        knobs: retried_backups,
        course: Showers,
        audits: &["backups restored"],
    },
    Situation {
        name: "users",
        share: 2,
        families: &["users", "inspection"],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Showers,
        audits: &["users changed", "commands whose effect was seen", "verifications that found all data sound"],
    },
    // Disks lose no data.
    Situation {
        name: "flushes",
        share: 2,
        families: &["long values", "full disks"],
        thresholds: &["page-cache", "runs-at-start", "flushed", "run-piece", "admitted"],
        sites: &[],
        knobs: busy_registers,
        course: Storm,
        audits: &["promises compared with a disk", "restarts rehearsed"],
    },
    Situation {
        name: "thousands of keys",
        share: 1,
        families: &["thousands of keys"],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Storm,
        audits: &["keys in bursts", "scans of thousands of keys"],
    },
    Situation {
        name: "damage",
        share: 2,
        families: &["damaged values", "damaged files", "quarantine", "read errors"],
        thresholds: &[],
        sites: &[],
        knobs: busy_registers,
        course: Around(&["bit-rot", "bit-flip", "bit-rot", "damage"]),
        audits: &["verifications that found all data sound"],
    },
    Situation {
        name: "lasting damage",
        share: 3,
        families: &[],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Lasting(LastingFault::of_disk),
        audits: &["fault lasting"],
    },
    // No procedure of an administrator loses data.
    Situation {
        name: "removals",
        share: 1,
        families: &["removals", "rash removals"],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Around(&["remove-store", "remove-member", "remove-voter"]),
        audits: &["fault remove-store"],
    },
    Situation {
        name: "replaced disks",
        share: 1,
        families: &["maintenance", "lost folders"],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Around(&["replace-disks", "empty-folder"]),
        audits: &["disks replaced"],
    },
    Situation {
        name: "old folders",
        share: 1,
        families: &["old folders"],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Around(&["old-folder"]),
        audits: &["old copies that started first"],
    },
    Situation {
        name: "disasters",
        share: 1,
        families: &["disasters"],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Around(&["lose-majority"]),
        audits: &["fault lose-majority"],
    },
    Situation {
        name: "survivor behind",
        share: 2,
        families: &["disasters"],
        thresholds: &[],
        sites: &[],
        knobs: two_spare_nodes,
        course: Disaster(Loss::Behind),
        audits: &["majorities lost: behind"],
    },
    Situation {
        name: "Prophet behind",
        share: 1,
        families: &["disasters"],
        thresholds: &[],
        sites: &[],
        knobs: one_node_beside_prophet,
        course: Disaster(Loss::Forgotten),
        audits: &["majorities lost: forgotten"],
    },
    Situation {
        name: "drills",
        share: 1,
        families: &["copies"],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Around(&["new-ports"]),
        audits: &["drills"],
    },
    put_back!(1, DrilledCopy, "drilled-copy"),
    put_back!(1, RecoveredCopy, "recovered-copy"),
    put_back!(1, OlderCopies, "older-copies"),
    put_back!(1, QuietCopy, "quiet-copy"),
    put_back!(1, GivenUpFolders, "given-up-folders"),
    put_back!(4, Snapshots, "snapshots"),
    put_back!(1, SnapshotsWithoutKey, "snapshots-without-key"),
    put_back!(1, LateMount, "late-mount"),
    put_back!(1, DroppedMember, "dropped-member"),
    Situation {
        name: "upgrades",
        share: 1,
        families: &["upgrades"],
        thresholds: &[],
        sites: &[],
        knobs: |knobs, rng| knobs.set(Upgrades { migrates: rng.chance(0.5) }),
        course: Around(&["rolling-restart"]),
        audits: &["nodes restarted in turn", "held upgrades that have ended", "clusters migrated"],
    },
    // The cluster serves again in time.
    Situation {
        name: "failovers",
        share: 1,
        families: &["locks"],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Trial(&OF_CONNECTIONS),
        audits: &["leaders lost at the end", "faults that the status named", "holders that outlasted an outage"],
    },
    Situation {
        name: "faulty minorities",
        share: 1,
        families: &[],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Minority,
        audits: &["service beside a faulty minority in ms"],
    },
    Situation {
        name: "slow nodes",
        share: 1,
        families: &[],
        thresholds: &[],
        sites: &[],
        knobs: |_, _| {},
        course: Lasting(|seed, _| LastingFault::draw_slow(seed)),
        audits: &["fault lasting"],
    },
];

/// Some clients are free to ask while others wait for a node that does not answer.
fn busy_registers(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.clients = 8;
    knobs.think_max = millis(pick(rng, &[150, 300]));
    // At this rate larger values would take most of the run's time.
    knobs.large_value_bytes = knobs.large_value_bytes.min(64 << 10);
}

/// Requests are refused halfway, and must give back their places and their memory.
fn tight_limits(knobs: &mut Knobs, rng: &mut Rng) {
    if rng.chance(0.3) {
        knobs.requests_max = 6;
        knobs.short_queues = true;
    }
}

fn busy_transactions(knobs: &mut Knobs, rng: &mut Rng) {
    Transactions::add_to(knobs, millis(pick(rng, &[100, 200])));
}

/// Events come from writes and deleted ranges, and from transactions or expiries.
fn busy_watches(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.set(Watches { watches: 5 });
    knobs.clients = 4;
    knobs.think_max = millis(200);
    knobs.workloads.insert(pick(rng, &[Clients::Transactions, Clients::Leases, Clients::Tide]));
    if knobs.has_transactions() {
        busy_transactions(knobs, rng);
    }
}

/// The workload splits and moves the shards of its keyspace by itself.
fn busy_keyspace(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.etcd_clients = rng.between(5, 10) as usize;
    knobs.set(Etcd { races_leases: true, ..knobs.get() });
    if !knobs.get::<Etcd>().has_stalled_crowd && rng.chance(0.4) {
        // The cache then has some of the keys.
        knobs.thresholds.insert("etcd-tail-bytes".into(), 4000);
    }
    knobs.set(Merges { reshapes: false });
}

/// In one shard a revision costs a tenth of the entries.
fn whole_keyspace(knobs: &mut Knobs, rng: &mut Rng) {
    busy_keyspace(knobs, rng);
    knobs.set(Etcd { stays_in_one_shard: true, ..knobs.get() });
    knobs.shard_capacity = Knobs::usual().shard_capacity;
}

/// Each turn takes so long that reads arrive in it, also in the turns in which a snapshot replaces their rows.
fn slow_snapshots(knobs: &mut Knobs, rng: &mut Rng) {
    busy_keyspace(knobs, rng);
    knobs.shard_capacity = Knobs::usual().shard_capacity;
    // Half of these clients only write, so the log grows while one node is away.
    (knobs.clients, knobs.mix, knobs.think_max) = (6, Mix::Divided, millis(40));
    knobs.set(Etcd {
        has_stalled_crowd: false,
        restores_keyspace: false,
        stays_in_one_shard: false,
        is_dense: true,
        ..knobs.get()
    });
    // The layer reads a replica that lags only as long as it has the changes since then.
    knobs.thresholds.remove("etcd-tail-bytes");
    (knobs.etcd_clients, knobs.large_value_bytes, knobs.chunk_bytes) = (2, 0, 1024);
    // The shard with the keys then takes longer to arrive than the one with the log.
    (knobs.keys, knobs.value_bytes_max) = (16, 1000);
    (knobs.disk_latency, knobs.links) = ((millis(1), millis(3)), Knobs::usual().links);
    (knobs.nodes, knobs.prophet_nodes, knobs.replicas, knobs.chunks_max) = (3, 3, 3, 8);
    knobs.starts.truncate(3);
    knobs.compact_bytes = super::SHORT_LOG_BYTES;
}

/// The second try of an increment has more to take back than that of a full backup, since it also reads its base.
fn retried_backups(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.set(Transactions { writes_stripes: rng.chance(0.5), ..knobs.get() });
    if rng.chance(0.75) {
        let backups: Backups = knobs.get();
        let increments = if backups.follows { 0 } else { backups.increments.max(1) };
        knobs.set(Backups { fails_backup_calls: true, increments, ..backups });
    }
}

/// Minutes cost least in three nodes with one quiet shard and rare heartbeats.
fn age(knobs: &mut Knobs, _: &mut Rng) {
    knobs.set(Ttls { ages: true, ..knobs.get() });
    knobs.nodes = 3;
    knobs.prophet_nodes = 3;
    knobs.starts.truncate(3);
    knobs.shards = 1;
    knobs.quiet_after_ticks = 2;
    knobs.tick = millis(100);
    knobs.store_heartbeat = millis(1000);
    knobs.shard_heartbeat = millis(1000);
}

/// The node that is no member of Prophet knows the shards, settings and users that the last member has missed.
fn one_node_beside_prophet(knobs: &mut Knobs, _: &mut Rng) {
    knobs.nodes = PROPHET_NODES + 1;
    knobs.prophet_nodes = PROPHET_NODES;
    knobs.starts.truncate(knobs.nodes);
    knobs.replicas = 3;
    knobs.has_users = true;
}

/// A shard can leave the nodes that will be lost.
fn two_spare_nodes(knobs: &mut Knobs, _: &mut Rng) {
    // Prophet keeps its majority too, so the recovery begins at once.
    (knobs.nodes, knobs.prophet_nodes, knobs.replicas) = (5, 5, 3);
    knobs.starts.resize(knobs.nodes, millis(0));
    // Prophet would otherwise replace the replicas of the node that is behind.
    (knobs.peer_down_time, knobs.store_down_time) = (LONG_DOWN_TIME, LONG_DOWN_TIME);
    // The ballast of the fault stays in one shard, and reaches the node that is behind in a snapshot.
    (knobs.compact_threshold, knobs.shard_capacity) = (4, Knobs::usual().shard_capacity);
}

/// The case has a cluster of its own, so the first one has next to nothing to do.
fn put_back(knobs: &mut Knobs, put_back: PutBack) {
    (knobs.nodes, knobs.prophet_nodes, knobs.shards, knobs.clients) = (3, 3, 1, 1);
    knobs.starts.truncate(3);
    knobs.set(Copies { has_drill: false, put_back });
}
