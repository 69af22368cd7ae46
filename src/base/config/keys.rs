//! All keys with their defaults and ranges. The code, the reference and the default file use this list.

use std::fmt;

use super::kind::Kind::{self, *};
use super::units::{GB, KB, MB, TB};

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// The highest limit of any queue or list.
const MANY: u64 = 16_777_216;

/// A key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyInfo {
    /// The key with its section, as `raft.tick-interval`.
    pub path: &'static str,
    /// The default.
    pub default: Fallback,
    /// The valid values.
    pub kind: Kind,
    /// A sentence about it.
    pub meaning: &'static str,
}

/// The value if the file does not have the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// This value, as TOML.
    Value(&'static str),
    /// The value of another key.
    SameAs(&'static str),
    /// A value that is found at the start, described in words.
    Found(&'static str),
}

impl KeyInfo {
    const fn new(path: &'static str, default: Fallback, kind: Kind, meaning: &'static str) -> Self {
        Self { path, default, kind, meaning }
    }

    /// The section, `""` for keys above all sections.
    pub fn section(&self) -> &'static str {
        self.path.rsplit_once('.').map_or("", |(section, _)| section)
    }

    /// The key without its section.
    pub fn name(&self) -> &'static str {
        self.path.rsplit_once('.').map_or(self.path, |(_, name)| name)
    }

    /// The environment variable that sets it, as `MATRIXKV_RAFT_TICK_INTERVAL`.
    pub fn variable(&self) -> String {
        format!("MATRIXKV_{}", self.path.to_ascii_uppercase().replace(['.', '-'], "_"))
    }

    /// The key of this path, if there is one.
    pub(super) fn find(path: &str) -> Option<&'static Self> {
        KEYS.iter().find(|key| key.path == path)
    }
}

impl fmt::Display for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Value(toml) => f.write_str(toml),
            Self::SameAs(path) => write!(f, "= {path}"),
            Self::Found(words) => f.write_str(words),
        }
    }
}

const fn key(path: &'static str, default: &'static str, kind: Kind, meaning: &'static str) -> KeyInfo {
    KeyInfo::new(path, Fallback::Value(default), kind, meaning)
}

const fn same(path: &'static str, other: &'static str, kind: Kind, meaning: &'static str) -> KeyInfo {
    KeyInfo::new(path, Fallback::SameAs(other), kind, meaning)
}

const fn found(path: &'static str, words: &'static str, kind: Kind, meaning: &'static str) -> KeyInfo {
    KeyInfo::new(path, Fallback::Found(words), kind, meaning)
}

