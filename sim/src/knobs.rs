//! The knobs: everything that a seed decides before the run, such as the size of the cluster, its intervals and its
//! limits. The values are small so that a lot happens in a simulated minute: few keys make clients contend, short logs
//! force snapshots, and frequent heartbeats let repairs finish.
//!
//! The knobs of a single workload are declared in its directory, and stored here as keys of [`Knobs::of_workloads`].
//!
//! Invariants:
//! - the same seed draws the same knobs;
//! - each purpose has its own generator ([`seeded_rng`]), so that adding or removing a knob does not change the others.

mod clients;
mod config;
mod draw;
mod last_fault;
mod lasting_fault;
mod mistaken;
mod saved;
mod show;
pub(crate) mod thresholds;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use clients::{Clients, Mix, USUAL_LATENCY};
pub use last_fault::LastFault;
pub use lasting_fault::{Keeper, LastingFault};
use matrixkv::types::{ClusterVersion, Rng};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use toml::Table;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::span;

/// The usual number of Prophet's members. They are the first nodes, and each also has a store.
pub const PROPHET_NODES: usize = 3;

/// The number of machines that read all keys at the end of a run. They are numbered after the clients, and before the
/// watcher.
pub const READERS: usize = 2;

/// The initial HTTP port of each node.
pub const HTTP_PORT: u16 = 8080;

/// The offset of the Redis port from the HTTP port.
const REDIS: u16 = 7;

/// The offset of the etcd API's port from the HTTP port.
const ETCD: u16 = 8;

/// The offset of the monitoring port from the HTTP port. It lies beyond the ports to which a fault can move a node.
const MONITOR: u16 = 1000;

/// A down-time limit so long that it never expires in a run.
pub const LONG_DOWN_TIME: Duration = Duration::from_secs(1800);

/// A store heartbeat interval that is longer than the shortest down-time limits.
pub const RARE_HEARTBEAT: Duration = Duration::from_secs(3);

/// `[limits] disk-reserve` of every node in runs without large values.
pub const DISK_RESERVE: u64 = 8 << 20;

/// The duration of a busy turn on a real server's core.
const TURN_MAX: Duration = Duration::from_micros(200);

/// The defaults of the knobs `compact-bytes`, `journal-bytes-max` and `requests-max`.
const LOG_BYTES: u64 = 16 << 20;
const WAL_BYTES: u64 = 1 << 20;
const REQUESTS_MAX: u64 = 4096;

/// The smallest WAL size with which transactions meet their deadline.
const TRIAL_WAL_BYTES: u64 = 128 << 10;

/// Returns a random generator for one `purpose` of `seed`, independent of those for other purposes.
pub fn seeded_rng(seed: u64, purpose: &str) -> Rng {
    Rng::new(xxh3_64_with_seed(purpose.as_bytes(), seed))
}

/// Returns the zone of `node` in a cluster with `zones` zones. With 0 zones, all nodes are in the same one.
pub fn zone(node: usize, zones: usize) -> usize {
    node % zones.max(1)
}

/// The latency and reliability of the links between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default = "usual_links")]
pub struct Links {
    /// The shortest and the longest usual latency of a message.
    #[serde(with = "span::pair")]
    pub latency: (Duration, Duration),
    /// The probability that a message is lost.
    pub loss: f64,
    /// The probability that a message arrives twice.
    pub duplicate: f64,
    /// The probability that a message is delayed, so that later ones overtake it.
    pub late: f64,
    /// The longest delay of such a late message.
    #[serde(with = "span")]
    pub late_by: Duration,
}

/// The level at which the faults of a link act. Nodes run the server's network code on byte streams either way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Transport {
    /// Each envelope may be lost, late or doubled by itself, and a cut loses it.
    Datagrams,
    /// Lost or late bytes hold their stream up, and a cut does so until it is mended, as with TCP.
    Streams,
}

/// The shape of the clients' keys. In every shape, the keys sort in the order of their indexes.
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

