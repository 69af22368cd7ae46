//! When keys have left a store, by the facts of the nodes: with their replica, in a merge into a shard on other
//! stores, or because a replica has skipped a split by a raft snapshot. A split that is applied moves nothing.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{Fact, KeyRange, Peer, ReplicaId, ShardId};

/// The replicas of each shard.
#[derive(Default)]
pub struct Placement {
    peers: BTreeMap<ShardId, Vec<Peer>>,
    /// The last change of these.
    pub moved_at: Duration,
    /// The last merge into a shard on other stores.
    pub merged_away_at: Duration,
    /// The keys that a merge or a raft snapshot has taken from a store, with the time.
    pub dropped_keys: Vec<(Duration, KeyRange)>,
    /// The keys of each replica.
    ranges: BTreeMap<ReplicaId, KeyRange>,
    /// The keys that a replica had before the raft snapshot that it installs.
    before_snapshot: BTreeMap<ReplicaId, KeyRange>,
}

impl Placement {
    pub fn hear(&mut self, fact: &Fact, now: Duration) {
        self.follow_ranges(fact, now);
        match fact {
            Fact::Split { right, .. } => _ = self.peers.entry(right.id).or_insert_with(|| right.peers.clone()),
            Fact::Described { shard, .. } if self.peers.get(&shard.id) != Some(&shard.peers) => {
                self.peers.insert(shard.id, shard.peers.clone());
                self.moved_at = now;
            }
            Fact::Merged { left, right, .. } if right.peers.iter().any(|peer| left.peer_on(peer.store).is_none()) => {
                self.dropped_keys.push((now, right.range.clone()));
                self.merged_away_at = now;
            }
            _ => {}
        }
    }

    fn follow_ranges(&mut self, fact: &Fact, now: Duration) {
        match fact {
            Fact::Installing { replica, .. } => {
                if let Some(range) = self.ranges.get(replica) {
                    self.before_snapshot.insert(*replica, range.clone());
                }
            }
            Fact::Described { replica, shard, .. } => {
                self.ranges.insert(*replica, shard.range.clone());
                if let Some(before) = self.before_snapshot.remove(replica) {
                    self.dropped_keys
                        .extend(before.without(vec![shard.range.clone()]).into_iter().map(|keys| (now, keys)));
                }
            }
            Fact::Split { replica, left, .. } | Fact::Merged { replica, left, .. } => {
                self.ranges.insert(*replica, left.range.clone());
                self.before_snapshot.remove(replica);
            }
            _ => {}
        }
    }
}
