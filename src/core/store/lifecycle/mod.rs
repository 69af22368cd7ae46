//! The life of a replica. Each change of its state is a function of this file:
//!
//! | from | to | function | when |
//! |---|---|---|---|
//! | nothing | `Creating` | `write_creations` | Prophet orders it, or a leader or a candidate sends it a message |
//! | nothing, `AwaitingSnapshot` | `Creating` | `create_with_data` | a split or a recovery leaves its rows here |
//! | `Creating` | active, `Quarantined` | `open_replica` | the next turn; at a start, for each replica on disk |
//! | `AwaitingSnapshot`, `Serving` | `Installing` | `begin_install` | a snapshot is staged, and its sums match |
//! | active | `Installing` | `begin_install` | a start finds an interrupted installation |
//! | `Installing` | `Serving` | `finish_install` | the staged rows have replaced the old ones |
//! | open | `Quarantined` | `quarantine` | a row cannot be decoded, or an assertion of its group fails |
//! | active | `Removing` | `mark_removed` | it is no member, or its shard is merged; `Quarantined` gets a flag |
//! | `Removing`, `Quarantined` | a tombstone | `destroy_removed` | the end of this turn or the next |
//! | `Removing` | `Serving`, `AwaitingSnapshot` | `destroy_removed` | a recovery still needs its rows |
//! | active | a tombstone | `erase`, `write_tombstone` | a recovery replaces it |
//!
//! *Active* are `AwaitingSnapshot`, `Serving` and `Removing`: the group takes ticks and messages. *Open* are these and
//! `Installing`. [`super::change::membership`] decides on creation and removal, and [`super::snapshot`] moves the rows.
//! The membership itself changes in the shard's log, where the leader proposes Prophet's orders.
//!
//! Invariants:
//! - a shard has one replica on a store, in one state (asserted in `lifecycle/replica.rs`);
//! - one batch removes a replica's log, hard state and row, and writes its tombstone: no replica with this id or a
//!   lower one comes back. Its rows become garbage as far as another copy of their keys is known, and a
//!   [remnant](super::keyspace::remnants) otherwise (asserted, check R).

pub mod replica;

use std::collections::BTreeSet;

use self::replica::{Creating, FirstLeader, Installing, Open, Quarantined, Replica, State};
use super::{Store, contained::contained_rows, feature::context, keyspace::remnants::Remnant};
use crate::{
    engine::{Batch, EngineError, Table, View, group_key},
    invariant::invariant,
    log, planted,
    probe::probe,
    raft::Group,
    shard::{KvMachine, erase_sessions},
    types::{Epoch, Fact, KeyRange, ReplicaId, Shard, ShardId},
};

/// A replica that the next batch creates.
pub(super) enum PendingCreation {
    /// The first replica of a new shard: it has no rows, and needs no snapshot.
    First(Shard),
    /// A replica that waits for its first snapshot.
    AwaitingSnapshot {
        shard: ShardId,
        replica: ReplicaId,
        /// `conf_ver` of the leader or candidate whose message created it.
        first_conf_ver: u64,
    },
}

/// Creation.
impl Store {
    /// Writes the replicas that were ordered since the last turn.
    pub(super) fn write_creations(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        for creation in std::mem::take(&mut self.creations) {
            if let PendingCreation::First(shard) = &creation {
                // An empty shard would take such rows for its own. Prophet repeats the order.
                self.keys.drop_remnants(&shard.range, None, batch);
                if self.has_unowned_rows() {
                    self.keys.garbage.stop_sparing();
                    continue;
                }
                self.make_way_for_empty(shard, batch);
            }
            match creation {
                PendingCreation::First(Shard { id, .. }) | PendingCreation::AwaitingSnapshot { shard: id, .. }
                    if self.replicas.get(id).is_some() => {}
                // An earlier creation or a snapshot took its keys since it was ordered.
                PendingCreation::First(shard) if !self.keys.is_free(shard.id, &shard.range) => {}
                PendingCreation::First(shard) => {
                    let replica = shard.peer_on(self.id).expect("checked when it was ordered").replica;
                    // The boundaries of a cluster's first shards are those of `initial-split-keys`.
                    let is_pinned = shard.epoch == Epoch::FIRST && !shard.range.start.is_empty();
                    let machine = match KvMachine::first(shard.clone()) {
                        machine if is_pinned => machine.pinned(),
                        machine => machine,
                    };
                    Group::write_first(shard.id, replica, &shard.peers, &machine, batch)?;
                    self.create_with_data(shard, None);
                }
                PendingCreation::AwaitingSnapshot { shard, replica, first_conf_ver } => {
                    Group::<KvMachine>::write_uninitialised(shard, replica, first_conf_ver, batch);
                    self.replicas.put(shard, Replica::Creating(Box::new(Creating { shard: None, first_leader: None })));
                }
            }
        }
        Ok(())
    }

