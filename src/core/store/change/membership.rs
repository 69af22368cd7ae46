//! Decides when a replica is created on this store, and detects when one was removed from its shard.
//!
//! Prophet orders the creation of a shard's first replica. A message from a leader or a candidate creates a replica
//! that awaits a snapshot.
//!
//! A store learns of a removal from the replica's own log, from a peer with a newer membership, from a message
//! addressed to a newer replica on this store, or from Prophet's response to a membership check.
//!
//! Invariants:
//! - a new replica has a higher id than every replica of its shard that was destroyed here (asserted in
//!   `lifecycle/mod.rs`);
//! - a replica without data is created only over keys that no other replica holds. A vote request for a new shard can
//!   arrive before this store has applied the split. In that case, vote requests and the leader's first append are
//!   buffered, and other messages are dropped (simulator check `Ranges`);
//! - a removal specifies one replica id, and is honoured only if its `conf_ver` is newer than the newest membership
//!   known to include that replica (simulator check `Ranges`);
//! - a removal proves that another copy exists only for the keys that its sender holds. A replica that has missed a
//!   split holds more keys (story `a_removed_replica_keeps_the_keys_that_it_never_split_off`).

use raft::eraftpb::MessageType;

use super::early_messages;
use crate::{
    planted,
    probe::probe,
    store::{
        Send, Store,
        lifecycle::{
            ReplicaToCreate,
            replica::{ReplicaState, StateKind},
        },
    },
    types::{Epoch, Instant, KeyRange, Peer, Shard, ShardId, StaleMessageKind},
    wire::{MembershipQuery, RaftMessage, ReplicaRemovalNotice},
};

impl Store {
    /// Schedules the creation of the first replica of a new shard, as ordered by Prophet. The order is idempotent.
    pub(in crate::store) fn create_first_replica(&mut self, shard: Shard) {
        let free =
            self.cx.key_space.range_of(shard.id).is_none() && self.cx.key_space.is_range_free(shard.id, &shard.range);
        let is_new = shard.peer_on(self.cx.store_id).is_some_and(|peer| !self.was_destroyed(shard.id, peer.replica));
        if free && is_new {
            self.replica_lifecycle.pending_creations.push(ReplicaToCreate::FirstReplicaOfShard(shard));
        }
    }

    /// Returns whether `message` should be delivered to a replica on this store. If not, the message may instead
    /// trigger the creation of a missing replica, or the destruction of a removed one.
    pub(in crate::store) fn admit_message(&mut self, message: &RaftMessage) -> bool {
        let shard = message.shard;
        self.record_contact(message.from.store);
        if message.to.store != self.cx.store_id || self.predates_last_restore(message.to.replica) {
            return false;
        }
        if self.was_destroyed(shard, message.to.replica) {
            probe!(Membership, "a message arrives for a destroyed replica");
            self.trace_stale_message(shard, StaleMessageKind::ForDestroyedReplica);
            return false;
        }
        if self.reject_removed_sender(message) {
            probe!(Membership, "a removed replica sends a message");
            self.trace_stale_message(shard, StaleMessageKind::FromRemovedReplica);
            return false;
        }
        if let Some(replica) = self.replicas.get_mut(shard)
            && let Some(group) = replica.group().filter(|group| group.replica() == message.to.replica)
        {
            if group.machine().is_some() {
                replica.highest_peer_epoch_version = replica.highest_peer_epoch_version.max(message.epoch.version);
            }
            return true;
        }
        match self.replicas.state(shard) {
            None | Some(ReplicaState::Creating(_)) => self.handle_message_for_absent_replica(message),
            Some(ours) if is_superseded(ours, message) => {
                let copied = message.range.clone().or_else(|| self.shard_range_at_epoch(shard, message.epoch));
                self.mark_replica_removed(shard, copied);
            }
            Some(_) => {}
        }
        false
    }

