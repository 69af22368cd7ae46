//! Recovery of shards that have permanently lost their quorum.
//!
//! An administrator declares stores whose data is gone as [`StoreState::Lost`]. Shards that still have a quorum are
//! repaired as usual. Every other shard is recreated from the replica with the longest log, which may lack the latest
//! writes. If no replica is left, the shard is recreated empty. After a [restore](crate::restore) from volume snapshots
//! no existing replica counts towards a quorum, so every shard is recovered this way.
//!
//! Invariants:
//! - a shard is recovered only after a period in which no leader reported it, and every store that may have its data
//!   did report;
//! - a recovered shard never includes the keys of a shard that was split off it, however stale Prophet's descriptor is;
//! - no key range is recreated empty while a store reports rows in it, whether in a replica of any shard or in an
//!   orphaned range;
//! - the decision is replicated before any store learns of it, so a shard is never recovered from two replicas;
//! - the new epoch is higher than any that a lost replica can have reached, so all messages from such a replica are
//!   stale.

mod plan;
mod round;
mod stalled;

use self::plan::RecoveryPlan;
pub(super) use self::round::RecoveryRound;
use super::{Command, PendingRequest, Prophet};
use crate::{
    types::{Instant, Peer, Shard, ShardId, StoreId},
    wire::{ShardRecoveryCommand, StoreInfo, StoreState},
};

/// Returns the error message for a store that was declared lost.
pub(super) fn lost_store_message(store: &StoreInfo) -> String {
    format!(
        "{} was given up: its shards went on without it. Move its folder away and keep it, since it may have \
         writes that they lack. With an empty data folder the node returns as a new store",
        store.full_name()
    )
}

impl Prophet {
    pub(super) fn is_store_lost_or_removed(&self, store: StoreId) -> bool {
        self.cluster_metadata()
            .and_then(|meta| meta.stores().get(&store))
            .is_some_and(|store| store.state.is_lost_or_removed())
    }

    /// Runs the recovery of shards whose quorum was on lost stores. Works in [rounds](RecoveryRound) that are long
    /// enough for every store to report, and plans and proposes the next recoveries at the end of each.
    pub(super) fn recover_shards(&mut self) {
        let Some(meta) = self.cluster_metadata() else { return };
        let lost: Vec<StoreId> =
            meta.stores().values().filter(|store| store.state == StoreState::Lost).map(|store| store.id).collect();
        let is_restoring = self.is_restoring();
        if meta.is_restoring() && !is_restoring {
            self.finish_restore();
        }
        if lost.is_empty() && !is_restoring {
            self.leader_state.get_mut().replace_recovery_round(None);
            return;
        }
        let leader = self.leader_state.get_mut();
        let started_at = leader.recovery_round().map_or(self.now, |round| round.started_at);
        if leader.recovery_round().is_none() {
            leader.replace_recovery_round(Some(RecoveryRound { started_at, ..RecoveryRound::default() }));
        }
        // Wait long enough for every store to report which shards it leads, and which of its replicas have no leader.
        let longest_silence =
            self.leader_state.view().stores.values().map(|report| report.info.heartbeat_timeout()).max();
        if self.now.since(started_at) < self.leader_warmup_timeout().max(longest_silence.unwrap_or_default()) {
            return;
        }
        let has_no_pending_recovery = self.pending_recoveries().next().is_none();
        let last = self.leader_state.get_mut().replace_recovery_round(None).expect("the round was started above");
        self.report_stalled_recoveries(&last);
        let RecoveryPlan { recoveries, blocked_shards, shards_without_quorum, gaps, is_every_key_recovered } =
            self.plan_recoveries(&last);
        // Keep querying the stores about the shards that are about to be recreated, because the query also acts as a
        // fence: a queried store that has no data of a shard ignores vote requests for it. The old replicas then cannot
        // elect a leader before the recovery is executed.
        let commands = recoveries.iter().chain(self.pending_recoveries());
        let pending_targets: Vec<_> = commands.flat_map(|recovery| &recovery.new_shards).cloned().collect();
        // Ask the stores about all shards without a quorum at once. The recoveries of two shards may wait for each
        // other, and can then proceed only if the stores report on both in the same round.
        let mut to_query = shards_without_quorum;
        to_query
            .extend(blocked_shards.iter().map(|(shard, _)| *shard).chain(pending_targets.iter().map(|shard| shard.id)));
        let queried_shards = to_query.into_iter().collect();
        let next = RecoveryRound {
            started_at: self.now,
            queried_shards,
            gaps,
            pending_targets,
            withheld: self.withheld_recoveries(),
        };
        self.leader_state.get_mut().replace_recovery_round(Some(next));
        self.leader_state.view_mut().blocked_repairs.extend(blocked_shards);
        for recovery in recoveries {
            let shard = recovery.new_shards[0].id;
            let store = recovery.new_shards[0].peers[0].store;
            let how = if recovery.replica.is_none() { "empty, since no replica is left," } else { "with the data" };
            let reason = format!("{shard} goes on {how} on {}: its majority is lost", self.store_name(store));
            if !self.propose(PendingRequest::InternalProposal, &Command::Recover(recovery)) {
                return;
            }
            self.record_decision(reason);
        }
        // Count the shards as recovered only if every key is in a shard with a quorum. It is not enough that all
        // planned recoveries have finished. A recovered replica applies the rest of its log, which may split off a
        // shard that Prophet did not know of, and that needs a recovery too.
        if is_restoring && has_no_pending_recovery && is_every_key_recovered {
            self.leader_state.get_mut().is_post_restore_recovery_done = true;
            self.record_decision("every shard has been recovered after the restore from snapshots".into());
        }
        for store in lost.into_iter().filter(|_| has_no_pending_recovery && is_every_key_recovered) {
            if self.check_store_removal(store).is_ok() {
                self.propose(
                    PendingRequest::InternalProposal,
                    &Command::SetStoreState { store, state: StoreState::Removed },
                );
            }
        }
    }

