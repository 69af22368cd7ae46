//! The result of polling all nodes for their health reports.

use std::{collections::BTreeMap, time::Duration};

use super::ProphetLeaderStatus;
use crate::{
    config::ClusterSettings,
    types::{ShardRoute, StoreId},
    wire::{DiskReport, HealthReport, MemberInfo, SlowStore, StoreHealthReport, StoreInfo},
};

/// The response received from a store's address during a health poll.
#[derive(Clone, Debug)]
pub enum PollResponse {
    /// No response arrived.
    NoResponse,
    /// A node responded but returned no health report, as it does for an unregistered caller.
    NoReport,
    /// A node returned a health report. The node may be running a different store than the expected one.
    Report(Box<HealthReport>),
}

/// The status of a Prophet member in a health poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberPollStatus {
    /// The member is the leader, or is in two-way contact with the leader.
    Participating,
    /// The member is running, but is not in contact with the leader.
    Disconnected,
    /// The member did not respond.
    NoResponse,
}

/// The responses of all nodes to one health poll, with the cluster metadata needed to interpret them.
pub struct HealthPoll {
    /// The status of Prophet's leader.
    pub prophet_leader: ProphetLeaderStatus,
    /// The reason why Prophet did not respond, or `None` if it did.
    pub prophet_error: Option<String>,
    /// The settings of the cluster, if they are known.
    pub settings: Option<ClusterSettings>,
    /// All stores that have not been removed, each with its response.
    pub stores: BTreeMap<StoreId, (StoreInfo, PollResponse)>,
    /// The voters of Prophet's group, each with its status and the time since the leader last heard from it.
    pub prophet_members: Vec<(MemberInfo, MemberPollStatus, Option<Duration>)>,
    /// The shard routes that Prophet or the polling node knew before the stores were polled.
    pub routes: Vec<ShardRoute>,
    /// The addresses that the polling node cannot reach, each with the error.
    pub unreachable_addresses: Vec<(String, String)>,
    /// Those of `unreachable_addresses` where the expected store is gone, because the node there now runs with a new
    /// data directory that has not registered as a store yet.
    pub addresses_with_new_data_dir: Vec<String>,
    /// The disk report of each store that sent one.
    pub disk_reports: BTreeMap<StoreId, DiskReport>,
    /// The stores that Prophet has marked slow.
    pub slow_stores: Vec<SlowStore>,
}

impl HealthPoll {
    /// Returns the health report of `store`, unless it is missing or came from a different store at the same address.
    pub(super) fn store_report(&self, store: StoreId) -> Option<&StoreHealthReport> {
        let (_, PollResponse::Report(health_report)) = self.stores.get(&store)? else { return None };
        health_report.store.as_ref().filter(|health_report| health_report.id == store)
    }

    /// Returns the health reports of all stores that sent one.
    pub(super) fn store_reports(&self) -> impl Iterator<Item = &StoreHealthReport> {
        self.stores.keys().filter_map(|store| self.store_report(*store))
    }

    /// Returns the most votes that any one of `stores` could win in an election among them. A store gets its own vote,
    /// and that of each store with which it has two-way contact.
    ///
    /// Set `share_a_shard` if the stores hold replicas of the same shard. Two stores then count as being in contact
    /// only if each has reported reaching the other. The absence of an error is not enough, because right after a
    /// replica move the stores have not tried to reach each other yet.
    pub(super) fn best_candidate_vote_count(&self, stores: &[StoreId], share_a_shard: bool) -> usize {
        let misses = |one: StoreId, other: StoreId| {
            let address = &self.stores[&other].0.raft_address;
            let Some((_, PollResponse::Report(node))) = self.stores.get(&one) else { return false };
            let is_untried = node.store.iter().any(|own| !own.neighbour_reachability.contains(&(other, true)));
            share_a_shard && one != other && is_untried
                || node.unreachable_addresses.iter().any(|(unreachable, _)| unreachable == address)
                || node.store.iter().any(|own| own.neighbour_reachability.contains(&(other, false)))
        };
        let votes =
            |one: &StoreId| stores.iter().filter(|other| !misses(*one, **other) && !misses(**other, *one)).count();
        stores.iter().map(votes).max().unwrap_or_default()
    }

    /// Whether `store` responded to the health poll.
    pub fn has_responded(&self, store: StoreId) -> bool {
        self.store_report(store).is_some() || matches!(self.stores.get(&store), Some((_, PollResponse::NoReport)))
    }
}