/// Every key, in the order of the reference; keys of one section stand together.
// One key in two lines reads as a table; the formatter would make six of them.
#[rustfmt::skip]
pub const KEYS: &[KeyInfo] = &[
    found("host", "none, or with peers the machine's name", Name,
        "the name or IP address at which others reach this node; it gives the defaults of all addresses and of prophet.name"),
    key("peers", "[]", Names,
        "the hosts of Prophet's members, the same list on every node; any other host is a store only"),
    found("bind", "host, or [::] in the image", Name,
        "the interface on which a node with host listens"),
    key("addr-raft", r#""127.0.0.1:20001""#, Address,
        "bound for raft messages and snapshots between stores"),
    same("addr-advertise-raft", "addr-raft", Address,
        "what other stores dial for raft"),
    key("addr-client", r#""127.0.0.1:20002""#, Address,
        "bound for requests that other nodes pass on to this one; programs use the HTTP address instead"),
    same("addr-advertise-client", "addr-client", Address,
        "what others dial for requests"),
    key("dir-data", r#""/tmp/matrixkv""#, Directory,
        "where data is kept; capacity and free space of its disk are reported to Prophet"),
    key("labels", "[]", Labels,
        "what this store is labelled with, for placement"),
    found("capacity", "disk size", Size(1, 1024 * 1024 * TB),
        "what to report to Prophet instead of the disk's size"),
    key("shutdown-delay", r#""0s""#, Duration(0, HOUR),
        "how long the node goes on serving after SIGTERM while /ready fails, so that a load balancer stops sending first"),
    key("hold-upgrade", "false", Flag,
        "keeps the cluster at its version after an upgrade, so that every node can be rolled back until `ctl upgrade --finish`"),
    key("disown-incarnation", "0", Count(0, 1_000_000_000),
        "for a node that is refused wrongly as an old copy: what other nodes remember of its incarnations up to this number was a copy's, and is given up"),

    found("redis.addr", "none, and the Redis protocol is off", Address,
        "bound for clients of Redis"),
    found("redis.advertise-addr", "redis.addr, with the advertised host for all interfaces", Address,
        "what the node names to clients of Sentinel; other hosts of its subnet get the default in place of a loopback address"),

    found("etcd.addr", "none, and the API of etcd is off", Address,
        "bound for clients of etcd, with gRPC and the JSON gateway"),
    found("etcd.advertise-addr", "etcd.addr, with the advertised host for all interfaces", Address,
        "the client URL of this node in the list of members"),
    key("etcd.auto-compaction-retention", r#""1h""#, Duration(0, 24 * 366 * HOUR),
        "old revisions of etcd's keys stay for this time at least, and for about twice as long at most; with \"0s\" only clients compact"),

    found("security.ca-path", "none, and connections are not encrypted", File,
        "certificate of the authority that has signed those of all nodes and clients, in PEM; with the next two keys every port speaks TLS. `matrixkv cert` makes the files, and new ones are taken into use without a restart"),
    found("security.cert-path", "none", File,
        "certificate of this node; it must name the host of each address at which others reach the node"),
    found("security.key-path", "none", File,
        "private key of this certificate"),
    key("security.client-cert-auth", "true", Flag,
        "clients need a certificate too; nodes always do"),
    key("security.token-auth", "true", Flag,
        "once the cluster has users, requests need the token of one; false admits every client that reaches this node, for an administrator who has lost all tokens"),
    key("security.insecure", "false", Flag,
        "lets every client that reaches an open port read and write; without it and without certificates a node takes connections from loopback and private addresses only"),

    key("raft.tick-interval", r#""100ms""#, Duration(1, MINUTE),
        "raft's clock"),
    key("raft.heartbeat-ticks", "2", Count(1, 1000),
        "ticks between a leader's heartbeats"),
    key("raft.election-timeout-ticks", "10", Count(3, 10_000),
        "ticks without a leader until an election; over twice heartbeat-ticks"),
    key("raft.quiet-after-ticks", "30", Count(0, 1_000_000),
        "ticks without traffic after which a shard sends no heartbeats of its own; 0 is never"),
    key("raft.max-entry-bytes", r#""10MB""#, Size(KB, GB),
        "no proposal is larger; one request over it is refused; fits a frame"),
    key("raft.max-size-per-msg", r#""1MB""#, Size(KB, GB),
        "bytes of entries in one append message; one entry always goes, whatever its size"),
    key("raft.max-inflight-msgs", "256", Count(1, MANY),
        "append messages under way to one follower"),
    key("raft.batch-bytes-max", r#""256KB""#, Size(1, GB),
        "limit of one batched proposal, so that a large batch does not starve heartbeats; never over max-entry-bytes"),
    key("raft.raft-log.compact-threshold", "256", Count(1, MANY),
        "entries kept before the log is compacted; four times as many for a follower that lags"),
    key("raft.raft-log.keep-replicated", "1", Count(1, MANY),
        "applied entries kept of those that every replica has; entries that are removed this early never reach the data file"),
    key("raft.raft-log.compact-bytes", r#""16MB""#, Size(1, TB),
        "bytes of entries over which fewer are kept; four times as many for a follower that lags"),

    key("snapshot.snap-chunk-size", r#""512KB""#, Size(64, GB),
        "bytes of keys and values in one chunk of a snapshot, about: a row is never cut"),
    key("snapshot.max-concurrency-snap-chunks", "8", Count(1, 1024),
        "snapshot chunks that one store has under way at once"),

    key("replication.max-peer-down-time", r#""30m""#, Duration(SECOND, 365 * DAY),
        "a replica unreachable longer is held permanently failed and is replaced"),
    key("replication.shard-heartbeat-duration", r#""2s""#, Duration(10, HOUR),
        "how often a leader reports its shard; lowered to a fifth of the shorter down-time"),
    key("replication.store-heartbeat-duration", r#""10s""#, Duration(10, HOUR),
        "how often a store reports itself; lowered to a fifth of the shorter down-time"),
    key("replication.shard-state-check-duration", r#""60s""#, Duration(10, DAY),
        "how often a replica asks whether it is still a member"),

    found("prophet.name", "prophet-<hostname>", Name,
        "this node's name, unique in the cluster"),
    key("prophet.rpc-addr", r#""127.0.0.1:10001""#, Address,
        "bound on a Prophet node for heartbeats and look-ups"),
    same("prophet.rpc-advertise-addr", "prophet.rpc-addr", Address,
        "what stores dial for heartbeats and look-ups"),
    key("prophet.prophet-node", "false", Flag,
        "whether this node is a Prophet member"),
    key("prophet.external-etcd", "[]", Urls,
        "on a node that is no Prophet member: the members' client URLs"),
    key("prophet.founding-wait", r#""3s""#, Duration(0, HOUR),
        "how long an empty first Prophet node listens for a running cluster before it founds one"),

    key("prophet.schedule.max-container-down-time", r#""30m""#, Duration(SECOND, 365 * DAY),
        "a store without heartbeat this long is Down and what it had is rebuilt elsewhere"),
    key("prophet.schedule.leader-schedule-limit", "4", Count(0, MANY),
        "leader moves under way at once; 0 is none"),
    key("prophet.schedule.resource-schedule-limit", "2048", Count(0, MANY),
        "shard moves under way at once; 0 is none"),
    key("prophet.schedule.replica-schedule-limit", "64", Count(0, MANY),
        "repairs under way at once; 0 is none"),
    key("prophet.schedule.max-snapshot-count", "3", Count(1, MANY),
        "a store with more snapshots under way gets no more replicas; those under 1MB do not count"),
    key("prophet.schedule.max-pending-peer-count", "16", Count(1, MANY),
        "a store with more replicas that lag gets no more"),
    key("prophet.schedule.merge-after", r#""1h""#, Duration(0, 365 * DAY),
        "a shard of at most 256KB that has not changed for so long is merged into the one before it; \"0s\" turns this off"),
    key("prophet.schedule.split-load", "3000", Count(0, 1_000_000_000),
        "requests a second over which a shard that takes most of the traffic is split, however small it is; 0 turns this off"),
    key("prophet.schedule.avoid-leaders", "[]", Names,
        "names of nodes that lead a shard only if no other replica can"),
    key("prophet.schedule.prefer-leaders", "[]", Labels,
        "leaders go to the stores with all these labels, such as a zone, while those are sound"),
    key("prophet.schedule.low-space-ratio", "0.8", Ratio,
        "a store fuller than this gets no more replicas; over high-space-ratio"),
    key("prophet.schedule.high-space-ratio", "0.7", Ratio,
        "up to here a store counts as having space enough"),

    key("prophet.embed-etcd.join", r#""""#, UrlsWithCommas,
        "empty on the first Prophet node; on a later one, peer URLs of existing members"),
    key("prophet.embed-etcd.initial-cluster-state", r#""new""#, OneOf(&["new", "existing"]),
        "\"existing\" forbids to found a cluster: with an empty join and an empty folder the node waits for its old one"),
    key("prophet.embed-etcd.client-urls", r#""http://127.0.0.1:2379""#, Url,
        "bound on a Prophet node: where stores find Prophet, by HTTP with JSON, over TLS if the node has certificates"),
    same("prophet.embed-etcd.advertise-client-urls", "prophet.embed-etcd.client-urls", Url,
        "what others dial to find Prophet"),
    key("prophet.embed-etcd.peer-urls", r#""http://127.0.0.1:2380""#, Url,
        "bound on a Prophet node for Prophet's own raft traffic"),
    same("prophet.embed-etcd.advertise-peer-urls", "prophet.embed-etcd.peer-urls", Url,
        "what other Prophet members dial"),

    key("prophet.replication.max-replicas", "3", Count(1, 9),
        "replicas that each shard is given"),
    key("prophet.replication.location-labels", "[]", Names,
        "labels by which replicas are kept apart"),
    key("prophet.replication.initial-split-keys", "[]", AscendingKeys,
        "the first shard is created cut at these keys; none longer than limits.key-bytes-max"),

    key("limits.request-deadline", r#""5s""#, Duration(10, HOUR),
        "how long a request may take until it is answered 503 or 504"),
    key("limits.slow-request", r#""1s""#, Duration(1, HOUR),
        "a request that takes longer is logged, with where its time went"),
    found("limits.cut-pause-max", "50ms, and up to 1s where distant nodes or slow disks need it", Duration(1, 1000),
        "how long writes pause at most for a backup or a consistent scan"),
    key("limits.key-bytes-max", r#""4KB""#, Size(1, MB),
        "longest key"),
    key("limits.value-bytes-max", r#""8MB""#, Size(1, GB),
        "longest value"),
    found("limits.body-bytes-max", "value-bytes-max + key-bytes-max + 64KB", Size(1, 2 * GB),
        "longest HTTP body, as sent: what JSON escapes add counts"),
    key("limits.headers-max", "64", Count(1, 1024),
        "headers of one request"),
    key("limits.header-bytes-max", r#""64KB""#, Size(8 * KB, MB),
        "bytes of all headers of one request together"),
    key("limits.header-timeout", r#""10s""#, Duration(10, HOUR),
        "how long a connection may take to send its headers"),
    key("limits.connections-max", "4096", Count(1, MANY),
        "connections of HTTP clients at once, and as many of clients of Redis"),
    same("limits.connections-per-client-max", "limits.connections-max", Count(1, MANY),
        "the same, of clients at one address; lower it so that one of them cannot take all places, but not behind a proxy"),
    key("limits.requests-in-flight-max", "4096", Count(1, MANY),
        "requests of clients at once; one more is answered 503, or waits if it came by the Redis protocol. A store has eight times as many under way, from all nodes together"),
    same("limits.requests-per-client-max", "limits.requests-in-flight-max", Count(1, MANY),
        "the same, of clients at one address; lower it so that one of them cannot take all places, but not behind a proxy"),
    key("limits.failed-logins-per-client-max", "10", Count(1, MANY),
        "wrong tokens a second from one address; the answer to each further one waits a second. Valid tokens never wait"),
    key("limits.watchers-max", "10000", Count(0, MANY),
        "watches that a node serves at once; one more is refused"),
    key("limits.watch-history-bytes", r#""16MB""#, Size(0, 16 * GB),
        "memory for a store's last changes, from which watches resume, limited to 1/16 of memory-max; a watcher that is further behind has to read again"),
    key("limits.inbox-messages-max", "65536", Count(16, MANY),
        "messages waiting for the store's loop, and for Prophet's"),
    key("limits.peer-queue-bytes-max", r#""64MB""#, Size(KB, 16 * GB),
        "bytes waiting to be sent to one peer on one channel"),
    key("limits.peer-queue-messages-max", "8192", Count(1, MANY),
        "messages waiting to be sent to one peer on one channel"),
    key("limits.frame-bytes-max", r#""256MB""#, Size(2 * MB, 2 * GB),
        "longest message between nodes; 1MB over max-entry-bytes and max-size-per-msg at least, and over a chunk with a value"),
    key("limits.proposals-pending-max", "16384", Count(1, MANY),
        "writes of one shard that wait for their decision"),
    key("limits.reads-pending-max", "16384", Count(1, MANY),
        "reads of one shard that wait for their read index"),
    key("limits.journal-bytes-max", r#""16MB""#, Size(1, 64 * MB),
        "size of each of the two segments of the journal (write-ahead log), limited to 1/32 of memory-max and of disk-reserve. The rows of a full segment are flushed to the data file in the background, and stay in memory until then. A higher value applies to new data folders only"),
    key("limits.file-slack-max", r#""64MB""#, Size(1, TB),
        "unused bytes in the data files over which a node gives their space back to the disk"),
    key("limits.scrub-interval", r#""7d""#, Duration(0, 366 * DAY),
        "time in which a node reads all its data once, to find and repair damage; 0 turns this off"),
    found("limits.memory-max", "half of the memory of the machine or container, 4GB at most", Size(64 * MB, 1024 * TB),
        "memory for request bodies, logs, caches and queues; what the process uses beside them is not counted"),
    key("limits.disk-stall-max", r#""60s""#, Duration(SECOND, DAY),
        "a read or a commit that takes longer ends the node, so that others lead what it led"),
    key("limits.disk-reserve", r#""512MB""#, Size(0, 1024 * TB),
        "free space on the disk of dir-data below which the node refuses writes; 0 turns this off. Below half of it the node also refuses deletions, and entries from leaders. The file `ballast` takes up to a quarter of this size, 128MB at most, so that the node can start on a full disk. Keep it at 32MB or more, since rows take their space only when they are flushed"),
];
