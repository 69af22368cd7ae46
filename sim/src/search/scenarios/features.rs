//! The features that a run can have: its workloads, and the loads and limits that take the server down rare paths.

use std::time::Duration;

use matrixkv::{probe::Subsystem, types::Rng};

use crate::{
    knobs::{Clients, KeyShape, Knobs, millis, pick, seeded_rng, thresholds},
    workload::{
        Administration, Backups, Commands, Etcd, Keys, Locks, Merges, Rights, Tools, Transactions, Ttls, Watches,
        backups::LastingProblem, ttls::Outage,
    },
};

/// The chance of each threshold that a feature names to be tiny.
pub(super) const TINY_THRESHOLD_CHANCE: f64 = 0.4;

/// In smaller shards each row of etcd's log would get a shard of its own, and restores would take long.
const SHARD_BYTES_MIN: u64 = 1024;

/// Something that a run has or lacks, independently of all other features.
pub struct Feature {
    /// Its name in reports.
    pub name: &'static str,
    /// One of so many consecutive seeds draws it.
    one_in: u64,
    /// Sets its knobs.
    pub(super) enable: fn(&mut Knobs, &mut Rng),
    /// The prefixes of the names of its thresholds.
    pub thresholds: &'static [&'static str],
    /// The kinds of faults that are most likely to break it.
    pub faults: &'static [&'static str],
    /// The subsystems whose probes and fault injection sites it reaches.
    pub subsystems: &'static [Subsystem],
    /// The counters that show that its clients got work done, and that its checks reached a verdict. A run has judged
    /// the feature if the first one is not zero.
    pub audits: &'static [&'static str],
}

