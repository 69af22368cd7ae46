//! Tracks when a response from Prophet may be stale. Its leader confirms its leadership with a quorum only before it
//! sends users or settings. So a deposed leader lacks its successor's decisions, and a new leader lacks those that it
//! has not applied yet. At all other times a response reflects every acknowledged decision.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{ShardId, TraceEvent};

/// The members of Prophet that may believe that they are its leader.
#[derive(Clone, Default)]
pub struct Rivals {
    /// By node: its term, and whether it has applied an entry of that term.
    leaders: BTreeMap<usize, (u64, bool)>,
    /// The end of the last period in which a response could be stale.
    stale_until: Option<Duration>,
}

impl Rivals {
    /// Records a trace event of `node`.
    pub(super) fn on_event(&mut self, node: usize, now: Duration, event: &TraceEvent) {
        let own = self.leaders.get(&node).map(|(term, _)| *term);
        let leads = match *event {
            TraceEvent::BecameLeader { shard: ShardId::METADATA, term, .. } => Some((term, false)),
            TraceEvent::EntryApplied { shard: ShardId::METADATA, term, .. } if own == Some(term) => Some((term, true)),
            TraceEvent::Voted { shard: ShardId::METADATA, term, .. } if own < Some(term) => None,
            TraceEvent::SteppedDown { shard: ShardId::METADATA, .. } => None,
            _ => return,
        };
        self.leads_no_more(node, now);
        self.leaders.extend(leads.map(|leads| (node, leads)));
    }

    /// Records that `node` has stepped down or exited.
    pub(super) fn leads_no_more(&mut self, node: usize, now: Duration) {
        if self.may_be_stale() {
            self.stale_until = Some(now);
        }
        self.leaders.remove(&node);
    }

    /// Returns whether every response from `at` on reflected all decisions.
    pub fn is_current_since(&self, at: Duration) -> bool {
        !self.may_be_stale() && self.stale_until.is_none_or(|until| until < at)
    }

    fn may_be_stale(&self) -> bool {
        self.leaders.len() > 1 || self.leaders.values().any(|(_, has_applied)| !has_applied)
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::types::ReplicaId;

    use super::*;

    #[test]
    fn answers_may_be_stale_until_the_old_leader_hears_of_the_new_one() {
        let (shard, replica, at) = (ShardId::METADATA, ReplicaId(1), Duration::from_secs);
        let mut rivals = Rivals::default();
        for (node, term) in [(0, 1), (1, 2)] {
            rivals.on_event(node, at(term), &TraceEvent::BecameLeader { shard, replica, term });
            assert!(!rivals.is_current_since(at(5)));
            rivals.on_event(
                node,
                at(term),
                &TraceEvent::EntryApplied { shard, replica, index: term, term, rolling_hash: 0, data_hash: 0 },
            );
            assert_eq!(rivals.is_current_since(at(5)), node == 0);
        }
        rivals.on_event(0, at(6), &TraceEvent::Voted { shard, replica, term: 2, vote: ReplicaId::NONE });
        assert!(!rivals.is_current_since(at(5)) && rivals.is_current_since(at(7)));
    }
}
