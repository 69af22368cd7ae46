//! Draws the knobs of a seed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use matrixkv::types::Rng;

use super::{
    KeyShape, Knobs, LONG_DOWN_TIME, LastFault, Links, Mix, PROPHET_NODES, Transport, Workload, micros, millis, pick,
    seeded_rng, sparse_pause, usual_journal_bytes, usual_log_bytes, usual_requests, usual_transaction_round,
};

impl Knobs {
    /// The knobs of `seed`.
    pub fn draw(seed: u64) -> Self {
        Self::draw_plain(seed)
            .with_drawn_load()
            .focused()
            .with_drawn_limits()
            .with_drawn_operations()
            .with_enough_time()
    }

    /// These knobs with the ways in which an administrator sets the cluster up, upgrades it and backs it up.
    fn with_drawn_operations(mut self) -> Self {
        let mut rng = seeded_rng(self.seed, "operations");
        self.has_peers = rng.chance(0.2) && !self.old_builds;
        self.holds_upgrade = rng.chance(0.4) && self.old_builds;
        self.increments = if self.backs_up && !self.old_builds { pick(&mut rng, &[0, 1, 2]) } else { 0 };
        self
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
            zone_distance: Duration::ZERO,
            cpu_slowdown: 0,
            interleaves: false,
            bulk_keys: 0,
            thresholds: BTreeMap::new(),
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
            scrub_interval: Duration::ZERO,
            disk_stall_max: millis(pick(&mut seeded_rng(seed, "disk-stall-max"), &[60_000, 60_000, 2000])),
            workloads: draw_workloads(seed, !old_builds),
            transaction_round: usual_transaction_round(),
            mix: Mix::Both,
            exports: false,
            deletes_ranges: false,
            watches: 0,
            backs_up: false,
            increments: 0,
            has_peers: false,
            holds_upgrade: false,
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

    /// The knobs of `seed` for a user's program: a small and plain cluster. Some seeds split its keys into many shards,
    /// and some keep so few changes that a watcher soon has to read again.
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
pub(super) fn draw_workloads(seed: u64, has_redis: bool) -> BTreeSet<Workload> {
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
