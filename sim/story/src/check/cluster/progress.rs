//! Tracks which replicas have all the data of their group. A fault that destroys a majority consults this, so that the
//! checks know which writes must survive.

use std::collections::BTreeMap;

use matrixkv::types::{ShardId, TraceEvent};

/// The applied index of each group and each replica.
#[derive(Clone, Default)]
pub struct Progress {
    groups: BTreeMap<ShardId, Newest>,
    applied: BTreeMap<(usize, ShardId), u64>,
    /// The lowest policy stamp that includes every acknowledged administrator command.
    decided: u64,
    /// By node, the stamp of the policy on its disk.
    policies: BTreeMap<usize, u64>,
}

/// The last entry that any replica of a group has applied.
#[derive(Clone, Default)]
struct Newest {
    index: u64,
    data: u64,
    /// The last entry that changed the data or the descriptor. The empty entry of a new leader changes neither.
    changed_by: u64,
}

impl Progress {
    /// Records a trace event of `node`.
    pub(super) fn on_event(&mut self, node: usize, event: &TraceEvent) {
        match *event {
            TraceEvent::ReplicaOpened { shard, index, .. } => drop(self.applied.insert((node, shard), index)),
            TraceEvent::EntryApplied { shard, index, data_hash, .. }
            | TraceEvent::SnapshotInstalled { shard, index, data_hash, .. } => {
                self.applied.insert((node, shard), index);
                let newest = self.groups.entry(shard).or_default();
                if index > newest.index {
                    let changed_by = if data_hash == newest.data { newest.changed_by } else { index };
                    *newest = Newest { index, data: data_hash, changed_by };
                }
            }
            TraceEvent::InstallingSnapshot { shard, .. }
            | TraceEvent::ReplicaDestroyed { shard, .. }
            | TraceEvent::Quarantined { shard, .. } => {
                self.applied.remove(&(node, shard));
            }
            TraceEvent::AdminCommandAcknowledged { stamp } => self.decided = self.decided.max(stamp),
            TraceEvent::PolicyPersisted { stamp } => drop(self.policies.insert(node, stamp)),
            _ => {}
        }
    }

    /// Forgets everything that `node` had on disk.
    pub(super) fn lost_data_dir(&mut self, node: usize) {
        self.applied.retain(|(home, _), _| *home != node);
        self.policies.remove(&node);
    }

    /// Returns whether `node` has all users, settings and drains that were acknowledged.
    pub fn has_policy(&self, node: usize) -> bool {
        self.policies.get(&node).is_some_and(|stamp| *stamp >= self.decided)
    }

    /// Returns whether the replica of `shard` on `node` has data that it could serve.
    pub fn has_data(&self, node: usize, shard: ShardId) -> bool {
        self.applied.get(&(node, shard)).is_some_and(|applied| *applied > 0)
    }

    /// Returns whether the replica of `shard` on `node` has every change that a client may have seen.
    pub fn has_all(&self, node: usize, shard: ShardId) -> bool {
        // A replica without data has applied index 0.
        let needed = self.groups.get(&shard).map_or(0, |newest| newest.changed_by).max(1);
        self.applied.get(&(node, shard)).is_some_and(|applied| *applied >= needed)
    }
}
