//! Schedules shard merges, and drops merged shards from the metadata.
//!
//! Invariants:
//! - a shard counts as merged only if a descriptor with a higher version contains its first key. First keys never
//!   change, so this proof holds however stale both reports are;
//! - a merge cannot be cancelled, so it is requested only while both shards have all their replicas;
//! - the result of a merge is at most half full and not busy, so that no split undoes the merge.

use std::time::Duration;

use super::{Command, PendingRequest, Prophet, cluster::Cluster};
use crate::{
    Rejection,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{DecisionKind, PeerRole, Shard, ShardId, StoreId},
    wire::{LeaderlessReplica, ProphetReply, ShardHeartbeat, SplitOrMergeCommand},
};

/// Maximum number of shards involved in merges at the same time.
const MERGING_SHARDS_MAX: Threshold<usize> = threshold!("merging-shards", 256);
/// Prophet may request a merge again if no heartbeat has shown its result after this many shard heartbeat intervals.
const MERGE_TIMEOUT_HEARTBEATS: u32 = 3;

/// The id and first key of a shard that was merged away.
type MergedAwayShard = (ShardId, Vec<u8>);

/// Whether the descriptor `newer` proves that `older` was merged away.
fn has_absorbed(newer: &Shard, older: &Shard) -> bool {
    let is_newer = newer.epoch.version > older.epoch.version;
    let is_within = newer.range.contains(&older.range.start);
    newer.id != older.id && is_newer && is_within
}

impl Prophet {
    /// Returns the known shards that the descriptor `shard` proves to have been merged away.
    pub(super) fn shards_merged_into(&self, shard: &Shard) -> Vec<MergedAwayShard> {
        let Some(meta) = self.cluster_metadata() else { return Vec::new() };
        let merged = |other: &Shard| has_absorbed(shard, other).then(|| (other.id, other.range.start.clone()));
        meta.shards_starting_in(&shard.range).filter_map(merged).collect()
    }

    /// Returns whether `shard`, which a store has reported, no longer exists because it was merged into another shard.
    /// If Prophet's metadata does not record that merge yet, also appends the shard to `merged`.
    pub(super) fn detect_merged_away_shard(&mut self, shard: &Shard, merged: &mut Vec<MergedAwayShard>) -> bool {
        let Some(meta) = self.cluster_metadata() else { return false };
        if meta.start_key_of_dropped_shard(shard.id).is_some() {
            let now = self.now;
            let retention = self.leader_warmup_timeout() * 10;
            self.leader_state
                .view_mut()
                .merges
                .merged_shards_still_reporting
                .retain(|_, (_, heard_at)| now.since(*heard_at) < retention);
            self.leader_state
                .view_mut()
                .merges
                .merged_shards_still_reporting
                .insert(shard.id, (shard.range.clone(), now));
            return true;
        }
        let is_new = !meta.shards().contains_key(&shard.id);
        let is_merged = is_new && self.is_merged_away(shard);
        if is_merged {
            merged.push((shard.id, shard.range.start.clone()));
        }
        is_merged
    }

    /// Returns whether Prophet's metadata proves that `shard` was merged into the shard that now owns its first key. An
    /// owner that is being recovered from quorum loss proves nothing: until a leader reports it, its descriptor only
    /// shows the range that Prophet plans to give it.
    fn is_merged_away(&self, shard: &Shard) -> bool {
        let owner = self.cluster_metadata().and_then(|meta| meta.shard_of(&shard.range.start));
        owner.is_some_and(|owner| has_absorbed(owner, shard) && !self.is_being_recovered(owner.id))
            && self.is_id_allocated(shard.id.0)
    }

    /// Detects merges from a store's leaderless replicas. Such a replica may have absorbed its neighbour before any
    /// leader reported the merge, or may belong to a shard that was itself merged away.
    pub(super) fn detect_leaderless_merges(&mut self, replicas: &[LeaderlessReplica]) {
        let Some(meta) = self.cluster_metadata() else { return };
        let mut absorbers = Vec::new();
        let mut merged = Vec::new();
        for LeaderlessReplica { shard, .. } in
            replicas.iter().filter(|replica| meta.start_key_of_dropped_shard(replica.shard.id).is_none())
        {
            let absorbed = self.shards_merged_into(shard);
            if !meta.shards().contains_key(&shard.id) && self.is_merged_away(shard) {
                merged.push((shard.id, shard.range.start.clone()));
            } else if !absorbed.is_empty() && self.is_id_allocated(shard.id.0) {
                absorbers.push(shard.clone());
                merged.extend(absorbed);
            }
        }
        if !absorbers.is_empty() {
            self.propose(PendingRequest::InternalProposal, &Command::PutShards(absorbers));
        }
        self.propose_dropping_merged_shards(merged);
    }

