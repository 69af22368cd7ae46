//! Validates constraints between configuration keys.

use super::{
    error::{ConfigError, Warning},
    keys::{ClusterSettings, Config},
    units::{MB, format_size, is_wildcard, split_address, strip_url_scheme},
};
use crate::text::lookalike_hint;

/// The bytes of a network frame that are reserved for epochs, headers and other messages. The rest is available for a
/// raft entry or a snapshot chunk.
const FRAME_OVERHEAD_BYTES: u64 = MB;

/// A validation failure: the key, its value as TOML, and a description of the valid values.
pub(super) type InvalidSetting = (&'static str, String, String);

/// A port that this node listens on: its bind address and its advertised address, each with its configuration key.
struct ListenPort<'a> {
    bind_config_key: &'static str,
    bind: &'a str,
    advertise_config_key: &'static str,
    advertise: &'a str,
}

impl Config {
    /// Checks the constraints between keys. The range of each single key is already checked when the file is read.
    /// `file_name` is used in error messages.
    pub fn validate(&self, file_name: &str) -> Result<(), ConfigError> {
        let checks = [
            check_hosts,
            check_data_dir_name,
            check_raft,
            |config: &Config| config.cluster.check(),
            check_proposals_fit_frame,
            check_split_keys,
            check_prophet,
            check_listen_ports,
            |config: &Config| config.security.check(),
            check_etcd_version,
        ];
        match checks.iter().find_map(|check| check(self).err()) {
            None => Ok(()),
            Some((key, value, valid)) => {
                Err(ConfigError::UnacceptableValue { file: file_name.to_owned(), key: key.to_owned(), value, valid })
            }
        }
    }

    /// Returns a warning for each key that has no effect because of other keys.
    pub(super) fn ignored_key_warnings(&self, file_name: &str) -> Vec<Warning> {
        let ignored = |key: &str, reason: &str| Warning::Ignored {
            file: file_name.to_owned(),
            key: key.to_owned(),
            why: reason.to_owned(),
        };
        let mut warnings = Vec::new();
        if self.bind.is_some() && self.host.is_none() {
            warnings.push(ignored("bind", "host is not set"));
        }
        if self.redis_advertise_addr.is_some() && self.redis_addr.is_none() {
            warnings.push(ignored("redis.advertise-addr", "redis.addr is not set"));
        }
        if self.etcd_advertise_addr.is_some() && self.etcd_addr.is_none() {
            warnings.push(ignored("etcd.advertise-addr", "etcd.addr is not set"));
        }
        if !self.security.trusted_networks.is_empty() && (self.security.has_tls() || self.security.insecure) {
            warnings.push(ignored("security.trusted-networks", "a node with TLS or insecure admits every address"));
        }
        let host = self.host.as_deref().unwrap_or_default();
        let is_similar =
            |peer: &&String| peer.starts_with(&format!("{host}.")) || host.starts_with(&format!("{peer}."));
        if let Some(peer) = self.peers.iter().find(is_similar).filter(|_| !self.prophet.prophet_node) {
            let reason =
                format!("{host:?} is not among the peers, so this node is a store only; did you mean {peer:?}?");
            warnings.push(Warning::ambiguous(file_name, "host", reason));
        }
        // Do not warn if `peers` is set: a Prophet member then uses the URLs in `external-etcd` to ask the other
        // members whether a cluster already exists.
        if self.prophet.prophet_node && !self.prophet.external_etcd.is_empty() && self.peers.is_empty() {
            warnings.push(ignored("prophet.external-etcd", "prophet.prophet-node is true"));
        }
        if !self.prophet.prophet_node && !self.prophet.embed_etcd.join.is_empty() {
            warnings.push(ignored("prophet.embed-etcd.join", "prophet.prophet-node is false"));
        }
        warnings
    }

