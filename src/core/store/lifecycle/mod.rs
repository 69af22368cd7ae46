//! The lifecycle of a replica. Each state transition is a function in this file:
//!
//! | from | to | function | when |
//! |---|---|---|---|
//! | nothing | `Creating` | `write_pending_replicas` | Prophet orders it, or a leader or a candidate sends it a message |
//! | nothing, `AwaitingSnapshot` | `Creating` | `create_replica_over_existing_rows` | a split or a recovery gives it existing rows |
//! | `Creating` | active, `Quarantined` | `open_replica` | the next ready cycle; at startup, for each replica on disk |
//! | `AwaitingSnapshot`, `Serving` | `Installing` | `begin_snapshot_install` | a snapshot is staged, and its stats match |
//! | active | `Installing` | `begin_snapshot_install` | an interrupted installation is found at startup |
//! | `Installing` | `Serving` | `finish_snapshot_install` | the staged rows have replaced the old ones |
//! | open | `Quarantined` | `quarantine` | a row cannot be decoded, or an assertion in its raft group fails |
//! | active | `Removing` | `mark_replica_removed` | it was removed, or its shard was merged; `Quarantined` gets a flag |
//! | `Removing`, `Quarantined` | a tombstone | `destroy_removed_replicas` | the end of this ready cycle or the next |
//! | `Removing` | `Serving`, `AwaitingSnapshot` | `destroy_removed_replicas` | a recovery still needs its rows |
//! | active | a tombstone | `erase_raft_state`, `write_tombstone` | a recovery replaces it |
//!
//! A replica is *active* in the states `AwaitingSnapshot`, `Serving` and `Removing`, in which its raft group receives
//! ticks and messages. It is *open* if it is active or `Installing`. [`super::change::membership`] decides when to
//! create and remove replicas, and [`super::snapshot`] transfers the rows. Membership changes themselves go through the
//! shard's raft log: the leader proposes them on Prophet's orders.
//!
//! A replica keeps its other fields across these transitions, until it is quarantined or destroyed. Both of those end
//! in [`Store::retire`].
//!
//! Invariants:
//! - a shard has at most one replica on a store, in exactly one state (asserted in `lifecycle/replica.rs`);
//! - a single batch deletes a replica's log, hard state and metadata and writes its tombstone, so no replica with that
//!   id or a lower one can be recreated. The replica's rows become garbage where another copy of their keys is known,
//!   and an [orphaned range](super::keyspace::orphaned_ranges) otherwise (asserted, simulator check `Ranges`).

pub mod replica;

use std::collections::{BTreeMap, BTreeSet};

use self::replica::{
    InitialLeadershipMode, OpenReplica, QuarantinedReplica, Replica, ReplicaBeingCreated, ReplicaState,
    SnapshotInstallRecord, StateKind,
};
use super::{
    Store,
    change::early_messages::EarlyMessages,
    keyspace::orphaned_ranges::OrphanedRange,
    panic_guard::{ReplicaFault, catch_replica_fault},
};
use crate::{
    engine::{Batch, EngineError, Table, View, group_key},
    invariant::invariant,
    log,
    probe::probe,
    raft::Group,
    shard::{KvMachine, erase_sessions},
    types::{Epoch, KeyRange, ReplicaId, Shard, ShardId, TraceEvent},
    wire::Refusal,
};

/// A store's state for creating and destroying replicas: the replicas that are about to be created, raft messages that
/// arrived before their replica existed, and the replica ids that must not be created again.
#[derive(Default)]
pub(super) struct ReplicaLifecycleState {
    /// For each shard whose replica was destroyed here, the lowest replica id that may still be created.
    min_replica_ids: BTreeMap<ShardId, ReplicaId>,
    /// Replicas that the next ready cycle creates on disk.
    pub pending_creations: Vec<ReplicaToCreate>,
    pub early_messages: EarlyMessages,
}

/// A replica that the next batch will create.
pub(super) enum ReplicaToCreate {
    /// The first replica of a new shard. The shard starts empty, so the replica needs no snapshot.
    FirstReplicaOfShard(Shard),
    /// A replica that joins an existing shard, and has no data until its first snapshot.
    AwaitingSnapshot {
        shard: ShardId,
        replica: ReplicaId,
        /// The membership version (`conf_ver`) in the raft message that caused this replica to be created. That message
        /// came from the shard's leader or from a candidate.
        first_conf_ver: u64,
    },
}

