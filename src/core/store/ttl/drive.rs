//! Connects the store to TTL expiry: proposes the removal of the keys that [`super::TtlScheduler`] reports as expired.

use std::time::Duration;

use bytes::Bytes;

use super::{TTL_SCAN_BYTES_PER_CYCLE, expiry_proposal_bytes_max, expiry_queue::REMOVAL_KEY_OVERHEAD_BYTES};
use crate::{
    engine::{EngineError, View},
    raft::{Group, RejectionReason},
    shard::Command,
    store::{
        Store, budget::CycleWorkBudget, lifecycle::replica::Replica, readers::job::BackgroundWork,
        tokens::InternalProposer,
    },
    types::{ClusterVersion, Instant, ShardId},
};

impl Store {
    /// Records that the node's wall clock read `unix_time` at `now`. `stall` is how long the process was stalled since
    /// the last call, or zero; `now` did not advance during that time.
    pub fn set_clocks(&mut self, now: Instant, unix_time: Duration, stall: Duration) {
        self.jobs.ttl_scheduler.wall_clocks.record(self.cx.store_id, unix_time.as_millis() as u64, now);
        if !stall.is_zero() {
            self.jobs.ttl_scheduler.record_process_stall(&mut self.replicas, stall, now);
        }
    }

    /// Returns the timestamp for a command that is proposed in `shard` immediately after this call. All timestamps must
    /// come from here, since the leader may first have to log the offsets between the shard's TTL clock and the voters'
    /// wall clocks.
    pub(in crate::store) fn proposal_timestamp(&mut self, shard: ShardId) -> Result<u64, RejectionReason> {
        if !self.replicas.group(shard).is_some_and(Group::is_leader) {
            // This replica is not the leader, so its raft group will reject the proposal and the time is irrelevant.
            // Return a placeholder instead of an error, because passing the proposal to the group also wakes it if it
            // is quiesced.
            return Ok(1);
        }
        if !self.replicas[shard].is_leader_with_valid_clock() {
            return Err(RejectionReason::TransferringLeadership);
        }
        self.propose_ttl_clock_update(shard, true)?;
        Ok(self.jobs.ttl_scheduler.shard_time(&mut self.replicas[shard], &self.cx))
    }

    fn propose_ttl_clock_update(&mut self, shard: ShardId, precedes_timestamp: bool) -> Result<(), RejectionReason> {
        if self.cx.cluster_version < ClusterVersion::RELEASE_0_2_0 {
            return Ok(());
        }
        if let Some(command) =
            self.jobs.ttl_scheduler.clock_update_to_propose(&mut self.replicas[shard], precedes_timestamp, &self.cx)
        {
            self.try_propose(shard, &command, InternalProposer::ClockUpdate)?;
            self.replicas[shard].ttl.on_clock_update_proposed();
        }
        Ok(())
    }

    /// Continues the scans with which new leaders find the keys that have a TTL, and proposes the removal of expired
    /// keys.
    pub(in crate::store) fn advance_key_expiry(&mut self, view: &View) -> Result<(), EngineError> {
        let mut budget = CycleWorkBudget::with_bytes(TTL_SCAN_BYTES_PER_CYCLE.get());
        for shard in self.jobs.ttl_scheduler.shards_with_active_scan() {
            let mut locks = Vec::new();
            let end = self.replicas.descriptor(shard).map(|shard| shard.range.end.clone()).unwrap_or_default();
            let scan = || {
                self.jobs.ttl_scheduler.continue_scan(
                    &mut self.replicas[shard],
                    view,
                    &mut budget,
                    &mut locks,
                    &self.cx,
                )
            };
            let scanned = self.jobs.background_reads.try_run_background_work(
                BackgroundWork::LockAndTtlScans,
                (view, &end, TTL_SCAN_BYTES_PER_CYCLE.get()),
                scan,
            );
            for (key, owner) in locks {
                self.replicas[shard].record_lock(key, &owner, &mut self.cx);
            }
            match scanned {
                Err(EngineError::CorruptRow(reason)) => self.quarantine(shard, reason),
                Err(EngineError::CorruptValue(key)) => {
                    self.jobs.ttl_scheduler.pause_scan_on_corruption(
                        shard,
                        &key,
                        self.disk_state.corruption.is_lost(&key),
                    );
                }
                other => drop(other?),
            }
        }
        self.jobs.ttl_scheduler.schedule_checks(&self.cx.dirty_shards);
        while let Some(shard) = self.jobs.ttl_scheduler.next_shard_for_expiry_check() {
            self.remove_expired_keys(shard);
        }
        Ok(())
    }