    pub(super) fn propose_dropping_merged_shards(&mut self, merged: Vec<MergedAwayShard>) {
        if !merged.is_empty() {
            self.leader_state
                .view_mut()
                .merges
                .proposed_shard_drops
                .extend(merged.iter().map(|(shard, _)| (*shard, self.now)));
            self.propose(PendingRequest::InternalProposal, &Command::DropShards(merged));
        }
    }

    /// Removes merged shards from the leader's in-memory view of the cluster, once they have been deleted from
    /// Prophet's replicated metadata. This runs after raft entries are applied, so it also handles deletions that a
    /// previous leader proposed.
    pub(super) fn forget_merged_shards(&mut self) {
        let Some(meta) = self.group.machine() else { return };
        let is_outdated = self.leader_state.view().shards.len() > meta.shards().len();
        let reported = is_outdated.then(|| self.leader_state.view().shards.keys()).into_iter().flatten();
        let candidates = self.leader_state.view().merges.proposed_shard_drops.keys().chain(reported).copied();
        for shard in candidates.filter(|shard| meta.start_key_of_dropped_shard(*shard).is_some()).collect::<Vec<_>>() {
            probe!(SplitsAndMerges, "Prophet drops a shard that was merged");
            self.leader_state.view_mut().forget_shard(shard, self.now);
            self.leader_state.view_mut().merges.proposed_shard_drops.remove(&shard);
            self.leader_state.view_mut().merges.requested_merges.retain(|_, (right, _)| *right != shard);
        }
    }

    /// Returns the heartbeats of `right`'s left neighbour and of `right`, or the reason why the two cannot be merged
    /// now.
    fn merge_pair_heartbeats(&self, right: &Shard) -> Result<(&ShardHeartbeat, &ShardHeartbeat), Rejection> {
        let (meta, cluster) = self.cluster_metadata().zip(self.scheduling_view()).ok_or("Prophet has not started")?;
        if !self.shards_queried_for_recovery().is_empty() {
            return Err("a recovery from lost stores is under way".into());
        }
        let left = meta.shard_before(&right.range.start).filter(|left| left.range.end == right.range.start);
        let left = left.ok_or_else(|| Rejection(format!("the shard before {} has not reported yet", right.id)))?;
        let [left, right] = [left, right].map(|known| {
            let heartbeat = self
                .leader_state
                .view()
                .shards
                .get(&known.id)
                .filter(|heartbeat| heartbeat.route.shard.epoch == known.epoch);
            let heartbeat = heartbeat.ok_or_else(|| Rejection(format!("{} has not reported yet", known.id)))?;
            merge_blocker(&cluster, heartbeat)
                .map_or(Ok(heartbeat), |reason| Err(Rejection(format!("{}: {reason}", known.id))))
        });
        Ok((left?, right?))
    }

    /// Checks whether an administrator may merge the shard that starts at `key` into its left neighbour. This checks
    /// the combined size of the two shards. The limit on the right-hand shard's size alone is left to its leader.
    pub(super) fn check_admin_merge(&self, key: &[u8]) -> ProphetReply {
        let meta = self.cluster_metadata().expect("a leader that serves requests has metadata");
        let Some(right) = meta.shard_of(key).filter(|_| self.is_ready_to_schedule()) else {
            return ProphetReply::RetryLater("Prophet waits for the heartbeats of shards".into());
        };
        if right.range.start != key || key.is_empty() {
            return ProphetReply::key_is_not_shard_boundary(right.id);
        }
        let capacity = meta.settings().shard_capacity;
        match self.merge_pair_heartbeats(right) {
            Ok((left, right)) if right.size_bytes > 0 && left.size_bytes + right.size_bytes > capacity => {
                ProphetReply::Refused(format!(
                    "both shards have {} bytes, so they would be split again: shard-capacity is {capacity}",
                    left.size_bytes + right.size_bytes
                ))
            }
            Ok(_) => ProphetReply::Accepted,
            Err(Rejection(reason)) => ProphetReply::RetryLater(reason),
        }
    }