/// Why a replica is taken out of service.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RetireReason {
    /// The replica was destroyed, because it left its shard or a recovery replaced it.
    Removed,
    /// The replica is corrupt, or failed an assertion.
    Quarantined,
}

/// Replica creation.
impl Store {
    /// Writes the replicas whose creation was requested since the last ready cycle into `batch`.
    pub(super) fn write_pending_replicas(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        for creation in std::mem::take(&mut self.replica_lifecycle.pending_creations) {
            if let ReplicaToCreate::FirstReplicaOfShard(shard) = &creation {
                // Do not create the replica until leftover rows are deleted, or the new, empty shard would serve them
                // as its own. Prophet will repeat its order to create the replica.
                self.cx.key_space.drop_orphaned_ranges(&shard.range, None, batch);
                if self.needs_unowned_row_sweep() {
                    self.cx.key_space.garbage.end_grace_period();
                    continue;
                }
                self.destroy_stale_empty_replica(shard, batch);
            }
            match creation {
                ReplicaToCreate::FirstReplicaOfShard(Shard { id, .. })
                | ReplicaToCreate::AwaitingSnapshot { shard: id, .. }
                    if self.replicas.get(id).is_some() => {}
                // Another replica or a snapshot has taken the key range since the creation was ordered.
                ReplicaToCreate::FirstReplicaOfShard(shard)
                    if !self.cx.key_space.is_range_free(shard.id, &shard.range) => {}
                ReplicaToCreate::FirstReplicaOfShard(shard) => {
                    let replica = shard.peer_on(self.cx.store_id).expect("shard has a peer on this store").replica;
                    // The boundaries of a cluster's initial shards come from `initial-split-keys`. Pin them, so that
                    // they are never merged away automatically.
                    let is_pinned = shard.epoch == Epoch::FIRST && !shard.range.start.is_empty();
                    let machine = match KvMachine::bootstrap(shard.clone()) {
                        machine if is_pinned => machine.with_start_boundary_pinned(),
                        machine => machine,
                    };
                    Group::write_initial_state(shard.id, replica, &shard.peers, &machine, batch)?;
                    self.create_replica_over_existing_rows(shard, None);
                }
                ReplicaToCreate::AwaitingSnapshot { shard, replica, first_conf_ver } => {
                    Group::<KvMachine>::write_uninitialised(shard, replica, first_conf_ver, batch);
                    self.replicas.insert(shard, ReplicaState::Creating(Box::default()));
                }
            }
        }
        Ok(())
    }

    /// Registers a replica of `shard` that the current batch creates from rows already on this store, rather than from
    /// a snapshot. If the store has a replica of the shard that is awaiting a snapshot, the new one replaces it, but
    /// keeps its persisted vote.
    pub(super) fn create_replica_over_existing_rows(
        &mut self,
        shard: Shard,
        first_leader: Option<InitialLeadershipMode>,
    ) -> &mut Replica {
        let id = shard.id;
        self.jobs.incoming_snapshots.abort(id, &mut self.cx.key_space);
        self.cx.key_space.set_owner(id, &shard.range);
        let state = ReplicaState::Creating(Box::new(ReplicaBeingCreated {
            shard: Some(shard),
            initial_leadership: first_leader,
        }));
        if self.replicas.get(id).is_some() {
            self.replicas.set_state(id, state);
        } else {
            self.replicas.insert(id, state);
        }
        &mut self.replicas[id]
    }

    /// Opens the replicas that the last batch created, and delivers the messages that arrived before they existed.
    pub(super) fn open_created_replicas(&mut self, view: &View) -> Result<(), EngineError> {
        while let Some(&shard) = self.replicas.in_state(StateKind::Creating).first() {
            let ReplicaState::Creating(creating) = self.replicas[shard].state() else {
                unreachable!("replica is indexed as Creating")
            };
            let first_leader = creating.initial_leadership;
            let early = self.replica_lifecycle.early_messages.take(shard);
            self.open_replica(shard, view)?;
            self.with_group(shard, |group| {
                let replica = group.replica();
                early
                    .into_iter()
                    .filter(|message| message.to.replica == replica)
                    .for_each(|message| group.step(message));
                match first_leader {
                    Some(InitialLeadershipMode::WithoutElection) => group.lead_first_term(),
                    Some(InitialLeadershipMode::Campaign) => group.campaign(),
                    None => {}
                }
            });
        }
        Ok(())
    }

    /// Adds a replica that the store finds on disk at startup, and opens it.
    pub(super) fn load_replica(&mut self, shard: ShardId, view: &View) -> Result<(), EngineError> {
        self.replicas.insert(shard, ReplicaState::Creating(Box::default()));
        self.open_replica(shard, view)
    }

