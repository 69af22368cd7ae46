//! Decides that a replica is created on this store, or that it was removed from its shard.
//!
//! Prophet orders the first replica of a shard. A message of a leader or a candidate creates a replica that awaits a
//! snapshot.
//!
//! A store learns of a removal from the replica's own log, from a peer with a newer membership, from a message to a
//! later replica on this store, or from Prophet's answer to a question.
//!
//! Invariants:
//! - a new replica has a higher id than every replica of its shard that was destroyed here
//!   (asserted in `lifecycle/mod.rs`);
//! - a replica without data is created only over keys that no other replica holds. A replica of a new shard can be
//!   asked for its vote before this store has applied the split. Then vote requests and the leader's first append wait,
//!   and other messages are dropped (check R);
//! - a removal names one replica id, and counts only with a newer `conf_ver` than the newest membership that is
//!   known to include it (check R);
//! - a removal proves a copy only of the keys that its sender has. A replica that has missed a split has more (story
//!   `a_removed_replica_keeps_the_keys_that_it_never_split_off`).

use raft::eraftpb::MessageType;

use super::early;
use crate::{
    planted,
    probe::probe,
    store::{
        Send, Store,
        lifecycle::{
            PendingCreation,
            replica::{Replica, State},
        },
    },
    types::{Epoch, Instant, KeyRange, Peer, Shard, ShardId, Stale},
    wire::{MembershipAsk, RaftMessage, Removal},
};

impl Store {
    /// Prophet orders the first replica of a new shard. Repeating the order changes nothing.
    pub(in crate::store) fn create_first(&mut self, shard: Shard) {
        let free = self.keys.held_by(shard.id).is_none() && self.keys.is_free(shard.id, &shard.range);
        let is_new = shard.peer_on(self.id).is_some_and(|peer| !self.was_destroyed(shard.id, peer.replica));
        if free && is_new {
            self.creations.push(PendingCreation::First(shard));
        }
    }

    /// Whether the message is for the replica on this store. If not, it may order the creation of a missing replica, or
    /// the destruction of one that was removed.
    pub(in crate::store) fn admit_message(&mut self, message: &RaftMessage) -> bool {
        let shard = message.shard;
        self.hear_store(message.from.store);
        if message.to.store != self.id || self.is_fenced(message.to.replica) {
            return false;
        }
        if self.was_destroyed(shard, message.to.replica) {
            probe!(Membership, "a message arrives for a destroyed replica");
            self.note_stale(shard, Stale::Destroyed);
            return false;
        }
        if self.reject_removed_sender(message) {
            probe!(Membership, "a removed replica sends a message");
            self.note_stale(shard, Stale::Removed);
            return false;
        }
        if let Some(group) = self.replicas.group(shard).filter(|group| group.replica() == message.to.replica) {
            if group.machine().is_some_and(|own| own.shard().epoch.version < message.epoch.version) {
                self.recoveries.hear_of_version(message);
            }
            return true;
        }
        match self.replicas.get(shard) {
            None | Some(Replica::Creating(_)) => self.message_for_absent_replica(message),
            Some(ours) if is_superseded(ours, message) => {
                let copied = message.range.clone().or_else(|| self.keys_of_peer(shard, message.epoch));
                self.mark_removed(shard, copied);
            }
            Some(_) => {}
        }
        false
    }

    /// A message for a replica that does not exist here. If a leader or a candidate sent it, the replica is created
    /// without data. A candidate may need its vote, and perhaps no split will ever create it: the parent may have
    /// skipped the split by installing a later snapshot. Its vote is safe with an empty log, since it has never
    /// acknowledged an entry. Replicas that were destroyed never get here, since they have a tombstone.
    fn message_for_absent_replica(&mut self, message: &RaftMessage) {
        let RaftMessage { shard, to, epoch, .. } = *message;
        let is_range_free = message.range.as_ref().is_some_and(|range| self.keys.is_free(shard, range));
        let creation = PendingCreation::AwaitingSnapshot { shard, replica: to.replica, first_conf_ver: epoch.conf_ver };
        // A new leader's first append may come before the split is applied here, or while the batch is written.
        let is_too_early = early::is_short(message) && (!is_range_free || self.replicas.is(shard, State::Creating));
        let kind = early::kind(message);
        if matches!(kind, Some(MessageType::MsgAppend | MessageType::MsgHeartbeat)) {
            self.recoveries.hear_of_leader(message, self.now, &self.config);
            if !is_range_free {
                self.ask_membership_soon();
            }
        }
        match kind {
            Some(MessageType::MsgAppend) if is_too_early => self.keep_early_message(message.clone()),
            Some(MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot) if is_range_free => {
                self.creations.push(creation);
            }
            // Prophet plans the shard's recovery on the report that no replica is here.
            Some(MessageType::MsgRequestPreVote | MessageType::MsgRequestVote)
                if self.recoveries.sought().contains(&shard) => {}
            Some(MessageType::MsgRequestPreVote | MessageType::MsgRequestVote) => {
                planted!(LoseVoteOnSplit, let is_range_free = true);
                planted!(CandidateCreatesNoVoter, let is_range_free = false);
                if is_range_free {
                    self.creations.push(creation);
                }
                self.keep_early_message(message.clone());
            }
            _ => {}
        }
    }

    fn keep_early_message(&mut self, message: RaftMessage) {
        self.note_stale(message.shard, Stale::Early);
        probe!(Membership, "a message arrives before the split that creates its replica");
        self.early_messages.hold(message);
    }