/// The length in bytes of the longest key that the API accepts.
const KEY_BYTES_MAX: usize = 4096;

/// The total requests per simulated second of sparse clients. In measurements, this low rate still finds most planted
/// bugs, in less than half the time.
const SPARSE_REQUESTS: u32 = 15;

/// The prefixes of [`KeyShape::Odd`] keys, in ascending order.
const ODD: [&str; 14] =
    ["\0", "\n", " ", "\"", "%2F", "&k=", "+", "../", "=", "\\u0000", "\u{e9}", "\u{20ac}", "\u{ffff}", "\u{1f980}"];

/// The knobs of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default = "Knobs::usual")]
pub struct Knobs {
    /// The seed of all random choices in the run.
    pub seed: u64,
    /// The number of nodes. Each has a store, and the first `prophet-nodes` are also members of Prophet.
    pub nodes: usize,
    /// The number of members of Prophet.
    pub prophet_nodes: usize,
    /// The number of replicas of each shard (`[prophet.replication] max-replicas`).
    pub replicas: usize,
    /// `max-replicas` in the files of the Prophet members that join, where it differs from the founder's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub joiners_replicas: Option<usize>,
    /// The number of zones. Nodes are assigned to them round-robin, and a shard's replicas are spread over them. With 0
    /// there are no zones.
    pub zones: usize,
    /// The latency that is added to each message between two zones.
    #[serde(with = "span", skip_serializing_if = "Duration::is_zero")]
    pub zone_distance: Duration,
    /// How many times slower a node's CPU is than a server's core. With 0, computing takes no simulated time.
    pub cpu_slowdown: u32,
    /// Whether a node's other tasks may run between the disk operations of one commit or read.
    pub interleaves: bool,
    /// The number of clients that read and write single keys, the registers of the linearizability check.
    pub clients: usize,
    /// The number of shards at the start.
    pub shards: usize,
    /// The size in bytes above which a shard is split (`--shard-capacity`).
    pub shard_capacity: u64,
    /// The time after which a small, unchanged shard is merged (`[prophet.schedule] merge-after`); 0 is never.
    #[serde(with = "span", skip_serializing_if = "Duration::is_zero")]
    pub merge_after: Duration,
    /// The requests per second above which a shard is split (`[prophet.schedule] split-load`); 0 is never.
    pub split_load: u64,
    /// The memory for recent changes, from which watches resume (`[limits] watch-history-bytes`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_bytes: Option<u64>,
    /// The number of keys that the clients use.
    pub keys: usize,
    /// The shape of the keys.
    pub key_shape: KeyShape,
    /// Bytes of the longest value.
    pub value_bytes_max: usize,
    /// The size of the large values that clients write now and then. With 0 they write none.
    pub large_value_bytes: usize,
    /// How strongly clients prefer the first keys: 1 is not at all.
    pub skew: u32,
    /// The longest pause of a client between two requests.
    #[serde(with = "span")]
    pub think_max: Duration,
    /// How many times as often as usual the clients of the other workloads ask, such as those of commands, TTLs, locks
    /// and users.
    pub load_factor: u32,
    /// The time after which a node answers a request with 503 or 504 (`[limits] request-deadline`).
    #[serde(with = "span")]
    pub request_deadline: Duration,
    /// The number of requests that a node handles at once (`[limits] requests-in-flight-max`).
    pub requests_max: u64,
    /// Whether a node has queues so short that faults fill them, and a low limit of connections per client address.
    pub short_queues: bool,
    /// The unit of Raft's timeouts (`[raft] tick-interval`).
    #[serde(with = "span")]
    pub tick: Duration,
    /// The ticks between a leader's heartbeats (`[raft] heartbeat-ticks`).
    pub heartbeat_ticks: u64,
    /// The ticks without a leader until an election (`[raft] election-timeout-ticks`).
    pub election_ticks: u64,
    /// The ticks without traffic after which a shard stops its heartbeats (`[raft] quiet-after-ticks`).
    pub quiet_after_ticks: u64,
    /// The size limit of one batched proposal (`[raft] batch-bytes-max`).
    pub batch_bytes_max: u64,
    /// The limit of unacknowledged append messages to one follower (`[raft] max-inflight-msgs`).
    pub inflight_max: u64,
    /// The number of entries above which a Raft log is compacted (`[raft.raft-log] compact-threshold`).
    pub compact_threshold: u64,
    /// Whether log entries are deleted as soon as every replica has them, as in a real cluster. Otherwise the checks
    /// have longer logs to compare.
    pub compacts_replicated: bool,
    /// The size above which a Raft log is compacted (`[raft.raft-log] compact-bytes`).
    pub compact_bytes: u64,
    /// The size of one chunk of a snapshot (`[snapshot] snap-chunk-size`).
    pub chunk_bytes: u64,
    /// The number of snapshot chunks that a store sends at once (`[snapshot] max-concurrency-snap-chunks`).
    pub chunks_max: u64,
    /// How often a leader reports its shard to Prophet (`[replication] shard-heartbeat-duration`).
    #[serde(with = "span")]
    pub shard_heartbeat: Duration,
    /// How often a store reports to Prophet (`[replication] store-heartbeat-duration`).
    #[serde(with = "span")]
    pub store_heartbeat: Duration,
    /// The time after which an unreachable replica is replaced (`[replication] max-peer-down-time`).
    #[serde(with = "span")]
    pub peer_down_time: Duration,
    /// The time after which a silent store counts as down (`[prophet.schedule] max-container-down-time`).
    #[serde(with = "span")]
    pub store_down_time: Duration,
    /// How often a replica asks whether it is still a member (`[replication] shard-state-check-duration`).
    #[serde(with = "span")]
    pub membership_check: Duration,
    /// How long an empty first node waits for a running cluster before it founds one (`[prophet] founding-wait`).
    #[serde(with = "span")]
    pub founding_wait: Duration,
    /// The shortest and the longest time that a disk operation takes.
    #[serde(with = "span::pair")]
    pub disk_latency: (Duration, Duration),
    /// For each node, the percent of its disk that other programs use until `heal-at`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disks_used: Vec<u8>,
    /// The size of a journal segment, after which there is a checkpoint (`[limits] journal-bytes-max`).
    pub journal_bytes_max: u64,
    /// The unused bytes above which the data files are shrunk (`[limits] file-slack-max`).
    pub file_slack_max: u64,
    /// The time in which a node reads all its data to find damage (`[limits] scrub-interval`). With 0 it is the
    /// server's default, which is longer than any run.
    #[serde(with = "span", skip_serializing_if = "Duration::is_zero")]
    pub scrub_interval: Duration,
    /// The time after which a node exits if its disk hangs (`[limits] disk-stall-max`).
    #[serde(with = "span")]
    pub disk_stall_max: Duration,
    /// Whether `[limits] cut-pause-max` and `[etcd] lease-checkpoints` keep their defaults. Otherwise some seeds change
    /// them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_other_defaults: bool,
    /// Further groups of clients, which run beside those of `clients`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub workloads: BTreeSet<Clients>,
    /// Whether each of the `clients` both reads and writes, or does only one of these.
    pub mix: Mix,
    /// Whether the nodes have `host`, `peers` and a `shutdown-delay`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_peers: bool,
    /// Whether nodes without `peers` serve no key until the shards are replicated, as those on several machines do. It
    /// has no effect with `old-builds`, or with fewer nodes than replicas.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub waits_for_replicas: bool,
    /// Whether an upgrade with `old-builds` uses `hold-upgrade`. An administrator then finishes the upgrade at about
    /// `heal-at`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub holds_upgrade: bool,
    /// Whether the run is a rolling upgrade. A node starts with an older build, is upgraded at its first restart,
    /// rolled back at its second, and upgraded for good at its third.
    pub old_builds: bool,
    /// The newest cluster version that the older build knows. Without this key it is that of the previous release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub old_version: Option<ClusterVersion>,
    /// Whether clients speak the Redis protocol wherever they can, and not only where they must.
    pub speaks_redis: bool,
    /// Whether the nodes keep the order of a Redis pipeline only within each shard (`[redis] pipeline-order`).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub orders_by_shard: bool,
    /// Clients that read and write keys through etcd's API, beside watchers and holders of leases. With 0 the nodes do
    /// not serve it.
    pub etcd_clients: usize,
    /// How long old revisions of etcd's keys are kept (`[etcd] auto-compaction-retention`). With 0 only clients
    /// compact.
    #[serde(with = "span", skip_serializing_if = "Duration::is_zero")]
    pub etcd_retention: Duration,
    /// Whether the cluster has a user, whose token all clients send.
    pub has_users: bool,
    /// Faults that strike a leader one after the other at the end of the run, to test failover. The list ends at the
    /// first fault that takes the node away for good.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub last_faults: Vec<LastFault>,
    /// A fault that is never healed, in place of `last-faults`. sim/README.md lists the kinds under "Lasting faults".
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lasting_fault: Option<LastingFault>,
    /// Overrides of the sizes and counts at which the server changes its path, such as `slice-rows = 2`.
    /// sim/src/knobs/thresholds.rs lists them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub thresholds: BTreeMap<String, u64>,
    /// Whether the faults of links lose, delay and repeat single messages, or hold up byte streams as with TCP.
    pub transport: Transport,
    /// The latency and reliability of the network while no fault changes them.
    pub links: Links,
    /// When each node is started for the first time.
    #[serde(with = "span::many")]
    pub starts: Vec<Duration>,
    /// All other keys. Each workload reads its own with [`Self::get`].
    #[serde(flatten)]
    pub of_workloads: Table,
}

