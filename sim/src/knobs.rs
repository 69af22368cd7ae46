//! The knobs: everything that a seed decides before the run, such as the size of the cluster, its intervals and its
//! limits. All is small or short, so that a simulated minute is eventful: few keys, so that clients meet on them; short
//! logs, so that snapshots happen; short heartbeats, so that repairs are seen.
//!
//! Invariants:
//! - the same seed draws the same knobs;
//! - each purpose has a generator of its own ([`seeded_rng`]), so that adding or removing a knob leaves the others as
//!   they were.

mod last_fault;
mod lasting_fault;
mod mistaken;
mod saved;
mod show;
mod workload;

use std::{collections::BTreeSet, time::Duration};

use matrixkv::{
    config::Config,
    types::{ClusterVersion, Rng},
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use last_fault::LastFault;
pub use lasting_fault::LastingFault;
pub use workload::{
    CHURN_KEYS, COMMAND_KEYS, MONOTONIC_KEYS_MAX, Mix, TIDE_KEYS, TRANSACTION_KEYS, USUAL_ANSWER, Workload,
    elements_of_set, leases,
};

use crate::span;

/// The usual number of Prophet nodes; each of them is a store too. They are the first nodes.
pub const PROPHET_NODES: usize = 3;

/// Keys of the client that asks with the tokens of users who change.
pub const TENANT_KEYS: usize = 8;

/// Keys that the administrator writes before a backup.
pub const BACKUP_KEYS: usize = 4;

/// Machines after the clients' that read everything at the end of a run; the watcher's comes after them.
pub const READERS: usize = 2;

/// Where each node serves HTTP at first.
pub const HTTP_PORT: u16 = 8080;

/// The port of the Redis protocol is so far from the HTTP port.
const REDIS: u16 = 7;

/// A down-time that no run sees the end of.
pub const LONG_DOWN_TIME: Duration = Duration::from_secs(1800);

/// An interval between the heartbeats of a store that is longer than the shortest down-times.
pub const RARE_HEARTBEAT: Duration = Duration::from_secs(3);

/// `[limits] disk-reserve` of every node, where values are small.
pub const DISK_RESERVE: u64 = 8 << 20;

/// The keys of `[limits]` for [`Knobs::short_queues`].
const SHORT_QUEUES: &str =
    "inbox-messages-max = 256\npeer-queue-messages-max = 128\nconnections-per-client-max = 64\nmemory-max = \"64MB\"\n";

/// A generator for one purpose of `seed`, independent of all others.
pub fn seeded_rng(seed: u64, purpose: &str) -> Rng {
    Rng::new(xxh3_64_with_seed(purpose.as_bytes(), seed))
}

/// The zone of `node`, where there are so many; 0 is none.
pub fn zone(node: usize, zones: usize) -> usize {
    node % zones.max(1)
}

/// How envelopes travel between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default = "usual_links")]
pub struct Links {
    /// The shortest and the longest time that an envelope usually takes.
    #[serde(with = "span::pair")]
    pub latency: (Duration, Duration),
    /// The chance that it is lost.
    pub loss: f64,
    /// The chance that it arrives twice.
    pub duplicate: f64,
    /// The chance that it is late, and overtaken by those behind it.
    pub late: f64,
    /// How much later the late ones are at most.
    #[serde(with = "span")]
    pub late_by: Duration,
}

/// How messages between nodes travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Transport {
    /// Envelopes one by one, each with a fate of its own.
    Datagrams,
    /// The link over byte streams, as on real sockets.
    Streams,
}

/// The shape of the clients' keys. All are ascending by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeyShape {
    /// A letter and a number.
    Short,
    /// Equal in the first kilobyte.
    Alike,
    /// As long as the API takes them, and equal but for the end.
    Longest,
    /// They begin with what JSON, URLs and terminals make something of, or with more than one byte a character.
    Odd,
}

/// Bytes of the longest key that the API takes.
const KEY_BYTES_MAX: usize = 4096;

/// Requests that sparse clients make in a simulated second, all together. Measured: most planted bugs are found with so
/// few as well, at less than half the time.
const SPARSE_REQUESTS: u32 = 15;

/// How [`KeyShape::Odd`] ones begin, ascending.
const ODD: [&str; 14] =
    ["\0", "\n", " ", "\"", "%2F", "&k=", "+", "../", "=", "\\u0000", "\u{e9}", "\u{20ac}", "\u{ffff}", "\u{1f980}"];

