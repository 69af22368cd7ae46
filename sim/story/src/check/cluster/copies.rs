//! Tracks the key ranges for which each data directory has rows, and when ranges leave a directory. Applying a split
//! moves no rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use matrixkv::types::{KeyRange, ReplicaId, Shard, ShardId, TraceEvent};

use super::Shards;
use crate::check::ReplicaKey;

/// The rows in all data directories, including those of nodes that are down.
#[derive(Clone, Default)]
pub struct Copies {
    /// By node, the replicas that have rows.
    replicas: BTreeMap<(usize, ShardId), (ReplicaId, KeyRange)>,
    /// The replicas that have installed a snapshot, and are about to report its descriptor.
    installed: BTreeSet<(usize, ShardId)>,
    /// By node, the orphaned ranges that it keeps.
    orphans: BTreeMap<usize, Vec<KeyRange>>,
    /// When the replicas of any shard last changed.
    pub moved_at: Duration,
    /// When a shard was last merged into a shard on other stores.
    pub merged_away_at: Duration,
    /// The key ranges that such a merge or a Raft snapshot removed from a store, with the time.
    pub dropped: Vec<(Duration, KeyRange)>,
    /// The splits, snapshots, orphaned ranges and recoveries that gave replicas their rows, with time and node.
    pub sources: Vec<(Duration, usize, TraceEvent)>,
}

impl Copies {
    /// Returns the shard and the key ranges whose rows a replica on `node` gives up through `fact`.
    pub(crate) fn given_up(&self, node: usize, event: &TraceEvent) -> Option<(ShardId, Vec<KeyRange>)> {
        let (shard, replica, kept) = match event {
            TraceEvent::ReplicaDestroyed { shard, replica } => (*shard, replica, Vec::new()),
            TraceEvent::DescriptorChanged { shard, replica, .. } if self.installed.contains(&(node, shard.id)) => {
                (shard.id, replica, vec![shard.range.clone()])
            }
            _ => return None,
        };
        let (_, range) = self.replicas.get(&(node, shard)).filter(|(own, _)| own == replica)?;
        Some((shard, range.subtract(kept)))
    }

    /// Returns the key ranges of all replicas but `except`.
    pub(crate) fn of_replicas(&self, except: Option<(usize, ShardId)>) -> impl Iterator<Item = &KeyRange> {
        self.replicas.iter().filter(move |(home, _)| Some(**home) != except).map(|(_, (_, range))| range)
    }

    /// Returns the replicas on `node` whose key range begins at `start`.
    pub(crate) fn starting_at(&self, node: usize, start: &[u8]) -> impl Iterator<Item = ReplicaKey> {
        let found = self.replicas.iter().filter(move |((home, _), (_, range))| *home == node && range.start == start);
        found.map(|((node, shard), (replica, _))| (*node, *shard, *replica))
    }

    pub(crate) fn orphans_on(&self, node: usize) -> &[KeyRange] {
        self.orphans.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Records a trace event. `shards` must not include `fact` yet.
    pub(super) fn on_event(&mut self, node: usize, at: Duration, event: &TraceEvent, shards: &Shards) {
        if matches!(
            event,
            TraceEvent::Split { .. }
                | TraceEvent::SnapshotInstalled { .. }
                | TraceEvent::OrphanedRangeKept { .. }
                | TraceEvent::RecoveryForced { .. }
        ) {
            self.sources.push((at, node, event.clone()));
        }
        match event {
            TraceEvent::DescriptorChanged { replica, shard, .. } => {
                let skipped = self.given_up(node, event).into_iter().flat_map(|(_, ranges)| ranges);
                self.dropped.extend(skipped.map(|range| (at, range)));
                if shards.newest(shard.id).is_none_or(|newest| newest.peers != shard.peers) {
                    self.moved_at = at;
                }
                self.hold(node, *replica, shard);
            }
            TraceEvent::Split { replica, left, right, .. } => {
                // The new replica is opened a few turns later, but its rows are already on the store.
                let store = left.peer(*replica).map(|peer| peer.store);
                if let Some(new) = store.and_then(|store| right.peer_on(store)) {
                    self.replicas.entry((node, right.id)).or_insert((new.replica, right.range.clone()));
                }
                self.hold(node, *replica, left);
            }
            TraceEvent::Merged { replica, left, right, .. } => {
                if right.peers.iter().any(|peer| left.peer_on(peer.store).is_none()) {
                    self.dropped.push((at, right.range.clone()));
                    self.merged_away_at = at;
                }
                self.hold(node, *replica, left);
            }
            TraceEvent::SnapshotInstalled { shard, .. } => _ = self.installed.insert((node, *shard)),
            TraceEvent::OrphanedRangeKept { range } => self.orphans.entry(node).or_default().push(range.clone()),
            TraceEvent::ReplicaDestroyed { shard, .. } if self.given_up(node, event).is_some() => {
                self.replicas.remove(&(node, *shard));
            }
            // A recovery cannot trust the rows of a quarantined replica, so they do not count as a copy.
            TraceEvent::Quarantined { shard, .. } => _ = self.replicas.remove(&(node, *shard)),
            _ => {}
        }
    }

    fn hold(&mut self, node: usize, replica: ReplicaId, shard: &Shard) {
        self.installed.remove(&(node, shard.id));
        self.replicas.insert((node, shard.id), (replica, shard.range.clone()));
    }

    pub(crate) fn drop_orphans(&mut self, node: usize, served: &KeyRange) {
        let kept = self.orphans_on(node).iter().flat_map(|orphan| orphan.subtract(vec![served.clone()])).collect();
        self.orphans.insert(node, kept);
    }

    pub(super) fn lost_data_dir(&mut self, node: usize) {
        self.replicas.retain(|(home, _), _| *home != node);
        self.orphans.remove(&node);
    }
}
