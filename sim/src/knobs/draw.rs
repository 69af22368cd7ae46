//! Draws the knobs of a seed.

use std::{collections::BTreeSet, time::Duration};

use matrixkv::{config::Config, types::Rng};

use super::{
    Clients, KeyShape, Knobs, LOG_BYTES, LONG_DOWN_TIME, LastFault, Links, Mix, PROPHET_NODES, RARE_HEARTBEAT,
    REQUESTS_MAX, TRIAL_WAL_BYTES, Transport, WAL_BYTES, micros, millis, pick, seeded_rng, sparse_pause, thresholds,
    usual_links,
};

/// The fraction of the seeds that keep their drawn shard capacity, so that shards split if it is small.
const SPLITTING: f64 = 0.6;

/// The maximum number of registers when each may get its own shard. A shard's heartbeats cost as much as a client.
const KEYS_IN_TINY_SHARDS: usize = 6;

/// The number of commits that a transaction may have to wait for.
const COMMITS_IN_LINE: u32 = 50;

impl Knobs {
    /// Draws the knobs of `seed` before a scenario adjusts them: a cluster with few requests on short keys, and no
    /// optional features.
    pub fn draw(seed: u64) -> Self {
        let (plain, mut rng) = (Self::draw_plain(seed), seeded_rng(seed, "cluster"));
        let mut knobs = Knobs {
            old_builds: false,
            has_users: false,
            has_peers: rng.chance(0.2),
            waits_for_replicas: seeded_rng(seed, "waits-for-replicas").chance(0.25),
            key_shape: pick(&mut rng, &[KeyShape::Short, KeyShape::Short, KeyShape::Short, KeyShape::Odd]),
            large_value_bytes: 0,
            think_max: plain.think_max.max(sparse_pause(plain.clients)),
            requests_max: if rng.chance(0.7) { REQUESTS_MAX } else { plain.requests_max },
            mix: pick(&mut rng, &[[Mix::Both; 4], [Mix::Both, Mix::Divided, Mix::Writes, Mix::Reads]].concat()),
            cpu_slowdown: pick(&mut rng, &[0, 0, 1, 4]),
            interleaves: rng.chance(0.4),
            scrub_interval: millis(pick(&mut rng, &[0, 0, 0, 8_000, 40_000])),
            zone_distance: millis(if plain.zones > 1 { pick(&mut rng, &[0, 1, 5]) } else { 0 }),
            thresholds: thresholds::draw_tiny(seed).into_iter().chain(thresholds::draw_age(seed)).collect(),
            ..plain
        };
        // Some seeds have store heartbeats that are rarer than elections and restarts, as in the default configuration.
        if rng.chance(0.12) {
            knobs.store_heartbeat = RARE_HEARTBEAT;
            (knobs.peer_down_time, knobs.store_down_time) = (LONG_DOWN_TIME, LONG_DOWN_TIME);
        }
        knobs.draw_boundaries(&mut rng);
        knobs
    }

    fn draw_boundaries(&mut self, rng: &mut Rng) {
        if !rng.chance(SPLITTING) {
            self.shard_capacity = 64 << 20;
        } else if rng.chance(0.5) {
            self.merge_after = Duration::from_secs(pick(rng, &[1, 1, 2, 3]));
        }
        if self.shard_capacity <= 1024 {
            self.keys = self.keys.min(KEYS_IN_TINY_SHARDS);
        }
        self.shards = self.shards.div_ceil(2).min(self.keys);
    }

    /// Prepares for long values or thousands of keys, which tiny thresholds or a slow CPU would starve.
    pub(crate) fn allow_heavy_load(&mut self) {
        thresholds::remove_tiny(&mut self.thresholds);
        (self.cpu_slowdown, self.scrub_interval) = (self.cpu_slowdown.min(1), Duration::ZERO);
    }

    /// Raises the request deadline so that a transaction can wait for those of all other clients. Tiny thresholds need
    /// this too, because they make any request take many turns. The deadline is never raised above the server's
    /// default, which has to be enough.
    pub(crate) fn with_enough_time(mut self) -> Self {
        if self.has_transactions() || self.has_etcd() || !self.thresholds.is_empty() {
            let commit = self.latency_max() * 2 + self.sync_max();
            let needed = (commit * COMMITS_IN_LINE).min(Config::default().limits.request_deadline);
            self.request_deadline = self.request_deadline.max(needed);
        }
        self
    }

    /// Adapts these knobs to a trial: restores the usual limits, and draws the last faults.
    pub(crate) fn for_trial(mut self) -> Self {
        thresholds::remove_tiny(&mut self.thresholds);
        if self.has_transactions() {
            self.journal_bytes_max = self.journal_bytes_max.max(TRIAL_WAL_BYTES);
        }
        let starts = self.starts.iter().map(|start| millis(200).min(*start)).collect();
        Knobs { requests_max: REQUESTS_MAX, last_faults: LastFault::draw(self.seed), starts, ..self }
    }