/// The knobs of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default = "usual_knobs")]
pub struct Knobs {
    /// The seed.
    pub seed: u64,
    /// Nodes; the first [`Self::prophet_nodes`] are Prophet members, all are stores.
    pub nodes: usize,
    /// Members of Prophet.
    #[serde(default = "usual_prophet_nodes")]
    pub prophet_nodes: usize,
    /// `[prophet.replication] max-replicas`.
    #[serde(default = "usual_replicas")]
    pub replicas: usize,
    /// `max-replicas` in the files of the Prophet members that join, where it differs from the founder's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joiners_replicas: Option<usize>,
    /// Zones that the nodes stand in, by turns: each store has its own as a label, and replicas are kept apart by it. 0
    /// is none.
    #[serde(default)]
    pub zones: usize,
    /// Clients.
    pub clients: usize,
    /// Shards that the key space is cut into from the start.
    pub shards: usize,
    /// `--shard-capacity`.
    pub shard_capacity: u64,
    /// `[prophet.schedule] merge-after`; 0 is never.
    #[serde(with = "span", default, skip_serializing_if = "Duration::is_zero")]
    pub merge_after: Duration,
    /// `[prophet.schedule] split-load`; 0 is never.
    #[serde(default)]
    pub split_load: u64,
    /// `[limits] watch-history-bytes`, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_bytes: Option<u64>,
    /// Keys that the clients use.
    pub keys: usize,
    /// The shape of the keys.
    pub key_shape: KeyShape,
    /// Bytes of the longest value.
    pub value_bytes_max: usize,
    /// Bytes of the values that are written now and then beside those; 0 is none.
    #[serde(default)]
    pub large_value_bytes: usize,
    /// How strongly clients prefer the first keys: 1 is not at all.
    pub skew: u32,
    /// The longest pause of a client between two requests.
    #[serde(with = "span")]
    pub think_max: Duration,
    /// `[limits] request-deadline`.
    #[serde(with = "span")]
    pub request_deadline: Duration,
    /// `[limits] requests-in-flight-max`.
    #[serde(default = "usual_requests")]
    pub requests_max: u64,
    /// Whether the queues of a node are so short that faults fill them, and it takes few connections of one address.
    #[serde(default)]
    pub short_queues: bool,
    /// `[raft] tick-interval`.
    #[serde(with = "span")]
    pub tick: Duration,
    /// `[raft] heartbeat-ticks`.
    pub heartbeat_ticks: u64,
    /// `[raft] election-timeout-ticks`.
    pub election_ticks: u64,
    /// `[raft] quiet-after-ticks`.
    pub quiet_after_ticks: u64,
    /// `[raft] batch-bytes-max`.
    pub batch_bytes_max: u64,
    /// `[raft] max-inflight-msgs`.
    pub inflight_max: u64,
    /// `[raft.raft-log] compact-threshold`.
    pub compact_threshold: u64,
    /// Whether entries go as soon as every replica has them, as by default. Otherwise the checks have longer logs to
    /// compare.
    #[serde(default)]
    pub compacts_replicated: bool,
    /// `[raft.raft-log] compact-bytes`.
    #[serde(default = "usual_log_bytes")]
    pub compact_bytes: u64,
    /// `[snapshot] snap-chunk-size`.
    pub chunk_bytes: u64,
    /// `[snapshot] max-concurrency-snap-chunks`.
    pub chunks_max: u64,
    /// `[replication] shard-heartbeat-duration`.
    #[serde(with = "span")]
    pub shard_heartbeat: Duration,
    /// `[replication] store-heartbeat-duration`.
    #[serde(with = "span")]
    pub store_heartbeat: Duration,
    /// `[replication] max-peer-down-time`.
    #[serde(with = "span")]
    pub peer_down_time: Duration,
    /// `[prophet.schedule] max-container-down-time`.
    #[serde(with = "span")]
    pub store_down_time: Duration,
    /// `[replication] shard-state-check-duration`.
    #[serde(with = "span")]
    pub membership_check: Duration,
    /// `[prophet] founding-wait`.
    #[serde(with = "span")]
    pub founding_wait: Duration,
    /// The shortest and the longest time that a disk operation takes.
    #[serde(with = "span::pair")]
    pub disk_latency: (Duration, Duration),
    /// `[limits] journal-bytes-max`: how often there is a checkpoint.
    #[serde(default = "usual_journal_bytes")]
    pub journal_bytes_max: u64,
    /// `[limits] file-slack-max`.
    pub file_slack_max: u64,
    /// `[limits] disk-stall-max`.
    #[serde(with = "span")]
    pub disk_stall_max: Duration,
    /// The workloads beside the registers.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub workloads: BTreeSet<Workload>,
    /// The time between two rounds of the workload `transactions`.
    #[serde(with = "span", default = "usual_transaction_round")]
    pub transaction_round: Duration,
    /// Which of the registers' clients read, and which write.
    #[serde(default)]
    pub mix: Mix,
    /// Whether those clients export shards too.
    #[serde(default)]
    pub exports: bool,
    /// Whether they delete ranges of keys too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deletes_ranges: bool,
    /// Clients that watch the keys of the others.
    #[serde(default)]
    pub watches: usize,
    /// Whether an administrator backs the cluster up during the faults, and restores it into a new one in the end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backs_up: bool,
    /// Whether a cluster of data format 6 is migrated under power cuts in the end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub migrates: bool,
    /// Whether those clients stop pausing for a moment at splits, snapshots and elections.
    #[serde(default)]
    pub bursts: bool,
    /// Whether one client goes on alone for twelve minutes after a run of the usual length.
    #[serde(default)]
    pub ages: bool,
    /// Whether the nodes begin with an older build. Each has the new one from its second start on, but for the third.
    #[serde(default)]
    pub old_builds: bool,
    /// Whether clients speak the Redis protocol wherever they can, and not only where they must.
    #[serde(default)]
    pub speaks_redis: bool,
    /// Whether the cluster has a user, whose token all clients send.
    #[serde(default)]
    pub has_users: bool,
    /// Whether further users are added, changed and removed, where the cluster has users. A client asks with their
    /// tokens.
    #[serde(default)]
    pub changes_users: bool,
    /// Whether an administrator asks for all routes of the API during the run. The nodes then learn where all shards
    /// are, so that they have few stale routes.
    #[serde(default)]
    pub is_inspected: bool,
    /// The faults after the last reads, up to the first that does not pass. Without any, a leader is killed or loses
    /// power.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_faults: Vec<LastFault>,
    /// A fault that comes in place of the last faults, and never ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasting_fault: Option<LastingFault>,
    /// How messages between nodes travel.
    pub transport: Transport,
    /// How envelopes travel while no fault says otherwise.
    pub links: Links,
    /// When each node is started for the first time.
    #[serde(with = "span::many")]
    pub starts: Vec<Duration>,
}