    /// Chooses which shards to merge, and returns the merge commands for `store`. `idle` lists the shards that the
    /// store leads and has reported as idle, each with its epoch version. No shard takes part in two merges at once.
    pub(super) fn schedule_merges(&mut self, store: StoreId, idle: &[(ShardId, u64)]) -> Vec<SplitOrMergeCommand> {
        let now = self.now;
        let interval = self.shard_heartbeat_interval();
        let timeout = interval * MERGE_TIMEOUT_HEARTBEATS;
        self.leader_state.view_mut().merges.requested_merges.retain(|_, (_, since)| now.since(*since) < timeout);
        self.leader_state.view_mut().merges.proposed_shard_drops.retain(|_, since| now.since(*since) < timeout * 10);
        // A new Prophet leader merges nothing at first, because it does not know yet which shards are busy.
        if !self.is_ready_to_schedule() || now.since(self.leader_state.view().leader_since) < timeout {
            return Vec::new();
        }
        let mut commands = Vec::new();
        for &(shard, version) in idle {
            let Some(left) = self.merge_target(store, shard, version, timeout) else { continue };
            self.leader_state.view_mut().merges.requested_merges.extend([(left, (shard, now)), (shard, (shard, now))]);
            commands.push(SplitOrMergeCommand { shard, epoch_version: version, split_key: None });
            self.log_decision(DecisionKind::Other, format!("{shard} is merged into {left}"));
        }
        if let Some(first) = commands.first() {
            self.record_decision(format!(
                "{} small and idle shards are merged, the first is {}",
                commands.len(),
                first.shard
            ));
        }
        commands
    }

    /// Returns the left neighbour into which the idle `shard` should be merged now, if any.
    fn merge_target(&self, store: StoreId, shard: ShardId, epoch_version: u64, timeout: Duration) -> Option<ShardId> {
        let meta = self.cluster_metadata()?;
        let requested_merges = &self.leader_state.view().merges.requested_merges;
        let settings = meta.settings();
        let known = meta.shards().get(&shard).filter(|known| known.epoch.version == epoch_version)?;
        // Never merge away a boundary from `initial_split_keys`. Prophet must check that itself, because shards created
        // by an older build do not record that their boundary must be kept.
        let is_initial = meta.is_initial_shard(known, &self.config.initial_split_keys);
        if requested_merges.len() >= MERGING_SHARDS_MAX.get() || settings.merge_after.is_zero() || is_initial {
            return None;
        }
        let (left, right) = self.merge_pair_heartbeats(known).ok()?;
        let is_free = |shard: ShardId| {
            let idle_time = self.leader_state.view().request_rates.time_since_busy(shard, self.now);
            !requested_merges.contains_key(&shard) && idle_time >= settings.merge_after.max(timeout)
        };
        let fits = right.size_bytes == 0 || left.size_bytes + right.size_bytes <= settings.shard_capacity / 2;
        let is_led = right.route.leader.is_some_and(|leader| leader.store == store);
        Some(left.route.shard.id).filter(|left| fits && is_led && is_free(*left) && is_free(shard))
    }
}

/// Returns the reason why a shard cannot take part in a merge now, if any.
fn merge_blocker(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<String> {
    let shard = &heartbeat.route.shard;
    if cluster.view.operators.get(shard.id).is_some() {
        return Some("an operator is under way".into());
    }
    shard.peers.iter().find_map(|peer| {
        let follows = peer.role == PeerRole::Voter && heartbeat.caught_up_replicas.contains(&peer.replica);
        match cluster.replacement_reason(heartbeat, peer) {
            None if !cluster.is_alive(peer.store) => Some(format!("{} is silent", peer.store)),
            None if !cluster.accepts_writes(peer.store) => Some(format!("the disk of {} is full", peer.store)),
            None if !follows => Some(format!("the replica on {} has not caught up", peer.store)),
            reason => reason,
        }
    })
}
