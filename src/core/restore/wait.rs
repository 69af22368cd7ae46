//! The state of a node that waits for a restore plan. The node polls all other nodes in rounds, and discards the
//! responses of earlier rounds, because an administrator may since have restarted a node from a different volume
//! snapshot.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::losses::find_losses;
use crate::{
    Rejection,
    types::{Incarnation, ReplicaId, StoreId, newest_descriptors},
    wire::{
        KnownClusterMetadata, MemberInfo, RestoreLoss, RestorePlan, RestoreQueryReply, RestoreReport,
        RestoreStateQuery, StoreInfo, StoreState,
    },
};

/// The number of ids that a restore skips, so that it reuses no id that Prophet allocated after the volume snapshots
/// were taken. It exceeds what Prophet allocates between two volume snapshots, even with a recovery from quorum loss in
/// between.
const IDS_SKIPPED_ON_RESTORE: u64 = 1 << 33;
/// While a node waits for a restore, it remembers at most this many of the stores that have queried it about that
/// restore. This equals the maximum number of stores in a cluster.
const RESTORE_QUERY_SENDERS_MAX: usize = 1024;

/// The result of waiting for a restore plan.
#[derive(Debug, PartialEq)]
pub enum RestoreWaitOutcome {
    /// The node must persist this plan and follow it.
    Participate(Box<RestorePlan>),
    /// The cluster was restored without this data directory. The node ignores its `restored` setting and starts
    /// normally.
    ClusterRestoredWithoutThisNode,
}

/// The state of a node that polls its peers until a restore plan is decided.
pub struct RestorePlanWaiter {
    restore_name: String,
    own_report: RestoreReport,
    /// The incarnations recorded in this data directory, one for each time that a node was started on it.
    data_dir_incarnations: Vec<Incarnation>,
    /// The reports of the other nodes that were waiting for this restore in the last round of polling.
    peer_reports: BTreeMap<StoreId, RestoreReport>,
    /// The stores that responded in the last round of polling, but whose `restored` setting was absent or differed from
    /// `restore_name`. `None` before the first round.
    stores_not_restoring: Option<BTreeSet<StoreId>>,
}

impl RestorePlanWaiter {
    /// Starts waiting for a restore. `own_report` describes this data directory, and `data_dir_incarnations` lists all
    /// runs of a node on it.
    pub fn new(
        restore_name: String,
        own_report: RestoreReport,
        data_dir_incarnations: Vec<Incarnation>,
    ) -> RestorePlanWaiter {
        assert!(
            data_dir_incarnations.contains(&own_report.store.incarnation) && !own_report.store.id.is_none(),
            "only a registered store can wait for a restore"
        );
        RestorePlanWaiter {
            restore_name,
            own_report,
            data_dir_incarnations,
            peer_reports: BTreeMap::new(),
            stores_not_restoring: None,
        }
    }

    /// Returns the name of the restore, which is the value of the setting `restored`.
    pub fn restore_name(&self) -> &str {
        &self.restore_name
    }

    /// Returns the request with which this node polls the other nodes for their state in the restore.
    pub fn restore_query(&self) -> RestoreStateQuery {
        RestoreStateQuery { name: self.restore_name.clone(), from: self.own_report.store.clone() }
    }

    pub(super) fn handle_restore_query(&mut self, caller: StoreInfo) -> RestoreReport {
        self.own_report.stores_that_queried_us.retain(|known| known.id != caller.id);
        if self.own_report.stores_that_queried_us.len() < RESTORE_QUERY_SENDERS_MAX {
            self.own_report.stores_that_queried_us.push(caller);
        }
        self.own_report.clone()
    }

    fn own_and_peer_reports(&self) -> impl Iterator<Item = &RestoreReport> {
        self.peer_reports.values().chain([&self.own_report])
    }

    /// Returns the stores that have been heard from during this wait, with their current addresses. The addresses in
    /// the data directories may be stale.
    pub fn contacted_stores(&self) -> impl Iterator<Item = &StoreInfo> {
        self.own_and_peer_reports().flat_map(|report| report.stores_that_queried_us.iter().chain([&report.store]))
    }

