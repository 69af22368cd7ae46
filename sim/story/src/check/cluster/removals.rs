//! The removals of keys that replicas may have forgotten. A replica remembers only its last ones, so after more of them
//! it cannot tell that a missing key was not written, and an `EXEC` after a `WATCH` of that key may do nothing.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use matrixkv::types::{RowChange, RowChangeCause, ShardId, TraceEvent};

#[derive(Clone)]
pub(super) struct Removals {
    /// The number that a replica has to remember.
    pub remembered: usize,
    /// The times of those, by node and shard.
    last: BTreeMap<(usize, ShardId), VecDeque<Duration>>,
    /// The time of the latest removal that a replica of each shard may have forgotten.
    forgotten: BTreeMap<ShardId, Duration>,
}

impl Default for Removals {
    fn default() -> Self {
        Removals { remembered: 256, last: BTreeMap::new(), forgotten: BTreeMap::new() }
    }
}

impl Removals {
    /// `node` reports `fact`.
    pub fn fact(&mut self, node: usize, at: Duration, fact: &TraceEvent) {
        let TraceEvent::RowChanged { shard, change: RowChange { cause, before, after, .. }, .. } = fact else { return };
        // A key may come and go within one transaction.
        if after.version.is_none() && (before.version.is_some() || matches!(cause, RowChangeCause::Transaction { .. }))
        {
            self.add(node, *shard, at);
        }
    }

    fn add(&mut self, node: usize, shard: ShardId, at: Duration) {
        let last = self.last.entry((node, shard)).or_default();
        last.push_back(at);
        if last.len() > self.remembered {
            let (oldest, forgotten) = (last.pop_front().expect("it has one"), self.forgotten.entry(shard).or_default());
            *forgotten = oldest.max(*forgotten);
        }
    }

    /// The time of the latest removal that may be forgotten in one of the shards that count.
    pub fn forgotten(&self, counts: impl Fn(ShardId) -> bool) -> Option<Duration> {
        self.forgotten.iter().filter(|(shard, _)| counts(**shard)).map(|(_, at)| *at).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_is_forgotten_only_after_enough_others_in_the_same_replica() {
        let (mut removals, at) = (Removals { remembered: 2, ..Removals::default() }, Duration::from_secs);
        for (node, shard, second) in [(0, 7, 1), (1, 7, 2), (0, 8, 3), (0, 7, 4)] {
            removals.add(node, ShardId(shard), at(second));
        }
        assert_eq!(removals.forgotten(|_| true), None);
        removals.add(0, ShardId(7), at(5));
        assert_eq!(removals.forgotten(|_| true), Some(at(1)));
        assert_eq!(removals.forgotten(|shard| shard == ShardId(8)), None);
    }
}
