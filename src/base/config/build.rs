//! Builds the configuration from the settings of a file: a line for each key, and a few defaults that depend on other
//! keys.

use super::cluster::{ClusterSettings, SHARD_CAPACITY};
use super::model::*;
use super::settings::{Origin, Settings};
use super::units::KB;

/// Bytes of a body beside its key and value: the JSON around them, and some escapes.
const BODY_BYTES_OVER: usize = 64 * KB as usize;

/// The configuration, with the default of each key that the file lacks.
pub(super) fn build(settings: &Settings) -> Config {
    let cluster = cluster(settings);
    let text_if_given = |key| settings.is_given(key).then(|| settings.text(key));
    Config {
        host: text_if_given("host"),
        peers: settings.list("peers"),
        bind: text_if_given("bind"),
        http_address: settings.http_address.clone(),
        shutdown_delay: settings.duration("shutdown-delay"),
        hold_upgrade: settings.flag("hold-upgrade"),
        disown_incarnation: settings.number("disown-incarnation"),
        volatile_data: None,
        address_doubt: None,
        addr_raft: settings.text("addr-raft"),
        addr_advertise_raft: settings.text("addr-advertise-raft"),
        addr_client: settings.text("addr-client"),
        addr_advertise_client: settings.text("addr-advertise-client"),
        dir_data: settings.text("dir-data").into(),
        labels: settings.pairs("labels"),
        capacity: settings.is_given("capacity").then(|| settings.number("capacity")),
        redis_addr: text_if_given("redis.addr"),
        redis_advertise_addr: text_if_given("redis.advertise-addr"),
        etcd_addr: text_if_given("etcd.addr"),
        etcd_advertise_addr: text_if_given("etcd.advertise-addr"),
        etcd_retention: settings.duration("etcd.auto-compaction-retention"),
        security: security(settings),
        raft: raft(settings),
        snapshot: snapshot(settings),
        replication: replication(settings),
        prophet: prophet(settings),
        limits: limits(settings),
        cluster_keys: cluster.paths().filter(|path| settings.is_given(path)).collect(),
        cluster,
    }
}

fn security(settings: &Settings) -> SecurityConfig {
    let path = |key| settings.is_given(key).then(|| settings.text(key).into());
    SecurityConfig {
        ca_path: path("security.ca-path"),
        cert_path: path("security.cert-path"),
        key_path: path("security.key-path"),
        client_cert_auth: settings.flag("security.client-cert-auth"),
        token_auth: settings.flag("security.token-auth"),
        insecure: settings.flag("security.insecure"),
    }
}

fn raft(settings: &Settings) -> RaftConfig {
    let max_entry_bytes = settings.number("raft.max-entry-bytes");
    RaftConfig {
        tick_interval: settings.duration("raft.tick-interval"),
        heartbeat_ticks: settings.count("raft.heartbeat-ticks"),
        election_timeout_ticks: settings.count("raft.election-timeout-ticks"),
        quiet_after_ticks: settings.number("raft.quiet-after-ticks"),
        max_entry_bytes,
        max_size_per_msg: settings.number("raft.max-size-per-msg"),
        max_inflight_msgs: settings.count("raft.max-inflight-msgs"),
        // A batch is one proposal, so it may not be longer.
        batch_bytes_max: settings.number("raft.batch-bytes-max").min(max_entry_bytes),
        raft_log: RaftLogConfig {
            keep_replicated: settings.number("raft.raft-log.keep-replicated"),
            compact_threshold: settings.number("raft.raft-log.compact-threshold"),
            compact_bytes: settings.number("raft.raft-log.compact-bytes"),
        },
    }
}

fn snapshot(settings: &Settings) -> SnapshotConfig {
    SnapshotConfig {
        snap_chunk_size: settings.number("snapshot.snap-chunk-size"),
        max_concurrency_snap_chunks: settings.count("snapshot.max-concurrency-snap-chunks"),
    }
}

fn replication(settings: &Settings) -> ReplicationConfig {
    ReplicationConfig {
        shard_heartbeat_duration: settings.duration("replication.shard-heartbeat-duration"),
        store_heartbeat_duration: settings.duration("replication.store-heartbeat-duration"),
        shard_state_check_duration: settings.duration("replication.shard-state-check-duration"),
    }
}

fn prophet(settings: &Settings) -> ProphetConfig {
    ProphetConfig {
        name: if settings.is_given("prophet.name") { settings.text("prophet.name") } else { name_of_host() },
        is_name_chosen: settings.origin("prophet.name") != Some(&Origin::Machine),
        rpc_addr: settings.text("prophet.rpc-addr"),
        rpc_advertise_addr: settings.text("prophet.rpc-advertise-addr"),
        prophet_node: settings.flag("prophet.prophet-node"),
        external_etcd: settings.list("prophet.external-etcd"),
        founding_wait: settings.duration("prophet.founding-wait"),
        embed_etcd: embed_etcd(settings),
        initial_split_keys: settings.list("prophet.replication.initial-split-keys"),
    }
}

