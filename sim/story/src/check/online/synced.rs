//! Checks that a majority of the voters has synced an entry by the time the leader commits it and acknowledges its
//! writes. This detects a missing sync without the power cut that would lose the write.

use std::collections::BTreeMap;

use matrixkv::{
    raft::INITIAL_LOG_INDEX,
    types::{ReplicaId, ShardId, TraceEvent},
};

use super::{Check, Found, Invariant, Seen};
use crate::show;

/// The last index that each replica has synced in each term. Nothing is forgotten, because a leader may count an
/// acknowledgement that is still in flight while the follower loses its data directory, or receives the entries of the
/// next leader.
#[derive(Clone, Default)]
pub struct Synced(BTreeMap<(ShardId, ReplicaId), LastIndexByTerm>);

type LastIndexByTerm = BTreeMap<u64, u64>;

impl Check for Synced {
    fn on_event(&mut self, Seen { node, event, .. }: Seen) -> Found {
        match *event {
            TraceEvent::LogPersisted { shard, replica, index, term, .. } => {
                let last = self.0.entry((shard, replica)).or_default().entry(term).or_default();
                *last = index.max(*last);
                None
            }
            // A new group starts with a commit index that corresponds to no entry.
            TraceEvent::Committed { shard, replica, index, term, ref voters } if index > INITIAL_LOG_INDEX => {
                let lacking = || voters.iter().filter(|voter| !self.has(shard, **voter, index, term));
                (2 * lacking().count() >= voters.len()).then(|| {
                    let lacking = show::list(lacking().map(ReplicaId::to_string));
                    let message = format!(
                        "{shard}: {replica} on node{node} commits index {index} of term {term}, which no majority of \
                         its {} voters has synced: not {lacking}",
                        voters.len()
                    );
                    (Invariant::Durable, message)
                })
            }
            _ => None,
        }
    }
}

impl Synced {
    /// Returns whether `replica` has synced the entry. Later terms count too, because one sync may cover both the entry
    /// and a later leader's entries after it.
    fn has(&self, shard: ShardId, replica: ReplicaId, index: u64, term: u64) -> bool {
        self.0.get(&(shard, replica)).is_some_and(|ends| ends.range(term..).any(|(_, last)| *last >= index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::online::tests::Rig;

    #[test]
    fn a_commit_needs_the_entry_of_its_term_on_most_voters() {
        let shard = ShardId(3);
        let logged = |replica, index, term| TraceEvent::LogPersisted {
            shard,
            replica: ReplicaId(replica),
            index,
            term,
            is_new: true,
        };
        let voters = [1, 2, 3].map(ReplicaId).to_vec();
        let committed = TraceEvent::Committed { shard, replica: ReplicaId(1), index: 8, term: 7, voters };
        let mut synced = Rig::<Synced>::default();
        // A shorter log, a longer one of an earlier leader, and a learner.
        for event in [logged(1, 8, 7), logged(2, 7, 7), logged(3, 9, 6), logged(4, 8, 7)] {
            synced.on_event(0, &event);
        }
        assert!(synced.on_event(0, &committed).is_some());
        synced.on_event(0, &logged(2, 8, 7));
        assert_eq!(synced.on_event(0, &committed), None);
    }
}
