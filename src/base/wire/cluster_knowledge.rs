//! The cluster metadata that each node keeps a copy of. If Prophet loses its quorum, the surviving member may have
//! missed any number of decisions, and recovers them from the remaining nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{MemberInfo, StoreInfo, StoreState};
use crate::{
    config::ClusterSettings,
    types::{ClusterVersion, Shard, StoreId, User, newest_descriptors},
};

/// The decisions of administrators, which Prophet cannot rebuild from heartbeats. Every node therefore persists a copy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClusterPolicy {
    /// The version number of this copy of the policy: the value of Prophet's id counter at the time of the copy. Every
    /// change to the policy increments that counter, so a copy with a higher number is never older.
    pub version: u64,
    /// All users, sorted by name.
    pub users: Vec<User>,
    /// The settings of the cluster.
    pub settings: ClusterSettings,
    /// The stores that are being drained.
    pub draining_stores: Vec<StoreId>,
}

/// The cluster metadata that one or more nodes know.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct KnownClusterMetadata {
    /// The known stores.
    pub stores: Vec<StoreInfo>,
    /// The known shard descriptors. Stale descriptors may overlap newer ones.
    pub shards: Vec<Shard>,
    /// The known members of Prophet. Some may have been removed in the meantime.
    pub members: Vec<MemberInfo>,
    /// The highest known cluster version.
    pub version: ClusterVersion,
    /// The newest known users, settings and drains, or `None` if none of the nodes has received them yet.
    pub policy: Option<ClusterPolicy>,
}

impl KnownClusterMetadata {
    /// Returns the policy's version, [`ClusterPolicy::version`], or zero if there is no policy.
    pub fn policy_version(&self) -> u64 {
        self.policy.as_ref().map_or(0, |policy| policy.version)
    }

    /// Merges `other` into `self`, keeping the newer version of each item.
    pub fn merge(&mut self, other: KnownClusterMetadata) {
        if other.policy_version() > self.policy_version() {
            self.policy = other.policy;
        }
        // Keep the newer of the two member lists. That is the list with the highest member id, because ids only
        // increase. If those are equal, it is the list with more voters, because a member joins as a learner and is
        // promoted later.
        let recency = |members: &[MemberInfo]| {
            (members.iter().map(|member| member.id).max(), members.iter().filter(|member| member.voter).count())
        };
        if recency(&other.members) > recency(&self.members) {
            self.members = other.members;
        }
        self.version = self.version.max(other.version);
        self.shards = newest_descriptors(self.shards.iter().chain(&other.shards)).into_iter().cloned().collect();
        // Sort the records so that the newest one of each store comes last and wins. A store's state only moves from
        // live to lost to removed, and within one state a later run of the node is newer.
        let recency_key = |store: &StoreInfo| {
            (store.state == StoreState::Removed, store.state.is_lost_or_removed(), store.incarnation)
        };
        let mut all: Vec<_> = std::mem::take(&mut self.stores).into_iter().chain(other.stores).collect();
        all.sort_by_key(recency_key);
        let by_id: BTreeMap<_, _> = all.into_iter().map(|store| (store.id, store)).collect();
        self.stores = by_id.into_values().collect();
    }
}

/// The response to [`Request::RecoveryInventory`](super::Request::RecoveryInventory): the replicas and metadata that a
/// node holds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeInventory {
    /// The node's store, or zero if the store is not running yet.
    pub store: StoreId,
    /// The shard descriptors of the store's replicas that have data.
    pub replicas: Vec<Shard>,
    /// The cluster metadata that the node has learned from Prophet and its peers.
    pub cluster_knowledge: KnownClusterMetadata,
}
