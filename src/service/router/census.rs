//! Asks every node that is left what it holds and knows. This node may have been away itself, so it also asks the
//! stores that only others know, and those that look for Prophet's leader at a member.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::{join, join_all};

use super::{Failure, Router, lock};
use crate::{
    env::{Channel, Env},
    types::{ClusterVersion, NodeToken, Shard, ShardId, StoreId},
    wire::{
        Inventory, Knowledge, MemberInfo, Policy, ProphetReply, ProphetRequest, Request, Response, StoreInfo,
        StoreState,
    },
};

/// The time for a node to answer. All that are known are asked at once.
const PATIENCE: Duration = Duration::from_millis(1500);

/// The answers of all nodes.
#[derive(Default)]
pub(super) struct Census {
    pub knowledge: Knowledge,
    /// The replicas with data, for each store that has answered.
    pub replicas: BTreeMap<StoreId, Vec<Shard>>,
    /// The reason why a member may not have heard of all stores yet.
    too_early: Option<String>,
}

impl Census {
    /// The stores in use that have not answered.
    pub fn silent(&self) -> impl Iterator<Item = &StoreInfo> {
        self.knowledge.stores.iter().filter(|store| !store.state.is_gone() && !self.replicas.contains_key(&store.id))
    }

    /// Prophet's members on nodes whose stores are in use.
    pub fn members(&self) -> impl Iterator<Item = &MemberInfo> {
        let is_gone = |node| self.knowledge.stores.iter().any(|store| store.node == node && store.state.is_gone());
        self.knowledge.members.iter().filter(move |member| !is_gone(member.node))
    }

    /// One of the nodes `lost` that is a member of Prophet with another store than the lost `stores`.
    pub fn returned(&self, lost: &[String], stores: &[StoreId]) -> Option<&str> {
        let has_other_store = |member: &&MemberInfo| {
            self.knowledge.stores.iter().any(|store| store.node == member.node && !stores.contains(&store.id))
        };
        self.members().filter(|member| lost.contains(&member.name)).find(has_other_store).map(|member| &*member.name)
    }

    /// Whether the store of that data folder has answered.
    pub fn has_answered(&self, node: NodeToken) -> bool {
        self.knowledge.stores.iter().any(|store| store.node == node && self.replicas.contains_key(&store.id))
    }

    fn add(&mut self, Inventory { store, replicas, mut knowledge }: Inventory) {
        knowledge.shards.extend(replicas.iter().cloned());
        self.knowledge.merge(knowledge);
        self.replicas.extend((!store.is_none()).then_some((store, replicas)));
    }

    /// The folder of a store is lost if a later store answers under its name and at its address.
    fn give_up_replaced(&mut self) {
        let answering = self.knowledge.stores.iter().filter(|store| self.replicas.contains_key(&store.id));
        let places: BTreeMap<_, _> =
            answering.map(|store| ((store.name.clone(), store.client_address.clone()), store.id)).collect();
        for store in self.knowledge.stores.iter_mut().filter(|store| !store.state.is_gone()) {
            if places.get(&(store.name.clone(), store.client_address.clone())).is_some_and(|new| *new > store.id) {
                store.state = StoreState::Lost;
            }
        }
    }
}

impl<E: Env> Router<E> {
    /// The answer of this node, which has `policy`.
    pub fn inventory(&self, policy: Option<Policy>) -> Inventory {
        let (routes, stores) = self.known();
        let address_book = lock(&self.address_book).clone();
        let shards = routes.into_iter().map(|route| route.shard).collect();
        let knowledge =
            Knowledge { stores, shards, members: address_book.members, version: address_book.version, policy };
        let state = lock(&self.state);
        let replicas = state.local.values().map(|route| route.shard.clone()).collect();
        Inventory { store: state.store, replicas, knowledge }
    }

    /// Whether all builds know the requests of a census. This node may have missed the last step to that version, but
    /// not the one before, in which the folders get it.
    fn may_take_census(&self) -> bool {
        let address_book = lock(&self.address_book);
        let in_use = || address_book.stores.values().filter(|store| !store.state.is_gone());
        let is_rising = in_use().all(|store| store.build >= ClusterVersion::REPORTS)
            && in_use().any(|store| store.folder >= ClusterVersion::REPORTS);
        address_book.version >= ClusterVersion::REPORTS || is_rising
    }

    /// `None` in a cluster with older builds.
    pub(super) async fn census(&self) -> Result<Option<Census>, Failure> {
        if !self.may_take_census() {
            return Ok(None);
        }
        let mut census = Census::default();
        let mut stores = vec![self.rpc.own_address().to_owned()];
        let (mut members, mut asked) = (Vec::new(), BTreeSet::from_iter(stores.clone()));
        while !stores.is_empty() || !members.is_empty() {
            self.ask_nodes(&stores, &members, &mut census).await;
            let mut is_new = |address: &String| asked.insert(address.clone());
            stores = census.silent().map(|store| store.client_address.clone()).filter(&mut is_new).collect();
            members = census.members().map(|member| member.rpc_address.clone()).filter(is_new).collect();
        }
        // An administrator may have to name a store that this node has not heard of.
        lock(&self.address_book).learn(census.knowledge.stores.clone(), Vec::new());
        census.give_up_replaced();
        census.too_early.take().map_or(Ok(Some(census)), |why| Err(Failure::NotNow(why)))
    }

    /// Asks the stores of the `census` themselves, since a node that has just started has not heard of its replicas
    /// yet. Returns the shards that have a leader.
    pub(super) async fn ask_stores(&self, census: &mut Census) -> BTreeSet<ShardId> {
        let stores = census.knowledge.stores.iter().filter(|store| census.replicas.contains_key(&store.id));
        let answers = join_all(stores.map(async |store| {
            (store.id, self.rpc.call(Channel::Client, &store.client_address, Request::Checkup, PATIENCE).await)
        }));
        let mut led = BTreeSet::new();
        for (store, answer) in answers.await {
            let checkup = if let Ok(Response::Checkup(checkup)) = answer { checkup.store } else { None };
            let Some(checkup) = checkup.filter(|checkup| checkup.id == store) else {
                census.replicas.retain(|other, replicas| *other != store || !replicas.is_empty());
                continue;
            };
            led.extend(checkup.led.iter().map(|heartbeat| heartbeat.route.shard.id));
            let own = checkup.led.into_iter().map(|heartbeat| heartbeat.route.shard).chain(checkup.leaderless);
            let replicas = census.replicas.entry(store).or_default();
            replicas.extend(own);
            census.knowledge.shards.extend(replicas.iter().cloned());
        }
        led
    }

    async fn ask_nodes(&self, stores: &[String], members: &[String], census: &mut Census) {
        let of_stores = stores.iter().map(|at| self.rpc.call(Channel::Client, at, Request::Inventory, PATIENCE));
        let request = || Request::Prophet(ProphetRequest::Knowledge);
        let of_members = members.iter().map(|at| self.rpc.call(Channel::Prophet, at, request(), PATIENCE));
        let (of_stores, of_members) = join(join_all(of_stores), join_all(of_members)).await;
        for answer in of_stores.into_iter().chain(of_members).flatten() {
            match answer {
                Response::Inventory(inventory) => census.add(*inventory),
                Response::Prophet(ProphetReply::Knowledge(knowledge)) => census.knowledge.merge(*knowledge),
                Response::Prophet(ProphetReply::Later(why)) => census.too_early = Some(why),
                _ => {}
            }
        }
    }
}