    /// The batch under way writes a replica of `shard` that has its data. It replaces a replica that awaits a snapshot,
    /// whose vote stays on disk.
    pub(super) fn create_with_data(&mut self, shard: Shard, first_leader: Option<FirstLeader>) {
        self.replicas.take(shard.id);
        self.features.receiving.stop(shard.id, &mut self.keys);
        self.keys.hold(shard.id, &shard.range);
        self.replicas.put(shard.id, Replica::Creating(Box::new(Creating { shard: Some(shard), first_leader })));
    }

    /// Opens the replicas that the last batch created, and gives them the messages that came too early.
    pub(super) fn open_created(&mut self, view: &View) -> Result<(), EngineError> {
        while let Some(&shard) = self.replicas.in_state(State::Creating).first() {
            let Some(Replica::Creating(creating)) = self.replicas.take(shard) else { unreachable!("it is listed") };
            let early = self.early_messages.take(shard);
            self.open_replica(shard, view)?;
            self.with_group(shard, |group| {
                let replica = group.replica();
                early
                    .into_iter()
                    .filter(|message| message.to.replica == replica)
                    .for_each(|message| group.step(message));
                match creating.first_leader {
                    Some(FirstLeader::Inherit) => group.lead_first_term(),
                    Some(FirstLeader::Campaign) => group.campaign(),
                    None => {}
                }
            });
        }
        Ok(())
    }

    /// Opens a replica that is on disk, or quarantines it if it is damaged.
    pub(super) fn open_replica(&mut self, shard: ShardId, view: &View) -> Result<(), EngineError> {
        let (incarnation, config, rng) = (self.incarnation, self.config.group.clone(), self.rng.fork());
        let opened = contained_rows(|| {
            let mut group = Group::<KvMachine>::open(shard, incarnation, config, rng, self.peers.ticks, view)?;
            invariant!(!self.was_destroyed(shard, group.replica()), "{shard}: a destroyed replica comes back");
            if self.is_fenced(group.replica()) {
                group.leave();
            } else {
                group.campaign_alone();
            }
            Ok(Box::new(Open { group, announced: None }))
        });
        match opened?.and_then(|open| self.first_state(shard, open)) {
            Ok(replica) => self.replicas.put(shard, replica),
            Err(why) => {
                self.quarantine_unopened(shard, why, view);
                return Ok(());
            }
        }
        self.features.ttls.open_clock(shard, &self.replicas, self.now);
        self.touch(shard);
        Ok(())
    }

    /// The state of a replica that was just opened. With data, it holds its keys from now on.
    fn first_state(&mut self, shard: ShardId, open: Box<Open>) -> Result<Replica, String> {
        let Some(machine) = open.group.machine() else { return Ok(Replica::AwaitingSnapshot(open)) };
        let (replica, descriptor) = (open.group.replica(), machine.shard().clone());
        if !self.keys.is_free(shard, &descriptor.range) {
            return Err(format!("its keys {:?} belong to another replica as well", descriptor.range));
        }
        self.keys.hold(shard, &descriptor.range);
        self.features.histories.open(shard, machine.revision());
        // Its own log may have removed it before the store stopped.
        let is_member = descriptor.peer(replica).is_some();
        self.out.facts.push(Fact::Described { replica, shard: descriptor, voters: Some(open.group.voters()) });
        probe!(
            Membership,
            self.keys.garbage.ranges().next().is_some(),
            "a replica is opened while rows of a destroyed one are still swept"
        );
        Ok(if is_member || self.is_fenced(replica) { Replica::Serving(open) } else { Replica::Removing(open, None) })
    }
}

