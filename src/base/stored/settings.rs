//! The encoding of the cluster settings that released builds use.
//!
//! The original encoding begins with `max_replicas`, which is never zero. Each later extension is placed before it, and
//! begins with a zero:
//! - the first zero introduces `merge_after` and `split_load`;
//! - the second introduces `avoid_leaders` and `prefer_leaders`;
//! - the third signals that tagged fields follow the original settings.
//!
//! An extension is omitted if it has its defaults and no later one is present.

use std::{fmt, time::Duration};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{SeqAccess, Visitor},
};

use super::{ReleasedEncoding, next_element};
use crate::{
    config::{ClusterSettings, MERGE_AFTER_IF_MISSING, SPLIT_LOAD_IF_MISSING},
    tagged::HasTaggedFields,
};

/// The values of `merge_after` and `split_load` if the encoding omits them.
const MERGE_AND_SPLIT_IF_MISSING: (Duration, u64) = (MERGE_AFTER_IF_MISSING, SPLIT_LOAD_IF_MISSING);

/// The cluster settings in the encoding that earlier releases can decode. The flag is set if fields that were added
/// later follow it, as tagged fields.
pub(super) struct EncodedSettings(ClusterSettings, bool);

impl ReleasedEncoding for ClusterSettings {
    type EncodedForm = EncodedSettings;

    fn to_encoded_form(&self, fields_follow: bool) -> EncodedSettings {
        EncodedSettings(self.clone(), fields_follow)
    }

    fn from_encoded_form(EncodedSettings(settings, fields_follow): EncodedSettings) -> Option<(ClusterSettings, bool)> {
        Some((settings, fields_follow))
    }
}

impl Serialize for EncodedSettings {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let EncodedSettings(all, fields_follow) = self;
        let first = (
            all.max_replicas,
            &all.location_labels,
            (all.max_peer_down_time, all.max_store_down_time),
            [all.leader_limit, all.shard_limit, all.repair_limit, all.max_snapshots, all.max_pending_peers],
            (all.low_space_ratio, all.high_space_ratio, all.shard_capacity),
        );
        let for_ranges = (0_usize, all.merge_after, all.split_load);
        let for_leaders = (0_usize, &all.avoid_leaders, &all.prefer_leaders);
        if *fields_follow {
            (for_ranges, for_leaders, 0_usize, first).serialize(serializer)
        } else if !all.avoid_leaders.is_empty() || !all.prefer_leaders.is_empty() {
            (for_ranges, for_leaders, first).serialize(serializer)
        } else if (all.merge_after, all.split_load) != MERGE_AND_SPLIT_IF_MISSING {
            (for_ranges, first).serialize(serializer)
        } else {
            first.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for EncodedSettings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<EncodedSettings, D::Error> {
        deserializer.deserialize_tuple(5, SettingsVisitor)
    }
}

struct SettingsVisitor;

impl<'de> Visitor<'de> for SettingsVisitor {
    type Value = EncodedSettings;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("the settings of a cluster")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<EncodedSettings, A::Error> {
        let ((merge_after, split_load), max_replicas) = match next_element(&mut parts)? {
            0 => next_element(&mut parts)?,
            max_replicas => (MERGE_AND_SPLIT_IF_MISSING, max_replicas),
        };
        let ((avoid_leaders, prefer_leaders), max_replicas) = match max_replicas {
            0 => next_element(&mut parts)?,
            max_replicas => (Default::default(), max_replicas),
        };
        let (fields_follow, max_replicas) = match max_replicas {
            0 => (true, next_element(&mut parts)?),
            max_replicas => (false, max_replicas),
        };
        let (location_labels, (max_peer_down_time, max_store_down_time), limits, space) = next_element(&mut parts)?;
        let [leader_limit, shard_limit, repair_limit, max_snapshots, max_pending_peers]: [u64; 5] = limits;
        let (low_space_ratio, high_space_ratio, shard_capacity) = space;
        let settings = ClusterSettings {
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
            ..ClusterSettings::with_default_fields()
        };
        Ok(EncodedSettings(settings, fields_follow))
    }
}
