//! Derives configuration keys from `host` and `peers`: the node's role, and its addresses on fixed ports such as 8080
//! for HTTP. A key that is set explicitly is never changed.

use std::time::Duration;

use super::{
    kind::SettingValue,
    settings::{SettingOrigin, Settings},
    units::{is_loopback, split_address, strip_url_scheme},
};

/// The default host of a standalone node.
const LOOPBACK: &str = "127.0.0.1";

const HTTP_PORT: u16 = 8080;
const PROPHET_CLIENT_URL_PORT: u16 = 8084;
const PEER_URL_PORT: u16 = 8085;
const REDIS_PORT: u16 = 6379;

/// The ports for traffic between nodes, each as bind key, advertise key, port number and URL scheme.
const INTER_NODE_PORTS: [(&str, &str, u16, &str); 5] = [
    ("addr-raft", "addr-advertise-raft", 8081, ""),
    ("addr-client", "addr-advertise-client", 8082, ""),
    ("prophet.rpc-addr", "prophet.rpc-advertise-addr", 8083, ""),
    ("prophet.embed-etcd.client-urls", "prophet.embed-etcd.advertise-client-urls", PROPHET_CLIENT_URL_PORT, "http://"),
    ("prophet.embed-etcd.peer-urls", "prophet.embed-etcd.advertise-peer-urls", PEER_URL_PORT, "http://"),
];

/// The default data directory in the container image, which is on the image's volume.
pub const CONTAINER_DATA_DIR: &str = "/data/matrixkv";
/// The wildcard host, which binds all IPv6 and IPv4 interfaces.
pub(super) const ALL_INTERFACES: &str = "[::]";

/// Facts about how the node was started, such as whether it has a configuration file. They determine the defaults of
/// settings that are not set explicitly.
#[derive(Clone, Copy, Default)]
pub(super) struct StartupEnvironment {
    /// Whether the node starts without a configuration file.
    pub has_no_config_file: bool,
    /// Whether the configuration file sets at least one key and caused no warning. A node with no configured role
    /// (Prophet member or plain store) defaults to a single-node cluster only with such a file, since an empty file or
    /// a misspelled role must not bootstrap a cluster.
    pub has_warning_free_config_file: bool,
    /// Whether the node runs in MatrixKV's container image.
    pub is_in_container_image: bool,
}

/// Returns this machine's hostname.
pub(super) fn machine_hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns whether the node's role, Prophet member or plain store, is set directly instead of through `peers`.
pub(super) fn has_explicit_prophet_role(settings: &Settings) -> bool {
    settings.is_set("prophet.prophet-node") || settings.is_set("prophet.external-etcd")
}

/// Returns whether a key is set that only makes sense in a cluster of several nodes. A node with such a key bootstraps
/// a cluster only if it is explicitly configured as a Prophet member.
fn has_multi_node_settings(settings: &Settings) -> bool {
    let mut keys = INTER_NODE_PORTS.iter().flat_map(|(bound, advertised, ..)| [*bound, *advertised]);
    has_explicit_prophet_role(settings)
        || settings.is_set("prophet.embed-etcd.join")
        || keys.any(|key| settings.is_set(key))
}

