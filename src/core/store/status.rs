//! Reports the status of replicas incrementally, because a store has thousands of replicas and few change at a time.

use std::collections::{BTreeMap, BTreeSet};

use super::{Send, StoreReady, StoreStatusDelta, lifecycle::replica::Replicas, shard_route_of};
use crate::types::{Epoch, ReplicaId, ShardId};

/// The epoch, leader and term of a shard. A change to any of them is reported as a new route.
type EpochLeaderAndTerm = (Epoch, ReplicaId, u64);

/// The replica status that was last reported to the node, and what may have changed since.
#[derive(Default)]
pub(super) struct ReportedReplicaStatus {
    leaderships: BTreeMap<ShardId, EpochLeaderAndTerm>,
    dirty_shards: BTreeSet<ShardId>,
    has_quarantine_changed: bool,
}

impl ReportedReplicaStatus {
    /// Marks the replica of `shard` as possibly changed, so that the next report checks it.
    pub fn mark_dirty(&mut self, shard: ShardId) {
        self.dirty_shards.insert(shard);
    }

    /// Records that a replica was quarantined, or that a quarantined replica was destroyed.
    pub fn mark_quarantine_changed(&mut self) {
        self.has_quarantine_changed = true;
    }

    /// Sends the status changes since the last call, if there are any.
    pub fn send_status_changes(&mut self, replicas: &Replicas, out: &mut StoreReady) {
        let mut change = StoreStatusDelta::default();
        for shard in std::mem::take(&mut self.dirty_shards) {
            let group = replicas.group(shard);
            match group.and_then(|group| Some((group, group.machine()?.shard().epoch))) {
                Some((group, epoch)) => {
                    let (leader, term) = group.publishable_leader_and_term();
                    let leadership = (epoch, leader, term);
                    if self.leaderships.insert(shard, leadership) != Some(leadership) {
                        change.changed_routes.extend(shard_route_of(group));
                    }
                }
                None if self.leaderships.remove(&shard).is_some() => change.removed_shards.push(shard),
                None => {}
            }
        }
        if std::mem::take(&mut self.has_quarantine_changed) {
            change.quarantined = Some(replicas.quarantine_reasons());
        }
        if change != StoreStatusDelta::default() {
            out.send_before_commit.push(Send::ReplicaStatusChanges(change));
        }
    }
}
