//! The cluster's inventory for a recovery: the replicas on all surviving nodes, and the stores, shards and Prophet
//! members that those nodes know of.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv_base::{
    types::{KeyRange, NodeToken, Shard, ShardId, StoreId},
    wire::{KnownClusterMetadata, MemberInfo, NodeInventory, ProphetReply, Response, StoreInfo, StoreState},
};

use crate::{
    error::{Error, prophet_unavailable},
    router::CallError,
};

/// What a recovery has learned from all nodes that responded: their replicas, and the stores and shards that they know.
#[derive(Default)]
pub(super) struct ClusterInventory {
    pub cluster_knowledge: KnownClusterMetadata,
    /// The replicas that have data, for each store that responded.
    pub replicas: BTreeMap<StoreId, Vec<Shard>>,
    /// The orphaned ranges on each store: the key ranges of rows that it has kept from former replicas.
    pub orphaned_ranges: Vec<(StoreId, KeyRange)>,
    /// Stores whose node restarted empty after quarantining corrupt files.
    pub stores_with_quarantined_files: BTreeSet<StoreId>,
    /// The reason why the list of stores may be incomplete, if a Prophet member may not know all stores yet.
    incomplete_reason: Option<String>,
}

impl ClusterInventory {
    /// Returns the stores that did not respond, except removed and lost ones.
    pub fn unresponsive_stores(&self) -> impl Iterator<Item = &StoreInfo> {
        self.cluster_knowledge
            .stores
            .iter()
            .filter(|store| !store.state.is_lost_or_removed() && !self.replicas.contains_key(&store.id))
    }

    /// Returns Prophet's members, except those whose store is removed or lost.
    pub fn members(&self) -> impl Iterator<Item = &MemberInfo> {
        let is_gone = |node| {
            self.cluster_knowledge.stores.iter().any(|store| store.node == node && store.state.is_lost_or_removed())
        };
        self.cluster_knowledge.members.iter().filter(move |member| !is_gone(member.node))
    }

    /// Returns the name of a node that is listed in `lost` but has since rejoined Prophet with a new store, one that is
    /// not among the lost `stores`.
    pub fn rejoined_member(&self, lost: &[String], stores: &[StoreId]) -> Option<&str> {
        let has_other_store = |member: &&MemberInfo| {
            self.cluster_knowledge.stores.iter().any(|store| store.node == member.node && !stores.contains(&store.id))
        };
        self.members().filter(|member| lost.contains(&member.name)).find(has_other_store).map(|member| &*member.name)
    }

    /// Returns whether the store whose data directory has the token `node` responded.
    pub fn has_responded(&self, node: NodeToken) -> bool {
        self.cluster_knowledge.stores.iter().any(|store| store.node == node && self.replicas.contains_key(&store.id))
    }

    /// Adds the replicas listed in the stores' health reports. Returns the shards that have a leader.
    pub fn add_health_reports(&mut self, responses: Vec<(StoreId, Result<Response, CallError>)>) -> BTreeSet<ShardId> {
        let mut shards_with_leader = BTreeSet::new();
        for (store, response) in responses {
            let report = if let Ok(Response::HealthReport(report)) = response { report.store } else { None };
            let Some(report) = report.filter(|report| report.id == store) else {
                self.replicas.retain(|other, replicas| *other != store || !replicas.is_empty());
                continue;
            };
            shards_with_leader.extend(report.led_shards.iter().map(|heartbeat| heartbeat.route.shard.id));
            let own =
                report.led_shards.into_iter().map(|heartbeat| heartbeat.route.shard).chain(report.leaderless_shards);
            let replicas = self.replicas.entry(store).or_default();
            replicas.extend(own);
            self.cluster_knowledge.shards.extend(replicas.iter().cloned());
        }
        shards_with_leader
    }

    pub fn add_response(&mut self, response: Response) {
        match response {
            Response::Inventory(inventory) => self.add(*inventory),
            Response::Prophet(ProphetReply::ClusterKnowledge(knowledge)) => self.cluster_knowledge.merge(*knowledge),
            Response::Prophet(ProphetReply::RetryLater(reason)) => self.incomplete_reason = Some(reason),
            _ => {}
        }
    }

    /// Completes the inventory of the cluster's stores and replicas, after the last node has responded. Fails if the
    /// list of stores may be incomplete, because a Prophet member may not know all stores yet.
    pub fn finish(mut self) -> Result<ClusterInventory, Error> {
        self.mark_replaced_stores_lost();
        self.incomplete_reason.take().map(prophet_unavailable).map_or(Ok(self), Err)
    }

    fn add(&mut self, NodeInventory { store, replicas, mut cluster_knowledge }: NodeInventory) {
        cluster_knowledge.shards.extend(replicas.iter().cloned());
        self.cluster_knowledge.merge(cluster_knowledge);
        if !store.is_none() {
            self.replicas.insert(store, replicas);
        }
    }

    /// Marks a store as lost if a newer store responded with the same name and address, which means that its data
    /// directory was replaced.
    fn mark_replaced_stores_lost(&mut self) {
        let responding = self.cluster_knowledge.stores.iter().filter(|store| self.replicas.contains_key(&store.id));
        let store_by_name_and_address: BTreeMap<_, _> =
            responding.map(|store| ((store.name.clone(), store.client_address.clone()), store.id)).collect();
        for store in self.cluster_knowledge.stores.iter_mut().filter(|store| !store.state.is_lost_or_removed()) {
            if store_by_name_and_address
                .get(&(store.name.clone(), store.client_address.clone()))
                .is_some_and(|new| *new > store.id)
            {
                store.state = StoreState::Lost;
            }
        }
    }
}
