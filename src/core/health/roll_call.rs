//! The answers of all nodes to one question for their state.

use std::{collections::BTreeMap, time::Duration};

use super::Leader;
use crate::{
    config::ClusterSettings,
    types::{ShardRoute, StoreId},
    wire::{Checkup, DiskReport, MemberInfo, SlowStore, StoreCheckup, StoreInfo},
};

/// The answer from the address of a store.
#[derive(Clone, Debug)]
pub enum Answer {
    /// There is none.
    Missing,
    /// A node is there, and gives no checkup, as to a caller that is not registered.
    Present,
    /// A node has answered. It may have another store than the one that was meant.
    Checkup(Box<Checkup>),
}

/// The answer of a member of Prophet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberAnswer {
    /// It leads, or hears the leader and is heard.
    TakesPart,
    /// It runs and does not take part.
    Apart,
    /// There is none.
    Missing,
}

/// A cluster, by the answers of its nodes.
pub struct RollCall {
    /// Prophet's leader.
    pub leader: Leader,
    /// The reason why Prophet does not answer, if it does not.
    pub prophet_cause: Option<String>,
    /// The settings of the cluster, if they are known.
    pub settings: Option<ClusterSettings>,
    /// The stores that were not removed.
    pub stores: BTreeMap<StoreId, (StoreInfo, Answer)>,
    /// The voters of Prophet's group, each with the silence that its leader has measured.
    pub members: Vec<(MemberInfo, MemberAnswer, Option<Duration>)>,
    /// The shards, as Prophet or the asking node knew them before.
    pub routes: Vec<ShardRoute>,
    /// The addresses that the asking node cannot reach, each with the cause.
    pub unreachable: Vec<(String, String)>,
    /// Those of these addresses at which a node answers that has a new data folder, and is no store yet.
    pub new_folders: Vec<String>,
    /// The reports of the stores on their disks.
    pub disks: BTreeMap<StoreId, DiskReport>,
    /// The stores that Prophet holds for slow.
    pub slow: Vec<SlowStore>,
}

impl RollCall {
    /// The checkup of `store`, if that very store has answered with one.
    pub(super) fn checkup(&self, store: StoreId) -> Option<&StoreCheckup> {
        let (_, Answer::Checkup(checkup)) = self.stores.get(&store)? else { return None };
        checkup.store.as_ref().filter(|checkup| checkup.id == store)
    }

    /// The checkups of all stores that have answered.
    pub(super) fn checkups(&self) -> impl Iterator<Item = &StoreCheckup> {
        self.stores.keys().filter_map(|store| self.checkup(*store))
    }

    /// The most of `stores` that one of them hears and is heard by, itself included: the votes that it could get.
    ///
    /// Stores that `share_a_shard` must report that they hear each other. Right after a replica has moved, they have
    /// not tried their link yet, and so do not miss each other even if it is cut.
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

    /// Whether `store` has answered.
    pub fn answers(&self, store: StoreId) -> bool {
        self.checkup(store).is_some() || matches!(self.stores.get(&store), Some((_, Answer::Present)))
    }
}
