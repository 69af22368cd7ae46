//! Tracks the key removals that replicas may have forgotten. A replica remembers only its most recent removals. Once it
//! forgets one, it cannot prove that a missing key was not written, so an `EXEC` after a `WATCH` of that key may abort.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use matrixkv::types::{RowChange, RowChangeCause, ShardId, TraceEvent};

#[derive(Clone)]
pub(super) struct Removals {
    /// The number of removals that a replica must remember.
    pub remembered: usize,
    /// The times of the remembered removals, by node and shard.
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
    /// Records a trace event of `node`.
    pub fn on_event(&mut self, node: usize, at: Duration, event: &TraceEvent) {
        let TraceEvent::RowChanged { shard, change: RowChange { cause, before, after, .. }, .. } = event else {
            return;
        };
        // A key may be created and deleted within one transaction.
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

    /// Returns the time of the latest removal that may have been forgotten in a shard that `counts` accepts.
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