    /// Returns the ports that this node listens on.
    fn listen_ports(&self) -> Vec<ListenPort<'_>> {
        let mut ports = vec![
            listen_port("addr-raft", &self.addr_raft, "addr-advertise-raft", &self.addr_advertise_raft),
            listen_port("addr-client", &self.addr_client, "addr-advertise-client", &self.addr_advertise_client),
        ];
        if self.prophet.prophet_node {
            ports.extend(self.prophet_ports());
        }
        if let Some(bound) = &self.redis_addr {
            let advertised = self.redis_advertise_addr.as_deref().unwrap_or_default();
            ports.push(listen_port("redis.addr", bound, "redis.advertise-addr", advertised));
        }
        if let Some(bound) = &self.etcd_addr {
            let advertised = self.etcd_advertise_addr.as_deref().unwrap_or_default();
            ports.push(listen_port("etcd.addr", bound, "etcd.advertise-addr", advertised));
        }
        if let Some(bound) = &self.monitor_addr {
            ports.push(listen_port("monitor.addr", bound, "", ""));
        }
        ports
    }

    /// Returns whether the node has no peers and uses the loopback host, so that no other machine can join it.
    pub fn is_standalone(&self) -> bool {
        self.peers.is_empty() && self.host.as_deref() == Some("127.0.0.1")
    }

    /// Returns the `host:port` at which a browser can probably reach this node. The configuration has no advertised
    /// HTTP address, so a wildcard host is replaced with the host that other nodes dial.
    pub fn console_address(&self) -> Option<String> {
        let bound = self.http_address.as_deref()?;
        let (host, port) = split_address(bound)?;
        let (advertised, _) = self.addr_advertise_client.rsplit_once(':')?;
        Some(if is_wildcard(host) { format!("{advertised}:{port}") } else { bound.to_owned() })
    }

    /// Returns the configuration key and the `host:port` of each address that this node is configured to bind.
    pub fn bound_addresses(&self) -> Vec<(&'static str, &str)> {
        self.listen_ports().into_iter().map(|port| (port.bind_config_key, strip_url_scheme(port.bind))).collect()
    }

    /// Returns the host of each address that this node binds or advertises.
    pub(super) fn bound_and_advertised_hosts(&self) -> impl Iterator<Item = &str> {
        let addresses = self.listen_ports().into_iter().flat_map(|port| [port.bind, port.advertise]);
        addresses.filter_map(|address| Some(split_address(strip_url_scheme(address))?.0))
    }

    fn prophet_ports(&self) -> [ListenPort<'_>; 3] {
        let prophet = &self.prophet;
        let etcd = &prophet.embed_etcd;
        [
            listen_port(
                "prophet.rpc-addr",
                &prophet.rpc_addr,
                "prophet.rpc-advertise-addr",
                &prophet.rpc_advertise_addr,
            ),
            listen_port(
                "prophet.embed-etcd.client-urls",
                &etcd.client_urls,
                "prophet.embed-etcd.advertise-client-urls",
                &etcd.advertise_client_urls,
            ),
            listen_port(
                "prophet.embed-etcd.peer-urls",
                &etcd.peer_urls,
                "prophet.embed-etcd.advertise-peer-urls",
                &etcd.advertise_peer_urls,
            ),
        ]
    }
}

fn listen_port<'a>(
    bind_config_key: &'static str,
    bind: &'a str,
    advertise_config_key: &'static str,
    advertise: &'a str,
) -> ListenPort<'a> {
    ListenPort { bind_config_key, bind, advertise_config_key, advertise }
}

fn check_hosts(config: &Config) -> Result<(), InvalidSetting> {
    let hosts = config.host.iter().map(|host| ("host", host)).chain(config.peers.iter().map(|peer| ("peers", peer)));
    for (key, host) in hosts.chain(config.bind.iter().map(|bind| ("bind", bind))) {
        if split_address(&format!("{host}:1")).is_none() {
            let cause = lookalike_hint(host).map_or_else(String::new, |cause| format!(" ({cause})"));
            let valid = format!("a name or an IP address without a scheme or a port, several with commas{cause}");
            return Err((
                key,
                quoted(host),
                if key == "peers" { valid } else { valid.replace(", several with commas", "") },
            ));
        }
        if is_wildcard(host) && key != "bind" {
            return Err((
                key,
                quoted(host),
                format!("a host that others can dial; {host} is a value for the key bind"),
            ));
        }
    }
    if let Some([duplicate, _]) = config.peers.array_windows().find(|[one, next]| one == next) {
        return Err(("peers", quoted(duplicate), "each host once, in upper or lower case".into()));
    }
    let is_listed = config.host.as_ref().is_some_and(|host| config.peers.contains(host));
    if !config.peers.is_empty() && is_listed != config.prophet.prophet_node {
        let valid = format!("{is_listed}, since peers {} this host", if is_listed { "names" } else { "does not name" });
        return Err(("prophet.prophet-node", (!is_listed).to_string(), valid));
    }
    // The settings `external-etcd` and `join` must have a URL for every other host in `peers`. This node would never
    // contact an omitted host, so it could bootstrap a second cluster although that host already has one.
    let others = config.peers.len() - usize::from(is_listed);
    let lists = [
        ("prophet.external-etcd", &config.prophet.external_etcd),
        ("prophet.embed-etcd.join", &config.prophet.embed_etcd.join),
    ];
    match lists.into_iter().find(|(_, urls)| is_listed && urls.len() != others) {
        Some((key, urls)) => {
            Err((key, format!("{urls:?}"), "a URL for each other host of peers; or leave it out".into()))
        }
        None => Ok(()),
    }
}

