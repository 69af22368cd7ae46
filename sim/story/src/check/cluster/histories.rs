//! Tracks when a store may have lost the change history of a key, which is the only valid reason for a `read-again`.
//! Either its replica started without the earlier history, or the store has since applied more changes than it retains.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{KeyRange, ShardId, TraceEvent};

/// Upper bound on the bytes that a store charges for a change, in addition to its key and value.
const CHANGE_BYTES: u64 = 256;

/// The losses of history so far.
#[derive(Clone, Default)]
pub struct Histories {
    /// The bytes of changes that a store retains.
    pub bytes_max: u64,
    /// When a replica of a key range started without its earlier history, in order of time.
    losses: Vec<(Duration, KeyRange)>,
    /// The key range of each replica by node and shard, and the time of its last snapshot.
    replicas: BTreeMap<(usize, ShardId), (KeyRange, Option<Duration>)>,
    /// For each node, the running total of the bytes of its applied changes, in order of time.
    applied: BTreeMap<usize, Vec<(Duration, u64)>>,
}

impl Histories {
    /// Records a trace event of `node`.
    pub fn on_event(&mut self, node: usize, at: Duration, event: &TraceEvent) {
        match event {
            TraceEvent::RowChanged { change, .. } => {
                self.count(node, at, CHANGE_BYTES + change.after.bytes.max(change.key.len() as u64));
            }
            TraceEvent::RangeDeleted { range, .. } => {
                self.count(node, at, CHANGE_BYTES + (range.start.len() + range.end.len()) as u64);
            }
            // The changes of the right half count twice for a while.
            TraceEvent::Split { .. } => {
                self.count(node, at, self.bytes_since(node, Duration::ZERO).min(self.bytes_max))
            }
            TraceEvent::RecoveryForced { range, .. } => self.losses.push((at, range.clone())),
            TraceEvent::Merged { right, .. } => self.losses.push((at, right.range.clone())),
            // This event lacks the snapshot's key range. The descriptor that is reported in the same turn has it.
            TraceEvent::SnapshotInstalled { shard, .. } => {
                if let Some((range, installed)) = self.replicas.get_mut(&(node, *shard)) {
                    *installed = Some(at);
                    self.losses.push((at, range.clone()));
                } else {
                    self.replicas.insert((node, *shard), (KeyRange::all(), Some(at)));
                }
            }
            TraceEvent::DescriptorChanged { shard, .. } => {
                let before = self.replicas.insert((node, shard.id), (shard.range.clone(), None));
                if before.is_some_and(|(_, installed)| installed == Some(at)) {
                    self.losses.push((at, shard.range.clone()));
                }
            }
            _ => {}
        }
    }

    /// Records that `node` starts. A restart affects all keys, because the disk may have replicas that were never
    /// reported.
    pub fn started(&mut self, node: usize, at: Duration) {
        if self.replicas.keys().any(|(home, _)| *home == node) {
            self.losses.push((at, KeyRange::all()));
        }
    }

    fn count(&mut self, node: usize, at: Duration, bytes: u64) {
        let applied = self.applied.entry(node).or_default();
        applied.push((at, bytes + applied.last().map_or(0, |(_, all)| *all)));
    }

    /// Returns the bytes of the changes that `node` has applied from `since` on.
    fn bytes_since(&self, node: usize, since: Duration) -> u64 {
        let applied = self.applied.get(&node).map_or(&[][..], Vec::as_slice);
        let sum = |changes: &[(Duration, u64)]| changes.last().map_or(0, |(_, all)| *all);
        sum(applied) - sum(&applied[..applied.partition_point(|(at, _)| *at < since)])
    }

    /// Returns the bytes of the changes that all nodes together have applied from `since` on.
    pub fn all_bytes_since(&self, since: Duration) -> u64 {
        self.applied.keys().map(|node| self.bytes_since(*node, since)).sum()
    }

    /// Returns whether a store may lack a change of `range` that was first applied after `since`.
    pub fn may_be_lost(&self, range: &KeyRange, since: Duration) -> bool {
        let mut losses = self.losses.iter().rev().take_while(|(at, _)| *at >= since);
        losses.any(|(_, lost)| lost.overlaps(range))
            || self.applied.keys().any(|node| self.bytes_since(*node, since) > self.bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::types::{Epoch, ReplicaId, Shard};

    use super::*;

    #[test]
    fn a_snapshot_excuses_only_its_own_keys_and_older_positions() {
        let (secs, id, replica) = (Duration::from_secs, ShardId(7), ReplicaId(1));
        let mut histories = Histories { bytes_max: 1000, ..Histories::default() };
        let shard = Shard { id, range: KeyRange::of_prefix(b"a"), epoch: Epoch::FIRST, peers: Vec::new() };
        histories.started(0, secs(1));
        histories.on_event(
            0,
            secs(5),
            &TraceEvent::SnapshotInstalled { shard: id, replica, index: 9, rolling_hash: 0, data_hash: 0 },
        );
        histories.on_event(0, secs(5), &TraceEvent::DescriptorChanged { replica, shard, voters: None });
        let is_excused = |histories: &Histories, key, since| histories.may_be_lost(&KeyRange::of_key(key), secs(since));
        assert!(is_excused(&histories, b"a1", 4));
        assert!(!is_excused(&histories, b"a1", 6) && !is_excused(&histories, b"b", 0));
        histories.count(0, secs(7), 600);
        histories.count(0, secs(8), 600);
        assert!(is_excused(&histories, b"b", 7) && !is_excused(&histories, b"b", 8));
    }
}