/// Where a node is.
#[derive(Clone, Debug)]
pub struct Place {
    /// The address that it binds.
    pub bind: String,
    /// How others reach it.
    pub host: String,
    /// Its HTTP port; the inner ones are the five behind it.
    pub port: u16,
    /// Its data folder.
    pub data: String,
}

impl Place {
    /// Where a simulated node is first.
    pub(crate) fn simulated(node: usize) -> Self {
        Place { bind: "0.0.0.0".into(), host: Knobs::host(node), port: HTTP_PORT, data: "/data/matrixkv".into() }
    }
}

/// The knobs that a plan's file leaves out, unless their fields have a default of their own. They do not depend on the
/// seed, so that a file keeps its meaning. Without `starts` all nodes start at once.
fn usual_knobs() -> Knobs {
    Knobs {
        seed: 1,
        nodes: 5,
        clients: 8,
        shards: 3,
        shard_capacity: 64 << 20,
        keys: 20,
        key_shape: KeyShape::Short,
        value_bytes_max: 24,
        skew: 1,
        think_max: millis(200),
        request_deadline: millis(2000),
        tick: millis(100),
        heartbeat_ticks: 2,
        election_ticks: 10,
        quiet_after_ticks: 30,
        batch_bytes_max: 256 << 10,
        inflight_max: 256,
        compact_threshold: 64,
        chunk_bytes: 4096,
        chunks_max: 8,
        shard_heartbeat: millis(600),
        store_heartbeat: millis(600),
        peer_down_time: millis(6000),
        store_down_time: millis(6000),
        membership_check: millis(2000),
        founding_wait: millis(1000),
        disk_latency: (micros(50), millis(2)),
        file_slack_max: 64 << 20,
        disk_stall_max: millis(60_000),
        transport: Transport::Datagrams,
        links: usual_links(),
        starts: Vec::new(),
        ..Knobs::draw_plain(1)
    }
}

fn usual_links() -> Links {
    Links { latency: (micros(200), millis(3)), loss: 0.0, duplicate: 0.0, late: 0.0, late_by: millis(50) }
}

fn usual_prophet_nodes() -> usize {
    PROPHET_NODES
}

fn usual_replicas() -> usize {
    3
}

fn usual_log_bytes() -> u64 {
    16 << 20
}

fn usual_journal_bytes() -> u64 {
    1 << 20
}

fn usual_requests() -> u64 {
    4096
}

fn usual_transaction_round() -> Duration {
    millis(1500)
}

fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

fn micros(n: u64) -> Duration {
    Duration::from_micros(n)
}

pub(crate) fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

impl Knobs {
    /// The knobs of `seed`.
    pub fn draw(seed: u64) -> Self {
        Self::draw_plain(seed).with_drawn_load()
    }