    /// Draws the knobs of `seed` with the basic load that scenarios start from: at least five keys, which every client
    /// reads and writes.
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
        // Some seeds have many clients with long pauses, so that some clients are free to send requests while others
        // wait for an unresponsive node.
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
            zones: pick(&mut seeded_rng(seed, "zones"), &[0, 0, 0, 2, 3]),
            clients,
            shards: world.between(1, 8).min(keys as u64) as usize,
            shard_capacity: pick(&mut split, &[16, 64, 256, 1024, 8192, 64 << 20]),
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
            requests_max: pick(&mut seeded_rng(seed, "requests"), &[REQUESTS_MAX, REQUESTS_MAX, REQUESTS_MAX, 6]),
            short_queues: seeded_rng(seed, "queues").chance(0.25),
            tick: millis(pick(&mut raft, &[40, 60, 100])),
            heartbeat_ticks: raft.between(1, 3),
            election_ticks: raft.between(8, 14),
            quiet_after_ticks: pick(&mut seeded_rng(seed, "quiet"), &[0, 2, 10, 30]),
            batch_bytes_max: pick(&mut raft, &[64, 1024, 256 * 1024]),
            inflight_max: pick(&mut raft, &[2, 16, 256]),
            compact_threshold: pick(&mut raft, &[4, 16, 64, 256]),
            // The byte limit below takes effect only with long values or large batches.
            compacts_replicated: seeded_rng(seed, "replicated").chance(0.6),
            compact_bytes: pick(&mut seeded_rng(seed, "log-bytes"), &[LOG_BYTES, LOG_BYTES, 16 << 10]),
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
            // These sizes range from a checkpoint every few commits to hardly any.
            journal_bytes_max: pick(&mut seeded_rng(seed, "checkpoint"), &[8 << 10, 32 << 10, 128 << 10, WAL_BYTES]),
            // These limits range from shrinking the file at every start to never. A file has a few hundred kilobytes,
            // and grows by doubling.
            file_slack_max: pick(&mut seeded_rng(seed, "slack"), &[1, 256 << 10, 64 << 20]),
            disk_stall_max: millis(pick(&mut seeded_rng(seed, "disk-stall-max"), &[60_000, 60_000, 2000])),
            old_builds,
            // Older builds reject most Redis commands.
            speaks_redis: !old_builds && seeded_rng(seed, "redis").chance(0.4),
            has_users,
            transport: if net.chance(0.5) { Transport::Streams } else { Transport::Datagrams },
            links: draw_links(&mut net),
            starts: draw_starts(seed, nodes),
            ..Knobs::usual()
        }
    }

    /// Draws the knobs of `seed` for real processes, without the extremes that only a simulated disk can sustain.
    pub fn draw_real(seed: u64) -> Self {
        let drawn = Knobs::draw_plain(seed);
        let mut down = seeded_rng(seed, "real down-times");
        Knobs {
            nodes: 5,
            prophet_nodes: PROPHET_NODES,
            clients: 8,
            shard_capacity: drawn.shard_capacity.max(256),
            journal_bytes_max: drawn.journal_bytes_max.max(128 << 10),
            think_max: millis(60),
            peer_down_time: pick(&mut down, &[millis(6000), LONG_DOWN_TIME]),
            store_down_time: pick(&mut down, &[millis(6000), LONG_DOWN_TIME]),
            disk_stall_max: millis(60_000),
            workloads: Clients::ALL.iter().copied().collect(),
            // Real processes run many more transactions per second.
            of_workloads: toml::toml! { transaction-round = "200ms" },
            old_builds: false,
            short_queues: false,
            transport: Transport::Streams,
            starts: draw_starts(seed, 5),
            ..drawn
        }
    }

    /// Draws the knobs of `seed` for a user's program: a small, plain cluster. Some seeds split the keys into many
    /// shards, and some keep so little history that a watcher soon has to read the keys again.
    pub fn draw_for_program(seed: u64) -> Self {
        let mut rng = seeded_rng(seed, "program");
        Knobs {
            seed,
            nodes: PROPHET_NODES,
            shards: 1,
            shard_capacity: pick(&mut rng, &[64 << 20, 64 << 20, 4096]),
            history_bytes: pick(&mut rng, &[None, Some(2048)]),
            chunk_bytes: 256 << 10,
            compacts_replicated: true,
            founding_wait: millis(200),
            peer_down_time: LONG_DOWN_TIME,
            store_down_time: LONG_DOWN_TIME,
            starts: vec![Duration::ZERO; PROPHET_NODES],
            ..Knobs::usual()
        }
    }

    /// Draws the knobs of `seed` for a store other than MatrixKV. Only the knobs of the clients, and those from which
    /// faults are drawn, have an effect.
    pub fn draw_foreign(seed: u64, nodes: usize) -> Self {
        let drawn = Knobs::draw_real(seed);
        Knobs {
            nodes,
            // Assume that any node may hold the only copy of a key.
            replicas: 1,
            keys: drawn.keys.min(10),
            key_shape: KeyShape::Short,
            value_bytes_max: 24,
            large_value_bytes: 0,
            request_deadline: millis(1000),
            workloads: BTreeSet::new(),
            of_workloads: Default::default(),
            speaks_redis: false,
            has_users: false,
            links: Links { latency: (Duration::ZERO, Duration::ZERO), ..usual_links() },
            starts: vec![Duration::ZERO; nodes],
            ..drawn
        }
    }
}

/// Draws fast or slow links, which in some seeds are slightly unreliable even without a fault.
fn draw_links(rng: &mut Rng) -> Links {
    let latency = pick(rng, &[(micros(50), micros(300)), (micros(200), millis(3)), (millis(1), millis(15))]);
    let reliable = Links { latency, ..usual_links() };
    if rng.chance(0.3) { Links { loss: 0.005, duplicate: 0.01, late: 0.01, ..reliable } } else { reliable }
}

/// Draws the start times of the nodes: all at once, or in any order over a few seconds.
fn draw_starts(seed: u64, nodes: usize) -> Vec<Duration> {
    let mut rng = seeded_rng(seed, "starts");
    let spread = millis(pick(&mut rng, &[0, 200, 4000]));
    let mut starts: Vec<_> = (0..nodes).map(|_| rng.duration(Duration::ZERO, spread)).collect();
    // In some seeds the last store joins a cluster that is already serving.
    if rng.chance(0.25) {
        starts[nodes - 1] = rng.duration(millis(6000), millis(14_000));
    }
    starts
}
