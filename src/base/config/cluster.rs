//! Cluster-wide settings, which are stored in Prophet's raft group. The initial values come from the file of the node
//! that bootstraps the cluster, and `matrixkv ctl config set` changes them. The files of other nodes are ignored.

use std::time::Duration;

use toml::Value;

use super::{
    keys::{ClusterSettings, Fallback, KeyInfo},
    kind::{SettingType, SettingValue},
    units::InvalidValue,
    units::TB,
};

/// The shortest heartbeat interval. A short [down-time](ClusterSettings::down_time_before_replacement) reduces the
/// interval, but below this bound a store would do little but send heartbeats.
const HEARTBEAT_MIN: Duration = Duration::from_millis(100);

/// The minimum number of heartbeats that are sent within the
/// [down-time](ClusterSettings::down_time_before_replacement), which is how long a replica may be unreachable before it
/// is replaced. With several heartbeats, one lost message is not mistaken for a failure.
pub const HEARTBEATS_PER_DOWN_TIME_MIN: u32 = 5;

/// The maximum length of a key or value in [`ClusterSettings::set`]. Every heartbeat response carries all settings, so
/// they must stay small.
const SETTING_TEXT_BYTES_MAX: usize = 1024;

/// The minimum shard capacity in bytes. A smaller shard cannot be split any further.
pub const SHARD_CAPACITY_BYTES_MIN: u64 = 16;
/// The maximum shard capacity in bytes.
pub const SHARD_CAPACITY_BYTES_MAX: u64 = 1024 * 1024 * TB;

/// Describes `shard-capacity`, the only cluster setting that comes from a flag (`--shard-capacity`) instead of the
/// file.
pub(super) const SHARD_CAPACITY_KEY: KeyInfo = KeyInfo {
    path: "shard-capacity",
    default: Fallback::Value(r#""64MB""#),
    kind: SettingType::Size(SHARD_CAPACITY_BYTES_MIN, SHARD_CAPACITY_BYTES_MAX),
    meaning: "a shard splits once its keys and values exceed this many bytes",
};

/// A cluster setting as it is displayed to administrators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingInfo {
    /// The setting's name, without its section.
    pub key: &'static str,
    /// The current value, formatted as in a configuration file.
    pub value: String,
    /// A description of the valid values.
    pub valid_values: String,
    /// A one-sentence description of the setting.
    pub meaning: &'static str,
}

