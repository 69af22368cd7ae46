//! Creation of replicas. Prophet orders the first replica of a shard; a message of a leader or a candidate creates one
//! that waits for a snapshot; a split creates the replicas of the new shard with their data.
//!
//! Invariants:
//! - a new replica has a higher id than every replica of its shard that was destroyed here;
//! - a replica without data is created only over keys that no other replica holds. A replica of a new shard can be
//!   asked for its vote before this store has applied the split. Then vote requests and the leader's first append wait,
//!   and other messages are dropped;
//! - a split gives the new replica its data and leaves the vote that it gave before.

use raft::eraftpb::MessageType;

use super::early;
use crate::{
    engine::{Batch, EngineError, View},
    planted::{Bug, planted},
    raft::Group,
    shard::KvMachine,
    store::{
        Store, StoreReady,
        contained::contained_rows,
        lifecycle::{Creating, FirstLeader, Replica},
    },
    types::{Fact, ReplicaId, Shard, ShardId, Stale},
    wire::RaftMessage,
};

/// A replica that the next batch creates.
pub enum PendingCreation {
    /// The first replica of a new shard: empty, with data from the start.
    First(Shard),
    /// A replica that waits for its first snapshot.
    Uninitialised {
        shard: ShardId,
        replica: ReplicaId,
        /// `conf_ver` of the leader or candidate that counts on it.
        first_conf_ver: u64,
    },
}

