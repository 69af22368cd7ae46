//! Checks the errors for a bad configuration file. An administrator edits the output of `matrixkv config default` and
//! makes one mistake. The node must reject the file, and name the key in its error.

use matrixkv::{
    config::{Config, KEYS, KeyInfo, SettingType, default_toml},
    types::Rng,
};
use toml::{Table, Value};

/// Values that are valid on their own but conflict with other defaults, each with the key that the error must name.
const CONTRADICTIONS: [(&str, &str, &str); 7] = [
    ("raft.heartbeat-ticks", "100", "raft.election-timeout-ticks"),
    ("prophet.schedule.low-space-ratio", "0.01", "prophet.schedule.high-space-ratio"),
    ("prophet.prophet-node", "false", "prophet.external-etcd"),
    ("security.ca-path", "'ca.pem'", "security.cert-path"),
    ("addr-advertise-raft", "'0.0.0.0:10000'", "addr-advertise-raft"),
    ("addr-raft", "'127.0.0.1:20002'", "addr-raft"),
    ("raft.max-entry-bytes", "'1GB'", "raft.max-entry-bytes"),
];

/// Makes a random mistake in the default file, and panics unless the parser rejects it and names the key.
pub(super) fn require_refusal(file: &str, rng: &mut Rng) {
    let (path, value, named) = if rng.chance(0.3) {
        let (path, value, named) = CONTRADICTIONS[rng.below(CONTRADICTIONS.len() as u64) as usize];
        (path, value.parse().expect("it is TOML"), named)
    } else {
        let key = &KEYS[rng.below(KEYS.len() as u64) as usize];
        (key.path, invalid(key, rng), key.path)
    };
    let mut all: Table = default_toml().parse().expect("the default file is TOML");
    let (sections, name) = path.rsplit_once('.').unwrap_or(("", path));
    let section = sections
        .split_terminator('.')
        .fold(&mut all, |table, section| table[section].as_table_mut().expect("the default file has each section"));
    section.insert(name.to_owned(), value.clone());
    match Config::parse(&all.to_string(), file).map_err(|error| error.to_string()) {
        Ok(_) => panic!("{file} is accepted with {path} = {value}"),
        Err(error) => assert!(error.starts_with(file) && error.contains(named), "{path} = {value} gives: {error}"),
    }
}

/// Returns a value just outside the key's range, or one of the wrong type.
fn invalid(key: &KeyInfo, rng: &mut Rng) -> Value {
    let is_outside = rng.chance(0.7);
    match key.kind {
        SettingType::Duration(_, max) if is_outside => format!("{}ms", u128::from(max) + 1).into(),
        SettingType::Size(_, max) | SettingType::Count(_, max) if is_outside => {
            i64::try_from(max).map_or(-1, |max| max.wrapping_add(1)).into()
        }
        SettingType::Ratio if is_outside => 1.01.into(),
        SettingType::Address | SettingType::Url | SettingType::CommaSeparatedUrls if is_outside => "node0:65536".into(),
        SettingType::OneOf(_) | SettingType::Flag | SettingType::Duration(..) | SettingType::Size(..) => "yes".into(),
        _ => vec![true].into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::knobs::seeded_rng;

    #[test]
    fn mistakes_of_each_kind_are_named() {
        let mut rng = seeded_rng(1, "mistakes");
        (0..400).for_each(|_| require_refusal("node0.toml", &mut rng));
    }
}