    /// Returns the client addresses to poll in the next round.
    pub fn addresses_to_poll(&self) -> BTreeSet<String> {
        let missing = self.missing_stores();
        let others = self
            .contacted_stores()
            .chain(&missing)
            .filter(|store| store.client_address != self.own_report.store.client_address);
        others
            .filter(|store| !self.own_report.stores_declared_lost.contains(&store.id))
            .map(|store| store.client_address.clone())
            .collect()
    }

    /// Combines the cluster metadata from the restore reports of all nodes, keeping the newest of each item. A store
    /// that has sent a report is described by that report, not by what other nodes remember about it.
    fn merged_cluster_knowledge(&self) -> KnownClusterMetadata {
        let mut known = KnownClusterMetadata::default();
        for report in self.own_and_peer_reports() {
            known.merge(report.cluster_knowledge.clone());
            known.merge(KnownClusterMetadata { stores: vec![report.store.clone()], ..KnownClusterMetadata::default() });
        }
        for store in known.stores.iter_mut().filter(|store| !store.state.is_lost_or_removed()) {
            if self.own_report.stores_declared_lost.contains(&store.id) {
                store.state = StoreState::Lost;
            } else if let Some(report) = self.own_and_peer_reports().find(|report| report.store.id == store.id) {
                // Replace what the cluster knows about this store with what the store itself reports. Another node's
                // volume snapshot may be newer than this store's, and may record a later incarnation (process run) of
                // the store. With that record, Prophet would reject the store's current incarnation as outdated.
                *store = report.store.clone();
            }
        }
        known
    }

    /// Returns the reports of the waiting stores that were neither removed nor declared lost.
    fn participating_store_reports(&self) -> Vec<&RestoreReport> {
        let gone: BTreeSet<_> = self
            .merged_cluster_knowledge()
            .stores
            .iter()
            .filter(|store| store.state.is_lost_or_removed())
            .map(|store| store.id)
            .collect();
        self.own_and_peer_reports().filter(|report| !gone.contains(&report.store.id)).collect()
    }

    /// Returns the stores that the restore still needs: those that have not reported that they are waiting for it, and
    /// were neither removed nor declared lost.
    pub fn missing_stores(&self) -> Vec<StoreInfo> {
        let mut stores = self.merged_cluster_knowledge().stores;
        stores.retain(|store| {
            !store.state.is_lost_or_removed()
                && store.id != self.own_report.store.id
                && !self.peer_reports.contains_key(&store.id)
        });
        stores
    }

    /// Returns the stores that an administrator has declared lost for this restore.
    pub fn stores_declared_lost(&self) -> Vec<StoreInfo> {
        self.merged_cluster_knowledge()
            .stores
            .into_iter()
            .filter(|store| self.own_report.stores_declared_lost.contains(&store.id))
            .collect()
    }

    /// Returns the key ranges in which the restore may lose writes, even ones that were acknowledged before the oldest
    /// volume snapshot was taken. The result is empty while any store is missing, because the losses are not known yet.
    pub fn possible_data_losses(&self) -> Vec<RestoreLoss> {
        if self.missing_stores().is_empty() { find_losses(&self.participating_store_reports()) } else { Vec::new() }
    }

    fn is_running_without_restore(&self, store: StoreId) -> bool {
        self.stores_not_restoring.as_ref().is_some_and(|stores| stores.contains(&store))
    }

