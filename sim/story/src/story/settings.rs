//! The settings of the stores in a story.

use std::time::Duration;

use matrixkv::{
    config::{ClusterSettings, Config},
    raft::GroupConfig,
    store::StoreConfig,
    threshold,
};

/// Longer than any story lasts.
pub(super) const SELDOM: Duration = Duration::from_secs(1 << 20);

/// The time between two ticks.
pub(super) const TICK: Duration = Duration::from_millis(100);

/// The bytes that a store keeps free, once it knows the free space of its disk.
const RESERVE: u64 = 1600;

/// The thresholds of the knob `slices`, with which even a few rows take several turns to sweep, scan, split or merge.
const SLICES: [(&str, u64); 6] = [
    ("first-sweep-rows", 0),
    ("sweep-rows", 1),
    ("slice-rows", 2),
    ("expiry-slice-bytes", 1),
    ("split-slice-bytes", 32),
    ("merge-slice-bytes", 32),
];

/// The settings for stores that are opened from now on.
pub(super) struct Settings {
    pub config: StoreConfig,
    /// Seeds the stores' election timeouts.
    pub seed: u64,
    /// The clock skew between stores with consecutive ids, in milliseconds.
    pub skew: u64,
    /// Whether `blackout` loses unsynced commits. It costs a copy of all rows before the first commit after each sync.
    pub loses_unsynced: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        // Reset the thresholds: they are thread-local, and another story may have run on this thread.
        threshold::set_overrides([].into());
        let group = GroupConfig {
            heartbeat_ticks: 2,
            election_ticks: 10,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 16,
            proposal_batch_bytes_max: 1 << 16,
            max_entry_bytes: 1 << 20,
            compact_threshold: 8,
            replicated_entries_to_keep: 1,
            compact_bytes: 1 << 20,
            pending_proposals_max: 100,
            pending_reads_max: 100,
            quiesce_after_ticks: 0,
            broadcasts_commit: false,
            tick: TICK,
        };
        let settings = ClusterSettings {
            max_peer_down_time: SELDOM * 5,
            max_store_down_time: SELDOM * 5,
            shard_capacity: 1 << 20,
            ..Config::default().cluster
        };
        let config = StoreConfig {
            first_replica_id_after_restore: Default::default(),
            group,
            store_heartbeat_interval: SELDOM,
            shard_heartbeat_interval: SELDOM,
            settings,
            key_bytes_max: 64,
            value_bytes_max: 1024,
            pending_requests_max: 100,
            pending_request_bytes_max: 1 << 30,
            response_bytes_max: 1 << 20,
            snapshot_chunk_bytes: 68,
            outgoing_snapshots_max: 64,
            snapshot_chunks_in_flight_max: 4,
            disk_reserve: RESERVE,
            membership_check_interval: SELDOM,
            watch_history_bytes_max: 1 << 20,
            backup_history_bytes_max: 1 << 20,
        };
        Settings { config, seed: 0, skew: 0, loses_unsynced: false }
    }
}

impl Settings {
    /// Sets a knob by its name in a story.
    pub fn set(&mut self, knob: &str, value: u64) {
        let config = &mut self.config;
        match knob {
            "seed" => self.seed = value,
            "skew" => self.skew = value,
            "unsynced" => self.loses_unsynced = value > 0,
            "slices" if value > 0 => threshold::set_overrides(SLICES.map(|(name, value)| (name.into(), value)).into()),
            "quiet" => config.group.quiesce_after_ticks = value,
            "election" => config.group.election_ticks = value as usize,
            "appends" => config.group.max_size_per_msg = value,
            "inflight" => config.group.max_inflight_msgs = value as usize,
            "batch" => config.group.proposal_batch_bytes_max = value,
            "entry" => config.group.max_entry_bytes = value,
            "compact" => config.group.compact_threshold = value,
            "compact-bytes" => config.group.compact_bytes = value,
            "keep" => config.group.replicated_entries_to_keep = value,
            "pending" => {
                (config.group.pending_proposals_max, config.group.pending_reads_max) = (value as usize, value as usize)
            }
            "requests" => config.pending_requests_max = value as usize,
            "answers" => config.response_bytes_max = value,
            "chunk" => config.snapshot_chunk_bytes = value,
            "chunks" => config.snapshot_chunks_in_flight_max = value as u32,
            "snapshots" => config.outgoing_snapshots_max = value as usize,
            "history" => config.watch_history_bytes_max = value as usize,
            "capacity" => config.settings.shard_capacity = value,
            other => panic!("no such knob: {other}"),
        }
    }

    /// Returns the configuration of a store. With `has_prophet`, the store reports to Prophet every second.
    pub fn config(&self, has_prophet: bool) -> StoreConfig {
        let interval = if has_prophet { Duration::from_secs(1) } else { SELDOM };
        let config = self.config.clone();
        StoreConfig {
            store_heartbeat_interval: interval,
            shard_heartbeat_interval: interval,
            membership_check_interval: interval,
            ..config
        }
    }
}
