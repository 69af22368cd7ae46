//! Recovers shards that have permanently lost their quorum. Prophet chooses the replica from whose data a shard is
//! rebuilt, and repeats the order until it sees the result.
//!
//! The chosen replica treats its whole log as committed and applies it. A single batch then destroys the replica, and
//! creates one with a new id over the same rows, as the only member of its shard. The log may lack splits that the lost
//! replicas had applied, in which case the rows of one replica become several shards. An [orphaned
//! range](crate::store::keyspace::orphaned_ranges) has no log, so a shard is rebuilt from its rows immediately.
//!
//! Invariant: no recovery takes the keys of a shard that this store knows to have a leader (story
//! `a_recovery_takes_no_keys_of_a_living_shard`).

use std::collections::BTreeMap;

use crate::{
    engine::{Batch, EngineError},
    invariant::invariant,
    log, planted,
    probe::probe,
    raft::Group,
    shard::{KvMachine, erase_sessions},
    store::{
        Store, StoreConfig,
        keyspace::orphaned_ranges::OrphanedRange,
        lifecycle::replica::{Replica, StateKind},
    },
    types::{Epoch, Instant, KeyRange, ReplicaId, Shard, ShardId, TraceEvent},
    wire::{LeaderlessReplica, RaftMessage, ShardRecoveryCommand},
};

/// A shard is considered alive for this many election timeouts after a message from its leader.
const LIVENESS_WINDOW_IN_ELECTION_TIMEOUTS: u32 = 2;
/// The maximum number of shards that this store remembers as alive because their leader recently sent it a message,
/// although the store has no replica of them.
const TRACKED_LIVE_SHARDS_MAX: usize = 1024;

/// The state of a store's recoveries from quorum loss.
#[derive(Default)]
pub struct QuorumLossRecoveries {
    /// Recoveries that are waiting for their source replica to apply its log, by source shard.
    pending_by_source_shard: BTreeMap<ShardId, ShardRecoveryCommand>,
    /// Shards that the next ready cycle rebuilds from an orphaned range, each with the id of the replica that left the
    /// rows behind.
    orphaned_range_recoveries: Vec<(ReplicaId, Shard)>,
    /// Shards that have lost their quorum, and for which Prophet is looking for surviving data.
    shards_without_quorum: Vec<ShardId>,
    /// Shards without a local replica whose leader recently sent a message. Each has its key range, and the time until
    /// which it is considered alive.
    shards_with_live_leader: BTreeMap<ShardId, (KeyRange, Instant)>,
}

impl QuorumLossRecoveries {
    pub fn len(&self) -> usize {
        self.pending_by_source_shard.len()
    }

    pub fn has_orphaned_range_recoveries(&self) -> bool {
        !self.orphaned_range_recoveries.is_empty()
    }

    /// Returns whether a pending recovery needs the rows of `shard`.
    pub fn needs_rows_of(&self, shard: ShardId) -> bool {
        self.pending_by_source_shard.contains_key(&shard)
    }

    /// Returns the shards that the pending recoveries will create.
    pub fn shards_to_create(&self) -> impl Iterator<Item = &Shard> {
        self.pending_by_source_shard.values().flat_map(|recovery| &recovery.new_shards)
    }

    pub fn shards_without_quorum(&self) -> &[ShardId] {
        &self.shards_without_quorum
    }

    /// Replaces the list of shards that have lost their quorum, and for which Prophet is looking for surviving data.
    pub fn set_shards_without_quorum(&mut self, shards: Vec<ShardId>) {
        self.shards_without_quorum = shards;
    }

