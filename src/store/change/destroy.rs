//! Destruction of replicas that were removed from their shard. A store learns of a removal from the replica's own log,
//! from a peer with a newer membership, from a message to a later replica on this store, or from Prophet's answer to a
//! question. Each names one replica id, and counts only with a newer `conf_ver` than the last one that is known to have
//! the replica.
//!
//! Invariants:
//! - one batch removes log, hard state and row, and writes a tombstone ([`Table::Tombstone`]): no replica with this id
//!   or a lower one comes back. The data follow in slices;
//! - a message about a shard without a replica here destroys nothing.

use crate::{
    engine::{Batch, EngineError, Table, View, group_key},
    planted::{Bug, planted},
    store::{Send, Store, StoreReady, budget::Budget, lifecycle::Replica},
    types::{Fact, Instant, Peer, PeerRole, ReplicaId, ShardId},
    wire::{MembershipAsk, RaftMessage, Removal},
};

impl Store {
    pub(in crate::store) fn read_tombstones(&mut self, view: &View) -> Result<(), EngineError> {
        for row in view.scan(Table::Tombstone, &[], &[])? {
            let (key, value) = row?;
            let number = |bytes: &[u8]| bytes.try_into().map(u64::from_be_bytes);
            let damaged = |_| EngineError::Damaged(format!("the row {key:?} of the tombstones"));
            self.tombstones
                .insert(ShardId(number(&key).map_err(damaged)?), ReplicaId(number(&value).map_err(damaged)?));
        }
        Ok(())
    }

    /// Whether this replica was destroyed here, or came before one that was.
    pub(in crate::store) fn was_destroyed(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let was_destroyed = self.tombstones.get(&shard).is_some_and(|min_next| replica < *min_next);
        was_destroyed && !planted(Bug::ComeBack)
    }

    /// A peer or Prophet says that a replica was removed.
    pub(in crate::store) fn hear_removal(&mut self, removal: Removal) {
        let Removal { shard, replica, epoch } = removal;
        let Some(group) = self.replicas.group(shard) else { return self.hear_removal_of_quarantined(removal) };
        if self.replicas.is_installing(shard) {
            return;
        }
        let is_meant = group.replica() == replica && epoch.conf_ver > group.conf_ver();
        let is_meant = is_meant || planted(Bug::HonourAnyDestroy);
        let is_meant = is_meant && !(planted(Bug::ReadAfterRemoval) && self.was_destroyed(shard, replica));
        if is_meant {
            self.to_destroy.insert(shard);
        }
    }

    /// A message for another replica of this shard on this store. There is one at a time, so a newer membership of the
    /// sender means that ours was removed.
    pub(in crate::store) fn message_for_other_replica(&mut self, message: &RaftMessage) {
        let is_installing = self.replicas.is_installing(message.shard);
        let Some(group) = self.replicas.group(message.shard).filter(|_| !is_installing) else { return };
        if message.epoch.conf_ver > group.conf_ver() {
            self.to_destroy.insert(message.shard);
        }
    }

    /// If the sender was removed from the shard, sends it the removal. True if so.
    pub(in crate::store) fn reject_removed_sender(&mut self, message: &RaftMessage) -> bool {
        let Some(shard) = self.replicas.group(message.shard).and_then(|group| group.machine()).map(|kv| kv.shard())
        else {
            return false;
        };
        let is_member = shard.peer(message.from.replica).is_some();
        let is_older = message.epoch.conf_ver != 0 && message.epoch.conf_ver < shard.epoch.conf_ver;
        if is_member || !is_older {
            return false;
        }
        let removal = Removal { shard: shard.id, replica: message.from.replica, epoch: shard.epoch };
        self.next_ready.send_before_commit.push(Send::Removed { to: message.from.store, removal });
        true
    }

    /// The replica of `shard` applied a membership change that removed a peer.
    pub(in crate::store) fn applied_removal(&mut self, shard: ShardId, removed: Peer, out: &mut StoreReady) {
        let Some(group) = self.replicas.group(shard) else { return };
        if group.replica() == removed.replica {
            // The others may not know yet that the removal of their leader is committed. Until one of them leads and
            // says so, or Prophet does, they may need the vote of this replica.
            if !group.leads() {
                self.to_destroy.insert(shard);
            }
        } else if group.leads() {
            if planted(Bug::LingeringLearner) && removed.role == PeerRole::Learner {
                return;
            }
            let epoch = group.machine().expect("its descriptor just changed").shard().epoch;
            let removal = Removal { shard, replica: removed.replica, epoch };
            out.send_after_commit.push(Send::Removed { to: removed.store, removal });
        }
    }