    /// The keys of a peer whose descriptor of `shard` has `epoch`, if they are those of the replica here.
    fn keys_of_peer(&self, shard: ShardId, epoch: Epoch) -> Option<KeyRange> {
        let own = self.replicas.descriptor(shard)?;
        (own.epoch.version == epoch.version).then(|| own.range.clone())
    }

    /// A replica with data reports that another one was removed.
    pub(in crate::store) fn hear_removal_from_peer(&mut self, removal: Removal) {
        self.hear_removal(removal, self.keys_of_peer(removal.shard, removal.epoch));
    }

    /// A replica was removed. `copied` has those of its keys that are known to have another copy.
    pub(in crate::store) fn hear_removal(&mut self, removal: Removal, copied: Option<KeyRange>) {
        let Removal { shard, replica, epoch } = removal;
        let was_destroyed = self.was_destroyed(shard, replica);
        if let Some(group) = self.replicas.active(shard) {
            let is_meant = group.replica() == replica && epoch.conf_ver > group.conf_ver();
            planted!(HonourAnyDestroy, let is_meant = true);
            planted!(ReadAfterRemoval if was_destroyed, return);
            if is_meant {
                self.mark_removed(shard, copied);
            }
        } else if let Some(quarantined) = self.replicas.quarantined_mut(shard) {
            // If its id cannot be read, the reported replica is this one or a later one.
            let is_meant = quarantined.replica == replica || quarantined.replica.is_none();
            if is_meant && !was_destroyed && epoch.conf_ver > quarantined.first_conf_ver {
                probe!(Membership, "a quarantined replica hears of its removal");
                quarantined.replica = replica;
                self.mark_removed(shard, copied);
            }
        }
    }

    /// If the sender was removed from the shard, sends it the removal. True if so.
    fn reject_removed_sender(&mut self, message: &RaftMessage) -> bool {
        let Some(shard) = self.replicas.descriptor(message.shard) else {
            return false;
        };
        let is_member = shard.peer(message.from.replica).is_some();
        let is_older = message.epoch.conf_ver != 0 && message.epoch.conf_ver < shard.epoch.conf_ver;
        if is_member || !is_older {
            return false;
        }
        let removal = Removal { shard: shard.id, replica: message.from.replica, epoch: shard.epoch };
        self.out.send_before_commit.push(Send::Removed { to: message.from.store, removal });
        true
    }

    /// The replica of `shard` applied a membership change that removed a peer.
    pub(in crate::store) fn applied_removal(&mut self, shard: ShardId, removed: Peer) {
        let Some(group) = self.replicas.group(shard) else { return };
        if group.replica() == removed.replica {
            // A replica can be elected with its own removal in its log. The others may not know yet that the removal is
            // committed, and may need its vote. So it stays until the next leader or Prophet reports the removal.
            if !group.leads() && !self.is_fenced(removed.replica) {
                // After a start the entry may come from the replica's own log, and its peers may be long gone.
                let has_leader = !group.leadership().0.is_none();
                self.mark_removed(shard, has_leader.then(KeyRange::all));
            }
        } else if group.leads() {
            planted!(LingeringLearner if removed.role == crate::types::PeerRole::Learner, return);
            let epoch = group.machine().expect("its descriptor just changed").shard().epoch;
            let removal = Removal { shard, replica: removed.replica, epoch };
            self.out.send_after_commit.push(Send::Removed { to: removed.store, removal });
        }
    }

    /// Another replica keeps a shard from its keys. It may be left over from a merge, which only Prophet knows.
    pub(in crate::store) fn ask_membership_soon(&mut self) {
        self.due.membership_ask = self.due.membership_ask.min(self.now + self.shard_heartbeat_interval());
    }

    /// Each follower asks Prophet now and then whether it is still a member. A removed learner, or a replica whose
    /// peers have all moved, would never hear it otherwise. So does the leader of a frozen shard, and a quiet leader:
    /// it calls no follower, so it would not notice that the others have gone on without it.
    pub(in crate::store) fn ask_membership(&mut self, now: Instant) {
        if now < self.due.membership_ask {
            return;
        }
        self.due.membership_ask = now + self.config.membership_check;
        let all = self
            .replicas
            .groups()
            .filter(|(shard, group)| !group.leads() || group.is_quiet() || self.features.merges.has(*shard));
        let asks =
            all.map(|(shard, group)| MembershipAsk { shard, replica: group.replica(), conf_ver: group.conf_ver() });
        let asks: Vec<_> = asks.chain(self.replicas.quarantine_asks()).collect();
        // The replicas from before a restore take the space that their successors need.
        if asks.iter().any(|ask| self.is_fenced(ask.replica)) {
            self.ask_membership_soon();
        }
        planted!(LingeringLearner, return);
        if !asks.is_empty() {
            self.out.send_before_commit.push(Send::AskMembership(asks));
        }
    }
}

/// Whether a message that our replica does not take shows its removal: the sender has a newer membership, with another
/// replica on this store.
fn is_superseded(ours: &Replica, RaftMessage { to, epoch, .. }: &RaftMessage) -> bool {
    match ours {
        Replica::AwaitingSnapshot(open) | Replica::Serving(open) => epoch.conf_ver > open.group.conf_ver(),
        Replica::Quarantined(bad) => {
            !bad.replica.is_none() && to.replica > bad.replica && epoch.conf_ver > bad.first_conf_ver
        }
        Replica::Creating(_) | Replica::Installing(..) | Replica::Removing(..) => false,
    }
}
