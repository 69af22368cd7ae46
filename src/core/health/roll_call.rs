//! The result of polling all nodes for their health reports.

use std::{collections::BTreeMap, time::Duration};

use super::Leader;
use crate::{
    config::ClusterSettings,
    types::{ShardRoute, StoreId},
    wire::{Checkup, DiskReport, MemberInfo, SlowStore, StoreCheckup, StoreInfo},
};

/// The response received from a store's address during a health poll.
#[derive(Clone, Debug)]
pub enum Answer {
    /// No response arrived.
    Missing,
    /// A node responded but returned no health report, as it does for an unregistered caller.
    Present,
    /// A node returned a health report. The node may be running a different store than the expected one.
    Checkup(Box<Checkup>),
}

/// The status of a Prophet member in a health poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberAnswer {
    /// The member is the leader, or is in two-way contact with the leader.
    TakesPart,
    /// The member is running, but is not in contact with the leader.
    Apart,
    /// The member did not respond.
    Missing,
}

/// The responses of all nodes to one health poll, with the cluster metadata needed to interpret them.
pub struct RollCall {
    /// The status of Prophet's leader.
    pub leader: Leader,
    /// The reason why Prophet did not respond, or `None` if it did.
    pub prophet_cause: Option<String>,
    /// The settings of the cluster, if they are known.
    pub settings: Option<ClusterSettings>,
    /// All stores that have not been removed, each with its response.
    pub stores: BTreeMap<StoreId, (StoreInfo, Answer)>,
    /// The voters of Prophet's group, each with its status and the time since the leader last heard from it.
    pub members: Vec<(MemberInfo, MemberAnswer, Option<Duration>)>,
    /// The shard routes, as Prophet or the polling node knew them before the poll.
    pub routes: Vec<ShardRoute>,
    /// The addresses that the polling node cannot reach, each with the error.
    pub unreachable: Vec<(String, String)>,
    /// The unreachable addresses at which a node runs with a new data directory that has not registered as a store yet.
    pub new_folders: Vec<String>,
    /// The disk report of each store that sent one.
    pub disks: BTreeMap<StoreId, DiskReport>,
    /// The stores that Prophet has marked slow.
    pub slow: Vec<SlowStore>,
}

impl RollCall {
    /// Returns the health report of `store`, unless it is missing or came from a different store at the same address.
    pub(super) fn checkup(&self, store: StoreId) -> Option<&StoreCheckup> {
        let (_, Answer::Checkup(checkup)) = self.stores.get(&store)? else { return None };
        checkup.store.as_ref().filter(|checkup| checkup.id == store)
    }

    /// Returns the health reports of all stores that sent one.
    pub(super) fn checkups(&self) -> impl Iterator<Item = &StoreCheckup> {
        self.stores.keys().filter_map(|store| self.checkup(*store))
    }

    /// Returns the most votes that any one of `stores` could get from the others: the number of stores, itself
    /// included, with which it has two-way contact.
    ///
    /// If `share_a_shard` is set, a link counts only if both stores have reported contact over it. Right after a
    /// replica move the stores have not tried their link yet, so neither would report it as broken.
    pub(super) fn most_connected(&self, stores: &[StoreId], share_a_shard: bool) -> usize {
        let misses = |one: StoreId, other: StoreId| {
            let address = &self.stores[&other].0.raft_address;
            let Some((_, Answer::Checkup(node))) = self.stores.get(&one) else { return false };
            let is_untried = node.store.iter().any(|own| !own.neighbours.contains(&(other, true)));
            share_a_shard && one != other && is_untried
                || node.unreachable.iter().any(|(unreachable, _)| unreachable == address)
                || node.store.iter().any(|own| own.neighbours.contains(&(other, false)))
        };
        let votes =
            |one: &StoreId| stores.iter().filter(|other| !misses(*one, **other) && !misses(**other, *one)).count();
        stores.iter().map(votes).max().unwrap_or_default()
    }

    /// Whether `store` responded to the poll.
    pub fn answers(&self, store: StoreId) -> bool {
        self.checkup(store).is_some() || matches!(self.stores.get(&store), Some((_, Answer::Present)))
    }
}
