//! The winners of all elections.

use std::collections::BTreeMap;

use matrixkv::types::{ReplicaId, ShardId, TraceEvent};

/// A replica that leads, according to its own facts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// Its node.
    pub node: usize,
    /// Its term.
    pub term: u64,
}

/// The replica that has won each term of each group, and its node.
#[derive(Clone, Default)]
pub struct Terms {
    won: BTreeMap<(ShardId, u64), (ReplicaId, usize)>,
}

impl Terms {
    /// The replica that has won `term` in `shard`, if any has.
    pub fn winner(&self, shard: ShardId, term: u64) -> Option<ReplicaId> {
        self.winner_and_node(shard, term).map(|(replica, _)| replica)
    }

    /// That replica, and its node.
    pub fn winner_and_node(&self, shard: ShardId, term: u64) -> Option<(ReplicaId, usize)> {
        self.won.get(&(shard, term)).copied()
    }

    /// The winner of the highest term of each group, also of the groups that have ended.
    pub fn highest(&self) -> BTreeMap<ShardId, Leadership> {
        let mut highest = BTreeMap::new();
        for (&(shard, term), &(_, node)) in &self.won {
            highest.insert(shard, Leadership { node, term });
        }
        highest
    }

    pub(super) fn fact(&mut self, node: usize, fact: &TraceEvent) {
        if let TraceEvent::BecameLeader { shard, replica, term } = *fact {
            self.won.insert((shard, term), (replica, node));
        }
    }

    /// All replicas of `shard` are lost, and it begins with the first term again.
    pub(super) fn lost_shard(&mut self, shard: ShardId) {
        self.won.retain(|(of, _), _| *of != shard);
    }
}
