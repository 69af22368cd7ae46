//! The winners of all elections.

use std::collections::BTreeMap;

use matrixkv::types::{ReplicaId, ShardId, TraceEvent};

/// A replica that is a leader, according to its own trace events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's node.
    pub node: usize,
    /// The leader's term.
    pub term: u64,
}

/// The replica that has won each term of each group, and its node.
#[derive(Clone, Default)]
pub struct Terms {
    won: BTreeMap<(ShardId, u64), (ReplicaId, usize)>,
}

impl Terms {
    /// Returns the replica that has won `term` in `shard`, if any.
    pub fn winner(&self, shard: ShardId, term: u64) -> Option<ReplicaId> {
        self.winner_and_node(shard, term).map(|(replica, _)| replica)
    }

    /// Returns the replica that has won `term` in `shard`, and its node.
    pub fn winner_and_node(&self, shard: ShardId, term: u64) -> Option<(ReplicaId, usize)> {
        self.won.get(&(shard, term)).copied()
    }

    /// Returns the winner of the highest term of each group, including groups that no longer exist.
    pub fn highest(&self) -> BTreeMap<ShardId, Leadership> {
        let mut highest = BTreeMap::new();
        for (&(shard, term), &(_, node)) in &self.won {
            highest.insert(shard, Leadership { node, term });
        }
        highest
    }

    pub(super) fn on_event(&mut self, node: usize, event: &TraceEvent) {
        if let TraceEvent::BecameLeader { shard, replica, term } = *event {
            self.won.insert((shard, term), (replica, node));
        }
    }

    /// Forgets the elections of `shard`, because all its replicas are lost and its terms start over.
    pub(crate) fn lost_shard(&mut self, shard: ShardId) {
        self.won.retain(|(of, _), _| *of != shard);
    }
}
