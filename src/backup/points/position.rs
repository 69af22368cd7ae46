//! The position up to which a continuous backup has recorded the changes of a cluster.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv_base::{types::KeyRange, wire::RevisionSpan};
use matrixkv_client::{api::export::Revisions, row_format::unescape};
use serde::{Deserialize, Serialize};

use super::{
    catalog::Point,
    file::{Item, read_point},
};
use crate::{Error, Repository, Result};

/// The revisions and the locked keys of a consistent snapshot. Each key has the revision of its shard, which never
/// decreases, even across splits and merges. The JSON form is the response of `POST /export/revisions`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "Revisions", into = "Revisions")]
pub struct Position {
    pub(super) revisions: Revisions,
    /// The shards in ascending order. Together they cover all keys.
    pub(super) spans: Vec<RevisionSpan>,
    pub(super) locked: BTreeSet<Vec<u8>>,
}

impl TryFrom<Revisions> for Position {
    type Error = &'static str;

    fn try_from(revisions: Revisions) -> Result<Position, Self::Error> {
        const INVALID: &str = "the revisions of a cut are not valid";
        let starts: Vec<_> =
            revisions.shards.iter().map(|shard| unescape(&shard.start)).collect::<Option<_>>().ok_or(INVALID)?;
        let ranges = KeyRange::all().split_at_keys(&starts);
        if ranges.len() != starts.len() || !starts[0].is_empty() {
            return Err(INVALID);
        }
        let spans = ranges
            .into_iter()
            .zip(&revisions.shards)
            .map(|(range, shard)| RevisionSpan { range, revision: shard.revision });
        let locked = revisions.shards.iter().flat_map(|shard| &shard.locked).map(|key| unescape(key));
        let locked = locked.collect::<Option<_>>().ok_or(INVALID)?;
        Ok(Position { spans: spans.collect(), locked, revisions })
    }
}

impl From<Position> for Revisions {
    fn from(position: Position) -> Revisions {
        position.revisions
    }
}

impl Position {
    /// Reads the position from the file of `point`.
    pub fn read(repository: &Repository, point: &Point) -> Result<Position> {
        let mut position = None;
        read_point(repository, point, None, |item| {
            if let Item::Position(json) = item {
                position = serde_json::from_str(json).ok();
            }
            Ok(())
        })?;
        position.ok_or_else(|| Error::corrupt(format_args!("{} has no position", point.path().display())))
    }

    /// Returns the cluster id.
    pub fn cluster(&self) -> u64 {
        self.revisions.cluster_id
    }

    /// Returns the milliseconds by which unchanged keys have aged since `earlier`, or `None` if either position has no
    /// shard times. The result is the smallest advance of any shard's time, because a key may have moved to another
    /// shard, and no wall clock can be trusted.
    pub(super) fn elapsed_since(&self, earlier: &Position) -> Option<u64> {
        let now = &self.revisions.times;
        let before = &earlier.revisions.times;
        if now.is_empty() || before.is_empty() {
            return None;
        }
        let before = BTreeMap::from_iter(before.iter().copied());
        let advances = now.iter().filter_map(|(shard, time)| Some(time.saturating_sub(*before.get(shard)?)));
        Some(advances.min().unwrap_or(0))
    }

    /// Returns the ranges whose revision has advanced since `earlier`, each with its earlier revision. No range spans
    /// more than one shard. Returns `None` if the two positions cannot be compared.
    pub(super) fn advanced_since(&self, earlier: &Position) -> Option<Vec<RevisionSpan>> {
        // A cluster that was restarted from copies of its data directories reuses old revisions for new writes. A store
        // that has kept running between the two positions proves that this has not happened.
        if !self.revisions.stores.iter().any(|store| earlier.revisions.stores.contains(store)) {
            return None;
        }
        let mut advanced = Vec::new();
        for now in &self.spans {
            let first = earlier.spans.partition_point(|span| span.range.start <= now.range.start) - 1;
            for before in &earlier.spans[first..] {
                let Some(range) = before.range.intersection(&now.range) else { break };
                if before.revision > now.revision {
                    // The revision has decreased, so the machines were rolled back together with their memory.
                    return None;
                }
                if before.revision < now.revision {
                    advanced.push(RevisionSpan { range, revision: before.revision });
                }
            }
        }
        Some(advanced)
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_client::api::export::ShardRevision;

    use super::*;

    fn position(stores: &[&str], shards: &[(&str, u64)]) -> Position {
        let shards =
            shards.iter().map(|&(start, revision)| ShardRevision { start: start.into(), revision, locked: vec![] });
        let stores = stores.iter().map(|store| store.to_string()).collect();
        let shards = shards.collect();
        Revisions { cluster_id: 1, stores, shards, times: Vec::new(), stamp: None, error: String::new() }
            .try_into()
            .unwrap()
    }

    #[test]
    fn keys_age_by_the_least_advance_of_a_shard_that_both_positions_have() {
        let with_times = |times: &[(u64, u64)]| {
            let mut position = position(&[], &[("", 1)]);
            position.revisions.times = times.into();
            position
        };
        let elapsed = |times| with_times(times).elapsed_since(&with_times(&[(1, 1000), (2, 50)]));
        assert_eq!(elapsed(&[(1, 6000), (2, 4050), (3, 7)]), Some(4000));
        assert_eq!(elapsed(&[(1, 900), (2, 4050)]), Some(0));
        assert_eq!(elapsed(&[(3, 9000)]), Some(0));
        assert_eq!(elapsed(&[]), None);
    }

    #[test]
    fn revisions_are_compared_by_range_and_only_while_a_store_has_lived_on() {
        let earlier = position(&["1.1", "2.1"], &[("", 5), ("g", 9), ("p", 3)]);
        let advanced = |stores, shards| {
            let spans = position(stores, shards).advanced_since(&earlier)?;
            Some(Vec::from_iter(spans.iter().map(|span| format!("{:?} {}", span.range, span.revision))).join(" "))
        };
        let expected = format!("{:?} 5", KeyRange { start: "c".into(), end: "g".into() });
        assert_eq!(advanced(&["2.1"], &[("", 5), ("c", 9), ("p", 3)]), Some(expected));
        assert_eq!(advanced(&["1.2", "2.2"], &[("", 5), ("g", 9), ("p", 3)]), None);
        assert_eq!(advanced(&["1.1"], &[("", 8), ("p", 3)]), None);
    }
}