    /// Destroys the replicas that were found to be removed, and sweeps a slice of garbage.
    pub(in crate::store) fn destroy_replicas(
        &mut self,
        batch: &mut Batch,
        out: &mut StoreReady,
    ) -> Result<(), EngineError> {
        for shard in std::mem::take(&mut self.to_destroy) {
            if planted(Bug::ReadAfterRemoval) && self.stays_as_ghost(shard) {
                continue;
            }
            // A recovery still needs its rows, even if its own log removed it.
            if self.recoveries.contains_key(&shard) {
                continue;
            }
            // A later replica may have been created in this turn; and a snapshot proves that its replica is a member.
            if matches!(self.replicas.get(shard), Some(Replica::Creating(_) | Replica::Installing(..))) {
                continue;
            }
            let group = match self.replicas.remove(shard) {
                Some(Replica::Serving(serving)) => serving.group,
                Some(Replica::Quarantined(quarantined)) => {
                    self.destroy_quarantined(shard, quarantined, batch, out)?;
                    continue;
                }
                _ => continue,
            };
            let replica = group.replica();
            group.erase(batch);
            if let Some(machine) = group.machine() {
                self.keys.release(shard);
                self.keys.discard(shard, replica, machine.shard().range.clone(), batch);
            }
            self.write_tombstone(shard, replica, batch, out);
        }
        if self.may_sweep() {
            let mut budget = Budget::of_bytes(self.config.snapshot_chunk_bytes);
            let unowned = if self.keys.garbage.is_next_unknown() { self.keys.unowned() } else { Vec::new() };
            self.keys.garbage.sweep(unowned, batch, &mut budget)?;
        }
        Ok(())
    }

    /// Whether garbage can be swept. If the range of a destroyed replica is unknown, all rows without an owner are
    /// swept. That must wait while the range of a quarantined replica is unknown, since its rows seem to have no owner.
    /// It must also wait while a snapshot reserves keys: the sweep would skip them, and old rows would stay if the
    /// snapshot is given up.
    pub(in crate::store) fn may_sweep(&self) -> bool {
        let are_known = || self.replicas.all_quarantined().all(|(shard, _)| self.keys.held_by(shard).is_some());
        let is_known = || self.keys.reserved().len() == 0 && are_known();
        self.keys.garbage.ranges().next().is_some() || self.keys.garbage.unknown() > 0 && is_known()
    }

    /// For a planted bug: a removed replica stays until a later one replaces it, and answers reads.
    fn stays_as_ghost(&mut self, shard: ShardId) -> bool {
        let Some(replica) = self.replicas.group(shard).map(|group| group.replica()) else { return false };
        let is_new = !self.was_destroyed(shard, replica);
        self.tombstones.insert(shard, ReplicaId(replica.0 + 1));
        is_new
    }

    /// Writes the tombstone, in the batch that removes the replica.
    pub(in crate::store) fn write_tombstone(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        batch: &mut Batch,
        out: &mut StoreReady,
    ) {
        let min_next = ReplicaId(replica.0 + 1);
        batch.put(Table::Tombstone, group_key(shard), min_next.0.to_be_bytes().to_vec().into());
        self.tombstones.insert(shard, min_next);
        self.forget(shard, "the replica was removed from its shard");
        tracing::info!(%shard, %replica, "a replica was removed and is destroyed");
        out.facts.push(Fact::Destroyed { shard, replica });
    }

    /// Each replica asks Prophet now and then whether it is still a member. A removed learner, or a replica whose peers
    /// have all moved, would never hear it otherwise.
    pub(in crate::store) fn ask_membership(&mut self, now: Instant) {
        if now < self.next_membership_ask {
            return;
        }
        self.next_membership_ask = now + self.config.membership_check;
        let all = self.replicas.groups().filter(|(_, group)| !group.leads());
        let asks =
            all.map(|(shard, group)| MembershipAsk { shard, replica: group.replica(), conf_ver: group.conf_ver() });
        let mut asks: Vec<_> = asks.chain(self.quarantine_asks()).collect();
        if planted(Bug::LingeringLearner) {
            asks.clear();
        }
        if !asks.is_empty() {
            self.next_ready.send_before_commit.push(Send::AskMembership(asks));
        }
    }
}
