//! Checks that no store deletes the last copy of a key. When a replica loses rows through its removal or a Raft
//! snapshot, either the rows stay on its store as an orphaned range, or a replica in a surviving data directory has
//! those keys. An orphaned range is dropped only if such a replica exists.
//!
//! Keys that the replica's own shard still owns are exempt, since that shard decided the removal in its log. So are the
//! keys of a merge, whose rows are in the log of the absorbing shard.

use matrixkv::{
    read_trace::ReadTraceEvent,
    types::{KeyRange, ShardId},
};

use super::{Check, ClusterModel, Found, Invariant, Past, Seen};
use crate::show;

#[derive(Clone, Default)]
pub struct Removals;

impl Check for Removals {
    fn required_past(&self) -> Past {
        Past::Unknown
    }

    fn on_event(&mut self, Seen { node, event, model, .. }: Seen) -> Found {
        let (shard, ranges) = model.copies.given_up(node, event)?;
        let own = model.shards.newest(shard).or(model.shards.ended(shard)).map(|own| own.range.clone());
        let kept = Vec::from_iter(model.copies.orphans_on(node).iter().cloned().chain(own));
        let left = ranges.iter().flat_map(|range| range.subtract(kept.clone()));
        check(model, node, Some(shard), left)
    }

    fn claim(&mut self, node: usize, claim: &ReadTraceEvent, model: &ClusterModel) -> Found {
        let ReadTraceEvent::OrphanedRangeDropped(served) = claim else { return None };
        check(model, node, None, model.copies.orphans_on(node).iter().filter_map(|kept| kept.intersection(served)))
    }
}

/// Checks that another copy exists when `node` deletes the rows of `ranges`. They belong to its replica of `shard`, or
/// to an orphaned range if `shard` is `None`.
fn check(
    model: &ClusterModel,
    node: usize,
    shard: Option<ShardId>,
    mut ranges: impl Iterator<Item = KeyRange>,
) -> Found {
    let last = ranges.find_map(|range| {
        let merging = model.shards.merging().into_iter().map(|right| right.range);
        let others = model.copies.of_replicas(shard.map(|shard| (node, shard))).cloned();
        range.subtract(others.chain(merging).collect()).pop()
    })?;
    let rows = shard.map_or("a remnant".into(), |shard| format!("its replica of {shard}"));
    Some((Invariant::Durable, format!("with {rows} node{node} gives up the last copy of {}", show::range(&last))))
}

#[cfg(test)]
mod tests {
    use matrixkv::types::TraceEvent;

    use super::*;
    use crate::check::{fixtures::*, online::tests::Rig};

    #[test]
    fn a_replica_that_has_missed_a_split_leaves_a_copy_of_the_other_half() {
        let is_last = |loses_half, keeps_orphaned_range| {
            let mut removals = Rig::<Removals>::default();
            removals.on_event(0, &described(shard(1, "", "", 1, 1, &[1])));
            removals.on_event(1, &described(shard(1, "", "m", 1, 2, &[1])));
            removals.on_event(2, &described(shard(2, "m", "", 1, 2, &[2])));
            if loses_half {
                removals.lost_data_dir(2);
            }
            if keeps_orphaned_range {
                removals.on_event(
                    0,
                    &TraceEvent::OrphanedRangeKept { range: KeyRange { start: "m".into(), end: Vec::new() } },
                );
            }
            let by_removal = removals.on_event(0, &destroyed(1, 1));
            let dropped = ReadTraceEvent::OrphanedRangeDropped(KeyRange::all());
            (by_removal.is_some(), removals.check.claim(0, &dropped, &removals.model).is_some())
        };
        assert_eq!([is_last(false, false), is_last(false, true)], [(false, false); 2]);
        assert_eq!([is_last(true, false), is_last(true, true)], [(true, false), (false, true)]);
    }
}
