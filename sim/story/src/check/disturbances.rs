//! The last time that a shard changed its leader, its members or its keys. Until then its requests may fail.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{Fact, ShardId};

/// The last change of each shard.
#[derive(Default)]
pub(super) struct Disturbances(BTreeMap<ShardId, Duration>);

/// A shard since its last change, and since the last fault of its nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Undisturbed {
    /// The shard.
    pub shard: ShardId,
    /// The nodes of its replicas, and the node that is asked for it.
    pub nodes: Vec<usize>,
    /// The end of the last disturbance. It lies in the future while a fault lasts.
    pub since: Duration,
}

impl Disturbances {
    /// A node reports `fact`.
    pub fn fact(&mut self, at: Duration, fact: &Fact) {
        let shards = match fact {
            Fact::Voting { shard, .. }
            | Fact::Voted { shard, .. }
            | Fact::BecameLeader { shard, .. }
            | Fact::Transferring { shard, .. }
            | Fact::GaveUp { shard, .. }
            | Fact::SplitProposed { shard }
            | Fact::Staged { shard, .. }
            | Fact::Installed { shard, .. }
            | Fact::Quarantined { shard, .. }
            | Fact::Destroyed { shard, .. } => [*shard; 2],
            Fact::Described { shard, .. } | Fact::Frozen { shard, .. } => [shard.id; 2],
            Fact::Absorbing { shard, right } => [*shard, right.id],
            Fact::Split { left, right, .. } | Fact::Merged { left, right, .. } => [left.id, right.id],
            _ => return,
        };
        self.0.extend(shards.map(|shard| (shard, at)));
    }

    /// The time of the last change of `shard`.
    pub fn last(&self, shard: ShardId) -> Duration {
        self.0.get(&shard).copied().unwrap_or_default()
    }
}