    /// Returns the Prophet member with the most up-to-date log, whose node decides on the restore plan. If no node may
    /// decide yet, the error explains why and what to do.
    fn most_up_to_date_member(&self) -> Result<&MemberInfo, Rejection> {
        let missing = self.missing_stores();
        if let Some(store) = missing.iter().find(|store| self.is_running_without_restore(store.id)) {
            return Err(Rejection(format!(
                "{} was started with a different `restored` or without one; start all nodes with the same `restored`. Only if no \
                 volume was restored from a snapshot, remove the key instead",
                store.full_name()
            )));
        }
        if !missing.is_empty() {
            return Err(Rejection(format!(
                "there is no answer from {}; start each node from its snapshot with the same `restored`, or give up one that \
                 has no snapshot with `matrixkv ctl restored --without NODE`",
                Vec::from_iter(missing.iter().map(StoreInfo::full_name)).join(", ")
            )));
        }
        let participants = self.participating_store_reports();
        let members = participants.iter().filter_map(|report| Some((report.prophet_member.as_ref()?, report.store.id)));
        let Some(((survivor, _), _)) = members.max_by_key(|((_, log_end), store)| (*log_end, Reverse(*store))) else {
            return Err(
                "no data directory has a member of Prophet; see \"Most disks are lost\" in docs/disasters.md".into()
            );
        };
        if let Some(loss) =
            find_losses(&participants).iter().find(|loss| !self.own_report.accepted_losses.contains(loss))
        {
            return Err(Rejection(format!(
                "the folders lack most replicas of some keys, such as {:?}; `matrixkv ctl restored` lists them, and with \
                 --accept-loss continues the restore",
                loss.range
            )));
        }
        // Wait until all participants agree on which stores are declared lost. A node that does not yet know that a
        // store is lost could still accept a different restore plan from it.
        if let Some(report) =
            participants.iter().find(|report| report.stores_declared_lost != self.own_report.stores_declared_lost)
        {
            return Err(Rejection(format!(
                "{} has not learned yet which stores are given up",
                report.store.full_name()
            )));
        }
        Ok(survivor)
    }

    /// Returns a message that explains why the node is still waiting, and what to do about it.
    pub fn wait_reason(&self) -> String {
        let reason = self
            .most_up_to_date_member()
            .map_or_else(|reason| reason.0, |survivor| format!("{} is about to decide", survivor.name));
        format!("the restore {:?} waits: {reason}", self.restore_name)
    }

    /// Processes the responses from one round of polling the other nodes. Returns `None` if the node must keep waiting.
    pub fn step(&mut self, responses: Vec<RestoreQueryReply>) -> Option<RestoreWaitOutcome> {
        let mut not_waiting = BTreeSet::new();
        let mut used_by = Vec::new();
        let mut plans = Vec::new();
        self.peer_reports.clear();
        for response in responses {
            match response {
                RestoreQueryReply::NotInThisRestore(store) => _ = not_waiting.insert(store),
                RestoreQueryReply::WaitingForSameRestore(report) if report.store.id == self.own_report.store.id => {}
                RestoreQueryReply::WaitingForSameRestore(report) => self.record_report(*report),
                RestoreQueryReply::PlanDecided(store, plan) => plans.push((store, plan)),
                RestoreQueryReply::NameAlreadyUsed(store) => used_by.push(store),
            }
        }
        self.stores_not_restoring = Some(not_waiting);
        if let Some((_, plan)) =
            plans.into_iter().find(|(store, _)| !self.own_report.stores_declared_lost.contains(store))
        {
            let is_own_run = |store: &StoreInfo| {
                store.node == self.own_report.store.node && self.data_dir_incarnations.contains(&store.incarnation)
            };
            let takes_part = plan
                .restored_cluster_state
                .stores
                .iter()
                .any(|store| is_own_run(store) && !store.state.is_lost_or_removed());
            return Some(if takes_part {
                RestoreWaitOutcome::Participate(plan)
            } else {
                RestoreWaitOutcome::ClusterRestoredWithoutThisNode
            });
        }
        // Believe a `NameAlreadyUsed` response, which says that a restore with this name is already done, only if it
        // comes from a known store that this node is waiting for. An unknown store may have been created with the
        // `restored` setting just after the restore plan was decided. It has then recorded the name as used, without
        // ever having received the plan.
        if self.missing_stores().iter().any(|store| used_by.contains(&store.id)) {
            return Some(RestoreWaitOutcome::ClusterRestoredWithoutThisNode);
        }
        let survivor =
            self.most_up_to_date_member().ok().filter(|survivor| survivor.node == self.own_report.store.node)?;
        Some(RestoreWaitOutcome::Participate(Box::new(self.build_restore_plan(survivor))))
    }