/// A mutable reference to one field of [`ClusterSettings`].
enum SettingFieldMut<'a> {
    Count(&'a mut usize),
    Number(&'a mut u64),
    Duration(&'a mut Duration),
    Ratio(&'a mut f64),
    Names(&'a mut Vec<String>),
    Labels(&'a mut Vec<(String, String)>),
}

impl SettingFieldMut<'_> {
    fn get(&self) -> SettingValue {
        match self {
            SettingFieldMut::Count(count) => SettingValue::Number(**count as u64),
            SettingFieldMut::Number(number) => SettingValue::Number(**number),
            SettingFieldMut::Duration(duration) => SettingValue::Duration(**duration),
            SettingFieldMut::Ratio(ratio) => SettingValue::Ratio(**ratio),
            SettingFieldMut::Names(names) => SettingValue::List((*names).clone()),
            SettingFieldMut::Labels(labels) => SettingValue::Pairs((*labels).clone()),
        }
    }

    /// Assigns `setting` to the field. Panics if the key's kind does not match the field's type. User input cannot
    /// cause a mismatch, and a unit test covers every key.
    fn set(self, setting: SettingValue) {
        match (self, setting) {
            (SettingFieldMut::Count(count), SettingValue::Number(number)) => {
                *count = usize::try_from(number).expect("setting does not fit into usize");
            }
            (SettingFieldMut::Number(number), SettingValue::Number(new)) => *number = new,
            (SettingFieldMut::Duration(duration), SettingValue::Duration(new)) => *duration = new,
            (SettingFieldMut::Ratio(ratio), SettingValue::Ratio(new)) => *ratio = new,
            (SettingFieldMut::Names(names), SettingValue::List(new)) => *names = new,
            (SettingFieldMut::Labels(labels), SettingValue::Pairs(new)) => *labels = new,
            (_, other) => panic!("type mismatch for cluster setting: {other:?}"),
        }
    }
}

/// The label by which replicas are spread when `location-labels` is not set.
pub const ZONE_LABEL: &str = "zone";

/// Returns whether a store's `labels` include [`ZONE_LABEL`].
pub fn has_zone(labels: &[(String, String)]) -> bool {
    labels.iter().any(|(name, _)| name == ZONE_LABEL)
}

impl ClusterSettings {
    /// Returns the key path and the field of each setting, in display order.
    fn fields_mut(&mut self) -> [(&'static str, SettingFieldMut<'_>); 16] {
        [
            ("prophet.replication.max-replicas", SettingFieldMut::Count(&mut self.max_replicas)),
            ("prophet.replication.location-labels", SettingFieldMut::Names(&mut self.location_labels)),
            ("replication.max-peer-down-time", SettingFieldMut::Duration(&mut self.max_peer_down_time)),
            ("prophet.schedule.max-container-down-time", SettingFieldMut::Duration(&mut self.max_store_down_time)),
            ("prophet.schedule.leader-schedule-limit", SettingFieldMut::Number(&mut self.leader_limit)),
            ("prophet.schedule.resource-schedule-limit", SettingFieldMut::Number(&mut self.shard_limit)),
            ("prophet.schedule.replica-schedule-limit", SettingFieldMut::Number(&mut self.repair_limit)),
            ("prophet.schedule.max-snapshot-count", SettingFieldMut::Number(&mut self.max_snapshots)),
            ("prophet.schedule.max-pending-peer-count", SettingFieldMut::Number(&mut self.max_pending_peers)),
            ("prophet.schedule.low-space-ratio", SettingFieldMut::Ratio(&mut self.low_space_ratio)),
            ("prophet.schedule.high-space-ratio", SettingFieldMut::Ratio(&mut self.high_space_ratio)),
            (SHARD_CAPACITY_KEY.path, SettingFieldMut::Number(&mut self.shard_capacity)),
            ("prophet.schedule.merge-after", SettingFieldMut::Duration(&mut self.merge_after)),
            ("prophet.schedule.split-load", SettingFieldMut::Number(&mut self.split_load)),
            ("prophet.schedule.avoid-leaders", SettingFieldMut::Names(&mut self.avoid_leaders)),
            ("prophet.schedule.prefer-leaders", SettingFieldMut::Labels(&mut self.prefer_leaders)),
        ]
    }

    /// Returns the key and the current value of each setting.
    pub(super) fn values(&self) -> Vec<(&'static KeyInfo, SettingValue)> {
        let mut copy = self.clone();
        copy.fields_mut().iter().map(|(path, field)| (key_info(path), field.get())).collect()
    }

    /// Returns the key path of each setting.
    pub(super) fn setting_paths(&self) -> impl Iterator<Item = &'static str> {
        self.values().into_iter().map(|(key, _)| key.path)
    }

    /// Returns all settings as they are displayed to administrators.
    pub fn describe(&self) -> Vec<SettingInfo> {
        let describe = |(key, value): (&'static KeyInfo, SettingValue)| SettingInfo {
            key: key.name(),
            value: key.kind.format_setting(&value),
            valid_values: key.kind.to_string(),
            meaning: key.meaning,
        };
        self.values().into_iter().map(describe).collect()
    }

    /// Changes one setting. `key` may omit its section, and `text` may omit its quotes. On failure nothing changes, and
    /// the error describes the valid values.
    pub fn set(&mut self, key: &str, text: &str) -> Result<(), InvalidValue> {
        let bytes = key.len().max(text.len());
        if bytes > SETTING_TEXT_BYTES_MAX {
            return Err(InvalidValue(format!(
                "the key or value has {bytes} bytes, but must have at most {SETTING_TEXT_BYTES_MAX}"
            )));
        }
        let mut changed = self.clone();
        let found = changed.fields_mut().into_iter().find(|(path, _)| *path == key || key_info(path).name() == key);
        let Some((path, field)) = found else { return Err(InvalidValue(unknown_setting_error(key, self))) };
        let info = key_info(path);
        let setting = parse_setting(info.kind, text);
        field.set(setting.ok_or_else(|| InvalidValue(format!("{} = {text}: expected {}", info.name(), info.kind)))?);
        changed
            .check()
            .map_err(|(key, value, valid)| InvalidValue(format!("{key} would be {value}: expected {valid}")))?;
        *self = changed;
        Ok(())
    }

    /// Normalizes the value `text` of `key` for a raft proposal. Each Prophet member parses the value independently, so
    /// it must be in a form that all builds read identically. An ambiguous value is rejected.
    pub fn normalize_for_proposal(&self, key: &str, text: &str) -> Result<String, InvalidValue> {
        let info = self.setting_paths().map(key_info).find(|info| info.path == key || info.name() == key);
        let Some(kind @ (SettingType::Duration(..) | SettingType::Size(..))) = info.map(|info| info.kind) else {
            return Ok(text.to_owned());
        };
        let written =
            parse_setting(kind, text).map_or_else(|| text.to_owned(), |setting| kind.format_setting(&setting));
        kind.explain_ambiguity(text)
            .map_or(Ok(written), |reason| Err(InvalidValue(format!("{key} = {text}: {reason}"))))
    }

    /// Returns a store's effective heartbeat interval. This is the `configured` one, shortened if necessary so that
    /// several heartbeats are sent before an unreachable replica is replaced.
    pub fn heartbeat_interval(&self, configured: Duration) -> Duration {
        configured.min((self.down_time_before_replacement() / HEARTBEATS_PER_DOWN_TIME_MIN).max(HEARTBEAT_MIN))
    }

    /// Returns whether a store with these labels matches `prefer-leaders`. If that setting is empty, every store does.
    pub fn is_preferred_for_leaders(&self, labels: &[(String, String)]) -> bool {
        self.prefer_leaders.iter().all(|wanted| labels.contains(wanted))
    }

    /// Returns the labels across which replicas are spread: `location-labels`, or else `zone` if all stores in use have
    /// it.
    pub fn placement_labels(&self, all_have_zone: bool) -> &[String] {
        static DEFAULT_LOCATION_LABELS: std::sync::LazyLock<[String; 1]> =
            std::sync::LazyLock::new(|| [ZONE_LABEL.into()]);
        if self.location_labels.is_empty() && all_have_zone { &*DEFAULT_LOCATION_LABELS } else { &self.location_labels }
    }

    /// Returns how long a replica may be unreachable before it is replaced: the shorter of the configured down-times
    /// for a replica and for a store.
    pub fn down_time_before_replacement(&self) -> Duration {
        self.max_peer_down_time.min(self.max_store_down_time)
    }
}

fn key_info(path: &str) -> &'static KeyInfo {
    match KeyInfo::find(path) {
        Some(key) => key,
        None => &SHARD_CAPACITY_KEY,
    }
}

/// Parses `text` as a TOML value, falling back to an unquoted string.
fn parse_setting(kind: SettingType, text: &str) -> Option<SettingValue> {
    let value = text.parse::<Value>().ok().and_then(|value| kind.parse_toml_value(&value));
    value.or_else(|| kind.parse_toml_value(&Value::String(text.to_owned())))
}

/// Returns the error message for a `key` that is not a cluster setting.
fn unknown_setting_error(key: &str, settings: &ClusterSettings) -> String {
    let node_key = super::KEYS.iter().find(|known| known.path == key || known.name() == key);
    if let Some(known) = node_key {
        return format!("{} belongs to each node and is set in its configuration file", known.path);
    }
    let names: Vec<_> = settings.values().iter().map(|(key, _)| key.name()).collect();
    format!("{key:?} is not a cluster setting; valid settings are {}", names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn settings() -> ClusterSettings {
        Config::default().cluster
    }

    #[test]
    fn every_setting_round_trips_through_set_and_describe() {
        for (changed, value) in [
            ("max-replicas", "5"),
            ("location-labels", r#"["zone", "rack"]"#),
            ("max-peer-down-time", r#""15s""#),
            ("max-container-down-time", r#""10s""#),
            ("leader-schedule-limit", "0"),
            ("resource-schedule-limit", "1"),
            ("replica-schedule-limit", "2"),
            ("max-snapshot-count", "7"),
            ("max-pending-peer-count", "8"),
            ("low-space-ratio", "0.9"),
            ("high-space-ratio", "0.5"),
            ("shard-capacity", r#""1MB""#),
            ("merge-after", r#""0s""#),
            ("split-load", "100"),
            ("avoid-leaders", r#"["node2"]"#),
            ("prefer-leaders", r#"[["zone", "a"]]"#),
        ] {
            let mut settings = settings();
            let before = settings.describe();
            settings.set(changed, value).unwrap();
            for (new, old) in settings.describe().iter().zip(&before) {
                assert_eq!(new.value == value, new.key == changed, "{new:?}");
                assert_eq!(new != old, new.key == changed, "{new:?}");
            }
        }
    }

    #[test]
    fn quotes_and_sections_may_be_left_out() {
        let mut settings = settings();
        settings.set("replication.max-peer-down-time", "15s").unwrap();
        settings.set("shard-capacity", "1024").unwrap();
        assert_eq!((settings.max_peer_down_time, settings.shard_capacity), (Duration::from_secs(15), 1024));
    }

    #[test]
    fn proposed_values_are_normalized_for_older_builds() {
        for (key, text, proposed) in [
            ("shard-capacity", "1.5Mi", r#""1536KB""#),
            ("replication.max-peer-down-time", "15S", r#""15s""#),
            ("shard-capacity", "1M", r#""1MB""#),
            ("max-replicas", "5", "5"),
        ] {
            assert_eq!(settings().normalize_for_proposal(key, text).as_deref(), Ok(proposed));
        }
        assert!(
            settings()
                .normalize_for_proposal("max-peer-down-time", "\"1M\"")
                .unwrap_err()
                .0
                .contains("minutes or months")
        );
    }

    #[test]
    fn invalid_values_are_rejected_and_change_nothing() {
        for (key, value, expected_error) in [
            ("max-replicas", "0", "max-replicas = 0: expected a number from 1 to 9"),
            ("max-replicas", "three", "expected a number from 1 to 9"),
            ("max-replicas", "", "expected a number from 1 to 9"),
            ("location-labels", "zone", "expected a list of different names"),
            ("max-peer-down-time", "1ms", "expected a duration from \"1s\" to \"365d\""),
            ("high-space-ratio", "0.9", "low-space-ratio would be 0.8: expected more than"),
            ("shard-capacity", "15", "expected a size from \"16B\""),
            ("tick-interval", "1s", "raft.tick-interval belongs to each node"),
            (
                "max-replica",
                "3",
                "\"max-replica\" is not a cluster setting; valid settings are max-replicas, location-labels",
            ),
        ] {
            let mut settings = settings();
            let InvalidValue(output) = settings.set(key, value).unwrap_err();
            assert!(output.contains(expected_error), "{key} = {value}: {output}");
            assert_eq!(settings, Config::default().cluster);
        }
        let long = format!("[{:?}]", "z".repeat(SETTING_TEXT_BYTES_MAX));
        assert!(settings().set("location-labels", &long).unwrap_err().0.contains("must have at most 1024"));
    }
}