    /// Records that the shard of `message`, which has no replica on this store, has a live leader. This keeps a
    /// recovery from quorum loss on this store from taking over that shard's keys.
    pub fn record_live_leader(&mut self, message: &RaftMessage, now: Instant, config: &StoreConfig) {
        let group = &config.group;
        let live_period = group.tick * group.election_ticks as u32 * LIVENESS_WINDOW_IN_ELECTION_TIMEOUTS;
        self.shards_with_live_leader.retain(|_, (_, until)| now < *until);
        if let Some(range) =
            message.range.clone().filter(|_| self.shards_with_live_leader.len() < TRACKED_LIVE_SHARDS_MAX)
        {
            self.shards_with_live_leader.insert(message.shard, (range, now + live_period));
        }
    }

    /// Returns a shard that has a live leader, and that overlaps one of the shards which `recovery` would create. Only
    /// shards without a replica on this store are checked, because a recovery never takes the keys of another local
    /// replica.
    fn conflicting_live_shard(&self, recovery: &ShardRecoveryCommand, now: Instant) -> Option<ShardId> {
        let is_wanted = |range: &KeyRange| recovery.new_shards.iter().any(|target| target.range.overlaps(range));
        self.shards_with_live_leader
            .iter()
            .find(|(_, (range, until))| now < *until && is_wanted(range))
            .map(|(shard, _)| *shard)
    }
}

impl Store {
    /// Returns whether `replica` predates the last restore from volume snapshots. Such a replica does not participate
    /// in raft. It is kept even if its own log removes it from its shard, because the replica that replaced it may be
    /// missing from the volume snapshots of the other nodes.
    pub(in crate::store) fn predates_last_restore(&self, replica: ReplicaId) -> bool {
        replica < self.cx.config.first_replica_id_after_restore
    }

    /// Returns the local replicas that have data but know no leader, and the local learners of the shards that Prophet
    /// is trying to recover.
    pub(in crate::store) fn leaderless_replicas(&self) -> Vec<LeaderlessReplica> {
        self.leaderless_or_matching_replicas(|_| false)
    }

    /// Returns the replicas that Prophet must know about to plan a recovery. These are the leaderless ones, and the
    /// followers that missed a split, since they may hold the last copy of the split-off keys.
    pub(in crate::store) fn recovery_candidates(&self) -> Vec<LeaderlessReplica> {
        let is_recovery_planned = !self.jobs.quorum_loss_recoveries.shards_without_quorum().is_empty();
        planted!(RecoveryIgnoresLaggingFollower, let is_recovery_planned = false);
        self.leaderless_or_matching_replicas(|shard| {
            is_recovery_planned && has_missed_range_change(&self.replicas[shard])
        })
    }

    fn leaderless_or_matching_replicas(&self, is_wanted: impl Fn(ShardId) -> bool) -> Vec<LeaderlessReplica> {
        let serving =
            self.replicas.groups().filter(|(shard, _)| !self.replicas.is_in_state(*shard, StateKind::Installing));
        let is_sought = |shard, group| {
            is_learner(group) && self.jobs.quorum_loss_recoveries.shards_without_quorum().contains(&shard)
        };
        let is_reported = |shard, group| self.is_leaderless(group) || is_sought(shard, group) || is_wanted(shard);
        let found = serving.filter(|(shard, group)| is_reported(*shard, group)).filter_map(|(_, group)| {
            let shard = group.machine()?.shard().clone();
            Some(LeaderlessReplica {
                replica: group.replica(),
                shard,
                last_log_term_and_index: group.last_log_position(),
            })
        });
        found.take(LeaderlessReplica::PER_HEARTBEAT_MAX).collect()
    }

    /// Returns whether the replica of `shard` has data, is about to receive some, or is in a state in which that cannot
    /// be determined.
    pub(in crate::store) fn may_have_replica_data(&self, shard: ShardId) -> bool {
        match self.replicas.active(shard) {
            Some(group) => group.machine().is_some() || self.jobs.incoming_snapshots.is_receiving(shard),
            None => self.replicas.get(shard).is_some(),
        }
    }