/// A node's addresses and data directory.
#[derive(Clone, Debug)]
pub struct Place {
    /// The address that the node binds.
    pub bind: String,
    /// The host name or address at which others reach the node.
    pub host: String,
    /// The node's HTTP port. It advertises the next five ports for internal traffic.
    pub port: u16,
    /// The offset of the bound internal ports from the advertised ones. Zero unless proxies listen on the advertised
    /// ports.
    pub bind_offset: u16,
    /// The node's data directory.
    pub data: String,
}

impl Place {
    /// Returns the initial place of a simulated node.
    pub(crate) fn simulated(node: usize) -> Self {
        Place {
            bind: "0.0.0.0".into(),
            host: Knobs::host(node),
            port: HTTP_PORT,
            bind_offset: 0,
            data: "/data/matrixkv".into(),
        }
    }
}

fn usual_links() -> Links {
    Links { latency: (micros(200), millis(3)), loss: 0.0, duplicate: 0.0, late: 0.0, late_by: millis(50) }
}

pub(crate) const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(crate) fn micros(n: u64) -> Duration {
    Duration::from_micros(n)
}

pub(crate) fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

impl Knobs {
    /// Returns the values of the knobs that a plan file omits. They do not depend on the seed, so that a file keeps its
    /// meaning. Without `starts`, all nodes start at once.
    pub fn usual() -> Self {
        Knobs {
            seed: 1,
            nodes: 5,
            prophet_nodes: PROPHET_NODES,
            replicas: 3,
            joiners_replicas: None,
            zones: 0,
            zone_distance: Duration::ZERO,
            cpu_slowdown: 0,
            interleaves: false,
            clients: 8,
            shards: 3,
            shard_capacity: 64 << 20,
            merge_after: Duration::ZERO,
            split_load: 0,
            history_bytes: None,
            keys: 20,
            key_shape: KeyShape::Short,
            value_bytes_max: 24,
            large_value_bytes: 0,
            skew: 1,
            think_max: millis(200),
            load_factor: 1,
            request_deadline: millis(2000),
            requests_max: REQUESTS_MAX,
            short_queues: false,
            tick: millis(100),
            heartbeat_ticks: 2,
            election_ticks: 10,
            quiet_after_ticks: 30,
            batch_bytes_max: 256 << 10,
            inflight_max: 256,
            compact_threshold: 64,
            compacts_replicated: false,
            compact_bytes: LOG_BYTES,
            chunk_bytes: 4096,
            chunks_max: 8,
            shard_heartbeat: millis(600),
            store_heartbeat: millis(600),
            peer_down_time: millis(6000),
            store_down_time: millis(6000),
            membership_check: millis(2000),
            founding_wait: millis(1000),
            disk_latency: (micros(50), millis(2)),
            disks_used: Vec::new(),
            journal_bytes_max: WAL_BYTES,
            file_slack_max: 64 << 20,
            scrub_interval: Duration::ZERO,
            disk_stall_max: millis(60_000),
            keeps_other_defaults: false,
            workloads: BTreeSet::new(),
            mix: Mix::Both,
            has_peers: false,
            waits_for_replicas: false,
            holds_upgrade: false,
            old_builds: false,
            old_version: None,
            speaks_redis: false,
            orders_by_shard: false,
            etcd_clients: 0,
            etcd_retention: Duration::ZERO,
            has_users: false,
            last_faults: Vec::new(),
            lasting_fault: None,
            thresholds: BTreeMap::new(),
            transport: Transport::Datagrams,
            links: usual_links(),
            starts: Vec::new(),
            of_workloads: Table::new(),
        }
    }