    pub(in crate::store) fn tick_ttls(&mut self) {
        let may_propose = !self.has_no_space_for_entries() && !self.jobs.consistent_snapshots.is_paused();
        self.jobs.ttl_scheduler.wall_clocks.tick(self.cx.config.group.election_ticks);
        if self.is_disk_full() {
            for replica in self.replicas.iter_mut() {
                replica.ttl.record_outage();
            }
        }
        for shard in self.jobs.ttl_scheduler.tick(&mut self.replicas, self.cx.now) {
            self.jobs.ttl_scheduler.advance_clock_past_downtime(&mut self.replicas[shard], &self.cx);
            if may_propose && self.replicas[shard].is_leader_with_valid_clock() {
                // Ignore a rejection, since the next tick retries.
                let _ = self.propose_ttl_clock_update(shard, false);
            }
            self.remove_expired_keys(shard);
        }
    }

    /// Prepares the shards that this store leads for a consistent snapshot, before writes pause. Each shard that may
    /// have expired keys proposes their removal, and logs its current time. The snapshot hides all keys that expired
    /// before that time, including those that the leader has not found yet or that did not fit into the removal.
    pub(in crate::store) fn expire_keys_before_consistent_snapshot(&mut self) {
        if self.has_no_space_for_entries() {
            return;
        }
        for shard in self.jobs.ttl_scheduler.tick(&mut self.replicas, self.cx.now) {
            if self.jobs.ttl_scheduler.may_show_expired_keys(&self.replicas[shard], self.cx.now)
                && self.replicas[shard].is_leader_with_valid_clock()
                && !self.is_merging(shard)
            {
                self.remove_expired_keys(shard);
                self.propose_expired_key_removal(shard, Vec::new());
            }
        }
    }

    fn remove_expired_keys(&mut self, shard: ShardId) {
        let may_propose =
            !self.has_no_space_for_entries() && !self.jobs.consistent_snapshots.is_paused() && !self.is_merging(shard);
        let Some(is_leader_with_valid_clock) = self.replicas.get(shard).map(Replica::is_leader_with_valid_clock) else {
            return;
        };
        let group = self.replicas.group_mut(shard).filter(|_| is_leader_with_valid_clock && may_propose);
        let has_new_follower = group.map(Group::take_has_new_follower);
        let Some(plan) = self.jobs.ttl_scheduler.plan_removal(&mut self.replicas[shard], has_new_follower, &self.cx)
        else {
            return;
        };
        if let Some(keys) = plan.keys_to_remove {
            self.propose_expired_key_removal(shard, keys);
        }
        if plan.has_overdue_keys {
            self.with_group(shard, Group::fence_reads);
        }
    }

    /// Proposes to remove those of `keys` that have expired by now. Returns false if the proposal is rejected.
    pub(in crate::store) fn propose_expired_key_removal(&mut self, shard: ShardId, keys: Vec<(Bytes, u64)>) -> bool {
        let Some(machine) = self.replicas.machine_if_leader(shard) else { return false };
        let epoch_version = machine.shard().epoch.version;
        let token = self.proposal_timestamp(shard).ok().and_then(|time| {
            let keys = keys.iter().map(|(key, _)| key.clone()).collect();
            self.propose(shard, &Command::RemoveExpired { epoch_version, time, keys }, InternalProposer::KeyExpiry)
        });
        self.replicas[shard].on_key_expiry_proposed(token, keys);
        token.is_some()
    }

    /// Handles a read that found expired values, which happens if the leader has not discovered them yet or has a
    /// backlog. `keys` holds their keys and expiry times. A leader proposes to remove as many as fit into one entry,
    /// and retries the read. Returns false if the read must be rejected.
    pub(in crate::store) fn remove_expired_and_retry_read(
        &mut self,
        shard: ShardId,
        token: u64,
        mut keys: Vec<(Bytes, u64)>,
    ) -> bool {
        let mut bytes = 0;
        keys.retain(|(key, _)| {
            let fits = bytes < expiry_proposal_bytes_max(&self.cx.config);
            bytes += key.len() + REMOVAL_KEY_OVERHEAD_BYTES;
            fits
        });
        keys.sort_by_key(|(_, expiry)| *expiry);
        self.propose_expired_key_removal(shard, keys)
            && self.with_group(shard, |group| {
                group.fence_reads();
                group.queue_linearizable_read(token, false)
            }) == Some(Ok(()))
    }
}