    /// Returns whether `group` knows no leader, or the leader's store is unresponsive. The second case matters because
    /// a learner never campaigns, and so keeps its old leader.
    fn is_leaderless(&self, group: &Group<KvMachine>) -> bool {
        let leader = group.machine().and_then(|machine| machine.shard().peer(group.leader_and_term().0));
        leader.is_none_or(|leader| self.peers.liveness.silent_stores.contains(&leader.store))
    }

    /// Starts the recovery that Prophet ordered. The order is idempotent.
    pub(in crate::store) fn start_shard_recovery(&mut self, recovery: ShardRecoveryCommand) {
        if let Some(live_shard) = self.jobs.quorum_loss_recoveries.conflicting_live_shard(&recovery, self.cx.now) {
            log::warn!(shard = %recovery.shard, %live_shard, "rejected a recovery: its keys belong to a shard that has a leader");
            return;
        }
        if recovery.replica.is_none() {
            let mut holders = recovery.new_shards.iter().flat_map(|target| self.cx.key_space.shards_in(&target.range));
            if let Some(holder) = holders.find(|holder| *holder != recovery.shard) {
                log::warn!(shard = %recovery.shard, %holder, "recovery is blocked: another replica on this store holds its keys");
            }
            return recovery.new_shards.into_iter().for_each(|shard| self.create_first_replica(shard));
        }
        let has_orphan = |target: &&Shard| {
            self.cx.key_space.orphaned_ranges.find_at_range_start(&target.range, recovery.replica).is_some()
        };
        let targets: Vec<_> = recovery.new_shards.iter().filter(has_orphan).cloned().collect();
        if !targets.is_empty() {
            return self
                .jobs
                .quorum_loss_recoveries
                .orphaned_range_recoveries
                .extend(targets.into_iter().map(|target| (recovery.replica, target)));
        }
        let mut sources = vec![recovery.shard];
        sources.extend(recovery.new_shards.iter().map(|shard| shard.id));
        sources.retain(|shard| self.is_recovery_source(*shard, &recovery));
        sources.dedup();
        if sources.is_empty() {
            if self.replicas.active(recovery.shard).is_some_and(|group| group.replica() == recovery.replica) {
                log::warn!(shard = %recovery.shard, "rejected a recovery: the replica still has a leader");
            }
            return;
        }
        for shard in sources {
            let recovers =
                |shard: &Shard| TraceEvent::RecoveryForced { range: shard.range.clone(), epoch: shard.epoch };
            self.cx.pending_output.trace_events.extend(self.replicas.descriptor(shard).map(recovers));
            self.with_group(shard, Group::leave_group_and_force_commit);
            self.mark_dirty(shard);
        }
        self.jobs.quorum_loss_recoveries.pending_by_source_shard.insert(recovery.shard, recovery);
    }

    /// Returns whether the replica of `shard` provides data for `recovery`: it is the replica that Prophet chose, or
    /// was created by a split in that replica's log.
    fn is_recovery_source(&self, shard: ShardId, recovery: &ShardRecoveryCommand) -> bool {
        let Some(group) = self.replicas.active(shard) else { return false };
        let Some(machine) = group.machine() else { return false };
        let is_older = |target: &Shard| machine.shard().epoch.quorum_loss_count() < target.epoch.quorum_loss_count();
        let is_chosen = shard != recovery.shard || group.replica() == recovery.replica;
        let target = recovery.new_shards.iter().find(|target| target.range.overlaps(&machine.shard().range));
        is_chosen && target.is_some_and(is_older) && (self.is_leaderless(group) || is_learner(group))
    }

