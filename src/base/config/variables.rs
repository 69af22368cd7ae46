//! Environment variables, which set keys as a file does.

use super::{error::Warning, keys::KEYS, keys::KeyInfo};

/// Each variable of MatrixKV begins with this.
const PREFIX: &str = "MATRIXKV_";

/// The short name of the variable for `dir-data`.
pub(super) const DATA: &str = "MATRIXKV_DATA";

/// The image sets this variable, so that a node without a file uses its volume and serves on its published ports.
pub const IN_IMAGE: &str = "MATRIXKV_IN_IMAGE";

/// The variables of flags, of `ctl`, of the simulator and of the build, without their prefix.
const OF_OTHERS: [&str; 23] = [
    "BACKTRACE",
    "CA",
    "CERT",
    "CHAOS",
    "CHAOS_RUN",
    "COMMIT",
    "ETCD",
    "HISTORIES",
    "IN_IMAGE",
    "KEY",
    "LOCK_HOLDER",
    "LOCK_TOKEN",
    "LOG",
    "LOG_FORMAT",
    "NODES",
    "PLAN",
    "PLANT",
    "REDIS",
    "RUN_AS",
    "SEED",
    "SHARD_CAPACITY",
    "TOKEN",
    "VERSION",
];

/// The variables that change a node's configuration. A program that starts nodes of its own removes them.
pub fn variables() -> impl Iterator<Item = String> {
    KEYS.iter().map(KeyInfo::variable).chain([DATA, IN_IMAGE].map(String::from))
}

/// The key that the variable `name` sets.
pub(super) fn key_of(name: &str) -> Option<&'static KeyInfo> {
    if name == DATA { KeyInfo::find("dir-data") } else { KEYS.iter().find(|key| key.variable() == name) }
}

/// The warning for a variable that sets no key, unless it has another purpose. Its value may be a secret.
pub(super) fn doubt(name: &str, value: &str) -> Option<Warning> {
    let rest = name.strip_prefix(PREFIX)?;
    if OF_OTHERS.contains(&rest) || is_service_link(rest, value) {
        return None;
    }
    let is_near = |known: &String| strsim::osa_distance(name, known) <= 2 || known.ends_with(&format!("_{rest}"));
    let meant = variables().filter(is_near).min_by_key(|known| strsim::osa_distance(name, known));
    let (file, key) = ("the environment".to_owned(), name.escape_debug().to_string());
    Some(match meant {
        _ if matches!(rest, "ADDR" | "PORT") => Warning::Ambiguous {
            file,
            key,
            why: "unknown variable, ignored; the flag --addr sets the HTTP address".into(),
        },
        Some(meant) => {
            Warning::Ambiguous { file, key, why: format!("unknown variable, ignored; did you mean {meant}?") }
        }
        None => Warning::Ignored { file, key, why: "no key has this variable".into() },
    })
}

/// Whether Kubernetes makes such a variable for a service whose name begins with `matrixkv`.
fn is_service_link(rest: &str, value: &str) -> bool {
    let words: Vec<_> = rest.split('_').collect();
    let is_link = |pair: &[&str]| match pair {
        ["SERVICE", "HOST" | "PORT"] => true,
        ["PORT", number] => number.parse::<u16>().is_ok(),
        _ => false,
    };
    words.windows(2).any(is_link) || words.last() == Some(&"PORT") && value.contains("://")
}
