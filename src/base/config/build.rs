//! Builds a [`Config`] from parsed settings, and computes the fields that do not map directly to one key.

use std::time::Duration;

use super::{
    keys::Config,
    settings::{SettingOrigin, Settings},
    units::{KB, is_loopback},
};

/// The bytes that a request body may use in addition to its key and value, for the surrounding JSON and some escapes.
const BODY_OVERHEAD_BYTES: usize = 64 * KB as usize;

/// Builds the configuration, using the default for every key that is not set.
pub(super) fn build_config(settings: &Settings) -> Config {
    let mut config = Config::read(&|path| settings.value(path));
    config.http_address.clone_from(&settings.default_http_address);
    config.cluster_keys = config.cluster.setting_paths().filter(|path| settings.is_set(path)).collect();

    let is_explicit = |key| matches!(settings.origin(key), Some(SettingOrigin::Explicit(_)));
    let has_role = is_explicit("prophet.prophet-node") || is_explicit("prophet.external-etcd");
    config.waits_for_replicas = has_role && config.peers.is_empty() && !is_loopback(&config.addr_advertise_raft);

    let Config { security, raft, prophet, limits, .. } = &mut config;
    security.is_client_cert_auth_given = settings.is_set("security.client-cert-auth");
    if !security.is_client_cert_auth_given {
        security.client_cert_auth = true;
    }

    // A batch is a single proposal, so it must not exceed the maximum entry size.
    raft.batch_bytes_max = raft.batch_bytes_max.min(raft.max_entry_bytes);

    if !settings.is_set("prophet.name") {
        prophet.name = format!("prophet-{}", super::host::machine_hostname());
    }
    prophet.is_name_chosen = settings.origin("prophet.name") != Some(&SettingOrigin::Hostname);
    prophet.initial_split_keys = settings.get_list("prophet.replication.initial-split-keys");

    if !settings.is_set("limits.cut-pause-max") {
        limits.cut_pause_max = Duration::from_millis(50);
        limits.is_write_pause_adaptive = true;
    }
    if !settings.is_set("limits.body-bytes-max") {
        limits.body_bytes_max = limits.value_bytes_max + limits.key_bytes_max + BODY_OVERHEAD_BYTES;
    }
    config
}