/// Adds the keys that derive from `host` and `peers` to `settings`. A file that sets addresses or a role, but neither
/// `host` nor `peers`, is left unchanged.
pub(super) fn derive_settings_from_hosts(settings: &mut Settings, mut facts: StartupEnvironment) {
    let has_hosts = settings.is_set("host") || settings.is_set("peers");
    let has_only_defaults = facts.has_no_config_file && !has_multi_node_settings(settings);
    facts.has_no_config_file |= facts.has_warning_free_config_file && !has_hosts && !has_multi_node_settings(settings);
    if facts.is_in_container_image && facts.has_no_config_file {
        settings.set_if_absent(
            "dir-data",
            SettingValue::Text(CONTAINER_DATA_DIR.into()),
            SettingOrigin::Derived("the image"),
        );
    }
    normalize_hosts(settings);
    let peers = settings.get_list("peers");
    let is_host_explicit = settings.is_set("host");
    if !is_host_explicit && peers.is_empty() && (!facts.has_no_config_file || has_explicit_prophet_role(settings)) {
        return;
    }
    let host = resolve_host_and_name(settings, &peers);
    let is_local = is_loopback(&format!("{host}:1"));
    let (node_bind_host, client_bind_host) = match settings.is_set("bind") {
        true => (settings.get_string("bind"), settings.get_string("bind")),
        // Bind all interfaces in a container: published ports are forwarded to the container's own address, which may
        // differ from `host`.
        false if facts.is_in_container_image && !is_local => (ALL_INTERFACES.into(), ALL_INTERFACES.into()),
        false if facts.is_in_container_image && !is_host_explicit => (host.clone(), ALL_INTERFACES.into()),
        false => (host.clone(), host.clone()),
    };
    let by_host = || SettingOrigin::Derived("host");
    for (bound, advertised, port, scheme) in INTER_NODE_PORTS {
        settings.set_if_absent(bound, SettingValue::Text(format!("{scheme}{node_bind_host}:{port}")), by_host());
        let port = split_address(strip_url_scheme(&settings.get_string(bound))).map_or(port, |(_, port)| port);
        settings.set_if_absent(advertised, SettingValue::Text(format!("{scheme}{host}:{port}")), by_host());
    }
    settings.set_if_absent("redis.addr", SettingValue::Text(format!("{client_bind_host}:{REDIS_PORT}")), by_host());
    settings.default_http_address = Some(format!("{client_bind_host}:{HTTP_PORT}"));
    derive_prophet_role(settings, &host, &peers);

    // At its first start, a node normally waits for an existing cluster to contact it before it bootstraps a new one.
    // Skip that wait if the node listens only on loopback, since it cannot have shared a cluster with other machines.
    let is_alone = has_only_defaults && peers.is_empty() && host == LOOPBACK && node_bind_host == LOOPBACK;
    if is_alone && settings.get_string("prophet.embed-etcd.initial-cluster-state") != "existing" {
        settings.set_if_absent(
            "prophet.founding-wait",
            SettingValue::Duration(Duration::ZERO),
            SettingOrigin::Derived("a single node"),
        );
    }
}

/// Normalizes the spelling of hosts, so that every node sorts the list of peers into the same order.
pub(super) fn normalize_hosts(settings: &mut Settings) {
    let normalize_host = |host: &str| match host.parse::<std::net::Ipv6Addr>() {
        Ok(address) => format!("[{address}]"),
        Err(_) => host.trim_end_matches('.').to_ascii_lowercase(),
    };
    for key in ["host", "bind", "peers"] {
        let Some(origin) = settings.origin(key).cloned() else { continue };
        let setting = match settings.get(key) {
            SettingValue::List(hosts) => {
                let mut hosts: Vec<_> = hosts.iter().map(|host| normalize_host(host)).collect();
                hosts.sort();
                SettingValue::List(hosts)
            }
            _ => SettingValue::Text(normalize_host(&settings.get_string(key))),
        };
        settings.set(key, setting, origin);
    }
}

/// Fills in `host` and `prophet.name` if they are not set, and returns the host.
fn resolve_host_and_name(settings: &mut Settings, peers: &[String]) -> String {
    if !settings.is_set("host") && peers.is_empty() {
        settings.set("host", SettingValue::Text(LOOPBACK.into()), SettingOrigin::Derived("a start without peers"));
        return settings.get_string("host");
    }
    let machine = machine_hostname().to_ascii_lowercase();
    let own_peer = peers.iter().find(|peer| **peer == machine || peer.split('.').next() == Some(&machine));
    let is_name_stable = settings.is_set("host") || own_peer.is_some();
    settings.set_if_absent("host", SettingValue::Text(own_peer.unwrap_or(&machine).clone()), SettingOrigin::Hostname);
    let origin = if is_name_stable { SettingOrigin::Derived("host") } else { SettingOrigin::Hostname };
    settings.set_if_absent("prophet.name", settings.get("host"), origin);
    settings.get_string("host")
}

fn derive_prophet_role(settings: &mut Settings, host: &str, peers: &[String]) {
    if peers.is_empty() {
        if !has_explicit_prophet_role(settings) {
            settings.set_if_absent(
                "prophet.prophet-node",
                SettingValue::Flag(true),
                SettingOrigin::Derived("a start without peers"),
            );
        }
        return;
    }
    let is_member = peers.iter().any(|peer| peer == host);
    let others = peers.iter().filter(|peer| *peer != host);
    let urls = |port| SettingValue::List(others.clone().map(|peer| format!("http://{peer}:{port}")).collect());
    let by_peers = || SettingOrigin::Derived("peers");
    settings.set_if_absent("prophet.prophet-node", SettingValue::Flag(is_member), by_peers());
    settings.set_if_absent("prophet.external-etcd", urls(PROPHET_CLIENT_URL_PORT), by_peers());
    if is_member {
        settings.set_if_absent("prophet.embed-etcd.join", urls(PEER_URL_PORT), by_peers());
    }
}
