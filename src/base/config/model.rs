//! The configuration as a value: a struct for each section, and a field for each key. [`KEYS`](super::KEYS) describes
//! them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use super::cluster::ClusterSettings;
use super::units::bare_address;

/// The configuration of a node.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each field is a key, and KEYS says what it means")]
pub struct Config {
    pub host: Option<String>,
    /// In lower case, ascending.
    pub peers: Vec<String>,
    pub bind: Option<String>,
    /// The default of `--addr` that follows from `host`.
    pub http_address: Option<String>,
    pub addr_raft: String,
    pub addr_advertise_raft: String,
    pub addr_client: String,
    pub addr_advertise_client: String,
    pub dir_data: PathBuf,
    pub labels: Vec<(String, String)>,
    pub capacity: Option<u64>,
    pub shutdown_delay: Duration,
    pub hold_upgrade: bool,
    pub disown_incarnation: u64,
    /// The reason why `dir_data` will not last, if the start has found one. No key sets it.
    pub volatile_data: Option<&'static str>,
    /// A likely mistake in the addresses, which only the machine's names show. No key sets this.
    pub address_doubt: Option<String>,
    /// `[redis] addr`.
    pub redis_addr: Option<String>,
    /// `[redis] advertise-addr`.
    pub redis_advertise_addr: Option<String>,
    /// `[etcd] addr`.
    pub etcd_addr: Option<String>,
    /// `[etcd] advertise-addr`.
    pub etcd_advertise_addr: Option<String>,
    /// `[etcd] auto-compaction-retention`.
    pub etcd_retention: Duration,
    pub security: SecurityConfig,
    pub raft: RaftConfig,
    pub snapshot: SnapshotConfig,
    pub replication: ReplicationConfig,
    pub prophet: ProphetConfig,
    pub limits: Limits,
    /// The settings with which this node would found a cluster. In an existing cluster those of Prophet's group count.
    pub cluster: ClusterSettings,
    /// The keys of `cluster` that this node's file or flags set to another value than the default.
    pub cluster_keys: BTreeSet<&'static str>,
}

/// Section `[security]`.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each field is a key, and KEYS says what it means")]
pub struct SecurityConfig {
    pub ca_path: Option<PathBuf>,
    pub cert_path: Option<PathBuf>,
    pub key_path: Option<PathBuf>,
    pub client_cert_auth: bool,
    pub token_auth: bool,
    pub insecure: bool,
}

/// Section `[raft]`.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each field is a key, and KEYS says what it means")]
pub struct RaftConfig {
    pub tick_interval: Duration,
    pub heartbeat_ticks: usize,
    pub election_timeout_ticks: usize,
    pub quiet_after_ticks: u64,
    pub max_entry_bytes: u64,
    pub max_size_per_msg: u64,
    pub max_inflight_msgs: usize,
    pub batch_bytes_max: u64,
    pub raft_log: RaftLogConfig,
}

/// Section `[raft.raft-log]`.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each field is a key, and KEYS says what it means")]
pub struct RaftLogConfig {
    pub compact_threshold: u64,
    /// Applied entries that are kept of those that every replica has.
    pub keep_replicated: u64,
    /// Bytes of entries over which the log is compacted.
    pub compact_bytes: u64,
}

/// Section `[snapshot]`.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each field is a key, and KEYS says what it means")]
pub struct SnapshotConfig {
    pub snap_chunk_size: u64,
    pub max_concurrency_snap_chunks: usize,
}

/// Section `[replication]`.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each field is a key, and KEYS says what it means")]
pub struct ReplicationConfig {
    pub shard_heartbeat_duration: Duration,
    pub store_heartbeat_duration: Duration,
    pub shard_state_check_duration: Duration,
}

/// Section `[prophet]`.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each field is a key, and KEYS says what it means")]
pub struct ProphetConfig {
    pub name: String,
    /// False for the name of a machine, which a new container changes. The data folder is not tied to such a name.
    pub is_name_chosen: bool,
    pub rpc_addr: String,
    pub rpc_advertise_addr: String,
    pub prophet_node: bool,
    pub external_etcd: Vec<String>,
    pub founding_wait: Duration,
    pub embed_etcd: EmbedEtcdConfig,
    /// `[prophet.replication] initial-split-keys`.
    pub initial_split_keys: Vec<String>,
}

/// Section `[prophet.embed-etcd]`; no etcd is embedded, the metadata group is Prophet's own.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each field is a key, and KEYS says what it means")]
pub struct EmbedEtcdConfig {
    pub join: Vec<String>,
    pub initial_cluster_state: String,
    pub client_urls: String,
    pub advertise_client_urls: String,
    pub peer_urls: String,
    pub advertise_peer_urls: String,
}

/// Section `[limits]`. Over each limit a client gets an error, instead of the node growing.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each field is a key, and KEYS says what it means")]
pub struct Limits {
    pub request_deadline: Duration,
    pub slow_request: Duration,
    pub cut_pause_max: Duration,
    /// Whether the file lacks `cut-pause-max`, so that a slow cluster may take longer.
    pub cut_pause_grows: bool,
    pub key_bytes_max: usize,
    pub value_bytes_max: usize,
    pub body_bytes_max: usize,
    pub headers_max: usize,
    pub header_bytes_max: usize,
    pub header_timeout: Duration,
    pub connections_max: usize,
    pub connections_per_client_max: usize,
    /// Requests in flight from one address.
    pub requests_per_client_max: usize,
    /// Wrong tokens a second from one address that are answered at once.
    pub failed_logins_per_client_max: usize,
    pub requests_in_flight_max: usize,
    pub watchers_max: usize,
    pub watch_history_bytes: u64,
    pub inbox_messages_max: usize,
    pub peer_queue_bytes_max: u64,
    pub peer_queue_messages_max: usize,
    pub frame_bytes_max: u64,
    pub proposals_pending_max: usize,
    pub reads_pending_max: usize,
    pub journal_bytes_max: usize,
    pub file_slack_max: u64,
    /// Zero turns the slow scrub off.
    pub scrub_interval: Duration,
    pub disk_stall_max: Duration,
    pub disk_reserve: u64,
    pub memory_max: Option<u64>,
}

impl Config {
    /// `host:port` at which other members of Prophet reach this one.
    pub fn peer_address(&self) -> String {
        bare_address(&self.prophet.embed_etcd.advertise_peer_urls).to_owned()
    }

    /// `host:port` at which this member of Prophet listens for others.
    pub fn peer_bind_address(&self) -> String {
        bare_address(&self.prophet.embed_etcd.peer_urls).to_owned()
    }

    /// `host:port` of the client URL, as others reach it.
    pub fn client_url_address(&self) -> String {
        bare_address(&self.prophet.embed_etcd.advertise_client_urls).to_owned()
    }

    /// `host:port` at which the client URL is served.
    pub fn client_url_bind_address(&self) -> String {
        bare_address(&self.prophet.embed_etcd.client_urls).to_owned()
    }

    /// `host:port` of the members that this one joins; empty on the first.
    pub fn join_addresses(&self) -> Vec<String> {
        self.prophet.embed_etcd.join.iter().map(|url| bare_address(url).to_owned()).collect()
    }

    /// `host:port` of the members' client URLs, for a node that is no member.
    pub fn external_addresses(&self) -> Vec<String> {
        self.prophet.external_etcd.iter().map(|url| bare_address(url).to_owned()).collect()
    }
}