/// Checks that the election timeout is long enough that a single lost heartbeat does not trigger an election.
fn check_raft(config: &Config) -> Result<(), InvalidSetting> {
    let raft = &config.raft;
    if raft.election_timeout_ticks > 2 * raft.heartbeat_ticks {
        return Ok(());
    }
    let valid = format!("more than twice raft.heartbeat-ticks, which is {}", raft.heartbeat_ticks);
    Err(("raft.election-timeout-ticks", raft.election_timeout_ticks.to_string(), valid))
}

impl ClusterSettings {
    /// Checks that the cluster settings are consistent with each other.
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        if self.low_space_ratio > self.high_space_ratio {
            return Ok(());
        }
        let valid = format!("more than prophet.schedule.high-space-ratio, which is {}", self.high_space_ratio);
        Err(("prophet.schedule.low-space-ratio", self.low_space_ratio.to_string(), valid))
    }
}

/// Checks that every valid proposal fits into a network frame. A larger one could never reach a follower.
fn check_proposals_fit_frame(config: &Config) -> Result<(), InvalidSetting> {
    let frame = config.limits.frame_bytes_max;
    let payload_max = frame.saturating_sub(FRAME_OVERHEAD_BYTES);
    let sizes = [
        ("raft.max-entry-bytes", config.raft.max_entry_bytes),
        ("raft.max-size-per-msg", config.raft.max_size_per_msg),
    ];
    let Some((key, bytes)) = sizes.into_iter().find(|(_, bytes)| *bytes > payload_max) else {
        return check_snapshot_chunk_size(config, payload_max);
    };
    let payload_max = format_size(payload_max);
    let frame = format_size(frame);
    let valid =
        format!("at most \"{payload_max}\", which is 1MB under limits.frame-bytes-max (\"{frame}\"); or raise that");
    Err((key, quoted(&format_size(bytes)), valid))
}

/// Checks that a raft snapshot chunk fits into a network frame. A chunk may exceed its configured size by one row.
fn check_snapshot_chunk_size(config: &Config, payload_max: u64) -> Result<(), InvalidSetting> {
    let row = (config.limits.value_bytes_max + config.limits.key_bytes_max) as u64;
    let chunk = config.snapshot.snap_chunk_size;
    let payload_max = payload_max.saturating_sub(row);
    if chunk <= payload_max {
        return Ok(());
    }
    let valid = format!("at most \"{}\", so that a chunk and a value fit into a message", format_size(payload_max));
    Err(("snapshot.snap-chunk-size", quoted(&format_size(chunk)), valid))
}

/// Checks that no initial split key exceeds the maximum key length. A split key becomes the first key of a shard, so it
/// must be a key that clients can write.
fn check_split_keys(config: &Config) -> Result<(), InvalidSetting> {
    let limit = config.limits.key_bytes_max;
    let keys = &config.prophet.initial_split_keys;
    match keys.iter().find(|key| key.len() > limit) {
        None => Ok(()),
        Some(key) => {
            let valid = format!("keys of at most limits.key-bytes-max, which is {limit} bytes");
            Err(("prophet.replication.initial-split-keys", quoted(key), valid))
        }
    }
}

