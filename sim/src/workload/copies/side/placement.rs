//! When keys have left a store, by the facts of the nodes: with their replica, or in a merge into a shard on other
//! stores. A split moves nothing.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{Fact, KeyRange, Peer, ShardId};

/// The replicas of each shard.
#[derive(Default)]
pub struct Placement {
    peers: BTreeMap<ShardId, Vec<Peer>>,
    /// The last change of these.
    pub moved_at: Duration,
    /// The keys that a merge has taken from a store, with the time.
    pub merged_away: Vec<(Duration, KeyRange)>,
}

impl Placement {
    pub fn hear(&mut self, fact: &Fact, now: Duration) {
        match fact {
            Fact::Split { right, .. } => _ = self.peers.entry(right.id).or_insert_with(|| right.peers.clone()),
            Fact::Described { shard, .. } if self.peers.get(&shard.id) != Some(&shard.peers) => {
                self.peers.insert(shard.id, shard.peers.clone());
                self.moved_at = now;
            }
            Fact::Merged { left, right, .. } if right.peers.iter().any(|peer| left.peer_on(peer.store).is_none()) => {
                self.merged_away.push((now, right.range.clone()));
            }
            _ => {}
        }
    }
}