    /// Returns whether the cluster is being restored from volume snapshots, and this leader has not yet seen that every
    /// shard has been recovered from them.
    pub(super) fn is_restoring(&self) -> bool {
        self.cluster_metadata().is_some_and(|meta| meta.is_restoring())
            && !self.leader_state.get().is_post_restore_recovery_done
    }

    /// Marks the restore from volume snapshots as complete once all shards are fully replicated. Until then, Prophet
    /// may [place missing replicas](super::cluster::Cluster::fewest_voters_during_restore) even on stores above
    /// `low-space-ratio`, because the disks had room for them before the restore.
    fn finish_restore(&mut self) {
        let Some(meta) = self.cluster_metadata() else { return };
        let stores = meta.stores().values().filter(|store| matches!(store.state, StoreState::Up | StoreState::Down));
        let wanted = meta.settings().max_replicas.min(stores.count());
        let fewest = meta.shards().values().map(|shard| shard.voters().count()).min().unwrap_or(wanted);
        self.leader_state.view_mut().fewest_voters_during_restore = fewest;
        if fewest >= wanted && self.propose(PendingRequest::InternalProposal, &Command::FinishRestore) {
            self.record_decision("the restore from snapshots is finished: every shard has its replicas".into());
        }
    }

    pub(super) fn predates_restore(&self, peer: &Peer) -> bool {
        self.cluster_metadata().is_some_and(|meta| meta.predates_restore(peer.replica))
    }

    fn holds_replicas(&self, store: StoreId) -> bool {
        self.cluster_metadata().is_some_and(|meta| meta.shards().values().any(|shard| shard.peer_on(store).is_some()))
    }

    /// Whether a majority of the shard's voters still exist. A voter does not count if its store is lost or removed, if
    /// it predates a restore in progress, if its store has quarantined the replica from which the shard was to be
    /// recovered, or if its store reports that it no longer has the replica.
    pub(super) fn has_surviving_quorum(&self, shard: &Shard) -> bool {
        let is_in_use = |store| {
            self.cluster_metadata().is_some_and(|meta| meta.stores().contains_key(&store))
                && !self.is_store_lost_or_removed(store)
        };
        let survives = |peer: &&Peer| {
            !self.predates_restore(peer)
                && is_in_use(peer.store)
                && !self.has_recovery_failed(shard.id, peer.store)
                && !self.is_replica_reported_missing(shard.id, peer)
        };
        2 * shard.voters().filter(survives).count() > shard.voters().count()
    }

    /// Whether the shard's descriptor may have missed replica moves: Prophet has recovered from a quorum loss, and the
    /// shard has not reported to the current leader.
    fn may_have_stale_peers(&self, shard: ShardId) -> bool {
        let may_have_forgotten = self.cluster_metadata().is_some_and(|meta| meta.had_quorum_loss());
        may_have_forgotten && !self.leader_state.view().shards.contains_key(&shard) && !self.is_being_recovered(shard)
    }

    /// Whether at least half of the shard's voters are on stores that are lost or removed, or that report having no
    /// replica of it. This also holds for a shard that was absorbed by a merge that no leader has reported to Prophet.
    fn lacks_replica_quorum(&self, shard: &Shard) -> bool {
        let lacks = |peer: &&Peer| {
            self.is_store_lost_or_removed(peer.store)
                || self
                    .leader_state
                    .view()
                    .stores
                    .get(&peer.store)
                    .is_some_and(|report| report.shards_without_data.contains(&shard.id))
        };
        2 * shard.voters().filter(lacks).count() >= shard.voters().count()
    }