    /// The same with the plain load that scenarios begin from: five keys at least, which each client reads and writes.
    pub fn draw_plain(seed: u64) -> Self {
        let mut world = seeded_rng(seed, "world");
        let nodes = PROPHET_NODES + world.between(1, 2) as usize;
        let keys = world.between(5, 30) as usize;
        let mut load = seeded_rng(seed, "load");
        let mut raft = seeded_rng(seed, "raft");
        let mut prophet = seeded_rng(seed, "prophet");
        let mut disk = seeded_rng(seed, "disk");
        let mut net = seeded_rng(seed, "links");
        let mut split = seeded_rng(seed, "split");
        let mut down = seeded_rng(seed, "down-times");
        let mut chunks = seeded_rng(seed, "chunks");
        // Many clients that ask now and then: some are free to ask while others wait for a node that does not answer.
        let crowd = seeded_rng(seed, "crowd").chance(0.25);
        let clients = load.between(3, 8) as usize;
        let clients = if crowd { clients * 8 } else { clients };
        let (value_bytes_max, skew) = (pick(&mut load, &[24, 24, 200, 4000]), pick(&mut load, &[1, 2, 3]));
        let think_max = millis(pick(&mut load, &[20, 60, 200])) * if crowd { 8 } else { 1 };
        let sparse = seeded_rng(seed, "sparse").chance(0.75);
        let old_builds = seeded_rng(seed, "builds").chance(0.25);
        let has_users = !old_builds && seeded_rng(seed, "users").chance(0.45);
        Self {
            seed,
            nodes,
            prophet_nodes: if nodes == 5 && seeded_rng(seed, "members").chance(0.5) { 5 } else { PROPHET_NODES },
            replicas: pick(&mut seeded_rng(seed, "replicas"), &[3, 3, 3, 3, 3, 3, 3, 3, 1, 2, 4, 5]).min(nodes),
            joiners_replicas: None,
            zones: pick(&mut seeded_rng(seed, "zones"), &[0, 0, 0, 2, 3]),
            clients,
            shards: world.between(1, 8).min(keys as u64) as usize,
            shard_capacity: pick(&mut split, &[16, 64, 256, 1024, 8192, 64 << 20]),
            merge_after: Duration::ZERO,
            split_load: 0,
            history_bytes: None,
            keys,
            key_shape: pick(
                &mut seeded_rng(seed, "key-shape"),
                &[
                    KeyShape::Short,
                    KeyShape::Short,
                    KeyShape::Short,
                    KeyShape::Short,
                    KeyShape::Alike,
                    KeyShape::Odd,
                    KeyShape::Longest,
                ],
            ),
            value_bytes_max,
            large_value_bytes: pick(
                &mut seeded_rng(seed, "large-values"),
                &[0, 0, 0, 0, 0, 0, 0, 0, 64 << 10, 64 << 10, 300 << 10, 1_200_000],
            ),
            skew,
            think_max: if sparse { think_max.max(sparse_pause(clients)) } else { think_max },
            request_deadline: millis(pick(&mut load, &[500, 1000, 2000, 5000])),
            requests_max: pick(
                &mut seeded_rng(seed, "requests"),
                &[usual_requests(), usual_requests(), usual_requests(), 6],
            ),
            short_queues: seeded_rng(seed, "queues").chance(0.25),
            tick: millis(pick(&mut raft, &[40, 60, 100])),
            heartbeat_ticks: raft.between(1, 3),
            election_ticks: raft.between(8, 14),
            quiet_after_ticks: pick(&mut seeded_rng(seed, "quiet"), &[0, 2, 10, 30]),
            batch_bytes_max: pick(&mut raft, &[64, 1024, 256 * 1024]),
            inflight_max: pick(&mut raft, &[2, 16, 256]),
            compact_threshold: pick(&mut raft, &[4, 16, 64, 256]),
            // Where values are long, or batches large.
            compacts_replicated: seeded_rng(seed, "replicated").chance(0.6),
            compact_bytes: pick(&mut seeded_rng(seed, "log-bytes"), &[usual_log_bytes(), usual_log_bytes(), 16 << 10]),
            chunk_bytes: pick(&mut chunks, &[64, 256, 4096, 4 << 20]),
            chunks_max: pick(&mut chunks, &[1, 2, 8]),
            shard_heartbeat: millis(pick(&mut prophet, &[300, 600, 1000])),
            store_heartbeat: millis(pick(&mut prophet, &[300, 600, 1000])),
            peer_down_time: pick(&mut down, &[millis(2000), millis(6000), LONG_DOWN_TIME]),
            store_down_time: pick(&mut down, &[millis(2000), millis(6000), LONG_DOWN_TIME]),
            membership_check: millis(pick(&mut down, &[500, 2000, 6000])),
            founding_wait: millis(pick(&mut prophet, &[1000, 2000])),
            disk_latency: pick(
                &mut disk,
                &[(micros(20), micros(100)), (micros(50), millis(2)), (millis(1), millis(8))],
            ),
            // From every few commits to hardly ever.
            journal_bytes_max: pick(
                &mut seeded_rng(seed, "checkpoint"),
                &[8 << 10, 32 << 10, 128 << 10, usual_journal_bytes()],
            ),
            // From every start to none: a file is a few hundred kilobytes, and grows by doubling.
            file_slack_max: pick(&mut seeded_rng(seed, "slack"), &[1, 256 << 10, 64 << 20]),
            disk_stall_max: millis(pick(&mut seeded_rng(seed, "disk-stall-max"), &[60_000, 60_000, 2000])),
            workloads: draw_workloads(seed, !old_builds),
            transaction_round: usual_transaction_round(),
            mix: Mix::Both,
            exports: false,
            deletes_ranges: false,
            watches: 0,
            backs_up: false,
            migrates: false,
            bursts: false,
            ages: false,
            old_builds,
            // Older builds refuse most of it.
            speaks_redis: !old_builds && seeded_rng(seed, "redis").chance(0.4),
            has_users,
            changes_users: has_users,
            is_inspected: seeded_rng(seed, "inspected").chance(0.4),
            last_faults: LastFault::draw(seed),
            lasting_fault: None,
            transport: if net.chance(0.2) { Transport::Streams } else { Transport::Datagrams },
            links: draw_links(&mut net),
            starts: draw_starts(seed, nodes),
        }
    }

