//! The `INFO` command, which reports this node's statistics under the names that Redis tools expect. Fields that have
//! no meaning in MatrixKV are omitted.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::types::Instant;
use matrixkv_env::within;
use matrixkv_node::{budget::Reservation, gateway::Gateway};

use super::{all_keys, resp::Reply, script::Scripts, server::REDIS_VERSION};

/// The timeout for counting keys. The other sections must be returned even while shards are unavailable.
const KEY_COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// The statistics of the Redis port, as reported by `INFO`.
#[derive(Default)]
pub(super) struct RedisPortStats {
    pub started_at: Instant,
    pub port: u16,
    /// The total number of connections accepted.
    pub accepted_connections: AtomicU64,
    pub open_connections: AtomicU64,
    pub processed_commands: AtomicU64,
    /// The number of keys that `GET` and `MGET` have found, outside of transactions.
    pub keyspace_hits: AtomicU64,
    /// The number of keys that `GET` and `MGET` have not found, outside of transactions.
    pub keyspace_misses: AtomicU64,
}

fn contains_any(wanted: &[Bytes], names: &[&str]) -> bool {
    wanted.iter().any(|word| names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes())))
}

/// Returns the reply to `INFO` with the `wanted` sections. Keys are counted only on explicit request, since clients
/// send `INFO` whenever they connect.
pub(super) async fn info(wanted: &[Bytes], gateway: &Gateway, stats: &RedisPortStats, scripts: &Scripts) -> Reply {
    let is_wanted = |name| wanted.is_empty() || contains_any(wanted, &["all", "default", "everything", name]);
    let mut sections = Vec::from(build_info_sections(gateway, stats, scripts));
    sections.retain(|(name, _)| is_wanted(name));
    if contains_any(wanted, &["all", "everything", "keyspace"]) {
        sections.push(("Keyspace", keyspace(gateway).await.into_iter().collect()));
    }
    let text = |(name, lines): (&str, Vec<String>)| {
        lines.iter().fold(format!("# {name}\r\n"), |text, line| text + line + "\r\n")
    };
    Reply::text(sections.into_iter().map(text).collect::<Vec<_>>().join("\r\n"))
}

fn build_info_sections(
    gateway: &Gateway,
    stats: &RedisPortStats,
    scripts: &Scripts,
) -> [(&'static str, Vec<String>); 7] {
    let count = |name: &str, count: &AtomicU64| format!("{name}:{}", count.load(Ordering::Relaxed));
    let uptime = gateway.env.now().since(stats.started_at).as_secs();
    let memory = gateway.env.resident_bytes();
    let (script_count, script_bytes) = scripts.count_and_bytes();
    let server = vec![
        format!("redis_version:{REDIS_VERSION}"),
        "redis_mode:standalone".into(),
        format!("arch_bits:{}", usize::BITS),
        format!("matrixkv_version:{}", env!("CARGO_PKG_VERSION")),
        format!("tcp_port:{}", stats.port),
        format!("uptime_in_seconds:{uptime}"),
        format!("uptime_in_days:{}", uptime / (24 * 3600)),
    ];
    let clients = vec![
        count("connected_clients", &stats.open_connections),
        format!("maxclients:{}", gateway.limits.connections_max),
        "blocked_clients:0".into(),
    ];
    let memory = vec![
        format!("used_memory:{memory}"),
        format!("used_memory_rss:{memory}"),
        format!("used_memory_scripts:{script_bytes}"),
        format!("number_of_cached_scripts:{script_count}"),
        format!("maxmemory:{}", gateway.limits.memory_max.unwrap_or_default()),
        "maxmemory_policy:noeviction".into(),
    ];
    let counts = vec![
        count("total_connections_received", &stats.accepted_connections),
        count("total_commands_processed", &stats.processed_commands),
        count("keyspace_hits", &stats.keyspace_hits),
        count("keyspace_misses", &stats.keyspace_misses),
        "evicted_keys:0".into(),
    ];
    [
        ("Server", server),
        ("Clients", clients),
        ("Memory", memory),
        ("Persistence", vec!["loading:0".into()]),
        ("Stats", counts),
        ("Replication", vec!["role:master".into(), "connected_slaves:0".into()]),
        ("Cluster", vec!["cluster_enabled:0".into()]),
    ]
}

/// Returns the `db0` line of the keyspace section, or `None` if there are no keys or they cannot be counted.
async fn keyspace(gateway: &Gateway) -> Option<String> {
    let mut page = Reservation::default();
    gateway.resource_pools.request_body_bytes.resize(&mut page, all_keys::SCAN_PAGE_BYTES_MAX).ok()?;
    let stats = within(&gateway.env, KEY_COUNT_TIMEOUT, all_keys::keyspace_stats(gateway)).await?.ok()??;
    let all_keys::KeyspaceStats { key_count: keys, keys_with_ttl, mean_ttl_millis } = stats;
    (keys > 0).then(|| format!("db0:keys={keys},expires={keys_with_ttl},avg_ttl={mean_ttl_millis}"))
}
