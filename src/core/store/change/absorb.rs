//! The left shard's side of a merge. Before applying an `Absorb` that takes effect, each replica pauses until no other
//! replica on its store owns the right shard's keys. The leader confirms the merge once all members have applied it.
//!
//! Invariants:
//! - the store itself destroys the replicas that own those keys and whose epoch version is not above the right shard's,
//!   so that no merge waits for Prophet. A committed `Absorb` proves that their shards no longer exist, whereas an
//!   owner with a newer epoch may be alive (story `a_late_merge_destroys_no_newer_shard`);
//! - a shard is not split before its merge is confirmed, because the new shard would block a lagging member from taking
//!   over the keys forever (story `no_split_until_all_members_have_merged`).

use std::collections::BTreeMap;

use super::recover::QuorumLossRecoveries;
use crate::{
    raft::RejectionReason,
    shard::KvMachine,
    store::{
        StoreReady,
        keyspace::KeySpace,
        lifecycle::replica::{Replica, ReplicaState, Replicas},
    },
    types::{ReplicaId, Shard, ShardId, StoreId, TraceEvent},
    wire::{DataReply, FrozenShard, RaftMessage, RangeReply, Refusal},
};

/// Tracks the replicas of a store that are the left shard of a merge in progress.
#[derive(Default)]
pub struct ReplicasAwaitingMerge {
    /// The shards whose replica is about to absorb its right neighbour in a merge, and is waiting for this store to
    /// free the neighbour's key range. Each maps to the neighbour for which a trace event was last emitted, if any.
    shards_awaiting_neighbour_range: BTreeMap<ShardId, Option<ShardId>>,
}

impl ReplicasAwaitingMerge {
    pub fn len(&self) -> usize {
        self.shards_awaiting_neighbour_range.len()
    }

    /// Records that the replica of `shard` has paused before an `Absorb` entry, and is waiting for this store to free
    /// the absorbed shard's keys.
    pub fn record_awaiting_free_range(&mut self, shard: ShardId) {
        self.shards_awaiting_neighbour_range.entry(shard).or_default();
    }

    /// Returns the shards whose replicas cannot apply a merge yet, because this store has not freed the right
    /// neighbour's key range. Stops tracking the shards that no longer wait for that.
    pub fn shards_awaiting_free_range(&mut self, replicas: &Replicas) -> Vec<ShardId> {
        self.shards_awaiting_neighbour_range
            .retain(|shard, _| replicas.group(*shard).is_some_and(|group| group.shard_to_take_over().is_some()));
        self.shards_awaiting_neighbour_range.keys().copied().collect()
    }

    /// Emits a trace event that the replica of `shard` cannot apply its merge with `right` until this store has freed
    /// the key range of `right`. Emits it only once for each merge.
    pub fn trace_merge_awaiting_range(&mut self, shard: ShardId, right: &Shard, out: &mut StoreReady) {
        let reported = self.shards_awaiting_neighbour_range.get_mut(&shard).expect("shard is waiting for merge keys");
        if reported.replace(right.id) != Some(right.id) {
            out.trace_events.push(TraceEvent::ShardMerging { shard, right: right.clone() });
        }
    }

    /// Returns whether any replica that is waiting to apply a merge can make progress. It can if no other replica on
    /// this store owns the key range that the merge adds, or if the replicas that still own that range can be
    /// destroyed.
    #[inline]
    pub fn has_work(&self, checker: &RangeTakeoverChecker) -> bool {
        let can_proceed = |shard, right| {
            checker.is_merged_range_free(shard, right) || !checker.stale_replicas_overlapping(right).is_empty()
        };
        self.shards_awaiting_neighbour_range
            .keys()
            .any(|shard| checker.awaited_merge_source(*shard).is_some_and(|right| can_proceed(*shard, right)))
    }
}

/// Tracks which members have applied a merge, so that the leader knows when to confirm it.
impl Replica {
    /// Records the shard's epoch version that the sender of `message` has reached, which shows whether it has applied a
    /// merge. Does nothing unless this replica is waiting for all members to apply one.
    #[inline]
    pub fn record_sender_epoch_version(&mut self, message: &RaftMessage) {
        if let Some(versions) = &mut self.member_epoch_versions {
            let version = versions.entry(message.from.replica).or_default();
            *version = message.epoch.version.max(*version);
        }
    }