    /// The knobs of `seed` for real processes: what only a simulated disk bears is left out.
    pub fn draw_real(seed: u64) -> Self {
        let drawn = Knobs::draw_plain(seed);
        let mut down = seeded_rng(seed, "real down-times");
        Knobs {
            nodes: 5,
            prophet_nodes: PROPHET_NODES,
            changes_users: false,
            is_inspected: false,
            clients: 8,
            shard_capacity: drawn.shard_capacity.max(256),
            journal_bytes_max: drawn.journal_bytes_max.max(128 << 10),
            think_max: millis(60),
            peer_down_time: pick(&mut down, &[millis(6000), LONG_DOWN_TIME]),
            store_down_time: pick(&mut down, &[millis(6000), LONG_DOWN_TIME]),
            disk_stall_max: millis(60_000),
            workloads: Workload::ALL.iter().copied().collect(),
            transaction_round: millis(200),
            old_builds: false,
            last_faults: Vec::new(),
            short_queues: false,
            transport: Transport::Streams,
            starts: draw_starts(seed, 5),
            ..drawn
        }
    }

    /// The knobs of `seed` for another store than MatrixKV: those of its clients are used, and those that faults are
    /// drawn from.
    pub fn draw_foreign(seed: u64, nodes: usize) -> Self {
        let drawn = Knobs::draw_real(seed);
        Knobs {
            nodes,
            // Each node may have the only copy of a key.
            replicas: 1,
            keys: drawn.keys.min(10),
            key_shape: KeyShape::Short,
            value_bytes_max: 24,
            large_value_bytes: 0,
            request_deadline: millis(1000),
            workloads: BTreeSet::new(),
            speaks_redis: false,
            has_users: false,
            links: Links {
                latency: (Duration::ZERO, Duration::ZERO),
                loss: 0.0,
                duplicate: 0.0,
                late: 0.0,
                ..drawn.links
            },
            starts: vec![Duration::ZERO; nodes],
            ..drawn
        }
    }

    /// Whether the nodes serve the Redis protocol. An older build does not know that section of the configuration.
    pub fn has_redis(&self) -> bool {
        !self.old_builds
    }

    /// The clients' keys, ascending.
    pub fn key(&self, index: usize) -> String {
        assert!(index < self.keys, "key {index} of {}", self.keys);
        match self.key_shape {
            KeyShape::Short => format!("k{index:03}"),
            KeyShape::Alike => format!("{:k<1024}{index:03}", ""),
            KeyShape::Longest => format!("{:k<1$}{index:03}", "", KEY_BYTES_MAX - 3),
            KeyShape::Odd => format!("{}{index:03}", ODD[index * ODD.len() / self.keys]),
        }
    }

    /// The keys at which the first shard is cut.
    pub fn split_keys(&self) -> Vec<String> {
        let mut keys: Vec<_> = (1..self.shards).map(|shard| self.key(shard * self.keys / self.shards)).collect();
        keys.extend(self.has_transactions().then(|| workload::TRANSACTION_BORDER.to_owned()));
        keys.sort();
        keys
    }

