//! Environment variables that set configuration keys.

use super::{
    error::{ConfigError, Warning},
    keys::{KEYS, KeyInfo},
};

/// The prefix of all MatrixKV environment variables.
const VARIABLE_PREFIX: &str = "MATRIXKV_";

/// The short name of the environment variable that sets the configuration key `dir-data`.
const DATA_DIR_VARIABLE: &str = "MATRIXKV_DATA";
/// A short alias for the environment variable that sets `security.secret-path`. `ctl` reads it too.
const SECRET_PATH_VARIABLE: &str = "MATRIXKV_SECRET";
/// The short variable names, each with the key that it sets.
pub(super) const VARIABLE_ALIASES: [(&str, &str); 2] =
    [(DATA_DIR_VARIABLE, "dir-data"), (SECRET_PATH_VARIABLE, "security.secret-path")];

/// The environment variable that the container image sets, so that a node without a configuration file uses the image's
/// volume and serves on its published ports.
pub const CONTAINER_IMAGE_VARIABLE: &str = "MATRIXKV_IN_IMAGE";

/// Known variables that set no configuration key, without their prefix. They belong to flags, `ctl`, the simulator and
/// the build.
const NON_CONFIG_VARIABLES: [&str; 23] = [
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

/// Returns the names of all variables that affect a node's configuration. A program that spawns nodes removes them from
/// the environment.
pub fn known_variable_names() -> impl Iterator<Item = String> {
    KEYS.iter()
        .map(KeyInfo::variable)
        .chain([DATA_DIR_VARIABLE, SECRET_PATH_VARIABLE, CONTAINER_IMAGE_VARIABLE].map(String::from))
}

/// Returns the key that the variable `name` sets, if any.
pub(super) fn config_key_for_variable(name: &str) -> Option<&'static KeyInfo> {
    match VARIABLE_ALIASES.iter().find(|(short, _)| *short == name) {
        Some((_, path)) => KeyInfo::find(path),
        None => KEYS.iter().find(|key| key.variable() == name),
    }
}

/// Checks an environment variable that matches no configuration key. Other programs also set `MATRIXKV_*` variables, so
/// most unknown ones only cause a warning. The value may be a secret, and is never displayed.
pub(super) fn check_unknown_variable(name: &str, value: &str) -> Result<Option<Warning>, ConfigError> {
    let Some(rest) = name.strip_prefix(VARIABLE_PREFIX) else { return Ok(None) };
    if NON_CONFIG_VARIABLES.contains(&rest) || is_kubernetes_service_variable(rest, value) {
        return Ok(None);
    }
    match suggest_security_variable(name, rest) {
        Some(meant) => Err(ConfigError::UnknownVariable { name: name.escape_debug().to_string(), meant }),
        None => Ok(Some(unknown_variable_warning(name, rest))),
    }
}

/// Returns the `[security]` variable of which `name` is probably a misspelling. Ignoring a misspelled security variable
/// could leave the node less protected than intended.
fn suggest_security_variable(name: &str, rest: &str) -> Option<String> {
    let keys = KEYS.iter().filter(|key| key.section() == "security");
    // Also compare `name` with each known variable minus its `SECURITY_` part, because users often leave that part out.
    let distance = |known: &String| {
        let without_section = known.replacen("SECURITY_", "", 1);
        strsim::osa_distance(name, known).min(1 + strsim::osa_distance(name, &without_section))
    };
    let nearest = keys.map(KeyInfo::variable).chain([SECRET_PATH_VARIABLE.into()]).min_by_key(distance)?;
    let has_prefix = rest.starts_with("SECURITY") || rest.starts_with("SECRET");
    (has_prefix || distance(&nearest) <= 2).then_some(nearest)
}

fn unknown_variable_warning(name: &str, rest: &str) -> Warning {
    let is_near = |known: &String| strsim::osa_distance(name, known) <= 2 || known.ends_with(&format!("_{rest}"));
    let suggestion = known_variable_names().filter(is_near).min_by_key(|known| strsim::osa_distance(name, known));
    let file = "the environment".to_owned();
    let key = name.escape_debug().to_string();
    match suggestion {
        _ if matches!(rest, "ADDR" | "PORT") => Warning::AmbiguousValue {
            file,
            key,
            why: "unknown variable, ignored; the flag --addr sets the HTTP address".into(),
        },
        Some(suggestion) => {
            Warning::AmbiguousValue { file, key, why: format!("unknown variable, ignored; did you mean {suggestion}?") }
        }
        None => Warning::Ignored { file, key, why: "it matches no configuration key".into() },
    }
}

/// Returns whether the variable is one that Kubernetes injects for a service whose name begins with `matrixkv`.
fn is_kubernetes_service_variable(rest: &str, value: &str) -> bool {
    let words: Vec<_> = rest.split('_').collect();
    let is_link = |pair: &[&str]| match pair {
        ["SERVICE", "HOST" | "PORT"] => true,
        ["PORT", number] => number.parse::<u16>().is_ok(),
        _ => false,
    };
    words.windows(2).any(is_link) || words.last() == Some(&"PORT") && value.contains("://")
}