    /// Opens the raft group of a `Creating` replica from `view`, or quarantines the replica if it is corrupt.
    fn open_replica(&mut self, shard: ShardId, view: &View) -> Result<(), EngineError> {
        let incarnation = self.cx.incarnation;
        let config = self.cx.config.group.clone();
        let rng = self.cx.rng.fork();
        let opened = catch_replica_fault(|| {
            let mut group =
                Group::<KvMachine>::open(shard, incarnation, config, rng, self.peers.liveness.ticks_since_start, view)?;
            invariant!(!self.was_destroyed(shard, group.replica()), "{shard}: reopened a destroyed replica");
            if self.predates_last_restore(group.replica()) {
                group.leave_group();
            } else {
                group.campaign_if_sole_voter();
            }
            Ok(Box::new(OpenReplica { group, last_heartbeat: None }))
        });
        match opened?.and_then(|open| self.initial_replica_state(shard, open)) {
            Ok(state) => _ = self.replicas.set_state(shard, state),
            Err(ReplicaFault(reason)) => {
                self.quarantine_unopened_replica(shard, reason, view);
                return Ok(());
            }
        }
        self.replicas[shard].init_ttl_clock(self.cx.now);
        self.mark_dirty(shard);
        Ok(())
    }

    /// Returns the initial state of a replica that was just opened. If the replica has data, registers it as the owner
    /// of its key range.
    fn initial_replica_state(&mut self, shard: ShardId, open: Box<OpenReplica>) -> Result<ReplicaState, ReplicaFault> {
        let Some(machine) = open.group.machine() else { return Ok(ReplicaState::AwaitingSnapshot(open)) };
        let replica = open.group.replica();
        let descriptor = machine.shard().clone();
        if !self.cx.key_space.is_range_free(shard, &descriptor.range) {
            return Err(ReplicaFault(format!("its keys {:?} belong to another replica as well", descriptor.range)));
        }
        self.cx.key_space.set_owner(shard, &descriptor.range);
        self.replicas[shard]
            .change_histories
            .init_at_revision(machine.revision(), self.jobs.history_budget.is_backup_active());
        // The replica may have applied its own removal before the store stopped.
        let is_member = descriptor.peer(replica).is_some();
        self.cx.pending_output.trace_events.push(TraceEvent::DescriptorChanged {
            replica,
            shard: descriptor,
            voters: Some(open.group.voters()),
        });
        probe!(
            Membership,
            self.cx.key_space.garbage.ranges().next().is_some(),
            "a replica is opened while rows of a destroyed one are still swept"
        );
        Ok(if is_member || self.predates_last_restore(replica) {
            ReplicaState::Serving(open)
        } else {
            ReplicaState::Removing(open, None)
        })
    }
}

/// The state transitions of a replica that installs a raft snapshot or is quarantined.
impl Store {
    /// Moves the replica of `shard` to the `Installing` state, in which a snapshot replaces its data.
    pub(super) fn begin_snapshot_install(&mut self, shard: ShardId, installing: SnapshotInstallRecord) {
        self.replicas.transition_active_replica(shard, |open| ReplicaState::Installing(open, Box::new(installing)));
        self.jobs.watch_polls.mark_dirty(shard);
    }

    /// Moves the replica of `shard` from `Installing` back to `Serving` once all rows of its snapshot are written. Only
    /// then can the snapshot's raft message be passed to the raft group.
    pub(super) fn finish_snapshot_install(&mut self, shard: ShardId) -> SnapshotInstallRecord {
        let ReplicaState::Installing(open, installing) = self.replicas.take_state(shard) else {
            panic!("{shard}: no snapshot is being installed");
        };
        self.replicas.set_state(shard, ReplicaState::Serving(open));
        *installing
    }

    /// Quarantines the replica of `shard`, recording `reason`. Does nothing if the replica has no raft group.
    pub(super) fn quarantine(&mut self, shard: ShardId, reason: String) {
        let Some(group) = self.replicas.group(shard) else { return };
        let quarantined = QuarantinedReplica {
            reason,
            replica: group.replica(),
            conf_ver_at_creation: group.conf_ver_at_creation(),
            epoch_version: group.machine().map_or(0, |machine| machine.shard().epoch.version),
            peers: self.replicas.descriptor(shard).map(|shard| shard.peers.clone()).unwrap_or_default(),
            snapshot_staging_id: self.replicas.installing_mut(shard).map(|installing| installing.snapshot_staging_id),
            is_removed: self.replicas.is_in_state(shard, StateKind::Removing),
        };
        self.enter_quarantine(shard, quarantined);
    }