    /// Completes the recoveries from quorum loss whose source replicas have applied their logs, and those that rebuild
    /// a shard from the rows kept from a former replica.
    pub(in crate::store) fn advance_quorum_loss_recoveries(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        for (replica, target) in std::mem::take(&mut self.jobs.quorum_loss_recoveries.orphaned_range_recoveries) {
            self.recover_from_orphaned_range(replica, target, batch)?;
        }
        for (id, recovery) in self.jobs.quorum_loss_recoveries.pending_by_source_shard.clone() {
            if self.replicas.quarantined(id).is_some() {
                // Abandon the recovery. Prophet will choose another replica.
                self.jobs.quorum_loss_recoveries.pending_by_source_shard.remove(&id);
                continue;
            }
            let is_unfinished = |shard: ShardId| match self.replicas.active(shard) {
                Some(group) => {
                    !group.has_applied_whole_log()
                        && !self.range_takeover_checker().is_next_entry_unplanned_merge(shard)
                }
                None => self.replicas.get(shard).is_some(),
            };
            // Postpone the recovery while this store is creating any replica. That replica may come from a split that
            // was just applied from the log, and Prophet may not know the new shard.
            let is_splitting = !self.replicas.in_state(StateKind::Creating).is_empty();
            if is_splitting || recovery.new_shards.iter().map(|target| target.id).chain([id]).any(is_unfinished) {
                continue;
            }
            self.jobs.quorum_loss_recoveries.pending_by_source_shard.remove(&id);
            let mut by_source: BTreeMap<ShardId, Vec<Shard>> = BTreeMap::new();
            for target in &recovery.new_shards {
                let holder = self.cx.key_space.shards_in(&target.range).first().copied();
                if let Some(source) = holder.filter(|holder| self.is_recovery_source(*holder, &recovery)) {
                    by_source.entry(source).or_default().push(target.clone());
                }
            }
            for (source, targets) in by_source {
                self.replace_with_recovered_shards(source, targets, batch)?;
            }
        }
        Ok(())
    }

    /// Makes way for a recovery from quorum loss that recreates `shard` without data. If this store still has a replica
    /// from the shard's old raft group, and that replica has no data either, destroys it.
    pub(in crate::store) fn destroy_stale_empty_replica(&mut self, shard: &Shard, batch: &mut Batch) {
        let replica = shard.peers[0].replica;
        let is_older = self.replicas.active(shard.id).is_some_and(|old| old.replica() < replica);
        let is_in_the_way = is_older && self.replicas.is_in_state(shard.id, StateKind::AwaitingSnapshot);
        if is_in_the_way
            && shard.epoch.quorum_loss_count() > 0
            && self.cx.key_space.is_range_free(shard.id, &shard.range)
        {
            self.cx.pending_output.trace_events.push(TraceEvent::DescriptorChanged {
                replica,
                shard: shard.clone(),
                voters: Some(vec![replica]),
            });
            let erased = self.erase_raft_state(shard.id, batch);
            self.write_tombstone(erased, batch);
        }
    }

    /// Destroys this store's replica of the shard `source`, and creates a replica for each of `shards`. The new
    /// replicas take over the rows that the destroyed one has stored in their key ranges.
    fn replace_with_recovered_shards(
        &mut self,
        source: ShardId,
        shards: Vec<Shard>,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let erased = self.erase_raft_state(source, batch);
        let old = erased.group().expect("source replica is active");
        erase_sessions(source, batch)?;
        let rows = OrphanedRange::new(old, old.machine().expect("source replica has data"));
        self.cx.key_space.release(source);
        for rest in rows.range().subtract(shards.iter().map(|shard| shard.range.clone()).collect()) {
            self.discard_or_orphan_rows(&rows.narrowed_to(rest), None, batch);
        }
        for target in shards {
            self.create_recovered_replica(&rows, old.term_and_applied_index(), target, batch)?;
        }
        self.write_tombstone(erased, batch);
        Ok(())
    }