    /// Whether the workload `transactions` runs.
    pub fn has_transactions(&self) -> bool {
        self.workloads.contains(&Workload::Transactions)
    }

    /// `[limits] cut-pause-max`. Half of it must be enough for two commits, as an administrator would choose it.
    fn cut_pause_max(&self) -> Duration {
        let commit = self.links.latency.1 * 2 + self.disk_latency.1 * 4;
        (commit * pick(&mut seeded_rng(self.seed, "cut-pause-max"), &[4, 8])).max(millis(50))
    }

    /// The longest pause for a cut on a node without faults. The timer of the pause may find the store in a commit, or
    /// its inbox full, and then the next tick ends the pause.
    pub(crate) fn longest_pause(&self) -> Duration {
        self.cut_pause_max() + self.disk_latency.1 * 8 + if self.short_queues { self.tick } else { Duration::ZERO }
    }

    /// Keys that are used beside the registers, at most.
    pub fn keys_beside(&self) -> usize {
        let tenant = if self.changes_users { TENANT_KEYS } else { 0 };
        let backup = if self.backs_up { BACKUP_KEYS } else { 0 };
        tenant + backup + self.workloads.iter().map(|workload| workload.keys_max(self)).sum::<usize>()
    }

    /// In how many lanes processes are counted: each client takes its own number, and after an unknown outcome the next
    /// one so many further on.
    pub fn lanes(&self) -> usize {
        self.prober() + 1
    }

    /// The number of the client that asks while a minority has failed. It follows those of the registers, the last
    /// readers, the watcher and the other workloads.
    pub fn prober(&self) -> usize {
        let beside: usize = self.workloads.iter().map(|workload| workload.clients()).sum();
        self.clients + READERS + 1 + beside
    }

    /// The build with which nodes begin if there are older ones.
    pub fn old_build(&self) -> ClusterVersion {
        if self.seed.is_multiple_of(2) { ClusterVersion::FIRST } else { ClusterVersion::CONDITIONS }
    }

    /// Whether nodes take so few requests at a time that they refuse some on an ordinary day.
    pub fn is_overloaded_on_purpose(&self) -> bool {
        self.requests_max < usual_requests()
    }

    /// `[limits] disk-reserve` of every node: some dozens of the largest values may be under way when writes are
    /// refused.
    pub fn disk_reserve(&self) -> u64 {
        DISK_RESERVE + 64 * self.large_value_bytes as u64
    }

    fn replicas_in_file(&self, node: usize) -> usize {
        let joins = (1..self.prophet_nodes).contains(&node);
        self.joiners_replicas.filter(|_| joins).unwrap_or(self.replicas)
    }

    /// Whether what clients write may outgrow a shard, or their requests split one.
    pub fn splits(&self) -> bool {
        self.shard_capacity < 1 << 20 || self.split_load > 0
    }

    /// Whether Prophet merges shards.
    pub fn merges(&self) -> bool {
        !self.merge_after.is_zero()
    }

    /// The keys of `[prophet.schedule]` for merges and splits by load. An older build does not know them.
    fn border_keys(&self) -> String {
        let (millis, load) = (self.merge_after.as_millis(), self.split_load);
        if self.old_builds { String::new() } else { format!("merge-after = \"{millis}ms\"\nsplit-load = {load}\n") }
    }

    /// Whether no run sees the end of what a replica or a store may be silent for.
    pub fn forgives_silence(&self) -> bool {
        self.peer_down_time.min(self.store_down_time) == LONG_DOWN_TIME
    }

    /// The election time-out without its random part.
    pub fn election_timeout(&self) -> Duration {
        self.tick * self.election_ticks as u32
    }

    /// The host name of a node.
    pub fn host(node: usize) -> String {
        format!("node{node}")
    }

    /// The configuration of `node`, through the very parser that reads a file, and with `--shard-capacity`. `place`
    /// says where each node is.
    pub(crate) fn config(&self, node: usize, place: &dyn Fn(usize) -> Place) -> Config {
        let text = self.config_text_at(node, place);
        let file = format!("{}.toml", Self::host(node));
        match saved::read_as_saved(&text, &file, seeded_rng(self.seed, &file)) {
            Ok(mut config) => {
                config.set_shard_capacity(self.shard_capacity);
                config
            }
            Err(error) => panic!("the simulator wrote a bad configuration: {error}\n{text}"),
        }
    }

    /// The first configuration of `node` as text.
    pub(crate) fn config_text(&self, node: usize) -> String {
        self.config_text_at(node, &Place::simulated)
    }