    fn record_report(&mut self, report: RestoreReport) {
        self.own_report.stores_declared_lost.extend(&report.stores_declared_lost);
        self.record_accepted_losses(&report.accepted_losses);
        self.peer_reports.insert(report.store.id, report);
    }

    fn record_accepted_losses(&mut self, losses: &[RestoreLoss]) {
        for loss in losses {
            if !self.own_report.accepted_losses.contains(loss) {
                self.own_report.accepted_losses.push(loss.clone());
            }
        }
    }

    fn build_restore_plan(&self, survivor: &MemberInfo) -> RestorePlan {
        let participants = self.participating_store_reports();
        let mut cluster_knowledge = self.merged_cluster_knowledge();
        // Derive the shards only from the replicas in the restored data directories. Prophet's metadata may include
        // splits and merges that none of those replicas has applied.
        cluster_knowledge.shards =
            newest_descriptors(participants.iter().flat_map(|report| &report.replicas)).into_iter().cloned().collect();
        let replicas = cluster_knowledge.shards.iter().flat_map(|shard| &shard.peers).map(|peer| peer.replica.0);
        let first_id = self
            .own_and_peer_reports()
            .map(|report| report.last_allocated_id)
            .chain(replicas)
            .fold(cluster_knowledge.policy_version(), u64::max)
            + IDS_SKIPPED_ON_RESTORE;
        for store in &mut cluster_knowledge.stores {
            store.first_id_after_restore = Some(first_id);
        }
        let survivor = MemberInfo { id: ReplicaId(first_id), voter: true, ..survivor.clone() };
        RestorePlan {
            restore_name: self.restore_name.clone(),
            survivor,
            restored_cluster_state: cluster_knowledge,
            losses: find_losses(&participants),
        }
    }

    /// Handles an administrator's confirmation that a restore may proceed despite losses. Declares the missing stores
    /// whose names or ids are in `without` lost. If `accepts_loss` is set, also accepts the possible data loss, which
    /// fails while any other store is missing. Changes nothing on error.
    pub fn confirm_losses(&mut self, without: &[String], accepts_loss: bool) -> Result<(), Rejection> {
        if self.stores_not_restoring.is_none() {
            return Err("this node has not queried the other nodes yet; try again".into());
        }
        // The administrator was authenticated only against the users in this node's volume snapshot. Refuse the
        // confirmation if another node's snapshot is newer and has different users, since the administrator's access
        // may have been revoked.
        let users = |report: &RestoreReport| {
            report.cluster_knowledge.policy.clone().map(|policy| policy.users).unwrap_or_default()
        };
        let newest = self.own_and_peer_reports().max_by_key(|report| report.cluster_knowledge.policy_version());
        if let Some(newest) = newest.filter(|newest| users(newest) != users(&self.own_report)) {
            return Err(Rejection(format!(
                "the snapshot of {} has newer users, so send this command there",
                newest.store.name
            )));
        }
        let is_named = |store: &StoreInfo, name: &String| store.name == *name || store.id.0.to_string() == *name;
        let (lost, still_missing): (Vec<_>, Vec<_>) =
            self.missing_stores().into_iter().partition(|store| without.iter().any(|name| is_named(store, name)));
        let already_lost = self.stores_declared_lost();
        if let Some(name) =
            without.iter().find(|name| !lost.iter().chain(&already_lost).any(|store| is_named(store, name)))
        {
            return Err(Rejection(format!("{name:?} is not among the stores that are missing from this restore")));
        }
        if let Some(store) = lost.iter().find(|store| self.is_running_without_restore(store.id)) {
            return Err(Rejection(format!("{} answers, so it is not lost", store.full_name())));
        }
        if let Some(store) = still_missing.first().filter(|_| accepts_loss) {
            return Err(Rejection(format!("the loss is not known while {} is missing", store.full_name())));
        }
        self.own_report.stores_declared_lost.extend(lost.iter().map(|store| store.id));
        if accepts_loss {
            self.record_accepted_losses(&self.possible_data_losses());
        }
        Ok(())
    }
}