impl PendingCreation {
    fn shard(&self) -> ShardId {
        match self {
            PendingCreation::First(shard) => shard.id,
            PendingCreation::Uninitialised { shard, .. } => *shard,
        }
    }
}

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
        if message.to.store != self.id {
            return false;
        }
        if self.was_destroyed(shard, message.to.replica) {
            self.note_stale(shard, Stale::Destroyed);
            return false;
        }
        if self.reject_removed_sender(message) {
            self.note_stale(shard, Stale::Removed);
            return false;
        }
        if self.replicas.quarantined(shard).is_some() {
            self.message_for_quarantined(message);
            return false;
        }
        let replica = self.replicas.group(shard).map(|group| group.replica());
        match replica {
            Some(replica) if replica == message.to.replica => {}
            Some(_) => self.message_for_other_replica(message),
            None => self.message_for_absent_replica(message),
        }
        replica == Some(message.to.replica)
    }

    /// A message for a replica that does not exist here. If a leader or a candidate sent it, the replica is created
    /// without data. A candidate may need its vote, and perhaps no split will ever create it: the parent may have
    /// skipped the split by installing a later snapshot. Its vote is safe with an empty log, since it has never
    /// acknowledged an entry. Replicas that were destroyed never get here, since they have a tombstone.
    pub(in crate::store) fn message_for_absent_replica(&mut self, message: &RaftMessage) {
        let RaftMessage { shard, to, epoch, .. } = *message;
        let is_range_free = message.range.as_ref().is_some_and(|range| self.keys.is_free(shard, range));
        let kind = early::kind(message);
        // A new leader's first append may come before the split is applied here, or while the batch is written.
        let is_too_early = early::is_short(message)
            && (!is_range_free || matches!(self.replicas.get(shard), Some(Replica::Creating(_))));
        match kind {
            Some(MessageType::MsgAppend) if is_too_early => self.hold(message.clone()),
            Some(MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot) if is_range_free => {
                self.creations.push(PendingCreation::Uninitialised {
                    shard,
                    replica: to.replica,
                    first_conf_ver: epoch.conf_ver,
                });
            }
            Some(MessageType::MsgRequestPreVote | MessageType::MsgRequestVote) => {
                // For the planted bug: the replica is there before the split, which can then lose its vote.
                let is_range_free = is_range_free || planted(Bug::LoseVoteOnSplit);
                if is_range_free {
                    self.creations.push(PendingCreation::Uninitialised {
                        shard,
                        replica: to.replica,
                        first_conf_ver: epoch.conf_ver,
                    });
                }
                self.hold(message.clone());
            }
            _ => {}
        }
    }

    fn hold(&mut self, message: RaftMessage) {
        self.note_stale(message.shard, Stale::Early);
        self.early_messages.hold(message);
    }

    pub(in crate::store) fn write_creations(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        for creation in std::mem::take(&mut self.creations) {
            let id = creation.shard();
            if self.replicas.get(id).is_some() {
                continue;
            }
            match creation {
                // An earlier creation or a snapshot took its keys since it was ordered.
                PendingCreation::First(shard) if !self.keys.is_free(id, &shard.range) => {}
                PendingCreation::First(shard) => {
                    let replica = shard.peer_on(self.id).expect("checked when it was ordered").replica;
                    let peers = shard.peers.clone();
                    self.keys.hold(id, &shard.range);
                    self.replicas.create(id, Creating { shard: Some(shard.clone()), first_leader: None });
                    Group::write_first(id, replica, &peers, &KvMachine::empty(shard), batch)?;
                }
                PendingCreation::Uninitialised { replica, first_conf_ver, .. } => {
                    self.replicas.create(id, Creating { shard: None, first_leader: None });
                    Group::<KvMachine>::write_uninitialised(id, replica, first_conf_ver, batch);
                }
            }
        }
        Ok(())
    }

    /// The right half of a shard becomes a shard of its own.
    pub(in crate::store) fn split_off(
        &mut self,
        left: Shard,
        right: KvMachine,
        batch: &mut Batch,
        out: &mut StoreReady,
    ) -> Result<(), EngineError> {
        let parent = self.replicas.group(left.id).expect("it has just applied its split");
        let (replica, leads) = (parent.replica(), parent.leads());
        let shard = right.shard().clone();
        // A snapshot from before the split reserves the keys of both halves, and is useless now.
        self.stop_receiving(left.id);
        self.keys.hold(left.id, &left.range);
        out.facts.push(Fact::Split { replica, left, right: shard.clone() });
        let here = shard.peer_on(self.id).map(|peer| peer.replica);
        let was_proposed_here = self.splits.take_decided(shard.id);
        let newer = |id| self.replicas.group(shard.id).is_some_and(|group| group.replica() > id);
        let is_bad = self.replicas.quarantined(shard.id).is_some();
        let Some(replica) = here.filter(|id| !self.was_destroyed(shard.id, *id) && !newer(*id) && !is_bad) else {
            // The replica was destroyed before the split, or is quarantined without data. The rows have no owner.
            self.keys.discard(shard.id, ReplicaId::NONE, shard.range, batch);
            return Ok(());
        };
        // A replica that waited here without data has nothing but its vote, which stays on disk.
        self.replicas.remove(shard.id);
        self.stop_receiving(shard.id);
        self.dirty.remove(&shard.id);
        self.keys.hold(shard.id, &shard.range);
        Group::write_first(shard.id, replica, &shard.peers, &right, batch)?;
        let first_leader = match leads {
            _ if was_proposed_here => Some(FirstLeader::Inherit),
            true if planted(Bug::ManyFirstLeaders) => Some(FirstLeader::Inherit),
            true => Some(FirstLeader::Campaign),
            false => None,
        };
        self.replicas.create(shard.id, Creating { shard: Some(shard), first_leader });
        Ok(())
    }

    /// Opens the replicas that the last batch created.
    pub(in crate::store) fn open_created(&mut self, view: &View) -> Result<(), EngineError> {
        for (shard, Creating { first_leader, .. }) in self.replicas.take_created() {
            let held = self.early_messages.take(shard);
            self.open_group(shard, view)?;
            let Some(replica) = self.replicas.group(shard).map(|group| group.replica()) else { continue };
            for message in held.into_iter().filter(|message| message.to.replica == replica) {
                self.with_group(shard, |group| group.step(message));
            }
            self.with_group(shard, |group| match first_leader {
                Some(FirstLeader::Inherit) => group.lead_first_term(),
                Some(FirstLeader::Campaign) => group.campaign(),
                None => {}
            });
        }
        Ok(())
    }

    /// Opens a replica that is on disk, or quarantines it if it is damaged.
    pub(in crate::store) fn open_group(&mut self, shard: ShardId, view: &View) -> Result<(), EngineError> {
        let (incarnation, config, rng) = (self.incarnation, self.config.group.clone(), self.rng.fork());
        let opened = contained_rows(|| {
            let mut group = Group::<KvMachine>::open(shard, incarnation, config, rng, view)?;
            group.campaign_alone();
            Ok(group)
        });
        match opened? {
            Ok(group) => {
                if let Some(machine) = group.machine() {
                    let range = &machine.shard().range;
                    if !self.keys.is_free(shard, range) {
                        let why = format!("its keys {range:?} belong to another replica as well");
                        self.quarantine_unopened(shard, why, view);
                        return Ok(());
                    }
                    self.keys.hold(shard, range);
                    let (replica, descriptor) = (group.replica(), machine.shard().clone());
                    let voters = Some(group.voters());
                    self.next_ready.facts.push(Fact::Described { replica, shard: descriptor, voters });
                    // Its own log removed it before the store stopped.
                    if machine.shard().peer(group.replica()).is_none() {
                        self.to_destroy.insert(shard);
                    }
                }
                self.replicas.serve(shard, group);
                self.touch(shard);
            }
            Err(why) => self.quarantine_unopened(shard, why, view),
        }
        Ok(())
    }
}
