//! The result that a recovery would have, by the rules of Prophet's plan and the replicas that the nodes hold.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::{Failure, Router, census::Census};
use crate::{
    env::Env,
    types::{KeyRange, Layout, Peer, Shard, ShardId, StoreId},
    wire::{MemberInfo, StoreInfo},
};

/// The future of a shard without the lost stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fate {
    /// It keeps a majority, and loses nothing.
    Kept,
    /// It goes on with the data of one replica.
    OneReplica,
    /// No replica has its rows.
    Empty,
}

/// The result that a recovery would have.
#[derive(Debug)]
pub struct Preview {
    /// The stores that have answered.
    pub left: Vec<StoreInfo>,
    /// The stores that are neither lost nor have answered. No recovery begins without them.
    pub silent: Vec<StoreInfo>,
    /// All keys, ascending, with their shard if a node knows it.
    pub shards: Vec<(KeyRange, Option<ShardId>, Fate)>,
    /// Whether most members of Prophet are left.
    pub keeps_prophet: bool,
    /// The number of users.
    pub users: usize,
}

impl<E: Env> Router<E> {
    /// The result of giving up the stores that `lost` names, by their nodes' names or by their numbers. `None` in a
    /// cluster with older builds.
    pub async fn preview(&self, lost: &[String]) -> Result<Option<Preview>, Failure> {
        Ok(self.census().await?.map(|census| Preview::new(&census, lost)))
    }
}

impl Preview {
    fn new(census: &Census, lost: &[String]) -> Preview {
        let stores = &census.knowledge.stores;
        let is_named = |store: &StoreInfo| {
            lost.iter().any(|word| [store.name.clone(), store.id.to_string(), store.id.0.to_string()].contains(word))
        };
        let (left, silent): (Vec<_>, Vec<_>) = stores
            .iter()
            .filter(|store| !store.state.is_gone() && !is_named(store))
            .cloned()
            .partition(|store| census.replicas.contains_key(&store.id));
        let is_left = |member: &&MemberInfo| left.iter().chain(&silent).any(|store| store.node == member.node);
        let voters = || census.knowledge.members.iter().filter(|member| member.voter);
        let keeps_prophet = 2 * voters().filter(is_left).count() > voters().count();
        let replicas =
            left.iter().map(|store| (store.id, census.replicas[&store.id].iter().map(|shard| (shard.id, shard))));
        let held = Held {
            replicas: replicas.map(|(store, replicas)| (store, replicas.collect())).collect(),
            silent: silent.iter().map(|store| store.id).collect(),
            is_current: keeps_prophet,
        };
        let shards = held.fates(Layout::new(&census.knowledge.shards));
        let users = census.knowledge.policy.as_ref().map_or(0, |policy| policy.users.len());
        Preview { left, silent, shards, keeps_prophet, users }
    }
}

/// The replicas that are left.
struct Held<'a> {
    replicas: BTreeMap<StoreId, BTreeMap<ShardId, &'a Shard>>,
    /// These stores are taken to come back with their replicas.
    silent: BTreeSet<StoreId>,
    /// Whether the descriptors have every move. Otherwise a voter may have left its store long ago.
    is_current: bool,
}

impl Held<'_> {
    fn fates(&self, Layout { shards, gaps }: Layout) -> Vec<(KeyRange, Option<ShardId>, Fate)> {
        // A shard has a higher id than the one that it was split off, whose fate is known by then.
        let by_id: BTreeMap<_, _> = shards.into_iter().map(|shard| (shard.id, shard)).collect();
        let (mut kept, mut fates) = (BTreeSet::new(), Vec::new());
        for shard in by_id.into_values() {
            let is_kept =
                2 * shard.voters().filter(|peer| self.votes(&shard, peer, &kept)).count() > shard.voters().count();
            kept.extend(is_kept.then_some(shard.id));
            let fate = if is_kept { Fate::Kept } else { self.fate_of_rows(&shard.range, Some(&shard), &kept) };
            fates.push((shard.range, Some(shard.id), fate));
        }
        fates.extend(gaps.iter().map(|range| (range.clone(), None, self.fate_of_rows(range, None, &kept))));
        fates.sort_by(|a, b| a.0.start.cmp(&b.0.start));
        fates
    }

    /// Whether the voter is left. A voter that has missed its split catches up if the shard before it is `kept`.
    fn votes(&self, shard: &Shard, peer: &Peer, kept: &BTreeSet<ShardId>) -> bool {
        let Some(replicas) = self.replicas.get(&peer.store) else { return self.silent.contains(&peer.store) };
        let catches_up = |other: &&Shard| kept.contains(&other.id) && other.range.covers(&shard.range);
        self.is_current || replicas.contains_key(&shard.id) || replicas.values().any(catches_up)
    }

    /// The fate of keys without a majority.
    fn fate_of_rows(&self, range: &KeyRange, shard: Option<&Shard>, kept: &BTreeSet<ShardId>) -> Fate {
        let has_replica = shard.is_some_and(|shard| {
            self.replicas.values().any(|replicas| replicas.contains_key(&shard.id))
                || shard.peers.iter().any(|peer| self.silent.contains(&peer.store))
        });
        let has_rows = |other: &&Shard| !kept.contains(&other.id) && other.range.covers(range);
        match has_replica || self.replicas.values().flat_map(BTreeMap::values).any(has_rows) {
            true => Fate::OneReplica,
            false => Fate::Empty,
        }
    }
}
