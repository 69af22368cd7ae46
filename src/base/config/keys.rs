//! Declares every configuration key once. The structs, the user's reference and the default file derive from this.

use std::{collections::BTreeSet, fmt, path::PathBuf, time::Duration};

use ipnet::IpNet;

use super::{
    declare::{SettingLookup, configuration, field_value_or_default},
    kind::SettingType,
    units::{GB, KB, MB, TB, strip_url_scheme},
};

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// The upper bound for any key that limits the length of a queue or list.
const COUNT_MAX: u64 = 16_777_216;
/// The shard capacity in bytes of a cluster that was bootstrapped without `--shard-capacity`.
const DEFAULT_SHARD_CAPACITY: u64 = 64 << 20;

/// Describes a configuration key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyInfo {
    /// The key with its section, such as `raft.tick-interval`.
    pub path: &'static str,
    /// The value that applies if the key is not set.
    pub default: Fallback,
    /// The type and the valid range of the key's value.
    pub kind: SettingType,
    /// A one-sentence description of the key, for the user's reference.
    pub meaning: &'static str,
}

/// The default of a configuration key, which applies if the key is not set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// A fixed value, written as TOML.
    Value(&'static str),
    /// The value of another key.
    SameAs(&'static str),
    /// A value that is determined at startup. The string describes it for the user's reference.
    AtStartup(&'static str),
}

impl KeyInfo {
    /// Returns the key's section, or `""` for a top-level key.
    pub fn section(&self) -> &'static str {
        self.path.rsplit_once('.').map_or("", |(section, _)| section)
    }

    /// Returns the key's name without its section.
    pub fn name(&self) -> &'static str {
        self.path.rsplit_once('.').map_or(self.path, |(_, name)| name)
    }

    /// Returns the environment variable that sets the key, such as `MATRIXKV_RAFT_TICK_INTERVAL`.
    pub fn variable(&self) -> String {
        format!("MATRIXKV_{}", self.path.to_ascii_uppercase().replace(['.', '-'], "_"))
    }

    /// Looks up a key by its path.
    pub(super) fn find(path: &str) -> Option<&'static Self> {
        KEYS.iter().find(|key| key.path == path)
    }
}

impl fmt::Display for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Value(toml) => f.write_str(toml),
            Self::SameAs(path) => write!(f, "= {path}"),
            Self::AtStartup(words) => f.write_str(words),
        }
    }
}