/// Snapshots and quarantine.
impl Store {
    /// A snapshot begins to replace the replica's data.
    pub(super) fn begin_install(&mut self, shard: ShardId, installing: Installing) {
        let open = self.replicas.take_active(shard);
        self.replicas.put(shard, Replica::Installing(open, Box::new(installing)));
        self.features.polls.stir(shard);
    }

    /// All rows of the snapshot are in place, so the group can take raft's message of the snapshot.
    pub(super) fn finish_install(&mut self, shard: ShardId) -> Installing {
        let Some(Replica::Installing(open, installing)) = self.replicas.take(shard) else {
            panic!("{shard}: no snapshot is being installed");
        };
        self.replicas.put(shard, Replica::Serving(open));
        *installing
    }

    /// Quarantines an open replica.
    pub(super) fn quarantine(&mut self, shard: ShardId, why: String) {
        let Some(group) = self.replicas.group(shard) else { return };
        let quarantined = Quarantined {
            why,
            replica: group.replica(),
            first_conf_ver: group.first_conf_ver(),
            version: group.machine().map_or(0, |machine| machine.shard().epoch.version),
            peers: self.replicas.descriptor(shard).map(|shard| shard.peers.clone()).unwrap_or_default(),
            stage: self.replicas.installing_mut(shard).map(|installing| installing.stage),
            is_removed: self.replicas.is(shard, State::Removing),
        };
        self.replicas.take(shard);
        self.put_out_of_service(shard, quarantined);
    }

    pub(super) fn put_out_of_service(&mut self, shard: ShardId, quarantined: Quarantined) {
        let Quarantined { why, replica, .. } = &quarantined;
        log::error!(%shard, %replica, why, "a replica is quarantined: it is out of service and is to be replaced");
        if replica.is_none() {
            log::error!(
                %shard,
                "the replica's id cannot be read: this store takes no other one of its shard until it hears that the \
                 one here was removed"
            );
        }
        self.out.facts.push(Fact::Quarantined { shard, replica: *replica, why: why.clone() });
        self.replicas.put(shard, Replica::Quarantined(Box::new(quarantined)));
        self.quarantine_changed();
        self.forget(shard, "the replica was quarantined");
        self.features.distrust(shard, &mut context!(self));
    }
}

/// Destruction.
impl Store {
    /// The replica, which is active or quarantined, is no member of its shard any more. `copied` has the keys that
    /// another replica is known to have, at least as new.
    pub(super) fn mark_removed(&mut self, shard: ShardId, copied: Option<KeyRange>) {
        if let Some(quarantined) = self.replicas.quarantined_mut(shard) {
            quarantined.is_removed = true;
            return;
        }
        let open = self.replicas.take_active(shard);
        self.replicas.put(shard, Replica::Removing(open, copied.map(Box::new)));
    }

    /// Destroys the replicas that are marked as removed.
    pub(super) fn destroy_removed(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        for shard in self.replicas.removed().collect::<BTreeSet<_>>() {
            // A recovery still needs its rows, even if its own log removed it.
            let stays = self.recoveries.has(shard);
            planted!(ReadAfterRemoval, let stays = {
                // The replica stays until a later one replaces it, and answers reads.
                stays
                    || self.replicas.group(shard).map(Group::replica).is_some_and(|replica| {
                        let is_new = !self.was_destroyed(shard, replica);
                        self.tombstones.insert(shard, ReplicaId(replica.0 + 1));
                        is_new
                    })
            });
            let is_quarantined = self.replicas.is(shard, State::Quarantined);
            if stays && !is_quarantined {
                let open = self.replicas.take_active(shard);
                let state = if open.group.machine().is_some() { Replica::Serving } else { Replica::AwaitingSnapshot };
                self.replicas.put(shard, state(open));
                continue;
            }
            let replica =
                if is_quarantined { self.erase_quarantined(shard, batch)? } else { self.erase_removed(shard, batch) };
            erase_sessions(shard, batch)?;
            self.write_tombstone(shard, replica, batch);
        }
        Ok(())
    }