    /// Creates a replica of `target` from the rows that the store kept when it destroyed `replica` (an orphaned range).
    /// Does nothing if `target`'s id or keys are in use on this store, or if its replica was already destroyed; Prophet
    /// will repeat the order.
    fn recover_from_orphaned_range(
        &mut self,
        replica: ReplicaId,
        target: Shard,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let Some(orphan) = self.cx.key_space.orphaned_ranges.find_at_range_start(&target.range, replica) else {
            return Ok(());
        };
        let shared = orphan.range().intersection(&target.range).expect("orphaned range contains the start key");
        let is_id_free =
            self.replicas.get(target.id).is_none() || self.replicas.is_in_state(target.id, StateKind::AwaitingSnapshot);
        if !is_id_free
            || !self.cx.key_space.is_range_unused(&shared)
            || self.was_destroyed(target.id, target.peers[0].replica)
        {
            return Ok(());
        }
        probe!(Recovery, "a shard goes on with the rows that a store has kept of a former replica");
        for rows in self.cx.key_space.orphaned_ranges.take_range(&shared, Some(replica), batch) {
            self.cx
                .pending_output
                .trace_events
                .push(TraceEvent::RecoveryForced { range: shared.clone(), epoch: rows.former_replica.shard.epoch });
            self.create_recovered_replica(&rows, rows.former_replica.last_log_term_and_index, target.clone(), batch)?;
        }
        Ok(())
    }

    /// Recreates a shard after a quorum loss, by writing its only replica. The replica takes over those of the
    /// surviving `rows` that lie in the shard's range. `last_term_and_index` is the log position of the raft group that
    /// held the rows.
    fn create_recovered_replica(
        &mut self,
        rows: &OrphanedRange,
        last_term_and_index: (u64, u64),
        Shard { id, range, epoch, peers }: Shard,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let machine = &KvMachine::decode(&rows.encoded_state_machine)?;
        // Recover only the keys that the surviving replica has rows for. Its range may differ from the one that Prophet
        // planned, because its log may contain a split that Prophet did not know about, or may lack a merge.
        let shared = range.intersection(rows.range()).expect("source rows overlap the target range");
        let epoch = Epoch { version: epoch.version + u64::from(shared != range), ..epoch };
        let stats = match shared == machine.shard().range {
            true => machine.stats(),
            false => KvMachine::stats_of_readable_rows(&shared, batch)?,
        };
        let peer = peers[0];
        let shard = Shard { id, range: shared, epoch, peers };
        let voters = Some(vec![peer.replica]);
        self.cx.pending_output.trace_events.push(TraceEvent::DescriptorChanged {
            replica: peer.replica,
            shard: shard.clone(),
            voters,
        });
        // If this store already has a replica of the recovered shard `id`, that replica has no data. Replace it.
        if self.replicas.active(id).is_some() {
            let erased = self.erase_raft_state(id, batch);
            self.write_tombstone(erased, batch);
        }
        let successor = KvMachine::new(shard.clone(), stats).with_clock_from(machine).with_txn_fence_from(machine);
        let successor = successor.with_range_state_from(machine).inherit_sessions_as_expired(machine);
        Group::write_recovered_group(last_term_and_index, id, peer, &successor, batch);
        self.create_replica_over_existing_rows(shard, None);
        invariant!(
            successor.shard_time_millis() >= machine.shard_time_millis(),
            "{id}: recovery moved the shard time backwards"
        );
        log::warn!(shard = %id, "recovered a shard that lost its majority from the data on this store");
        probe!(Recovery, "a shard that lost its majority goes on with the data of one replica");
        Ok(())
    }
}

/// Returns whether a peer has shown a newer epoch version than `replica` has, because of a split or a merge.
fn has_missed_range_change(replica: &Replica) -> bool {
    replica.machine().is_some_and(|machine| machine.shard().epoch.version < replica.highest_peer_epoch_version)
}

/// Returns whether the replica is not a voter. A learner does not notice that its leader has stepped down, because
/// candidates send it no vote requests.
fn is_learner(group: &Group<KvMachine>) -> bool {
    planted!(HideLearnerData, return false);
    group.machine().is_some_and(|machine| machine.shard().voters().all(|peer| peer.replica != group.replica()))
}
