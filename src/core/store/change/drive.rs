//! Connects splits and merges to the store: proposes their commands, and moves key ownership, clocks and change
//! histories between replicas when those commands are applied.

use super::{
    absorb::RangeTakeoverChecker,
    merge::{self, MergeAction},
    split,
};
use crate::{
    engine::{Batch, EngineError, ReadBlockingMode, Table, View},
    planted,
    probe::probe,
    raft::Group,
    shard::{Command, KvMachine},
    store::{
        Send, Store,
        budget::{CycleWorkBudget, delete_within_budget},
        keyspace::orphaned_ranges::OrphanedRange,
        lifecycle::replica::InitialLeadershipMode,
        readers::job::BackgroundWork,
        tokens::InternalProposer,
    },
    types::{Epoch, Shard, ShardId, TraceEvent},
    wire::{FrozenShard, RangeReply, ReplicaRemovalNotice, SplitOrMergeCommand},
};

impl Store {
    /// Advances the split jobs that are ready: scans their rows and proposes their commands.
    pub(in crate::store) fn work_on_splits(&mut self, view: &View) -> Result<(), EngineError> {
        let mut budget = CycleWorkBudget::with_bytes(split::SPLIT_SCAN_BYTES_PER_CYCLE.get());
        for shard in self.jobs.splits.runnable_shards() {
            if budget.is_exhausted() {
                break;
            }
            // Do not split a shard with a corrupt value. A replica that misses the split would need a snapshot of the
            // new shard, and no snapshot can be sent if the value is corrupt on all replicas. Values that are still
            // being repaired also block the split, because their repair may fail, or may already have failed on another
            // node.
            let range = self.replicas.descriptor(shard).map(|shard| &shard.range);
            if let Some((key, _)) = range.and_then(|range| {
                self.disk_state.corruption.corrupt_values_in(range).max_by_key(|(_, repair_state)| *repair_state)
            }) {
                let refusal = self.disk_state.corruption.corrupt_value_refusal(key);
                self.jobs.splits.abort(shard, refusal, &mut self.cx);
                continue;
            }
            let scanned = self.jobs.splits.view_being_scanned(shard).unwrap_or(view).clone();
            let end = range.map(|range| range.end.clone()).unwrap_or_default();
            let rows = (&scanned, &end[..], split::SPLIT_SCAN_BYTES_PER_CYCLE.get());
            let advance = || self.jobs.splits.advance(&mut self.replicas[shard], view, &mut budget, &mut self.cx);
            match self
                .jobs
                .background_reads
                .try_run_background_work(BackgroundWork::SplitScans, rows, advance)
                .map(Option::flatten)
            {
                Ok(Some(command)) => {
                    let token = self.propose(shard, &command, InternalProposer::Split);
                    self.jobs.splits.on_proposed(shard, token, &mut self.cx);
                }
                Ok(None) => {}
                Err(EngineError::CorruptRow(reason)) => self.quarantine(shard, reason),
                Err(EngineError::CorruptValue(key)) => {
                    self.jobs.splits.abort(shard, self.disk_state.corruption.corrupt_value_refusal(&key), &mut self.cx);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Creates the replica of the new right shard, after the local replica of `left` has applied a split.
    pub(in crate::store) fn on_split_applied(
        &mut self,
        left: Shard,
        mut right: KvMachine,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let parent = self.replicas.group(left.id).expect("replica exists after applying a split");
        let left_id = left.id;
        let replica = parent.replica();
        let is_leader = parent.is_leader();
        let shard = right.shard().clone();
        probe!(
            SplitsAndMerges,
            !is_leader && self.cx.pending_requests.count_of(left.id) > 0,
            "a follower applies a split while reads wait"
        );
        // Abort any incoming raft snapshot of the parent shard. It predates the split, so it is stale, and it has
        // reserved the key ranges of both halves on this store.
        planted!(KeepSnapshotOverSplit, let left_id = shard.id);
        self.jobs.incoming_snapshots.abort(left_id, &mut self.cx.key_space);
        planted!(KeepSnapshotOverSplit, let left_id = left.id);
        self.cx.key_space.set_owner(left.id, &left.range);
        self.replicas[left.id].idle_period = None;
        let kept = left.range.clone();
        self.cx.pending_output.trace_events.push(TraceEvent::Split { replica, left, right: shard.clone(), is_leader });
        let local_replica = shard.peer_on(self.cx.store_id).map(|peer| peer.replica);
        let was_proposed_here = self.jobs.splits.take_split_proposed_locally(shard.id);
        let newer = |id| self.replicas.group(shard.id).is_some_and(|group| group.replica() > id);
        let is_quarantined = self.replicas.quarantined(shard.id).is_some();
        let Some(replica) =
            local_replica.filter(|id| !self.was_destroyed(shard.id, *id) && !newer(*id) && !is_quarantined)
        else {
            // This store's replica of the new right shard was already destroyed, superseded by a newer one, or
            // quarantined. No local replica will own the right half's rows, so discard them or keep them as an orphaned
            // range (rows without a replica).
            self.replicas[left_id].change_histories.split(&kept, None);
            let rows = OrphanedRange::new(
                self.replicas.group(left_id).expect("replica exists after applying a split"),
                &right,
            );
            self.discard_or_orphan_rows(&rows, None, batch);
            return Ok(());
        };
        right.unpack_deduplication_state(batch)?;
        Group::write_initial_state(shard.id, replica, &shard.peers, &right, batch)?;
        probe!(
            SplitsAndMerges,
            is_leader && !was_proposed_here,
            "a leader applies a split that an earlier leader proposed"
        );
        let first_leader = if was_proposed_here {
            Some(InitialLeadershipMode::WithoutElection)
        } else {
            is_leader.then_some(InitialLeadershipMode::Campaign)
        };
        let parent = &mut self.replicas[left_id];
        let clock = parent.ttl.clock;
        let histories = parent.change_histories.split(&kept, Some(&shard));
        self.jobs.history_budget.charge_split_histories(shard.id, &histories);
        let created = self.create_replica_over_existing_rows(shard, first_leader);
        created.ttl.clock = clock.or(created.ttl.clock);
        if histories.for_watches.is_some() {
            created.change_histories = histories;
        }
        Ok(())
    }

    /// Returns whether `shard` is frozen for a merge, or about to be.
    #[inline]
    pub(in crate::store) fn is_merging(&self, shard: ShardId) -> bool {
        let is_frozen = || self.replicas.group(shard).and_then(Group::machine).is_some_and(KvMachine::is_frozen);
        self.jobs.merges.is_merging(shard)
            || self.jobs.shards_merging_or_deleting_ranges.contains(&shard) && is_frozen()
    }

    /// Advances the merge jobs that are ready to read their rows. `view` must contain everything that the raft groups
    /// have applied.
    pub(in crate::store) fn work_on_merges(&mut self, view: &View) -> Result<(), EngineError> {
        let mut budget = CycleWorkBudget::with_bytes(merge::MERGE_BYTES_PER_CYCLE.get());
        let runnable: Vec<_> =
            self.jobs.merges.runnable_shards(&self.replicas, self.jobs.consistent_snapshots.is_paused()).collect();
        for shard in runnable {
            if budget.is_exhausted() {
                break;
            }
            let leader = self.replicas.get(shard).filter(|replica| replica.is_leader_with_valid_clock());
            let time = leader.map(|replica| replica.ttl.time_at(self.cx.now));
            let end = self.replicas.descriptor(shard).map_or(&[][..], |shard| &shard.range.end);
            let advance = || self.jobs.merges.advance(shard, time, view, &mut budget, &self.replicas, &mut self.cx);
            match self.jobs.background_reads.try_run_background_work(
                BackgroundWork::Merges,
                (view, end, FrozenShard::MERGEABLE_BYTES_MAX),
                advance,
            ) {
                Ok(Some(MergeAction::Done) | None) => {}
                Ok(Some(MergeAction::TooLarge)) => self.replicas[shard].idle_period = None,
                Ok(Some(MergeAction::Freeze { epoch_version, stats })) => {
                    let token = self.propose(
                        shard,
                        &Command::Freeze { epoch_version, stats },
                        InternalProposer::FreezeForMerge,
                    );
                    self.jobs.merges.on_proposed(shard, token, &mut self.cx);
                }
                Err(EngineError::CorruptValue(_)) => {
                    self.jobs.merges.abort(shard, "has a corrupt value on this store", &mut self.cx.pending_output);
                }
                Err(EngineError::CorruptRow(reason)) => {
                    self.jobs.merges.abort(shard, "has a corrupt row on this store", &mut self.cx.pending_output);
                    self.quarantine(shard, reason);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Handles the left shard's response to [`Send::AbsorbRequest`]. Once the merge is confirmed, notifies all replicas
    /// of `shard` that they are removed.
    pub(in crate::store) fn on_absorb_response(&mut self, shard: ShardId, response: Option<RangeReply>) {
        let Some(frozen) = self.jobs.merges.on_absorb_response(shard, response, &self.replicas, &mut self.cx) else {
            return;
        };
        // Notify the replicas of the merged-away shard of their removal. Include the epoch version at which the shard
        // was frozen for the merge, so that a replica at another version can tell that it has missed a split. Such a
        // replica must keep the rows of the split-off keys, which were not part of the merge.
        let epoch = Epoch { version: frozen.epoch.version, ..Epoch::MERGED };
        for peer in frozen.peers {
            let removal = ReplicaRemovalNotice { shard, replica: peer.replica, epoch };
            match peer.store == self.cx.store_id {
                true => self.on_peer_removal_notice(removal),
                false => self
                    .cx
                    .pending_output
                    .send_before_commit
                    .push(Send::ReplicaRemovedNotice { to: peer.store, removal }),
            }
        }
    }

    pub(in crate::store) fn range_takeover_checker(&self) -> RangeTakeoverChecker<'_> {
        RangeTakeoverChecker {
            replicas: &self.replicas,
            key_space: &self.cx.key_space,
            quorum_loss_recoveries: &self.jobs.quorum_loss_recoveries,
        }
    }

    /// Frees the key ranges that replicas need in order to apply a merge, by removing this store's replicas of the
    /// shard that is merged away. Once a range is free, the waiting replica applies its merge in the same write batch.
    pub(in crate::store) fn remove_merge_source_replicas(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        let mut budget = CycleWorkBudget::with_bytes(self.cx.config.snapshot_chunk_bytes);
        for shard in self.jobs.replicas_awaiting_merge.shards_awaiting_free_range(&self.replicas) {
            let Some(right) = self.range_takeover_checker().awaited_merge_source(shard).cloned() else {
                continue;
            };
            let owners = self.range_takeover_checker().stale_replicas_overlapping(&right);
            probe!(SplitsAndMerges, !owners.is_empty(), "a store destroys the replica of a shard that is merged");
            self.jobs.replicas_awaiting_merge.trace_merge_awaiting_range(shard, &right, &mut self.cx.pending_output);
            owners.into_iter().for_each(|owner| self.mark_replica_removed(owner, Some(right.range.clone())));
            for owner in self.jobs.incoming_snapshots.older_overlapping_shards(&right) {
                self.jobs.incoming_snapshots.abort(owner, &mut self.cx.key_space);
            }
            if !self.range_takeover_checker().is_merged_range_free(shard, &right) {
                continue;
            }
            // Forget the orphaned ranges (rows kept from former replicas) within the merged range; the next statement
            // deletes their rows. Record the rows only as unowned. Reserving their key range as garbage would make the
            // merge wait for the garbage collector.
            if !self.cx.key_space.orphaned_ranges.take_range(&right.range, None, batch).is_empty() {
                self.cx.key_space.garbage.schedule_unowned_row_sweep(right.id, batch);
            }
            // Delete any rows left in the merged range, for example by a destroyed replica whose key range was
            // unreadable. Usually there are none, so this blocks on the disk for only one lookup.
            let clear = || delete_within_budget(Table::Data, &right.range.start, &right.range.end, batch, &mut budget);
            if ReadBlockingMode::Blocking.run_in_this_mode(clear)?.is_none() {
                self.with_group(shard, Group::allow_range_takeover);
                self.mark_dirty(shard);
            }
        }
        Ok(())
    }

    /// Extends the key ownership, change history and TTL scan of `left` to the keys of `right`, after the local replica
    /// has applied their merge. `revision` is the last revision of `right`.
    pub(in crate::store) fn on_merge_applied(&mut self, left: Shard, right: Shard, revision: u64) {
        let group = self.replicas.group(left.id).expect("replica exists after applying a merge");
        let replica = group.replica();
        let is_leader = group.is_leader();
        self.cx.key_space.set_owner(left.id, &left.range);
        let merged = &mut self.replicas[left.id];
        merged.change_histories.record_shard_merge(&right.range.start, revision);
        self.jobs.ttl_scheduler.scan_merged_rows_for_ttls(merged, &right.range.start, &self.cx);
        // A merge changes the shard's stats, which normally counts as activity. Forget the old stats, so that the shard
        // stays idle and can be merged again.
        if let Some(idle) = &mut merged.idle_period {
            idle.last_seen_stats = None;
        }
        self.cx.pending_output.trace_events.push(TraceEvent::Merged { replica, left, right, is_leader });
    }

    /// Proposes `ConfirmMerge` for `shard`, which this store leads, once all members have applied its last merge. Until
    /// then, keeps the raft group awake, so that the members' messages reveal their progress.
    fn confirm_merge_if_all_applied(&mut self, shard: ShardId) {
        let replica = &mut self.replicas[shard];
        let Some(merged) = replica.machine_if_leader().map(KvMachine::shard).cloned() else { return };
        if replica.have_all_members_applied_merge(&merged, self.cx.store_id)
            && !self.jobs.consistent_snapshots.is_paused()
        {
            replica.member_epoch_versions = None;
            self.propose(
                shard,
                &Command::ConfirmMerge { epoch_version: merged.epoch.version },
                InternalProposer::ConfirmMerge,
            );
        } else {
            self.with_group(shard, Group::wake);
        }
    }

    /// Starts the split or merge that Prophet ordered, unless the order is stale. There is no response: later
    /// heartbeats show the effect.
    pub(in crate::store) fn start_split_or_merge(
        &mut self,
        SplitOrMergeCommand { shard, epoch_version, split_key }: SplitOrMergeCommand,
    ) {
        let machine =
            self.replicas.machine_if_leader(shard).filter(|machine| machine.shard().epoch.version == epoch_version);
        let Some(machine) = machine.filter(|machine| !machine.has_pending_merge_or_deletion()) else { return };
        if self.jobs.merges.is_merging(shard) || self.jobs.splits.is_splitting(shard) {
            return;
        }
        let is_idle = self.replicas[shard].idle_period.is_none_or(|idle| idle.last_seen_stats == Some(machine.stats()));
        match split_key {
            Some(key) if machine.shard().range.contains(&key) => {
                drop(self.jobs.splits.split_at(None, &self.replicas[shard], key, false, &mut self.cx))
            }
            None if is_idle && !machine.shard().range.start.is_empty() => {
                self.jobs.merges.begin(shard, None, &self.replicas, &self.cx)
            }
            _ => {}
        }
    }

    /// Continues the unfinished merges and range deletions of the shards that this store leads.
    pub(in crate::store) fn resume_merges_and_deletions(&mut self) {
        for shard in self.jobs.shards_merging_or_deleting_ranges.clone() {
            let machine = self.replicas.group(shard).and_then(Group::machine);
            if !machine.is_some_and(KvMachine::has_pending_merge_or_deletion) {
                self.jobs.shards_merging_or_deleting_ranges.remove(&shard);
            }
            let Some(replica) = self.replicas.get_mut(shard) else { continue };
            match replica.machine_if_leader() {
                Some(machine) if machine.is_frozen() => self.jobs.merges.begin(shard, None, &self.replicas, &self.cx),
                Some(machine) if machine.has_unconfirmed_merge() => self.confirm_merge_if_all_applied(shard),
                _ => replica.member_epoch_versions = None,
            }
        }
        self.sweep_range_tombstones();
    }
}