    /// [Retires](Self::retire) the replica of `shard`, and leaves an empty one in the `Quarantined` state in its place.
    pub(super) fn enter_quarantine(&mut self, shard: ShardId, quarantined: QuarantinedReplica) {
        let QuarantinedReplica { reason, replica, .. } = &quarantined;
        log::error!(%shard, %replica, reason, "a replica is quarantined: it is out of service and is to be replaced");
        if replica.is_none() {
            log::error!(
                %shard,
                "the replica's id cannot be read: this store accepts no other replica of the shard until it learns \
                 that this one was removed"
            );
        }
        self.cx.pending_output.trace_events.push(TraceEvent::Quarantined {
            shard,
            replica: *replica,
            reason: reason.clone(),
        });
        let retired = self.replicas.remove(shard);
        self.replicas.insert(shard, ReplicaState::Quarantined(Box::new(quarantined)));
        self.on_quarantine_changed();
        self.retire(retired, RetireReason::Quarantined);
    }
}

/// Replica destruction.
impl Store {
    /// Marks an active or quarantined replica for destruction, because it is no longer a member of its shard. `copied`
    /// is the key range of which another replica is known to have a copy that is at least as recent.
    pub(super) fn mark_replica_removed(&mut self, shard: ShardId, copied: Option<KeyRange>) {
        if let Some(quarantined) = self.replicas.quarantined_mut(shard) {
            quarantined.is_removed = true;
            return;
        }
        self.replicas.transition_active_replica(shard, |open| ReplicaState::Removing(open, copied.map(Box::new)));
    }

    /// Destroys the replicas that are marked as removed.
    pub(super) fn destroy_removed_replicas(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        for shard in self.replicas.removed().collect::<BTreeSet<_>>() {
            // Keep a replica whose rows a recovery still needs, even if it has applied its own removal.
            let must_keep = self.jobs.quorum_loss_recoveries.needs_rows_of(shard);
            let is_quarantined = self.replicas.is_in_state(shard, StateKind::Quarantined);
            if must_keep && !is_quarantined {
                self.replicas.transition_active_replica(shard, |open| match open.group.machine() {
                    Some(_) => ReplicaState::Serving(open),
                    None => ReplicaState::AwaitingSnapshot(open),
                });
                continue;
            }
            let replica = if is_quarantined {
                self.erase_quarantined_replica(shard, batch)?
            } else {
                self.erase_removed_replica(shard, batch)
            };
            erase_sessions(shard, batch)?;
            self.write_tombstone(replica, batch);
        }
        Ok(())
    }

    /// Deletes the raft state of an active replica, but not its rows. The caller must pass the returned replica to
    /// [`Self::write_tombstone`] in the same batch.
    #[must_use]
    pub(super) fn erase_raft_state(&mut self, shard: ShardId, batch: &mut Batch) -> Replica {
        let replica = self.replicas.remove(shard);
        let Some(group) = replica.active_group() else { panic!("{shard}: its replica is erased, but is not active") };
        group.erase(batch);
        replica
    }

    /// Deletes the raft state of a replica that is marked as removed. Unlike [`Self::erase_raft_state`], this also
    /// gives up the replica's key range. Its rows are discarded, or kept as an orphaned range if no other copy of them
    /// is known.
    fn erase_removed_replica(&mut self, shard: ShardId, batch: &mut Batch) -> Replica {
        let replica = self.replicas.remove(shard);
        let ReplicaState::Removing(open, copied) = replica.state() else {
            panic!("{shard}: its replica is not being removed");
        };
        open.group.erase(batch);
        self.cx.key_space.release(shard);
        if let Some(machine) = open.group.machine() {
            self.discard_or_orphan_rows(&OrphanedRange::new(&open.group, machine), copied.as_deref(), batch);
        }
        replica
    }