    /// Returns the knobs of one workload. Panics if they are invalid, but a plan file's are validated when it is read.
    pub fn get<K: DeserializeOwned>(&self) -> K {
        self.of_workloads.clone().try_into().expect("the knobs of each workload are valid")
    }

    /// Replaces the knobs of one workload. Knobs that have their default value are not stored.
    pub fn set<K: Serialize + Default>(&mut self, own: K) {
        let [usual, own] = [K::default(), own].map(|knobs| Table::try_from(knobs).expect("knobs fit into TOML"));
        self.of_workloads.retain(|key, _| !usual.contains_key(key));
        self.of_workloads.extend(own.into_iter().filter(|(key, value)| usual.get(key) != Some(value)));
    }

    /// Returns these knobs, with those of one workload replaced.
    pub fn with<K: Serialize + Default>(mut self, own: K) -> Self {
        self.set(own);
        self
    }

    /// Returns whether the nodes' limits let a cluster without faults serve every request in time. Transactions need a
    /// large enough WAL: if a batch exceeds it, each commit in a lock's wait queue takes several syncs.
    pub fn has_usual_limits(&self) -> bool {
        let has_short_commits = !self.has_transactions() || self.journal_bytes_max >= TRIAL_WAL_BYTES;
        has_short_commits
            && !thresholds::has_tiny(&self.thresholds)
            && !self.is_overloaded_on_purpose()
            && !self.old_builds
    }