    /// Handles a message for a replica that does not exist on this store. If the sender is a leader or a candidate,
    /// creates the replica without data.
    ///
    /// A candidate may need the replica's vote. Waiting for a local split to create the replica is not enough: the
    /// parent shard's replica may have installed a later snapshot, and then never applies the split. Voting with an
    /// empty log is safe, since the replica has never acknowledged an entry. Messages for destroyed replicas never get
    /// here, because of their tombstones.
    fn handle_message_for_absent_replica(&mut self, message: &RaftMessage) {
        let RaftMessage { shard, to, epoch, .. } = *message;
        let is_range_free = message.range.as_ref().is_some_and(|range| self.cx.key_space.is_range_free(shard, range));
        let creation = ReplicaToCreate::AwaitingSnapshot { shard, replica: to.replica, first_conf_ver: epoch.conf_ver };
        // The leader of a shard that a split has just created may send its first append before this store has applied
        // the split, or while it is creating the replica. Such an append is buffered.
        let is_too_early = early_messages::could_be_first_append(message)
            && (!is_range_free || self.replicas.is_in_state(shard, StateKind::Creating));
        let kind = early_messages::message_type(message);
        if matches!(kind, Some(MessageType::MsgAppend | MessageType::MsgHeartbeat)) {
            self.jobs.quorum_loss_recoveries.record_live_leader(message, self.cx.now, &self.cx.config);
            if !is_range_free {
                self.check_membership_soon();
            }
        }
        match kind {
            Some(MessageType::MsgAppend) if is_too_early => self.buffer_early_message(message.clone()),
            Some(MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot) if is_range_free => {
                self.replica_lifecycle.pending_creations.push(creation);
            }
            // Ignore the vote request instead of creating a replica for it. The shard has lost its quorum, and Prophet
            // is planning its recovery based on the report that this store has no replica.
            Some(MessageType::MsgRequestPreVote | MessageType::MsgRequestVote)
                if self.jobs.quorum_loss_recoveries.shards_without_quorum().contains(&shard) => {}
            Some(MessageType::MsgRequestPreVote | MessageType::MsgRequestVote) => {
                planted!(LoseVoteOnSplit, let is_range_free = true);
                planted!(CandidateCreatesNoVoter, let is_range_free = false);
                if is_range_free {
                    self.replica_lifecycle.pending_creations.push(creation);
                }
                self.buffer_early_message(message.clone());
            }
            _ => {}
        }
    }

    fn buffer_early_message(&mut self, message: RaftMessage) {
        self.trace_stale_message(message.shard, StaleMessageKind::ReplicaNotCreatedYet);
        probe!(Membership, "a message arrives before the split that creates its replica");
        self.replica_lifecycle.early_messages.buffer(message);
    }

    /// Returns the key range that `shard` has at `epoch`, the epoch reported by another replica. Returns `None` unless
    /// the local replica has the same epoch version, since the range is unknown otherwise.
    fn shard_range_at_epoch(&self, shard: ShardId, epoch: Epoch) -> Option<KeyRange> {
        let own = self.replicas.descriptor(shard)?;
        (own.epoch.version == epoch.version).then(|| own.range.clone())
    }

    /// Handles another replica's report that a replica on this store was removed from its shard. The reporting replica
    /// has data, so the report also proves that a copy of its keys exists on another store.
    pub(in crate::store) fn on_peer_removal_notice(&mut self, removal: ReplicaRemovalNotice) {
        self.on_replica_removal_notice(removal, self.shard_range_at_epoch(removal.shard, removal.epoch));
    }

    /// Marks the local replica as removed, if `removal` applies to it. `copied` is the part of its key range of which
    /// another replica is known to have a copy, so that the rows in it are safe to delete.
    pub(in crate::store) fn on_replica_removal_notice(
        &mut self,
        removal: ReplicaRemovalNotice,
        copied: Option<KeyRange>,
    ) {
        let ReplicaRemovalNotice { shard, replica, epoch } = removal;
        let was_destroyed = self.was_destroyed(shard, replica);
        if let Some(group) = self.replicas.active(shard) {
            let is_target = group.replica() == replica && epoch.conf_ver > group.conf_ver();
            if is_target {
                self.mark_replica_removed(shard, copied);
            }
        } else if let Some(quarantined) = self.replicas.quarantined_mut(shard) {
            // If the id of the quarantined replica is unreadable, accept any removal notice for this shard. A store has
            // at most one replica per shard, so the notice refers either to this replica or to a newer one on this
            // store.
            let is_target = quarantined.replica == replica || quarantined.replica.is_none();
            if is_target && !was_destroyed && epoch.conf_ver > quarantined.conf_ver_at_creation {
                probe!(Membership, "a quarantined replica hears of its removal");
                quarantined.replica = replica;
                self.mark_replica_removed(shard, copied);
            }
        }
    }