    /// Removes an active replica, but not its data. The caller writes the tombstone into the same batch.
    pub(super) fn erase(&mut self, shard: ShardId, batch: &mut Batch) -> Group<KvMachine> {
        let group = self.replicas.take_active(shard).group;
        group.erase(batch);
        group
    }

    /// As [`Self::erase`], for a replica that is marked as removed. It gives up its rows too.
    fn erase_removed(&mut self, shard: ShardId, batch: &mut Batch) -> ReplicaId {
        let Some(Replica::Removing(open, copied)) = self.replicas.take(shard) else {
            panic!("{shard}: its replica is not being removed");
        };
        open.group.erase(batch);
        self.keys.release(shard);
        if let Some(machine) = open.group.machine() {
            self.give_up_rows(&Remnant::new(&open.group, machine), copied.as_deref(), batch);
        }
        open.group.replica()
    }

    /// As [`Self::erase_removed`], and an interrupted installation is removed too. The rows of a damaged replica are no
    /// copy that a recovery could trust, so none is kept.
    fn erase_quarantined(&mut self, shard: ShardId, batch: &mut Batch) -> Result<ReplicaId, EngineError> {
        let Some(Replica::Quarantined(quarantined)) = self.replicas.take(shard) else {
            panic!("{shard}: its replica is not quarantined");
        };
        let Quarantined { replica, stage, .. } = *quarantined;
        assert!(!replica.is_none(), "{shard}: a replica with an unknown id is destroyed");
        Group::<KvMachine>::erase_unopened(shard, batch)?;
        batch.delete(Table::Install, group_key(shard));
        stage.into_iter().for_each(|stage| self.features.receiving.discard(stage));
        self.keys.hold_reserved(shard);
        match self.keys.release(shard) {
            Some(range) => self.keys.discard(shard, replica, range, batch),
            None => self.keys.garbage.add_unknown(shard, replica, batch),
        }
        self.quarantine_changed();
        Ok(replica)
    }

    /// Writes the tombstone, in the batch that removes the replica.
    pub(super) fn write_tombstone(&mut self, shard: ShardId, replica: ReplicaId, batch: &mut Batch) {
        let min_next = ReplicaId(replica.0 + 1);
        batch.put(Table::Tombstone, group_key(shard), min_next.0.to_be_bytes().to_vec().into());
        self.tombstones.insert(shard, min_next);
        self.forget(shard, "the replica was removed from its shard");
        log::info!(%shard, %replica, "a replica was removed and is destroyed");
        self.out.facts.push(Fact::Destroyed { shard, replica });
    }

    pub(super) fn read_tombstones(&mut self, view: &View) -> Result<(), EngineError> {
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
    pub(super) fn was_destroyed(&self, shard: ShardId, replica: ReplicaId) -> bool {
        planted!(ComeBack, return false);
        self.tombstones.get(&shard).is_some_and(|min_next| replica < *min_next)
    }

    /// The replica of `shard` is gone or quarantined. Waiting writes get an unknown outcome, and waiting reads are
    /// refused.
    fn forget(&mut self, shard: ShardId, why: &str) {
        self.status.touch(shard);
        self.early_messages.take(shard);
        self.tokens.forget(shard);
        self.features.replica_gone(shard, &mut context!(self));
        for token in self.waiting.tokens_of(shard) {
            probe!(Membership, "a replica is destroyed or quarantined while requests wait");
            self.answer_unknown(token, why);
        }
    }
}