fn name_of_host() -> String {
    format!("prophet-{}", super::host::of_machine())
}

fn cluster(settings: &Settings) -> ClusterSettings {
    ClusterSettings {
        max_replicas: settings.count("prophet.replication.max-replicas"),
        location_labels: settings.list("prophet.replication.location-labels"),
        max_peer_down_time: settings.duration("replication.max-peer-down-time"),
        max_store_down_time: settings.duration("prophet.schedule.max-container-down-time"),
        leader_limit: settings.number("prophet.schedule.leader-schedule-limit"),
        shard_limit: settings.number("prophet.schedule.resource-schedule-limit"),
        repair_limit: settings.number("prophet.schedule.replica-schedule-limit"),
        max_snapshots: settings.number("prophet.schedule.max-snapshot-count"),
        max_pending_peers: settings.number("prophet.schedule.max-pending-peer-count"),
        low_space_ratio: settings.ratio("prophet.schedule.low-space-ratio"),
        high_space_ratio: settings.ratio("prophet.schedule.high-space-ratio"),
        shard_capacity: SHARD_CAPACITY,
        merge_after: settings.duration("prophet.schedule.merge-after"),
        split_load: settings.number("prophet.schedule.split-load"),
        avoid_leaders: settings.list("prophet.schedule.avoid-leaders"),
        prefer_leaders: settings.pairs("prophet.schedule.prefer-leaders"),
    }
}

fn embed_etcd(settings: &Settings) -> EmbedEtcdConfig {
    EmbedEtcdConfig {
        join: settings.list("prophet.embed-etcd.join"),
        initial_cluster_state: settings.text("prophet.embed-etcd.initial-cluster-state"),
        client_urls: settings.text("prophet.embed-etcd.client-urls"),
        advertise_client_urls: settings.text("prophet.embed-etcd.advertise-client-urls"),
        peer_urls: settings.text("prophet.embed-etcd.peer-urls"),
        advertise_peer_urls: settings.text("prophet.embed-etcd.advertise-peer-urls"),
    }
}

fn limits(settings: &Settings) -> Limits {
    let key_bytes_max = settings.count("limits.key-bytes-max");
    let value_bytes_max = settings.count("limits.value-bytes-max");
    let body_given = settings.is_given("limits.body-bytes-max").then(|| settings.count("limits.body-bytes-max"));
    let cut_pause_given = settings.is_given("limits.cut-pause-max").then(|| settings.duration("limits.cut-pause-max"));
    Limits {
        request_deadline: settings.duration("limits.request-deadline"),
        cut_pause_max: cut_pause_given.unwrap_or(std::time::Duration::from_millis(50)),
        cut_pause_grows: cut_pause_given.is_none(),
        slow_request: settings.duration("limits.slow-request"),
        key_bytes_max,
        value_bytes_max,
        body_bytes_max: body_given.unwrap_or(value_bytes_max + key_bytes_max + BODY_BYTES_OVER),
        headers_max: settings.count("limits.headers-max"),
        header_bytes_max: settings.count("limits.header-bytes-max"),
        header_timeout: settings.duration("limits.header-timeout"),
        connections_max: settings.count("limits.connections-max"),
        requests_per_client_max: settings.count("limits.requests-per-client-max"),
        failed_logins_per_client_max: settings.count("limits.failed-logins-per-client-max"),
        connections_per_client_max: settings.count("limits.connections-per-client-max"),
        requests_in_flight_max: settings.count("limits.requests-in-flight-max"),
        watchers_max: settings.count("limits.watchers-max"),
        watch_history_bytes: settings.number("limits.watch-history-bytes"),
        inbox_messages_max: settings.count("limits.inbox-messages-max"),
        peer_queue_bytes_max: settings.number("limits.peer-queue-bytes-max"),
        peer_queue_messages_max: settings.count("limits.peer-queue-messages-max"),
        frame_bytes_max: settings.number("limits.frame-bytes-max"),
        proposals_pending_max: settings.count("limits.proposals-pending-max"),
        reads_pending_max: settings.count("limits.reads-pending-max"),
        journal_bytes_max: settings.count("limits.journal-bytes-max"),
        file_slack_max: settings.number("limits.file-slack-max"),
        scrub_interval: settings.duration("limits.scrub-interval"),
        disk_stall_max: settings.duration("limits.disk-stall-max"),
        disk_reserve: settings.number("limits.disk-reserve"),
        memory_max: settings.is_given("limits.memory-max").then(|| settings.number("limits.memory-max")),
    }
}