    /// Whether a store was told to recreate `shard` from a replica in a restored volume snapshot, and has not done so
    /// yet. Prophet must not plan a second recovery meanwhile. The store may execute the first recovery at any moment,
    /// and so take over the replica's rows. If a second recovery had invalidated the first, those rows would be lost.
    fn has_pending_recovery_from_restore(&self, shard: &Shard) -> bool {
        let Some(recovery) =
            self.pending_recoveries().find(|recovery| recovery.new_shards.iter().any(|target| target.id == shard.id))
        else {
            return false;
        };
        let report = self.leader_state.view().stores.get(&recovery.new_shards[0].peers[0].store);
        self.cluster_metadata().is_some_and(|meta| meta.predates_restore(recovery.replica))
            && report.is_some_and(|report| {
                report.leaderless_replicas.iter().any(|replica| replica.replica == recovery.replica)
            })
    }

    /// Whether the replica `peer` appears to have left its store: Prophet's list of the shard's replicas may be stale,
    /// and that store has reported that it does not have this replica.
    fn is_replica_reported_missing(&self, shard: ShardId, peer: &Peer) -> bool {
        self.may_have_stale_peers(shard)
            && self.leader_state.view().stores.get(&peer.store).is_some_and(|report| {
                let mut replicas = report.leaderless_replicas.iter();
                report.shards_without_data.contains(&shard)
                    || replicas.any(|replica| replica.shard.id == shard && replica.replica != peer.replica)
            })
    }

    /// Whether `store` has quarantined the replica from whose data the shard was to be recreated after its quorum loss.
    fn has_recovery_failed(&self, shard: ShardId, store: StoreId) -> bool {
        let Some(report) =
            self.leader_state.view().stores.get(&store).filter(|report| !report.quarantined_replicas.is_empty())
        else {
            return false;
        };
        let mut recoveries = self.cluster_metadata().into_iter().flat_map(|meta| meta.unfinished_shard_recoveries());
        recoveries.any(|recovery| {
            let is_unfinished =
                recovery.new_shards.iter().any(|target| target.id == shard && !self.is_recovered(target));
            is_unfinished && report.quarantined_replicas.contains(&(recovery.shard, recovery.replica))
        })
    }

    pub(super) fn had_leader_since(&self, shard: ShardId, since: Instant) -> bool {
        self.leader_state.view().shard_heartbeat_times.get(&shard).is_some_and(|heard_at| *heard_at >= since)
    }

    /// Returns the unfinished recoveries from a quorum loss: those that recreate a shard for which no leader has
    /// reported yet.
    fn pending_recoveries(&self) -> impl Iterator<Item = &ShardRecoveryCommand> {
        let all = self.cluster_metadata().into_iter().flat_map(|meta| meta.unfinished_shard_recoveries());
        all.filter(|recovery| recovery.new_shards.iter().any(|target| !self.is_recovered(target)))
    }

    /// Returns the shards for which the stores must report whether they have data, so that Prophet can plan their
    /// recovery after a quorum loss.
    pub(super) fn shards_queried_for_recovery(&self) -> Vec<ShardId> {
        self.leader_state.get().recovery_round().map_or_else(Vec::new, |round| {
            let is_unfinished =
                |shard: &ShardId| self.is_being_recovered(*shard) || !self.had_leader_since(*shard, round.started_at);
            round.queried_shards.iter().copied().filter(is_unfinished).collect()
        })
    }

    /// Whether an unfinished recovery from a quorum loss recreates `shard`, or takes its data from a replica of
    /// `shard`.
    pub(super) fn is_being_recovered(&self, shard: ShardId) -> bool {
        let is_unfinished = |target: &Shard| target.id == shard && !self.is_recovered(target);
        self.pending_recoveries()
            .any(|recovery| recovery.shard == shard || recovery.new_shards.iter().any(is_unfinished))
    }

    /// Whether a leader has reported the shard with its post-recovery epoch.
    fn is_recovered(&self, target: &Shard) -> bool {
        let heartbeat = self.leader_state.view().shards.get(&target.id);
        heartbeat.is_some_and(|heartbeat| {
            heartbeat.route.shard.epoch.quorum_loss_count() >= target.epoch.quorum_loss_count()
        })
    }

    /// Returns the recoveries that `store` must execute, each of which recreates shards that have lost their quorum.
    pub(super) fn recovery_commands_for(&self, store: StoreId) -> Vec<ShardRecoveryCommand> {
        let all = self.cluster_metadata().into_iter().flat_map(|meta| meta.unfinished_shard_recoveries());
        let is_due = |shard: &Shard| {
            shard.peer_on(store).is_some() && !self.is_recovered(shard) && !self.is_recovery_superseded(shard)
        };
        let withheld = || self.leader_state.get().recovery_round().into_iter().flat_map(|round| &round.withheld);
        let due = all.filter(|recovery| recovery.new_shards.iter().any(is_due));
        due.filter(|recovery| withheld().all(|withheld| withheld.command != **recovery)).cloned().collect()
    }
}