    /// The configuration of `node` as text, where `place` says where each node is.
    pub(crate) fn config_text_at(&self, node: usize, place: &dyn Fn(usize) -> Place) -> String {
        let Place { bind, host, port, data } = place(node);
        let ms = |duration: Duration| format!("\"{}ms\"", duration.as_millis());
        let members = self.prophet_nodes;
        let membership = if node < members { member_keys(&bind, port) } else { external_keys(members, place) };
        let etcd = if node < members { etcd_section(node, members, place) } else { String::new() };
        format!(
            "addr-raft = \"{bind}:{raft}\"\naddr-advertise-raft = \"{host}:{raft}\"\n\
             addr-client = \"{bind}:{client}\"\naddr-advertise-client = \"{host}:{client}\"\n\
             dir-data = {data:?}\nlabels = {labels}\n\
             {redis}[raft]\ntick-interval = {tick}\nheartbeat-ticks = {heartbeat}\nelection-timeout-ticks = {election}\n\
             quiet-after-ticks = {quiet}\nbatch-bytes-max = {batch}\nmax-inflight-msgs = {inflight}\n\
             [raft.raft-log]\ncompact-threshold = {compact}\nkeep-replicated = {replicated}\n\
             compact-bytes = \"{log_bytes}B\"\n\
             [snapshot]\nsnap-chunk-size = \"{chunk}B\"\nmax-concurrency-snap-chunks = {chunks}\n\
             [replication]\nmax-peer-down-time = {peer_down}\nshard-state-check-duration = {check}\n\
             shard-heartbeat-duration = {shard_heartbeat}\nstore-heartbeat-duration = {store_heartbeat}\n\
             [prophet]\nname = \"node{node}\"\nfounding-wait = {founding}\n{membership}{etcd}\
             [prophet.schedule]\nmax-container-down-time = {store_down}\n{borders}\
             [prophet.replication]\nmax-replicas = {replicas}\nlocation-labels = {names}\ninitial-split-keys = {splits}\n\
             [limits]\nrequest-deadline = {deadline}\nfile-slack-max = {slack}\ndisk-stall-max = {stall}\n\
             journal-bytes-max = {journal}\ncut-pause-max = {pause}\n\
             disk-reserve = {reserve}\nrequests-in-flight-max = {requests}\n{queues}{history}",
            borders = self.border_keys(),
            history = self.history_bytes.map_or(String::new(), |bytes| format!("watch-history-bytes = {bytes}\n")),
            queues = if self.short_queues { SHORT_QUEUES } else { "" },
            labels =
                if self.zones > 0 { format!("[[\"zone\", \"z{}\"]]", zone(node, self.zones)) } else { "[]".into() },
            names = if self.zones > 0 { "[\"zone\"]" } else { "[]" },
            requests = self.requests_max,
            reserve = self.disk_reserve(),
            raft = port + 1,
            client = port + 2,
            redis =
                if self.has_redis() { format!("[redis]\naddr = \"{bind}:{}\"\n", port + REDIS) } else { String::new() },
            tick = ms(self.tick),
            heartbeat = self.heartbeat_ticks,
            election = self.election_ticks,
            quiet = self.quiet_after_ticks,
            batch = self.batch_bytes_max,
            inflight = self.inflight_max,
            compact = self.compact_threshold,
            replicated = if self.compacts_replicated { 1 } else { 1 << 20 },
            log_bytes = self.compact_bytes,
            chunk = self.chunk_bytes,
            chunks = self.chunks_max,
            shard_heartbeat = ms(self.shard_heartbeat),
            store_heartbeat = ms(self.store_heartbeat),
            founding = ms(self.founding_wait),
            peer_down = ms(self.peer_down_time),
            store_down = ms(self.store_down_time),
            check = ms(self.membership_check),
            replicas = self.replicas_in_file(node),
            // JSON's escapes are valid in TOML.
            splits = serde_json::json!(self.split_keys()),
            deadline = ms(self.request_deadline),
            pause = ms(self.cut_pause_max()),
            journal = self.journal_bytes_max,
            slack = self.file_slack_max,
            stall = ms(self.disk_stall_max),
        )
    }
}

/// Where the node serves the Redis protocol whose HTTP address this is.
pub fn redis_address(http: &str) -> String {
    let (host, port) = http.rsplit_once(':').expect("an address has a port");
    format!("{host}:{}", port.parse::<u16>().expect("a port is a number") + REDIS)
}

fn member_keys(bind: &str, port: u16) -> String {
    format!("prophet-node = true\nrpc-addr = \"{bind}:{}\"\n", port + 3)
}

fn external_keys(members: usize, place: &dyn Fn(usize) -> Place) -> String {
    let url = |Place { host, port, .. }: Place| format!("http://{host}:{}", port + 4);
    let urls: Vec<_> = (0..members).map(|member| url(place(member))).collect();
    format!("external-etcd = {urls:?}\n")
}