fn check_prophet(config: &Config) -> Result<(), InvalidSetting> {
    let prophet = &config.prophet;
    if !prophet.prophet_node && prophet.external_etcd.is_empty() {
        let valid = "the client URLs of the Prophet members, because prophet.prophet-node is false; \
                     or set that to true, which makes this node a member. The keys host and peers do both for you";
        return Err(("prophet.external-etcd", "[]".to_owned(), valid.to_owned()));
    }
    let own = strip_url_scheme(&prophet.embed_etcd.advertise_peer_urls);
    match prophet.embed_etcd.join.iter().find(|url| strip_url_scheme(url) == own) {
        Some(url) if prophet.prophet_node => {
            let valid = "peer URLs of other members, not this node's own; \"\" on the first Prophet node. For \
                         one list on all nodes, use the key peers instead";
            Err(("prophet.embed-etcd.join", quoted(url), valid.to_owned()))
        }
        _ => Ok(()),
    }
}

fn check_listen_ports(config: &Config) -> Result<(), InvalidSetting> {
    let ports = config.listen_ports();
    for (index, port) in ports.iter().enumerate() {
        check_dialable(port)?;
        for earlier in &ports[..index] {
            check_distinct_addresses(earlier, port)?;
        }
    }
    Ok(())
}

fn check_dialable(port: &ListenPort<'_>) -> Result<(), InvalidSetting> {
    match split_address(strip_url_scheme(port.advertise)) {
        Some((host, _)) if is_wildcard(host) => {
            let valid = format!("an address that others can dial; {host} can only be bound");
            Err((port.advertise_config_key, quoted(port.advertise), valid))
        }
        _ => Ok(()),
    }
}

/// Checks that two ports of this node share neither a bind address nor an advertised address.
fn check_distinct_addresses(earlier: &ListenPort<'_>, later: &ListenPort<'_>) -> Result<(), InvalidSetting> {
    let used_by_message = |by: &str| format!("an address of its own; {by} has this one");
    if addresses_conflict(strip_url_scheme(earlier.bind), strip_url_scheme(later.bind)) {
        return Err((later.bind_config_key, quoted(later.bind), used_by_message(earlier.bind_config_key)));
    }
    // A client port may have no advertised address, and two empty addresses do not conflict.
    if !later.advertise.is_empty() && strip_url_scheme(earlier.advertise) == strip_url_scheme(later.advertise) {
        return Err((
            later.advertise_config_key,
            quoted(later.advertise),
            used_by_message(earlier.advertise_config_key),
        ));
    }
    Ok(())
}

/// Returns whether two bind addresses conflict. A wildcard address occupies its port on every interface.
fn addresses_conflict(left: &str, right: &str) -> bool {
    let (Some(left), Some(right)) = (split_address(left), split_address(right)) else {
        return left == right;
    };
    left.1 == right.1 && (left.0 == right.0 || is_wildcard(left.0) || is_wildcard(right.0))
}

pub(super) fn quoted(text: &str) -> String {
    toml::Value::from(text).to_string()
}

/// Rejects `{n}` in the name of the data directory. Releases before 0.2.0 replaced it with a number, so taking it
/// literally would start the node in a new, empty directory instead of its existing one.
fn check_data_dir_name(config: &Config) -> Result<(), InvalidSetting> {
    if config.dir_data.file_name().is_some_and(|name| name.to_string_lossy().contains("{n}")) {
        let valid = "a path without {n}; give each node one of the numbered directories, see docs/upgrades.md";
        return Err(("dir-data", format!("{:?}", config.dir_data), valid.into()));
    }
    Ok(())
}

/// Checks that the reported etcd version consists of three numbers. Clients parse it, and some exit if that fails.
fn check_etcd_version(config: &Config) -> Result<(), InvalidSetting> {
    let numbers = Vec::from_iter(config.etcd_version.split('.'));
    let is_number = |text: &&str| text.parse::<u16>().is_ok_and(|number| number.to_string() == *text);
    if numbers.len() == 3 && numbers.iter().all(is_number) {
        return Ok(());
    }
    Err(("etcd.reported-version", format!("{:?}", config.etcd_version), r#"three numbers, such as "3.5.30""#.into()))
}
