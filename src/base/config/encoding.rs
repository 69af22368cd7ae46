//! The encoding of the cluster's settings in messages and rows. It has no names, and older builds know only its first
//! fields. So the later ones are left out while they have their defaults. Otherwise they come first, behind a zero in
//! the place of `max_replicas`, which is never valid. The settings for leaders follow a second zero.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{Error, SeqAccess, Visitor},
};

use super::keys::{ClusterSettings, merge_after, split_load};
use crate::types::ClusterVersion;

impl ClusterSettings {
    /// These settings without those that a cluster of this version cannot have.
    pub fn known_in(&self, version: ClusterVersion) -> ClusterSettings {
        let mut known = self.clone();
        if version < ClusterVersion::RANGES {
            (known.merge_after, known.split_load) = (merge_after(), split_load());
        }
        if version < ClusterVersion::REPAIRS {
            (known.avoid_leaders, known.prefer_leaders) = Default::default();
        }
        known
    }

    /// The version that the setting `key` needs.
    pub fn since(key: &str) -> ClusterVersion {
        match key.strip_prefix("prophet.schedule.").unwrap_or(key) {
            "merge-after" | "split-load" => ClusterVersion::RANGES,
            "avoid-leaders" | "prefer-leaders" => ClusterVersion::REPAIRS,
            _ => ClusterVersion::FIRST,
        }
    }
}

impl Serialize for ClusterSettings {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return ClusterSettings::serialize(self, serializer);
        }
        let first = (
            self.max_replicas,
            &self.location_labels,
            (self.max_peer_down_time, self.max_store_down_time),
            [self.leader_limit, self.shard_limit, self.repair_limit, self.max_snapshots, self.max_pending_peers],
            (self.low_space_ratio, self.high_space_ratio, self.shard_capacity),
        );
        match (self.merge_after, self.split_load) {
            later if !self.avoid_leaders.is_empty() || !self.prefer_leaders.is_empty() => {
                (0_usize, later, 0_usize, (&self.avoid_leaders, &self.prefer_leaders), first).serialize(serializer)
            }
            later if later == (merge_after(), split_load()) => first.serialize(serializer),
            later => (0_usize, later, first).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for ClusterSettings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ClusterSettings, D::Error> {
        match deserializer.is_human_readable() {
            true => ClusterSettings::deserialize(deserializer),
            false => deserializer.deserialize_tuple(4, Fields),
        }
    }
}

struct Fields;

fn next<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(fields: &mut A) -> Result<T, A::Error> {
    fields.next_element()?.ok_or_else(|| A::Error::custom("the settings are cut short"))
}

impl<'de> Visitor<'de> for Fields {
    type Value = ClusterSettings;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("the settings of a cluster")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<ClusterSettings, A::Error> {
        let ((merge_after, split_load), max_replicas) = match next(&mut fields)? {
            0 => next(&mut fields)?,
            max_replicas => ((merge_after(), split_load()), max_replicas),
        };
        let ((avoid_leaders, prefer_leaders), max_replicas) = match max_replicas {
            0 => next(&mut fields)?,
            max_replicas => (Default::default(), max_replicas),
        };
        let (location_labels, (max_peer_down_time, max_store_down_time), limits, space) = next(&mut fields)?;
        let [leader_limit, shard_limit, repair_limit, max_snapshots, max_pending_peers]: [u64; 5] = limits;
        let (low_space_ratio, high_space_ratio, shard_capacity) = space;
        Ok(ClusterSettings {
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
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::Config,
        wire::{decode, encode},
    };

    #[test]
    fn only_settings_that_older_builds_lack_change_the_bytes() {
        let first = Config::default().cluster;
        let mut named = postcard::Serializer { output: postcard::ser_flavors::StdVec::new() };
        ClusterSettings::serialize(&first, &mut named).unwrap();
        let all_fields = postcard::ser_flavors::Flavor::finalize(named.output).unwrap();
        let later = postcard::to_stdvec(&(first.merge_after, first.split_load, 0_u8, 0_u8)).unwrap();
        assert_eq!([&encode(&first)[1..], &later].concat(), all_fields);
        let changed = ClusterSettings { split_load: 0, leader_limit: 7, ..first.clone() };
        let newest = ClusterSettings { avoid_leaders: vec!["node2".into()], ..first.clone() };
        for settings in [first, changed, newest] {
            assert_eq!(decode(&encode(&(&settings, 5_u8))), Ok((settings.clone(), 5_u8)));
            let text = serde_json::to_string(&settings).unwrap();
            assert_eq!(serde_json::from_str::<ClusterSettings>(&text).unwrap(), settings);
        }
    }
}
