//! The knowledge that nodes have of their cluster. When most members of Prophet are lost, the one that goes on may have
//! missed any number of decisions, and gets them back from the nodes that are left.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{MemberInfo, StoreInfo, StoreState};
use crate::{
    config::ClusterSettings,
    types::{ClusterVersion, Shard, StoreId, User, newest},
};

/// The decisions of administrators, which no heartbeat brings back. Each node has them on its disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Policy {
    /// Prophet's next id at that time. Each change takes an id, so a policy with a higher stamp is never older.
    pub stamp: u64,
    /// All users, by name.
    pub users: Vec<User>,
    /// The settings of the cluster.
    pub settings: ClusterSettings,
    /// The stores that are being drained.
    pub draining: Vec<StoreId>,
}

/// The cluster as some nodes know it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Knowledge {
    /// The stores.
    pub stores: Vec<StoreInfo>,
    /// Descriptors of shards. Old ones may overlap newer ones.
    pub shards: Vec<Shard>,
    /// Prophet's members. Some may have been removed since.
    pub members: Vec<MemberInfo>,
    /// The version of the cluster.
    pub version: ClusterVersion,
    /// `None` if none of these nodes has one yet.
    pub policy: Option<Policy>,
}

impl Knowledge {
    /// The stamp of the policy; zero without one.
    pub fn stamp(&self) -> u64 {
        self.policy.as_ref().map_or(0, |policy| policy.stamp)
    }

    /// Takes over all that is newer in `other`.
    pub fn merge(&mut self, other: Knowledge) {
        if other.stamp() > self.stamp() {
            self.policy = other.policy;
        }
        // A later member has a higher id, and begins as a learner.
        let last = |members: &[MemberInfo]| {
            (members.iter().map(|member| member.id).max(), members.iter().filter(|member| member.voter).count())
        };
        if last(&other.members) > last(&self.members) {
            self.members = other.members;
        }
        self.version = self.version.max(other.version);
        self.shards = newest(self.shards.iter().chain(&other.shards)).into_iter().cloned().collect();
        // No store returns from these states, in this order.
        let age = |store: &StoreInfo| (store.state == StoreState::Removed, store.state.is_gone(), store.incarnation);
        let mut all: Vec<_> = std::mem::take(&mut self.stores).into_iter().chain(other.stores).collect();
        all.sort_by_key(age);
        let by_id: BTreeMap<_, _> = all.into_iter().map(|store| (store.id, store)).collect();
        self.stores = by_id.into_values().collect();
    }
}

/// The answer to [`Request::Inventory`](super::Request::Inventory).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Inventory {
    /// The node's store; none before it runs.
    pub store: StoreId,
    /// The descriptors of its replicas that have data.
    pub replicas: Vec<Shard>,
    /// All else that it has heard.
    pub knowledge: Knowledge,
}