    /// Returns whether the sender of `message` was removed from the shard, and if so, notifies it of its removal.
    fn reject_removed_sender(&mut self, message: &RaftMessage) -> bool {
        let Some(shard) = self.replicas.descriptor(message.shard) else {
            return false;
        };
        let is_member = shard.peer(message.from.replica).is_some();
        let is_older = message.epoch.conf_ver != 0 && message.epoch.conf_ver < shard.epoch.conf_ver;
        if is_member || !is_older {
            return false;
        }
        let removal = ReplicaRemovalNotice { shard: shard.id, replica: message.from.replica, epoch: shard.epoch };
        self.cx.pending_output.send_before_commit.push(Send::ReplicaRemovedNotice { to: message.from.store, removal });
        true
    }

    /// Handles an applied membership change that removed the peer `removed` from `shard`.
    pub(in crate::store) fn on_removal_applied(&mut self, shard: ShardId, removed: Peer) {
        let Some(group) = self.replicas.group(shard) else { return };
        if group.replica() == removed.replica {
            // This replica has applied its own removal. A follower is marked as removed now, but a leader waits until
            // the next leader or Prophet reports the removal. The other replicas may still need its vote: if it was
            // elected with the removal already in its log, they may not know yet that the removal is committed.
            if !group.is_leader() && !self.predates_last_restore(removed.replica) {
                // Assume that another copy of this replica's rows exists only if the group knows a leader. Applying the
                // entry that removes this replica does not prove it: after a restart, that entry may be replayed from
                // the local log although the other replicas no longer exist.
                let has_leader = !group.leader_and_term().0.is_none();
                self.mark_replica_removed(shard, has_leader.then(KeyRange::all));
            }
        } else if group.is_leader() {
            planted!(LingeringLearner if removed.role == crate::types::PeerRole::Learner, return);
            let epoch = group.machine().expect("replica has data after a membership change").shard().epoch;
            let removal = ReplicaRemovalNotice { shard, replica: removed.replica, epoch };
            self.cx.pending_output.send_after_commit.push(Send::ReplicaRemovedNotice { to: removed.store, removal });
        }
    }

    /// Schedules an early check with Prophet that the local replicas are still members of their shards. Used when a
    /// local replica occupies keys that another shard needs. That replica may be obsolete because its shard was merged
    /// into another one, which only Prophet can tell.
    pub(in crate::store) fn check_membership_soon(&mut self) {
        self.status_reporting_state.timers.next_membership_check_at = self
            .status_reporting_state
            .timers
            .next_membership_check_at
            .min(self.cx.now + self.shard_heartbeat_interval());
    }

    /// Periodically checks with Prophet that the local replicas are still members of their shards.
    ///
    /// Followers are checked, because a removed learner, or a replica whose peers have all moved, would never find out
    /// otherwise. So are the leaders of frozen shards, and quiesced leaders, which contact no follower and would not
    /// notice that the group has moved on without them.
    pub(in crate::store) fn check_membership_with_prophet(&mut self, now: Instant) {
        if now < self.status_reporting_state.timers.next_membership_check_at {
            return;
        }
        self.status_reporting_state.timers.next_membership_check_at = now + self.cx.config.membership_check_interval;
        let all = self
            .replicas
            .groups()
            .filter(|(shard, group)| !group.is_leader() || group.is_quiesced() || self.jobs.merges.is_merging(*shard));
        let queries =
            all.map(|(shard, group)| MembershipQuery { shard, replica: group.replica(), conf_ver: group.conf_ver() });
        let queries: Vec<_> = queries.chain(self.replicas.membership_queries_for_quarantined()).collect();
        // If a local replica predates a restore, repeat the membership check soon. Such a replica should be destroyed
        // quickly, because it occupies the disk space that its replacement needs.
        if queries.iter().any(|query| self.predates_last_restore(query.replica)) {
            self.check_membership_soon();
        }
        planted!(LingeringLearner, return);
        if !queries.is_empty() {
            self.cx.pending_output.send_before_commit.push(Send::CheckMembership(queries));
        }
    }
}

/// Returns whether a message for another replica id proves that `ours` was removed: the sender has a newer membership,
/// which places a different replica on this store.
fn is_superseded(ours: &ReplicaState, RaftMessage { to, epoch, .. }: &RaftMessage) -> bool {
    match ours {
        ReplicaState::AwaitingSnapshot(open) | ReplicaState::Serving(open) => epoch.conf_ver > open.group.conf_ver(),
        ReplicaState::Quarantined(quarantined) => {
            !quarantined.replica.is_none()
                && to.replica > quarantined.replica
                && epoch.conf_ver > quarantined.conf_ver_at_creation
        }
        ReplicaState::Creating(_) | ReplicaState::Installing(..) | ReplicaState::Removing(..) => false,
    }
}