    /// Deletes the raft state of a quarantined replica, and any interrupted snapshot installation. Unlike in
    /// [`Self::erase_removed_replica`], all rows become garbage, because a recovery could not trust the rows of a
    /// corrupt replica.
    fn erase_quarantined_replica(&mut self, shard: ShardId, batch: &mut Batch) -> Result<Replica, EngineError> {
        let erased = self.replicas.remove(shard);
        let ReplicaState::Quarantined(quarantined) = erased.state() else {
            panic!("{shard}: its replica is not quarantined");
        };
        let QuarantinedReplica { replica, snapshot_staging_id, .. } = **quarantined;
        assert!(!replica.is_none(), "{shard}: a replica with an unknown id is destroyed");
        Group::<KvMachine>::erase_unopened(shard, batch)?;
        batch.delete(Table::Install, group_key(shard));
        snapshot_staging_id.into_iter().for_each(|id| self.jobs.incoming_snapshots.discard_staged_rows(id));
        self.cx.key_space.convert_reservation_to_ownership(shard);
        match self.cx.key_space.release(shard) {
            Some(range) => self.cx.key_space.mark_as_garbage(shard, replica, range, batch),
            None => self.cx.key_space.garbage.add_replica_with_unknown_range(shard, replica, batch),
        }
        self.on_quarantine_changed();
        Ok(erased)
    }

    /// Writes a tombstone for a replica whose raft state has been erased, which keeps late messages from recreating it,
    /// and [retires](Self::retire) the replica. This must happen in the batch that erases the replica.
    pub(super) fn write_tombstone(&mut self, erased: Replica, batch: &mut Batch) {
        let shard = erased.shard;
        let replica = erased.id();
        let min_next = ReplicaId(replica.0 + 1);
        batch.put(Table::Tombstone, group_key(shard), min_next.0.to_be_bytes().to_vec().into());
        self.replica_lifecycle.min_replica_ids.insert(shard, min_next);
        self.retire(erased, RetireReason::Removed);
        log::info!(%shard, %replica, "destroyed a replica that was removed from its shard");
        self.cx.pending_output.trace_events.push(TraceEvent::ReplicaDestroyed { shard, replica });
    }

    pub(super) fn read_tombstones(&mut self, view: &View) -> Result<(), EngineError> {
        for row in view.scan(Table::Tombstone, &[], &[])? {
            let (key, value) = row?;
            let number = |bytes: &[u8]| bytes.try_into().map(u64::from_be_bytes);
            let corrupt = |_| EngineError::CorruptRow(format!("invalid row {key:?} in the tombstone table"));
            self.replica_lifecycle
                .min_replica_ids
                .insert(ShardId(number(&key).map_err(corrupt)?), ReplicaId(number(&value).map_err(corrupt)?));
        }
        Ok(())
    }

    /// Returns whether `replica`, or a newer replica of `shard`, was destroyed on this store.
    pub(super) fn was_destroyed(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.replica_lifecycle.min_replica_ids.get(&shard).is_some_and(|min_next| replica < *min_next)
    }

    /// Releases everything that the store holds for a replica that was destroyed or quarantined, and responds to the
    /// requests that wait for it. Pending writes get an unknown outcome, and pending reads are rejected.
    ///
    /// Dropping the replica is not enough, because jobs, reserved keys and waiting clients refer to it by shard id. The
    /// shard may already have another entry in the store: a quarantined replica, or a successor from a recovery.
    fn retire(&mut self, mut replica: Replica, reason: RetireReason) {
        let shard = replica.shard;
        self.status_reporting_state.replica_status.mark_dirty(shard);
        self.replica_lifecycle.early_messages.take(shard);
        self.cx.proposal_tokens.remove_shard(shard);
        self.jobs.incoming_snapshots.abort(shard, &mut self.cx.key_space);
        self.jobs.outgoing_snapshots.remove_shard(shard);
        self.jobs.splits.abort(shard, Refusal::unavailable(format!("the replica of {shard} is gone")), &mut self.cx);
        self.jobs.ttl_scheduler.remove_shard(shard);
        self.jobs.watch_polls.mark_dirty(shard);
        replica.refuse_queued_requests(&mut self.cx);
        self.jobs.consistent_snapshots.fail_leadership_confirmations(shard, &mut self.cx.pending_output);
        let message = match reason {
            RetireReason::Removed => "the replica was removed from its shard",
            RetireReason::Quarantined => "the replica was quarantined",
        };
        for token in self.cx.pending_requests.tokens_of(shard) {
            probe!(Membership, "a replica is destroyed or quarantined while requests wait");
            self.fail_with_unknown_outcome(token, message);
        }
        // Consistent snapshots and exports keep serving a removed replica's rows from their pinned views. They must
        // stop serving a quarantined replica, whose rows may be corrupt in those views too.
        if reason == RetireReason::Quarantined {
            self.jobs.consistent_snapshots.remove_shard(shard);
            self.jobs.exports.abort_for_quarantined_replica(shard, &mut self.cx.pending_output);
        }
    }
}