fn etcd_section(node: usize, members: usize, place: &dyn Fn(usize) -> Place) -> String {
    let Place { bind, host, port, .. } = place(node);
    let others = (0..members).filter(|member| *member != node && node != 0).map(place);
    let join: Vec<_> = others.map(|Place { host, port, .. }| format!("http://{host}:{}", port + 5)).collect();
    format!(
        "rpc-advertise-addr = \"{host}:{rpc}\"\n[prophet.embed-etcd]\njoin = \"{join}\"\n\
         client-urls = \"http://{bind}:{urls}\"\nadvertise-client-urls = \"http://{host}:{urls}\"\n\
         peer-urls = \"http://{bind}:{peers}\"\nadvertise-peer-urls = \"http://{host}:{peers}\"\n",
        join = join.join(","),
        rpc = port + 3,
        urls = port + 4,
        peers = port + 5,
    )
}

/// The longest pause of each of so many clients that are sparse together.
fn sparse_pause(clients: usize) -> Duration {
    (Duration::from_secs(1) * clients as u32 / SPARSE_REQUESTS).saturating_sub(USUAL_ANSWER) * 2
}

/// Links are quick or slow, and now and then somewhat unreliable without any fault.
fn draw_links(rng: &mut Rng) -> Links {
    let latency = pick(rng, &[(micros(50), micros(300)), (micros(200), millis(3)), (millis(1), millis(15))]);
    let flaky = rng.chance(0.3);
    let rate = |flaky: bool, rate: f64| if flaky { rate } else { 0.0 };
    Links {
        latency,
        loss: rate(flaky, 0.005),
        duplicate: rate(flaky, 0.01),
        late: rate(flaky, 0.01),
        late_by: millis(50),
    }
}

/// The counter wherever the nodes know it. About every second seed has one more workload, and now and then all.
fn draw_workloads(seed: u64, has_redis: bool) -> BTreeSet<Workload> {
    let mut rng = seeded_rng(seed, "workloads");
    let mut workloads = match rng.below(16) {
        0..8 => BTreeSet::new(),
        15 => BTreeSet::from([Workload::Set, Workload::Monotonic, Workload::Churn]),
        _ => BTreeSet::from([pick(&mut rng, &[Workload::Set, Workload::Monotonic, Workload::Churn])]),
    };
    if has_redis {
        workloads.insert(Workload::Counter);
    } else {
        workloads.remove(&Workload::Counter);
    }
    workloads
}

/// All at once, or any order over some seconds.
fn draw_starts(seed: u64, nodes: usize) -> Vec<Duration> {
    let mut rng = seeded_rng(seed, "starts");
    let spread = millis(pick(&mut rng, &[0, 200, 4000]));
    let mut starts: Vec<_> = (0..nodes).map(|_| rng.duration(Duration::ZERO, spread)).collect();
    // A store that joins a cluster which is at work.
    if rng.chance(0.25) {
        starts[nodes - 1] = rng.duration(millis(6000), millis(14_000));
    }
    starts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_of_many_seeds_has_a_valid_configuration() {
        for seed in 0..200 {
            let knobs = Knobs::draw(seed);
            assert_eq!(knobs.split_keys().len(), knobs.shards - 1 + usize::from(knobs.has_transactions()));
            for node in 0..knobs.nodes {
                let config = knobs.config(node, &Place::simulated);
                assert_eq!(config.prophet.prophet_node, node < knobs.prophet_nodes);
                assert_eq!(config.join_addresses().is_empty(), node == 0 || node >= knobs.prophet_nodes);
            }
        }
    }

    #[test]
    fn keys_of_every_shape_ascend() {
        for key_shape in [KeyShape::Short, KeyShape::Alike, KeyShape::Odd, KeyShape::Longest] {
            let knobs = Knobs { key_shape, keys: 30, ..Knobs::draw(1) };
            let keys: Vec<_> = (0..30).map(|index| knobs.key(index)).collect();
            assert!(keys.is_sorted_by(|before, after| before < after), "{keys:?}");
        }
    }

    #[test]
    fn half_of_the_seeds_have_the_counter_alone_and_few_have_everything() {
        let seeds = |count: usize| (0..1000).filter(|seed| draw_workloads(*seed, true).len() == count).count();
        assert!((400..600).contains(&seeds(1)) && (30..100).contains(&seeds(4)));
    }

    #[test]
    fn the_same_seed_draws_the_same_and_another_seed_differs() {
        assert_eq!(format!("{:?}", Knobs::draw(7)), format!("{:?}", Knobs::draw(7)));
        assert_ne!(format!("{:?}", Knobs::draw(7)), format!("{:?}", Knobs::draw(8)));
    }
}