    /// Returns whether the nodes serve etcd's API.
    pub fn has_etcd(&self) -> bool {
        self.etcd_clients > 0
    }

    /// Returns whether `waits_for_replicas` is set and takes effect.
    pub(crate) fn role_files_wait(&self) -> bool {
        self.waits_for_replicas && !self.has_peers && !self.old_builds && self.nodes >= self.replicas
    }

    /// Returns how long a node keeps serving after it is asked to stop.
    pub fn shutdown_delay(&self) -> Duration {
        if self.has_peers { Duration::from_millis(100) } else { Duration::ZERO }
    }

    /// Returns whether the run is an upgrade that the nodes hold open with `hold-upgrade`.
    pub fn is_upgrade_held(&self) -> bool {
        self.holds_upgrade && self.old_builds
    }

    /// Returns the clients' key with this `index`. Keys sort in the order of their indexes.
    pub fn key(&self, index: usize) -> String {
        assert!(index < self.keys, "key {index} of {}", self.keys);
        match self.key_shape {
            KeyShape::Short => format!("k{index:03}"),
            KeyShape::Alike => format!("{:k<1024}{index:03}", ""),
            KeyShape::Longest => format!("{:k<1$}{index:03}", "", KEY_BYTES_MAX - 3),
            KeyShape::Odd => format!("{}{index:03}", ODD[index * ODD.len() / self.keys]),
        }
    }