configuration! {
    /// The configuration of a node.
    struct Config {
        /// the name or IP address at which others reach this node; it gives the defaults of all addresses and of
        /// prophet.name
        host: Option<String> = "host", AtStartup("none, or with peers the machine's name"), Name;
        // The hosts in `peers` are normalized to lower case, and sorted.
        /// the hosts of Prophet's members, the same list on every node; any other host is a store only
        peers: Vec<String> = "peers", Value("[]"), Names;
        /// the interface on which the node listens if the key host is set
        bind: Option<String> = "bind", AtStartup("host, or [::] in the image"), Name;
        /// listen address for raft messages and snapshots between stores
        addr_raft: String = "addr-raft", Value(r#""127.0.0.1:20001""#), Address;
        /// the address at which other nodes reach addr-raft
        addr_advertise_raft: String = "addr-advertise-raft", SameAs("addr-raft"), Address;
        /// listen address for requests that other nodes forward to this one; programs use the HTTP address instead
        addr_client: String = "addr-client", Value(r#""127.0.0.1:20002""#), Address;
        /// the address at which other nodes reach addr-client
        addr_advertise_client: String = "addr-advertise-client", SameAs("addr-client"), Address;
        /// where data is kept; capacity and free space of its disk are reported to Prophet
        dir_data: PathBuf = "dir-data", AtStartup("none, or /data/matrixkv in the image"), Directory;
        /// labels of this store, such as its zone, for the placement of replicas
        labels: Vec<(String, String)> = "labels", Value("[]"), Labels;
        /// the storage capacity to report to Prophet instead of the disk's size
        capacity: Option<u64> = "capacity", AtStartup("disk size"), Size(1, 1024 * 1024 * TB);
        /// how long the node goes on serving after SIGTERM while /ready fails, so that a load balancer stops sending
        /// first
        shutdown_delay: Duration = "shutdown-delay", Value(r#""0s""#), Duration(0, HOUR);
        /// keeps the cluster at its version after an upgrade, so that every node can be rolled back until `ctl upgrade
        /// --finish`
        hold_upgrade: bool = "hold-upgrade", Value("false"), Flag;
        /// lets a node start although its peers wrongly reject its data directory as a stale copy; use the number from
        /// that error message. The peers then forget the runs of the node up to that number, which can lose writes
        disown_incarnation: u64 = "disown-incarnation", Value("0"), Count(0, 1_000_000_000);
        /// starts a restore of all nodes from snapshots of their volumes; use a new name for each restore. The nodes
        /// wait for each other, and each shard continues from its latest log
        restored: Option<String> = "restored", AtStartup("none, and the node starts as usual"), Name;
        /// a cluster that this node founds serves no client until `ctl restore` is complete or `ctl open` is run; set
        /// it on all nodes. It has no effect on an existing cluster
        await_restore: bool = "await-restore", Value("false"), Flag;
        /// listen address for clients of Redis
        redis_addr: Option<String> = "redis.addr", AtStartup("port 6379, or off if the file gives a role"), Address;
        /// the address that the node reports to Redis Sentinel clients; if it is a loopback address, clients on other
        /// hosts of the subnet get the default instead
        redis_advertise_addr: Option<String> = "redis.advertise-addr",
            AtStartup("redis.addr, with the advertised host for all interfaces"), Address;
        /// whether all pipelined commands of a connection take effect in order, or only those whose keys are in the
        /// same shard, which is faster across shards
        redis_pipeline_order: String = "redis.pipeline-order",
            Value(r#""connection""#), OneOf(&["connection", "shard"]);
        /// listen address for clients of etcd, with gRPC and the JSON gateway
        etcd_addr: Option<String> = "etcd.addr", AtStartup("none, and the API of etcd is off"), Address;
        /// the client URL of this node in the list of members
        etcd_advertise_addr: Option<String> = "etcd.advertise-addr",
            AtStartup("etcd.addr, with the advertised host for all interfaces"), Address;
        /// old revisions of etcd's keys stay for this time at least, and for about twice as long at most; with "0s"
        /// only clients compact
        etcd_retention: Duration = "etcd.auto-compaction-retention", Value(r#""1h""#), Duration(0, 24 * 366 * HOUR);
        /// persist the remaining TTLs of leases, so that a failover or an outage does not reset them to their full TTL
        etcd_lease_checkpoints: bool = "etcd.lease-checkpoints", Value("true"), Flag;
        /// the etcd version that is reported to clients; raise it for a program that requires a later one
        etcd_version: String = "etcd.reported-version", Value(r#""3.5.30""#), Name;
        /// listen address for `/health`, `/ready` and `/metrics` without TLS and tokens; they show no key and no user
        monitor_addr: Option<String> = "monitor.addr", AtStartup("none, and that port is off"), Address;
    }
    sections {
        /// Section `[security]`.
        security: SecurityConfig;
        /// Section `[raft]`.
        raft: RaftConfig;
        /// Section `[snapshot]`.
        snapshot: SnapshotConfig;
        /// Section `[replication]`.
        replication: ReplicationConfig;
        /// Section `[prophet]`.
        prophet: ProphetConfig;
        /// Section `[limits]`.
        limits: Limits;
        /// The cluster settings with which this node would bootstrap a cluster. In an existing cluster, the settings
        /// stored in Prophet apply instead.
        cluster: ClusterSettings;
    }
    derived {
        /// The default of `--addr`, derived from `host`.
        http_address: Option<String>;
        /// The reason why `dir_data` is not on persistent storage, if that was detected at startup. No key sets this.
        volatile_data_reason: Option<&'static str>;
        /// A warning about a likely mistake in the node's addresses, found at startup by comparing them with the
        /// machine's own names. No configuration key sets this.
        address_mistake_warning: Option<String>;
        /// Whether this node, if it starts with a new data directory, serves no keys until the cluster is replicated.
        /// True if the node's role is configured explicitly instead of through `peers`, and other machines can reach
        /// it.
        waits_for_replicas: bool;
        /// The keys of `cluster` that this node's file, variables or flags set explicitly.
        cluster_keys: BTreeSet<&'static str>;
    }

    /// Section `[security]`.
    struct SecurityConfig {
        /// the file from `matrixkv secret`, the same on all nodes; it gives every port TLS, and the cluster its first
        /// administrator. Prefer the flag --secret: an old release without support for secrets rejects the flag, but
        /// would ignore this key
        secret_path: Option<PathBuf> = "security.secret-path", AtStartup("none"), File;
        /// instead of a secret: the CA certificate, in PEM, that has signed the certificates of all nodes and clients;
        /// together with cert-path and key-path it enables TLS on every port. New files are loaded without a restart
        ca_path: Option<PathBuf> = "security.ca-path", AtStartup("none"), File;
        /// certificate of this node; it must name the host of each address at which others reach the node
        cert_path: Option<PathBuf> = "security.cert-path", AtStartup("none"), File;
        /// private key of the certificate in cert-path
        key_path: Option<PathBuf> = "security.key-path", AtStartup("none"), File;
        /// whether clients must present a certificate; nodes always must
        client_cert_auth: bool = "security.client-cert-auth", AtStartup("true, or false if the secret has a token"), Flag;
        /// once the cluster has users, requests need a user's token; false admits every client that reaches this node,
        /// for an administrator who has lost all tokens
        token_auth: bool = "security.token-auth", Value("true"), Flag;
        /// on a node without TLS: the networks, such as "10.0.0.0/8", that may connect beside this machine. Every host
        /// there can pose as a node, and so read and write all data
        trusted_networks: Vec<IpNet> = "security.trusted-networks", Value("[]"), Networks;
        /// further names at which clients reach this node, such as that of a proxy or a service. A node with a secret
        /// puts them into its certificate, and a node without TLS and users accepts them in the header Host
        host_names: Vec<String> = "security.host-names", Value("[]"), Names;
        /// on a node without TLS: every address may connect, and read and write all data
        insecure: bool = "security.insecure", Value("false"), Flag;
    }
    derived {
        /// Whether `client-cert-auth` is set explicitly, in which case a token in the secret file does not turn it off.
        is_client_cert_auth_given: bool;
        /// The SHA-256 hash of the first administrator's token, from the secret file. See
        /// [`SecurityConfig::set_first_admin_token_hash`].
        first_admin: Option<[u8; 32]>;
    }

    /// Section `[raft]`.
    struct RaftConfig {
        /// length of a tick, the unit of raft's timeouts
        tick_interval: Duration = "raft.tick-interval", Value(r#""100ms""#), Duration(1, MINUTE);
        /// ticks between a leader's heartbeats
        heartbeat_ticks: usize = "raft.heartbeat-ticks", Value("2"), Count(1, 1000);
        /// ticks without a leader until an election; must be more than twice heartbeat-ticks
        election_timeout_ticks: usize = "raft.election-timeout-ticks", Value("10"), Count(3, 10_000);
        /// ticks without traffic after which a shard sends no heartbeats of its own; 0 is never
        quiet_after_ticks: u64 = "raft.quiet-after-ticks", Value("2"), Count(0, 1_000_000);
        /// maximum size of a raft proposal; a larger request is refused. Must fit into limits.frame-bytes-max
        max_entry_bytes: u64 = "raft.max-entry-bytes", Value(r#""10MB""#), Size(KB, GB);
        /// bytes of entries in one append message; one entry always goes, whatever its size
        max_size_per_msg: u64 = "raft.max-size-per-msg", Value(r#""1MB""#), Size(KB, GB);
        /// append messages under way to one follower
        max_inflight_msgs: usize = "raft.max-inflight-msgs", Value("256"), Count(1, COUNT_MAX);
        /// limit of one batched proposal, so that a large batch does not starve heartbeats; never over max-entry-bytes
        batch_bytes_max: u64 = "raft.batch-bytes-max", Value(r#""256KB""#), Size(1, GB);
    }
    sections {
        /// Section `[raft.raft-log]`.
        raft_log: RaftLogConfig;
    }

    /// Section `[raft.raft-log]`.
    struct RaftLogConfig {
        /// entries kept before the log is compacted; four times as many for a follower that lags
        compact_threshold: u64 = "raft.raft-log.compact-threshold", Value("256"), Count(1, COUNT_MAX);
        /// applied entries that stay in the log once every replica has them; entries that are compacted this early are
        /// never written to the data file
        keep_replicated: u64 = "raft.raft-log.keep-replicated", Value("1"), Count(1, COUNT_MAX);
        /// size of the log above which it is compacted before reaching compact-threshold; four times as much for a
        /// follower that lags
        compact_bytes: u64 = "raft.raft-log.compact-bytes", Value(r#""16MB""#), Size(1, TB);
    }

    /// Section `[snapshot]`.
    struct SnapshotConfig {
        /// approximate size of the keys and values in one chunk of a snapshot; a row is never split across chunks
        snap_chunk_size: u64 = "snapshot.snap-chunk-size", Value(r#""512KB""#), Size(64, GB);
        /// snapshot chunks that one store has under way at once
        max_concurrency_snap_chunks: usize = "snapshot.max-concurrency-snap-chunks", Value("8"), Count(1, 1024);
    }
    cluster {
        /// a replica that is unreachable for longer than this is replaced
        max_peer_down_time = "replication.max-peer-down-time", Value(r#""30m""#), Duration(SECOND, 365 * DAY);
    }

    /// Section `[replication]`.
    struct ReplicationConfig {
        /// how often a leader reports its shard to Prophet; at most a fifth of max-peer-down-time and of
        /// max-container-down-time
        shard_heartbeat_duration: Duration = "replication.shard-heartbeat-duration",
            Value(r#""2s""#), Duration(10, HOUR);
        /// how often a store sends a heartbeat to Prophet; at most a fifth of max-peer-down-time and of
        /// max-container-down-time
        store_heartbeat_duration: Duration = "replication.store-heartbeat-duration",
            Value(r#""10s""#), Duration(10, HOUR);
        /// how often a replica asks whether it is still a member
        shard_state_check_duration: Duration = "replication.shard-state-check-duration",
            Value(r#""60s""#), Duration(10, DAY);
    }

    /// Section `[prophet]`.
    struct ProphetConfig {
        /// this node's name, unique in the cluster
        name: String = "prophet.name", AtStartup("prophet-<hostname>"), Name;
        /// listen address of a member of Prophet for heartbeats and look-ups
        rpc_addr: String = "prophet.rpc-addr", Value(r#""127.0.0.1:10001""#), Address;
        /// the address at which other nodes reach rpc-addr
        rpc_advertise_addr: String = "prophet.rpc-advertise-addr", SameAs("prophet.rpc-addr"), Address;
        /// whether this node is a Prophet member
        prophet_node: bool = "prophet.prophet-node", Value("false"), Flag;
        /// on a node that is no Prophet member: the members' client URLs
        external_etcd: Vec<String> = "prophet.external-etcd", Value("[]"), Urls;
        /// how long the first Prophet node, if its data directory is empty, waits to be contacted by a running cluster
        /// before it bootstraps a new one
        founding_wait: Duration = "prophet.founding-wait", Value(r#""3s""#), Duration(0, HOUR);
    }
    sections {
        /// Section `[prophet.embed-etcd]`.
        embed_etcd: EmbedEtcdConfig;
    }
    derived {
        /// False if `name` is merely the machine's hostname, which changes with each new container. The node then does
        /// not require its data directory to have been created under the same name.
        is_name_chosen: bool;
        /// The keys at which the first shard is split, from `[prophet.replication] initial-split-keys`.
        initial_split_keys: Vec<String>;
    }
    cluster {
        /// a store that sends no heartbeat for this long counts as down, and its replicas are rebuilt elsewhere
        max_store_down_time = "prophet.schedule.max-container-down-time",
            Value(r#""30m""#), Duration(SECOND, 365 * DAY);
        /// maximum number of concurrent leader transfers; 0 disables them
        leader_limit = "prophet.schedule.leader-schedule-limit", Value("4"), Count(0, COUNT_MAX);
        /// maximum number of concurrent replica moves for balancing; 0 disables them
        shard_limit = "prophet.schedule.resource-schedule-limit", Value("2048"), Count(0, COUNT_MAX);
        /// maximum number of concurrent replica repairs; 0 disables them
        repair_limit = "prophet.schedule.replica-schedule-limit", Value("64"), Count(0, COUNT_MAX);
        /// a store with more snapshots in progress than this gets no new replicas; snapshots under 1MB do not count
        max_snapshots = "prophet.schedule.max-snapshot-count", Value("3"), Count(1, COUNT_MAX);
        /// a store with more lagging replicas than this gets no new replicas
        max_pending_peers = "prophet.schedule.max-pending-peer-count", Value("16"), Count(1, COUNT_MAX);
        /// a shard of at most 256KB that has not changed for so long is merged into the one before it; "0s" turns this
        /// off
        merge_after = "prophet.schedule.merge-after", Value(r#""1h""#), Duration(0, 365 * DAY);
        /// requests a second over which a shard that takes most of the traffic is split, however small it is; 0 turns
        /// this off
        split_load = "prophet.schedule.split-load", Value("3000"), Count(0, 1_000_000_000);
        /// names of nodes that lead a shard only if no other replica can
        avoid_leaders = "prophet.schedule.avoid-leaders", Value("[]"), Names;
        /// leaders go to the stores with all these labels, such as a zone, as long as those stores are healthy
        prefer_leaders = "prophet.schedule.prefer-leaders", Value("[]"), Labels;
        /// a store whose disk is fuller than this gets no new replicas; must exceed high-space-ratio
        low_space_ratio = "prophet.schedule.low-space-ratio", Value("0.8"), Ratio;
        /// above this share of its disk, Prophet prefers other stores for new replicas
        high_space_ratio = "prophet.schedule.high-space-ratio", Value("0.7"), Ratio;
    }

    /// Section `[prophet.embed-etcd]`. Despite the name no etcd is embedded: Prophet runs its own metadata group.
    struct EmbedEtcdConfig {
        /// empty on the first Prophet node; on a later one, peer URLs of existing members
        join: Vec<String> = "prophet.embed-etcd.join", Value(r#""""#), CommaSeparatedUrls;
        /// with "existing" the node never bootstraps a cluster: if join and the data directory are empty, it waits for
        /// its old cluster
        initial_cluster_state: String = "prophet.embed-etcd.initial-cluster-state",
            Value(r#""new""#), OneOf(&["new", "existing"]);
        /// listen address at which a member of Prophet lists all members, over TLS if the node has certificates
        client_urls: String = "prophet.embed-etcd.client-urls", Value(r#""http://127.0.0.1:2379""#), Url;
        /// the address at which other nodes reach client-urls
        advertise_client_urls: String = "prophet.embed-etcd.advertise-client-urls",
            SameAs("prophet.embed-etcd.client-urls"), Url;
        /// listen address of a member of Prophet for Prophet's own raft messages
        peer_urls: String = "prophet.embed-etcd.peer-urls", Value(r#""http://127.0.0.1:2380""#), Url;
        /// the address at which other members reach peer-urls
        advertise_peer_urls: String = "prophet.embed-etcd.advertise-peer-urls",
            SameAs("prophet.embed-etcd.peer-urls"), Url;
    }
    cluster {
        /// replicas that each shard is given
        max_replicas = "prophet.replication.max-replicas", Value("3"), Count(1, 9);
        /// labels by which replicas are kept apart; without any, the label zone is used if all stores have it
        location_labels = "prophet.replication.location-labels", Value("[]"), Names;
        // Although it is declared in the `cluster` block, `initial-split-keys` is not a cluster setting. Its field is
        // in `ProphetConfig`.
        /// a new cluster starts with its key space split at these keys; none may be longer than limits.key-bytes-max
        "prophet.replication.initial-split-keys", Value("[]"), AscendingKeys;
    }

    /// Section `[limits]`. When a limit is exceeded, clients get an error instead of the node growing without bound.
    struct Limits {
        /// how long a request may take until it is answered 503 or 504
        request_deadline: Duration = "limits.request-deadline", Value(r#""5s""#), Duration(10, HOUR);
        /// a request that takes longer is logged, with where its time went
        slow_request: Duration = "limits.slow-request", Value(r#""1s""#), Duration(1, HOUR);
        /// how long writes pause at most for a backup or a consistent scan
        cut_pause_max: Duration = "limits.cut-pause-max",
            AtStartup("50ms, and up to 1s where distant nodes or slow disks need it"), Duration(1, 1000);
        /// longest key
        key_bytes_max: usize = "limits.key-bytes-max", Value(r#""4KB""#), Size(1, MB);
        /// longest value
        value_bytes_max: usize = "limits.value-bytes-max", Value(r#""8MB""#), Size(1, GB);
        /// maximum size of an HTTP body as it is sent, including JSON escapes
        body_bytes_max: usize = "limits.body-bytes-max",
            AtStartup("value-bytes-max + key-bytes-max + 64KB"), Size(1, 2 * GB);
        /// headers of one request
        headers_max: usize = "limits.headers-max", Value("64"), Count(1, 1024);
        /// bytes of all headers of one request together
        header_bytes_max: usize = "limits.header-bytes-max", Value(r#""64KB""#), Size(8 * KB, MB);
        /// how long a connection may take to send its headers, or stall in a request
        header_timeout: Duration = "limits.header-timeout", Value(r#""10s""#), Duration(10, HOUR);
        /// connections of clients at once, on each port
        connections_max: usize = "limits.connections-max", Value("4096"), Count(1, COUNT_MAX);
        /// maximum number of concurrent connections from one client address; lower it so that one client cannot use up
        /// connections-max, unless all clients come through a proxy
        connections_per_client_max: usize = "limits.connections-per-client-max",
            SameAs("limits.connections-max"), Count(1, COUNT_MAX);
        /// maximum number of concurrent client requests; further ones are answered 503, or wait if they use the Redis
        /// protocol. A store accepts eight times as many from all nodes together
        requests_in_flight_max: usize = "limits.requests-in-flight-max", Value("4096"), Count(1, COUNT_MAX);
        /// maximum number of concurrent requests from one client address; lower it so that one client cannot use up
        /// requests-in-flight-max, unless all clients come through a proxy
        requests_per_client_max: usize = "limits.requests-per-client-max",
            SameAs("limits.requests-in-flight-max"), Count(1, COUNT_MAX);
        /// failed logins per second from one address, above which each further failure is answered after a delay of one
        /// second. Valid tokens are never delayed
        failed_logins_per_client_max: usize = "limits.failed-logins-per-client-max", Value("10"), Count(1, COUNT_MAX);
        /// watches that a node serves at once; one more is refused
        watchers_max: usize = "limits.watchers-max", Value("10000"), Count(0, COUNT_MAX);
        /// memory for a store's last changes, from which watches resume, limited to 1/16 of memory-max; a watcher that
        /// is further behind has to read again
        watch_history_bytes: u64 = "limits.watch-history-bytes", Value(r#""16MB""#), Size(0, 16 * GB);
        /// memory for the keys of a store's last changes while `ctl backup --follow` runs, limited to 1/32 of
        /// memory-max; a backup that is further behind copies whole shards
        backup_history_bytes: u64 = "limits.backup-history-bytes", Value(r#""128MB""#), Size(0, 16 * GB);
        /// messages waiting for the store's loop, and for Prophet's
        inbox_messages_max: usize = "limits.inbox-messages-max", Value("65536"), Count(16, COUNT_MAX);
        /// bytes waiting to be sent to one peer on one channel
        peer_queue_bytes_max: u64 = "limits.peer-queue-bytes-max", Value(r#""64MB""#), Size(KB, 16 * GB);
        /// messages waiting to be sent to one peer on one channel
        peer_queue_messages_max: usize = "limits.peer-queue-messages-max", Value("8192"), Count(1, COUNT_MAX);
        /// maximum size of a message between nodes; must be at least 1MB larger than max-entry-bytes, than
        /// max-size-per-msg, and than a snapshot chunk plus one value
        frame_bytes_max: u64 = "limits.frame-bytes-max", Value(r#""256MB""#), Size(2 * MB, 2 * GB);
        /// maximum number of writes of one shard that wait to be committed
        proposals_pending_max: usize = "limits.proposals-pending-max", Value("16384"), Count(1, COUNT_MAX);
        /// reads of one shard that wait for their read index
        reads_pending_max: usize = "limits.reads-pending-max", Value("16384"), Count(1, COUNT_MAX);
        /// size of each of the two segments of the journal (write-ahead log), limited to 1/32 of memory-max and of
        /// disk-reserve. The rows of a full segment are flushed to the data file in the background, and stay in memory
        /// until then. A higher value applies to new data folders only
        journal_bytes_max: usize = "limits.journal-bytes-max", Value(r#""16MB""#), Size(1, 64 * MB);
        /// unused bytes in the data files above which a node returns their space to the file system
        file_slack_max: u64 = "limits.file-slack-max", Value(r#""64MB""#), Size(1, TB);
        /// period in which a node reads all its data once, to find and repair corruption; 0 turns this off
        scrub_interval: Duration = "limits.scrub-interval", Value(r#""7d""#), Duration(0, 366 * DAY);
        /// memory for request bodies, logs, caches and queues; what the process uses beside them is not counted
        memory_max: Option<u64> = "limits.memory-max",
            AtStartup("half of the memory of the machine or container, 4GB at most"), Size(64 * MB, 1024 * TB);
        /// the node exits if a read or a commit takes longer than this, so that other nodes take over its shards
        disk_stall_max: Duration = "limits.disk-stall-max", Value(r#""60s""#), Duration(SECOND, DAY);
        /// free space on the disk of dir-data below which the node refuses writes; 0 turns this off. Below half of it
        /// the node also refuses deletions, and entries from leaders. The file `ballast` takes up to a quarter of this
        /// size, 128MB at most, so that the node can start on a full disk. Keep it at 32MB or more, since rows take
        /// their space only when they are flushed
        disk_reserve: u64 = "limits.disk-reserve", Value(r#""512MB""#), Size(0, 1024 * TB);
    }
    derived {
        /// Whether `cut-pause-max` is unset, in which case a slow cluster may pause writes for longer.
        is_write_pause_adaptive: bool;
    }
}

/// The settings that apply to the whole cluster. Prophet stores them.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterSettings {
    /// The target number of replicas for each shard.
    pub max_replicas: usize,
    /// The labels across which replicas are spread, the most significant one first.
    pub location_labels: Vec<String>,
    /// How long a replica may be unreachable before it is replaced.
    pub max_peer_down_time: Duration,
    /// How long a store may send no heartbeat before it is marked as `Down`.
    pub max_store_down_time: Duration,
    /// The maximum number of concurrent leader transfers for balancing.
    pub leader_limit: u64,
    /// The maximum number of concurrent replica moves for balancing.
    pub shard_limit: u64,
    /// The maximum number of concurrent replica repairs.
    pub repair_limit: u64,
    /// The maximum number of concurrent raft snapshots to one store.
    pub max_snapshots: u64,
    /// The number of lagging replicas on a store above which it gets no new replicas.
    pub max_pending_peers: u64,
    /// The disk usage, from 0 to 1, above which a store gets no new replicas.
    pub low_space_ratio: f64,
    /// The disk usage, from 0 to 1, above which a store only gets a new replica if no other store can take it.
    pub high_space_ratio: f64,
    /// The size of a shard's keys and values, in bytes, above which the shard is split.
    pub shard_capacity: u64,
    /// How long a small shard must be unchanged before it is merged. Zero disables merges.
    pub merge_after: Duration,
    /// The requests per second above which a shard is split by load. Zero disables load-based splits.
    pub split_load: u64,
    /// The names of the nodes that only lead a shard if no other node can.
    pub avoid_leaders: Vec<String>,
    /// Leaders are preferably placed on stores that have all of these labels.
    pub prefer_leaders: Vec<(String, String)>,
    /// The generation (the high bits of a key's version) to which a restore from a backup has raised all shards, so
    /// that key versions from before the backup are not reused. Zero if there was no restore. Administrators do not set
    /// this field: it is distributed with the settings so that it survives the loss of Prophet's quorum.
    pub first_generation: u64,
    /// Whether the cluster was founded with `await-restore` and has not been opened yet, so that it serves no client.
    /// The field is only set at the bootstrap, so an open cluster never closes. Requires cluster version 18.
    pub is_closed: bool,
}

crate::tagged_fields!(ClusterSettings {
    untagged: [
        max_replicas,
        location_labels,
        max_peer_down_time,
        max_store_down_time,
        leader_limit,
        shard_limit,
        repair_limit,
        max_snapshots,
        max_pending_peers,
        low_space_ratio,
        high_space_ratio,
        shard_capacity,
        merge_after,
        split_load,
        avoid_leaders,
        prefer_leaders,
    ],
    2 => first_generation,
    4 => is_closed,
});

/// The value of `merge_after` in a cluster or an encoding that lacks the setting. It must never change, even if the
/// default for configuration files does.
pub const MERGE_AFTER_IF_MISSING: Duration = Duration::from_secs(3600);
/// The value of `split_load` in a cluster or an encoding that lacks the setting. It must never change.
pub const SPLIT_LOAD_IF_MISSING: u64 = 3000;

impl Config {
    /// Returns the `host:port` at which other Prophet members reach this one.
    pub fn peer_address(&self) -> String {
        strip_url_scheme(&self.prophet.embed_etcd.advertise_peer_urls).to_owned()
    }

    /// Returns the `host:port` on which this Prophet member listens for other members.
    pub fn peer_bind_address(&self) -> String {
        strip_url_scheme(&self.prophet.embed_etcd.peer_urls).to_owned()
    }

    /// Returns the `host:port` at which other nodes reach this Prophet member's client URL.
    pub fn client_url_address(&self) -> String {
        strip_url_scheme(&self.prophet.embed_etcd.advertise_client_urls).to_owned()
    }

    /// Returns the `host:port` on which this Prophet member serves its client URL.
    pub fn client_url_bind_address(&self) -> String {
        strip_url_scheme(&self.prophet.embed_etcd.client_urls).to_owned()
    }

    /// Returns the `host:port` of each Prophet member that this one joins. The list is empty on the first member.
    pub fn join_addresses(&self) -> Vec<String> {
        self.prophet.embed_etcd.join.iter().map(|url| strip_url_scheme(url).to_owned()).collect()
    }

    /// Returns the `host:port` of each Prophet member's client URL, for a node that is not a member itself.
    pub fn external_addresses(&self) -> Vec<String> {
        self.prophet.external_etcd.iter().map(|url| strip_url_scheme(url).to_owned()).collect()
    }
}