    /// Returns whether all members of the shard have applied the merge that produced the descriptor `merged`. A member
    /// has applied it once its raft messages carry that epoch version or a later one. The first call starts tracking
    /// those versions. `leader` is the id of the local store, whose replica has applied the merge and is not checked.
    pub fn have_all_members_applied_merge(&mut self, merged: &Shard, leader: StoreId) -> bool {
        let Shard { epoch, peers, .. } = merged;
        let versions = self.member_epoch_versions.get_or_insert_default();
        let has_applied = |replica: &ReplicaId| versions.get(replica).is_some_and(|version| *version >= epoch.version);
        peers.iter().all(|peer| peer.store == leader || has_applied(&peer.replica))
    }
}

/// Decides whether a replica may take over the keys of a merged shard, and which replicas must be destroyed first.
pub struct RangeTakeoverChecker<'a> {
    pub replicas: &'a Replicas,
    pub key_space: &'a KeySpace,
    pub quorum_loss_recoveries: &'a QuorumLossRecoveries,
}

impl RangeTakeoverChecker<'_> {
    /// If the replica of `shard` is waiting to apply a merge, returns the right-hand shard whose keys it must take over
    /// first. Returns `None` during a recovery from quorum loss whose plan does not include those keys: such a recovery
    /// stops applying the log before the merge.
    pub fn awaited_merge_source(&self, shard: ShardId) -> Option<&Shard> {
        let group = self.replicas.active(shard)?;
        let is_planned = |right: &&Shard| {
            let mut targets = self.quorum_loss_recoveries.shards_to_create();
            let own = self.key_space.range_of(shard);
            targets
                .any(|target| own.is_some_and(|own| target.range.overlaps(own)) && target.range.overlaps(&right.range))
        };
        group.shard_to_take_over().filter(|right| !group.has_left_group() || is_planned(right))
    }

    /// Returns whether a recovery from quorum loss must stop applying the raft log of `shard`, because the next entry
    /// is a shard merge that Prophet's recovery plan does not include.
    pub fn is_next_entry_unplanned_merge(&self, shard: ShardId) -> bool {
        self.replicas.active(shard).is_some_and(|group| group.shard_to_take_over().is_some())
            && self.awaited_merge_source(shard).is_none()
    }

    /// Returns the shards whose local replicas must be destroyed to free the key range of `right`, the shard that a
    /// merge absorbs. These replicas overlap `right`, have an epoch version no newer than that of `right`, and are not
    /// needed by a recovery from quorum loss.
    pub fn stale_replicas_overlapping(&self, right: &Shard) -> Vec<ShardId> {
        let version = |owner: ShardId| match self.replicas.state(owner)? {
            ReplicaState::Serving(open) => Some(open.group.machine()?.shard().epoch.version),
            ReplicaState::Quarantined(quarantined) if !quarantined.is_removed && !quarantined.replica.is_none() => {
                Some(quarantined.epoch_version)
            }
            _ => None,
        };
        let mut owners = self.key_space.shards_in(&right.range);
        owners.retain(|owner| {
            version(*owner).is_some_and(|version| version <= right.epoch.version)
                && !self.quorum_loss_recoveries.needs_rows_of(*owner)
        });
        owners
    }

    pub fn is_merged_range_free(&self, shard: ShardId, right: &Shard) -> bool {
        self.key_space.is_range_free(shard, &right.range)
            && self.key_space.orphaned_ranges.are_superseded_by(&right.range, right.epoch)
    }
}

/// Returns the response to an `Absorb` request that needs no log entry, because it is invalid, misrouted, already
/// applied or only a status check. Returns `None` if `shard` must propose the merge.
pub fn precheck_absorb(
    shard: ShardId,
    right: &FrozenShard,
    is_status_check: bool,
    replicas: &Replicas,
) -> Option<DataReply> {
    let own = replicas.group(shard)?.machine()?;
    let right_machine = if is_status_check {
        KvMachine::decode(&right.encoded_state_machine).ok()
    } else {
        KvMachine::from_frozen(right)
    };
    let invalid = |reason: &str| Some(DataReply::Refused(Refusal::invalid(reason.into())));
    let Some(right) = right_machine.as_ref().map(KvMachine::shard).filter(|right| right.is_valid()) else {
        return invalid("the rows of the frozen shard do not match its checksum");
    };
    let end = &own.shard().range.end;
    match own.has_absorbed(right) {
        true => Some(own.merge_status_response().into()),
        false if !end.is_empty() && *end < right.range.start => Some(RangeReply::ContinueAt(end.clone().into()).into()),
        false if is_status_check && replicas.machine_if_leader(shard).is_some() => {
            invalid("the left shard has not absorbed the frozen shard")
        }
        false if is_status_check => Some(DataReply::Refused(replicas.to_refusal(shard, RejectionReason::NotLeader))),
        false => None,
    }
}