    /// Returns the keys at which the cluster's first shard is split.
    pub fn split_keys(&self) -> Vec<String> {
        let mut keys: Vec<_> = (1..self.shards).map(|shard| self.key(shard * self.keys / self.shards)).collect();
        keys.extend(self.has_transactions().then(|| clients::TRANSACTION_BOUNDARY.to_owned()));
        keys.sort();
        keys
    }

    /// Returns whether the workload `transactions` runs.
    pub fn has_transactions(&self) -> bool {
        self.workloads.contains(&Clients::Transactions)
    }

    /// Returns the maximum latency between two nodes in the absence of faults.
    pub fn latency_max(&self) -> Duration {
        self.links.latency.1 + self.zone_distance
    }

    /// Returns the maximum duration of a turn with one sync. Interleaved work may also wait for part of a flush.
    pub fn sync_max(&self) -> Duration {
        self.disk_latency.1 * if self.interleaves { 2 } else { 1 } + TURN_MAX * self.cpu_slowdown
    }

    /// Returns the pairs of nodes that are in different zones.
    pub(crate) fn distant_pairs(&self) -> impl Iterator<Item = (usize, usize)> {
        let pairs = (0..self.nodes).flat_map(|a| (0..a).map(move |b| (a, b)));
        pairs.filter(|(a, b)| zone(*a, self.zones) != zone(*b, self.zones))
    }

    /// Returns the maximum bytes of change history that a store keeps for watches.
    pub(crate) fn history_bytes_max(&self) -> u64 {
        self.config(0, &Place::simulated).limits.watch_history_bytes_max() as u64
    }

    /// Returns the bytes of change history that a store is guaranteed to keep. With a low `history-floors` threshold
    /// that is zero, because any merge may discard history.
    pub(crate) fn sure_history_bytes(&self) -> u64 {
        if self.thresholds.contains_key("history-floors") { 0 } else { self.history_bytes_max() }
    }

    /// Returns `[limits] cut-pause-max`, or `None` in most runs, which keep its default. The value is chosen as an
    /// administrator would choose it: half of it is enough for two commits.
    fn cut_pause_max(&self) -> Option<Duration> {
        let mut rng = seeded_rng(self.seed, "cut-pause-max");
        let commit = self.latency_max() * 2 + self.sync_max() * 4;
        let chosen = (commit * pick(&mut rng, &[4, 8])).clamp(millis(50), millis(1000));
        (!self.keeps_other_defaults && self.lasting_fault.is_none() && rng.chance(0.2)).then_some(chosen)
    }

    /// Returns the longest pause for a consistent snapshot on a node without faults. The pause can overrun, because its
    /// timer may fire during a commit, or find the inbox full so that only the next tick ends the pause.
    pub(crate) fn longest_pause(&self) -> Duration {
        // By default a pause may last up to a second.
        let pause = self.cut_pause_max().unwrap_or(millis(1000));
        pause + self.sync_max() * 8 + if self.short_queues { self.tick } else { Duration::ZERO }
    }

    /// Returns the stride of process numbers in the history. Each client starts with its own number, and adds this
    /// stride after every request with an unknown outcome.
    pub fn lanes(&self) -> usize {
        self.prober() + 1
    }

    /// Returns the number of the client that sends requests while a minority has failed. It comes after the register
    /// clients, the final readers, the watcher and the other workloads.
    pub fn prober(&self) -> usize {
        let beside: usize = self.workloads.iter().map(|group| group.count()).sum();
        self.clients + READERS + 1 + beside
    }