impl Feature {
    /// Whether `seed` draws this feature. Each block of seeds has it exactly once, at a random place, so that even a
    /// short search has every feature several times.
    pub(super) fn is_drawn(&self, seed: u64) -> bool {
        seeded_rng(seed / self.one_in, &format!("place of {}", self.name)).below(self.one_in) == seed % self.one_in
    }
}

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $feature:expr;)*) => {
        $($(#[$doc])* pub(super) const $name: Feature = $feature;)*

        /// All features, in the order in which they set their knobs.
        pub const ALL: &[&Feature] = &[$(&$name),*];
    };
}

features! {
    /// Many clients on few keys, with bursts of requests during splits, snapshots and elections.
    CONTENTION = Feature {
        name: "contention",
        one_in: 3,
        enable: contention,
        thresholds: &["admitted"],
        faults: &["cut-leader", "old-messages", "held-messages", "at-vote", "at-transfer", "cut-link", "duplicate"],
        subsystems: &[Subsystem::Raft, Subsystem::Routing, Subsystem::Commits, Subsystem::Relay],
        audits: &["counter done"],
    };
    /// Logs so short that a node which was away needs a snapshot.
    SNAPSHOTS = Feature {
        name: "raft snapshots",
        one_in: 3,
        enable: short_logs,
        thresholds: &["chunks", "slice"],
        faults: &["at-chunk", "at-moment", "isolate", "kill", "add-replica", "remove-replica", "split-at"],
        subsystems: &[Subsystem::Snapshots, Subsystem::Membership],
        audits: &["snapshots installed", "writes repeated after a change of shards"],
    };
    /// An administrator keeps splitting, merging and moving the busy shards.
    RESHAPING = Feature {
        name: "reshaping",
        one_in: 2,
        enable: |knobs, _| knobs.set(Merges { reshapes: true }),
        thresholds: &["split", "merge"],
        faults: &["at-moment", "merge-and-split", "transfer-leader", "rush"],
        subsystems: &[Subsystem::SplitsAndMerges, Subsystem::Membership],
        audits: &["shards reshaped"],
    };
    /// Keys come and go, so that Prophet splits and merges shards by itself.
    MERGES = Feature {
        name: "merges",
        one_in: 4,
        enable: automatic_merges,
        thresholds: &["merge", "split"],
        faults: &["merge-at", "merge-and-split", "split-at", "at-moment", "rush"],
        subsystems: &[Subsystem::SplitsAndMerges, Subsystem::RangeDeletions],
        audits: &["tide done", "runs whose borders came to rest"],
    };
    /// Deleted ranges are swept so slowly that requests and changes of shards meet them.
    RANGE_DELETIONS = Feature {
        name: "range deletions",
        one_in: 3,
        enable: slow_sweeps,
        thresholds: &["range", "fence", "unswept", "scan"],
        faults: &["split-at", "merge-at", "add-replica", "slow-disk", "rush", "reset"],
        subsystems: &[Subsystem::RangeDeletions],
        audits: &["range deletions done"],
    };
    /// Long keys and values, and a small WAL that is flushed often.
    LONG_VALUES = Feature {
        name: "long values",
        one_in: 3,
        enable: long_values,
        thresholds: &["runs-at-start", "flush", "run-piece", "pinned"],
        faults: &["checkpoint-crash", "armed-crash", "power-loss", "disk-full", "full-start", "disk-stall", "disk-error"],
        subsystems: &[Subsystem::Engine, Subsystem::DiskSpace],
        audits: &["long values written", "promises compared with a disk", "restarts rehearsed"],
    };
    /// Every command on keys, over each protocol.
    COMMANDS = Feature {
        name: "commands",
        one_in: 2,
        enable: commands,
        thresholds: &["redis", "pipeline", "remembered"],
        faults: &["reset", "delay", "split-at", "rude-clients", "overload"],
        subsystems: &[Subsystem::Protocols, Subsystem::Writes, Subsystem::Overload],
        audits: &["commands done", "lists of all keys"],
    };
    /// Keys with a TTL.
    TTLS = Feature {
        name: "TTLs",
        one_in: 3,
        enable: ttls,
        thresholds: &["expir", "known-expiries", "shard-time"],
        faults: &["transfer-leader", "split-at", "merge-at", "clock-jump", "clock-freeze", "wall-clock-step"],
        subsystems: &[Subsystem::Ttls, Subsystem::Writes],
        audits: &["leases done", "outages with checked TTLs and retries"],
    };
    /// Writes that the product repeats by itself.
    RETRIES = Feature {
        name: "retries",
        one_in: 3,
        enable: retries,
        thresholds: &["duplicate", "replay", "remembered", "commit-blocks"],
        faults: &["transfer-leader", "reset", "cut-link", "old-messages", "restart", "clock-jump"],
        subsystems: &[Subsystem::Client, Subsystem::Retries, Subsystem::Writes, Subsystem::Transactions],
        audits: &["writes that may be retried"],
    };
    /// Transactions across shards.
    TRANSACTIONS = Feature {
        name: "transactions",
        one_in: 3,
        enable: transactions,
        thresholds: &["optimistic", "overdue", "transaction", "cached-cuts", "command-row", "commit-blocks"],
        faults: &["at-moment", "reset", "bad-link", "merge-at"],
        subsystems: &[Subsystem::Transactions, Subsystem::ConsistentSnapshots],
        audits: &["transactions done", "transactions scans"],
    };
    /// Keys in several shards that are always written together, and read by transactions and scans.
    STRIPES = Feature {
        name: "atomic reads",
        one_in: 3,
        enable: |knobs, _| knobs.set(Transactions { writes_stripes: true, ..knobs.get() }),
        thresholds: &["optimistic", "overdue", "cached-cuts", "scan-page", "remembered", "head"],
        faults: &["reset", "transfer-leader"],
        subsystems: &[Subsystem::Transactions, Subsystem::ConsistentSnapshots, Subsystem::Reads],
        audits: &["stripes read by transactions", "stripes scanned"],
    };
    /// Redis pipelines across shards.
    PIPELINES = Feature {
        name: "pipelines",
        one_in: 3,
        enable: |knobs, _| knobs.set(Commands { writes_pipelines: true, ..knobs.get() }),
        thresholds: &["pipeline"],
        faults: &["delay", "bad-link"],
        subsystems: &[Subsystem::Protocols],
        audits: &["commands in ordered pipelines"],
    };
    /// Watchers of the other clients' keys.
    WATCHES = Feature {
        name: "watches",
        one_in: 2,
        enable: watches,
        thresholds: &["watch", "short-", "token", "poll"],
        faults: &["split-at", "merge-at", "add-replica", "remove-replica", "transfer-leader", "restart", "bad-link"],
        subsystems: &[Subsystem::Watches],
        audits: &["watches that caught up", "watches resumed"],
    };
    /// The locks and elections of the Rust client.
    LOCKS = Feature {
        name: "locks",
        one_in: 4,
        enable: |knobs, _| knobs.set(Locks { takes_locks: true }),
        thresholds: &[],
        faults: &["isolate", "reset", "add-replica"],
        subsystems: &[Subsystem::Client, Subsystem::Retries, Subsystem::Ttls],
        audits: &["locks granted", "results replayed", "waiters that got a released lock"],
    };
    /// A Rust client that gathers calls into batches.
    BATCHES = Feature {
        name: "batches",
        one_in: 3,
        enable: |knobs, _| knobs.set(Commands { gathers_calls: true, ..knobs.get() }),
        thresholds: &["client"],
        faults: &["isolate", "reset"],
        subsystems: &[Subsystem::Client, Subsystem::Retries],
        audits: &["calls of a gathering client"],
    };
    /// The loader of `ctl load` and of restores.
    LOADS = Feature {
        name: "loads",
        one_in: 4,
        enable: loads,
        thresholds: &[],
        faults: &["split-at", "merge-at", "reset"],
        subsystems: &[Subsystem::Retries, Subsystem::Client],
        audits: &["keys that a tool has loaded"],
    };
    /// Users that are added, changed and removed.
    USERS = Feature {
        name: "users",
        one_in: 3,
        enable: users,
        thresholds: &[],
        faults: &["restart", "power-loss", "isolate", "duplicate", "stranger"],
        subsystems: &[Subsystem::Users],
        audits: &["users changed"],
    };
    /// An administrator who reads every route, and gives commands.
    INSPECTION = Feature {
        name: "administration",
        one_in: 4,
        enable: |knobs, _| knobs.set(Administration { is_inspected: true }),
        thresholds: &[],
        faults: &["configure", "drain", "slow-disk", "cut-link", "bad-frames"],
        subsystems: &[Subsystem::Prophet, Subsystem::Relay],
        audits: &["verifications that found all data sound", "commands whose effect was seen"],
    };
    /// A full, incremental or continuous backup, which is restored into a second cluster.
    BACKUPS = Feature {
        name: "backups",
        one_in: 3,
        enable: backups,
        thresholds: &["scan", "store-page", "cached-cuts", "cut-lock", "changed-keys", "backup-history", "point-"],
        faults: &["split-at", "merge-at", "merge-and-split", "add-replica", "configure"],
        subsystems: &[Subsystem::Backups, Subsystem::ConsistentSnapshots],
        audits: &["backups restored"],
    };
    /// Clients of etcd's API. This comes last, since it depends on which other workloads cover all keys.
    ETCD = Feature {
        name: "etcd",
        one_in: 3,
        enable: etcd,
        thresholds: &[],
        faults: &["isolate", "restart", "reset"],
        subsystems: &[Subsystem::Etcd],
        audits: &["etcd revisions", "etcd keep-alives", "etcd compactions"],
    };
}

fn contention(knobs: &mut Knobs, rng: &mut Rng) {
    // Some clients are then free to send requests while others wait for a node that does not respond.
    knobs.clients = knobs.clients.max(8);
    knobs.think_max = millis(pick(rng, &[20, 40])) * knobs.clients as u32;
    if rng.chance(0.4) {
        knobs.keys = rng.between(1, 2) as usize;
        knobs.shards = knobs.shards.min(knobs.keys);
    }
    knobs.set(Keys { bursts: true, ..knobs.get() });
    knobs.workloads.extend([Clients::Counter, pick(rng, &[Clients::Set, Clients::Monotonic, Clients::Churn])]);
}

fn short_logs(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.compact_threshold = 4;
    // A leader keeps more entries for a follower that is catching up, as long as they have few bytes.
    knobs.compact_bytes = pick(rng, &[256, 256, 16 << 10]);
    knobs.chunk_bytes = pick(rng, &[256, 4096]);
    knobs.set(Keys { repeats_writes: true, ..knobs.get() });
}

fn automatic_merges(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.workloads.insert(Clients::Tide);
    knobs.merge_after = Duration::from_secs(pick(rng, &[1, 1, 2]));
    knobs.shard_capacity = pick(rng, &[SHARD_BYTES_MIN, 8192, 8192, 64 << 20]);
    knobs.split_load = if knobs.shard_capacity > 8192 { 4 * u64::from(knobs.load_factor) } else { 0 };
}

fn slow_sweeps(knobs: &mut Knobs, _: &mut Rng) {
    knobs.thresholds.extend([("first-sweep-rows".into(), 0), ("sweep-rows".into(), 1)]);
    knobs.set(Keys { deletes_ranges: true, overlaps_deletions: true, cold_every: 0, ..knobs.get() });
}

fn long_values(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.journal_bytes_max = pick(rng, &[16 << 10, 32 << 10]);
    knobs.value_bytes_max = 4000;
    knobs.chunk_bytes = knobs.chunk_bytes.max(4096);
    knobs.key_shape = pick(rng, &[KeyShape::Short, KeyShape::Short, KeyShape::Alike, KeyShape::Longest]);
    knobs.large_value_bytes = pick(rng, &[0, 0, 64 << 10]);
    knobs.shard_capacity = knobs.shard_capacity.max(8192);
}

fn commands(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.workloads.insert(Clients::Commands);
    knobs.orders_by_shard = !knobs.old_builds && rng.chance(0.25);
}

fn ttls(knobs: &mut Knobs, rng: &mut Rng) {
    use Outage::{FreezeAll, MergeInElection, StopAll, StopMajority};
    knobs.workloads.insert(Clients::Leases);
    knobs.set(Ttls { outage: pick(rng, &[StopAll, StopMajority, FreezeAll, MergeInElection]), ..knobs.get() });
}

fn retries(knobs: &mut Knobs, _: &mut Rng) {
    knobs.set(Commands { retries_writes: true, ..knobs.get() });
    knobs.set(Keys { repeats_writes: true, ..knobs.get() });
}

fn transactions(knobs: &mut Knobs, rng: &mut Rng) {
    Transactions::add_to(knobs, millis(pick(rng, &[1000, 1500])) / knobs.load_factor);
    let writes_pairs = rng.chance(0.4);
    knobs.set(Transactions { writes_pairs, reads_script_time: !knobs.old_builds, ..knobs.get() });
    if writes_pairs {
        // A coordinator whose transaction was aborted starts again only before its deadline.
        knobs.request_deadline = millis(5000);
    }
}

fn watches(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.set(Watches { watches: 3 });
    knobs.history_bytes = pick(rng, &[None, None, Some(1 << 10), Some(8 << 10)]);
}

fn loads(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.set(Tools { loads: true });
    // The node is paused after its first response, so a load needs more requests than it has in flight.
    knobs.thresholds.insert("load-group-keys".into(), rng.between(1, 2));
}

fn users(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.has_users = true;
    knobs.set(Rights { changes_users: true, joins_around_first_user: rng.chance(0.3) });
}

fn backups(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.large_value_bytes = 0;
    knobs.shard_capacity = knobs.shard_capacity.max(SHARD_BYTES_MIN);
    let follows = rng.chance(0.5);
    let increments = if follows { 0 } else { pick(rng, &[0, 1, 2, 2]) };
    let lasting_backup_problem =
        if follows && rng.chance(0.3) { LastingProblem::draw(rng) } else { LastingProblem::Nothing };
    let fails_backup_calls = rng.chance(0.5);
    knobs.set(Backups { backs_up: true, increments, follows, lasting_backup_problem, fails_backup_calls });
}

fn etcd(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.etcd_clients = rng.between(2, 5) as usize;
    knobs.etcd_retention = millis(pick(rng, &[0, 2000, 6000, 3_600_000]));
    knobs.shard_capacity = knobs.shard_capacity.max(32 << 10);
    knobs.chunk_bytes = knobs.chunk_bytes.max(1024);
    knobs.journal_bytes_max = knobs.journal_bytes_max.max(32 << 10);
    thresholds::draw_small_for_etcd(&mut knobs.thresholds, rng);
    let races_reservation = !Etcd::covers_all_keys(knobs) && rng.chance(0.7);
    // A backup that meets a restore in place copies no usable keyspace, and its own restore rightly says so.
    let may_restore = !races_reservation && !knobs.old_builds && !knobs.get::<Backups>().backs_up;
    knobs.set(Etcd {
        races_reservation,
        races_leases: rng.chance(0.6),
        // In one shard a revision takes a tenth of the log entries.
        stays_in_one_shard: rng.chance(0.5),
        is_dense: rng.chance(0.3),
        restores_keyspace: may_restore && rng.chance(0.3),
        restores_prefixes: false,
        has_stalled_crowd: false,
    });
    let drawn = knobs.get::<Etcd>();
    knobs.set(Etcd { restores_prefixes: may_restore && !drawn.restores_keyspace, ..drawn });
}
