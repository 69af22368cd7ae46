//! Warnings about environment variables and flags that change a node's identity or data directory. Both override the
//! configuration file, but the override may be accidental: builds before 0.1.3 ignored the variables, so one may have
//! been defined for another purpose.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use super::{
    error::Warning,
    host::{self, StartupEnvironment},
    keys::KeyInfo,
    settings::{SettingOrigin, Settings},
    variables,
};
use crate::text::expand_home;

/// The keys that identify a node to its cluster, and those by which the node finds its cluster.
const IDENTITY_KEYS: [&str; 17] = [
    "host",
    "peers",
    "addr-raft",
    "addr-advertise-raft",
    "addr-client",
    "addr-advertise-client",
    "prophet.name",
    "prophet.rpc-addr",
    "prophet.rpc-advertise-addr",
    "prophet.prophet-node",
    "prophet.external-etcd",
    "prophet.embed-etcd.join",
    "prophet.embed-etcd.initial-cluster-state",
    "prophet.embed-etcd.client-urls",
    "prophet.embed-etcd.advertise-client-urls",
    "prophet.embed-etcd.peer-urls",
    "prophet.embed-etcd.advertise-peer-urls",
];

/// Warns if an environment variable or a flag overrides `dir-data`, while a directory that the node would otherwise
/// have used already contains data.
pub(super) fn hidden_data_dir_warnings(
    file: &str,
    file_settings: &Settings,
    variables: &BTreeMap<String, String>,
    facts: StartupEnvironment,
    settings: &Settings,
) -> Vec<Warning> {
    let Some(source) = overriding_source(file, settings, "dir-data") else { return Vec::new() };
    let mut dirs = BTreeSet::new();
    if file_settings.is_set("dir-data") {
        dirs.insert(file_settings.get_string("dir-data"));
    } else if facts.is_in_container_image {
        dirs.insert(host::CONTAINER_DATA_DIR.into());
    }
    for (name, text) in variables {
        if variables::config_key_for_variable(name).is_some_and(|key| key.path == "dir-data") {
            dirs.insert(text.trim().into());
        }
    }
    let used = expand_home(settings.get_string("dir-data").as_ref());
    let mut warnings = Vec::new();
    for dir in dirs.iter().map(|dir| expand_home(dir.as_ref())).filter(|dir| !is_same_path(dir, &used)) {
        let state = match has_data(&dir) {
            Ok(true) => "holds a node's data",
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                "cannot be read and may hold a node's data"
            }
            Ok(false) | Err(_) => continue,
        };
        let reason = format!(
            "{source} makes this node use {used:?} instead of {dir:?}, which {state}. With an empty directory the node \
             starts from scratch, and may bootstrap an empty cluster. To use that data, start it without {source}"
        );
        warnings.push(Warning::Overridden { file: file.into(), key: "dir-data".into(), why: reason });
    }
    warnings
}

/// Returns a warning for each of the [`IDENTITY_KEYS`] whose value an environment variable or a flag changes from what
/// the configuration file implies.
pub(super) fn changed_identity_warnings(file: &str, mut file_settings: Settings, settings: &Settings) -> Vec<Warning> {
    host::normalize_hosts(&mut file_settings);
    // A config file that sets the node's Prophet role, but neither `host` nor `peers`, relies on the defaults for the
    // node's name, addresses and peers. So warn if an environment variable or a flag sets `host` or `peers`, because
    // that changes those defaults.
    let is_complete = host::has_explicit_prophet_role(&file_settings)
        && !file_settings.is_set("host")
        && !file_settings.is_set("peers");
    let mut warnings = Vec::new();
    for key in IDENTITY_KEYS {
        let Some(source) = overriding_source(file, settings, key) else { continue };
        let value = |settings: &Settings| {
            KeyInfo::find(key).expect("identity key is not declared").kind.format_setting(&settings.get(key))
        };
        let effect = if file_settings.is_set(key) && file_settings.get(key) != settings.get(key) {
            format!("instead of the file's {}", value(&file_settings))
        } else if is_complete && matches!(key, "host" | "peers") {
            "and so the name, addresses and peers that the file leaves out".into()
        } else {
            continue;
        };
        let reason =
            format!("{source} sets {} {effect}; start without {source} if that is not intended", value(settings));
        warnings.push(Warning::Overridden { file: file.into(), key: key.into(), why: reason });
    }
    warnings
}

/// Returns the name of the environment variable or flag that set `key`, if any.
fn overriding_source<'a>(file: &str, settings: &'a Settings, key: &str) -> Option<&'a str> {
    match settings.origin(key)? {
        SettingOrigin::Explicit(source) if source != file => Some(source),
        _ => None,
    }
}

fn is_same_path(one: &Path, other: &Path) -> bool {
    one == other || one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// Returns whether the directory contains a data file of a store or of Prophet, including a quarantined one.
pub fn has_data(dir: &Path) -> io::Result<bool> {
    Ok(dir.read_dir()?.flatten().any(|entry| entry.path().extension().is_some_and(|it| it == "redb")))
}