    /// Returns the numbers of the clients of `group`, or an empty range if the run lacks that group. They come after
    /// the final readers and the watcher.
    pub fn numbers_of(&self, group: Clients) -> std::ops::Range<usize> {
        let before: usize = self.workloads.range(..group).map(|other| other.count()).sum();
        let first = self.clients + READERS + 1 + before;
        first..first + if self.workloads.contains(&group) { group.count() } else { 0 }
    }

    /// Returns the version of the build with which nodes start in an upgrade.
    pub fn old_build(&self) -> ClusterVersion {
        self.old_version.unwrap_or(ClusterVersion::OLDEST_SUPPORTED)
    }

    /// Returns whether every build in the run supports `version`, so that the cluster has it from its founding.
    pub fn all_know(&self, version: ClusterVersion) -> bool {
        !self.old_builds || self.old_build() >= version
    }

    /// Returns whether the limit of concurrent requests is so low that nodes reject some even without faults.
    pub fn is_overloaded_on_purpose(&self) -> bool {
        self.requests_max < REQUESTS_MAX
    }

    /// Returns `[limits] disk-reserve` of every node. Like the default, it has room for 64 of the largest values. The
    /// default itself would cost each simulated disk a ballast file of 128 MB.
    pub fn disk_reserve(&self) -> u64 {
        DISK_RESERVE + 64 * self.large_value_bytes as u64
    }

    /// Returns whether shards may split automatically, by size or by load.
    pub fn splits(&self) -> bool {
        self.shard_capacity < 1 << 20 || self.split_load > 0
    }

    /// Returns whether Prophet merges shards.
    pub fn merges(&self) -> bool {
        !self.merge_after.is_zero()
    }

    /// Returns whether the down-time limits are so long that no silent replica or store is declared down in the run.
    pub fn forgives_silence(&self) -> bool {
        self.peer_down_time.min(self.store_down_time) == LONG_DOWN_TIME
    }

    /// Returns the election timeout without its random part.
    pub fn election_timeout(&self) -> Duration {
        self.tick * self.election_ticks as u32
    }

    /// Returns the host name of a node.
    pub fn host(node: usize) -> String {
        format!("node{node}")
    }
}

/// Returns the Redis address of the node with this HTTP address.
pub fn redis_address(http: &str) -> String {
    address_behind(http, REDIS)
}

/// Returns the etcd API's address of the node with this HTTP address.
pub fn etcd_address(http: &str) -> String {
    address_behind(http, ETCD)
}

/// Returns the monitoring address of the node with this HTTP address. That port is open in clusters with users.
pub(crate) fn monitor_address(http: &str) -> String {
    address_behind(http, MONITOR)
}

fn address_behind(http: &str, ports: u16) -> String {
    let (host, port) = http.rsplit_once(':').expect("an address has a port");
    format!("{host}:{}", port.parse::<u16>().expect("a port is a number") + ports)
}

/// Returns the longest pause per client at which `clients` clients together send `SPARSE_REQUESTS` per second.
pub(crate) fn sparse_pause(clients: usize) -> Duration {
    (Duration::from_secs(1) * clients as u32 / SPARSE_REQUESTS).saturating_sub(USUAL_LATENCY) * 2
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
                let is_founder = node == 0 && !knobs.has_peers;
                assert_eq!(config.prophet.prophet_node, node < knobs.prophet_nodes);
                assert_eq!(config.join_addresses().is_empty(), is_founder || node >= knobs.prophet_nodes);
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
    fn the_same_seed_draws_the_same_and_another_seed_differs() {
        assert_eq!(format!("{:?}", Knobs::draw(7)), format!("{:?}", Knobs::draw(7)));
        assert_ne!(format!("{:?}", Knobs::draw(7)), format!("{:?}", Knobs::draw(8)));
    }
}
