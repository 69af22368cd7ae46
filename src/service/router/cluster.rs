//! The cluster as a node knows it: routes, stores and members, from Prophet, from other stores, and from its own store.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Router, State};
use crate::{
    buggify::buggify,
    env::{Channel, Env, within},
    mutex::lock,
    planted,
    probe::probe,
    types::{ClusterId, Instant, KeyRange, Peer, ReplicaId, ShardId, ShardRoute, StoreId},
    wire::{Inventory, Knowledge, MemberInfo, Policy, ProphetReply, ProphetRequest, Request, Response, StoreInfo},
};

/// After this time without Prophet, peers are asked for their routes. It is enough for one silent member and the next
/// one's answer.
const PROPHET_PATIENCE: Duration = Duration::from_millis(1500);
/// The time for a peer to answer with its routes.
const PEER_PATIENCE: Duration = Duration::from_millis(500);
/// After this many unanswered heartbeats of its store a node reports that Prophet is silent.
const HEARTBEATS_UNANSWERED: u32 = 4;
/// The least time between two requests for routes.
const REFRESH_EVERY: Duration = Duration::from_millis(100);

/// The cluster as this node knows it.
#[derive(Clone, Debug, Default)]
pub struct ClusterStatus {
    /// This node's store.
    pub store: StoreId,
    /// The cluster.
    pub cluster: ClusterId,
    /// All shards.
    pub routes: Vec<ShardRoute>,
    /// All stores.
    pub stores: Vec<StoreInfo>,
    /// Prophet's members.
    pub members: Vec<MemberInfo>,
    /// The leading member; none if it is not known.
    pub leader: ReplicaId,
    /// Replicas that are out of service.
    pub quarantined: BTreeSet<ReplicaId>,
    /// True if Prophet's leader has just answered; otherwise this is the last known state.
    pub fresh: bool,
}

impl State {
    /// Quarantined replicas, by Prophet's last answer and by this node's own store.
    fn known_quarantined(&self) -> BTreeSet<ReplicaId> {
        let routes = self.cache.all().into_iter().filter(|route| self.quarantined.contains_key(&route.shard.id));
        let own = routes.filter_map(|route| route.shard.peer_on(self.store).map(|peer| peer.replica));
        self.out_of_service.iter().copied().chain(own).collect()
    }
}

impl<E: Env> Router<E> {
    /// Asks for routes, once for all requests that need them. The requests do not wait for that, since the answer may
    /// take longer than they have time.
    pub(super) fn refresh(&self) {
        if self.may_refresh() {
            let router = self.clone();
            self.env.spawn("routes", async move {
                buggify!(E, Routing, "route-refresh-late");
                router.ask_around().await;
                lock(&router.state).refreshing = false;
            });
        }
    }

    /// Asks Prophet for all routes. Without Prophet it asks the other stores, until one has a newer route.
    async fn ask_around(&self) {
        if within(&self.env, self.rpc.patience(PROPHET_PATIENCE), self.ask_prophet()).await.flatten().is_some() {
            return;
        }
        let own = lock(&self.state).store;
        let mut stores: Vec<_> = {
            let address_book = lock(&self.address_book);
            let others = address_book.stores.values().filter(|store| store.id != own);
            others.map(|store| (store.id, store.client_address.clone())).collect()
        };
        // The node that has made the routes useless would use up another `PEER_PATIENCE`.
        stores.sort_by_key(|(store, _)| lock(&self.state).rotation.avoids(*store));
        for (_, address) in stores {
            let answer =
                self.rpc.call(Channel::Client, &address, Request::Routes, self.rpc.patience(PEER_PATIENCE)).await;
            if let Ok(Response::Routes { routes, stores }) = answer {
                lock(&self.state).has_company = true;
                lock(&self.address_book).learn_from_peer(stores);
                // A peer whose routes are as old as this node's names the leader that has just been forgotten.
                let is_known = |route: &ShardRoute| lock(&self.state).cache.has_term_of(route);
                let (known, others): (Vec<_>, Vec<_>) = routes.into_iter().partition(is_known);
                self.learn(&known);
                if self.learn(&others) {
                    probe!(Routing, "a router learns routes from a peer while Prophet is silent");
                    return;
                }
            }
        }
        planted!(RefreshForEver, std::future::pending::<()>().await);
    }

    fn may_refresh(&self) -> bool {
        let now = self.env.now();
        let mut state = lock(&self.state);
        let may = !state.refreshing && state.refreshed.is_none_or(|before| now.since(before) >= REFRESH_EVERY);
        if may {
            (state.refreshed, state.refreshing) = (Some(now), true);
        }
        may
    }

    async fn ask_prophet(&self) -> Option<ClusterStatus> {
        match self.prophet.ask(ProphetRequest::Cluster).await {
            Ok(ProphetReply::Cluster { cluster, routes, stores, members, leader, quarantined }) => {
                self.hear_prophet();
                lock(&self.address_book).learn(stores.clone(), members.clone());
                self.learn(&routes);
                let mut state = lock(&self.state);
                (state.cluster, state.leader) = (cluster, leader);
                state.out_of_service = quarantined.into_iter().collect();
                let (store, mut routes, quarantined) = (state.store, state.cache.all(), state.known_quarantined());
                // A dead store cannot report that it lost its leaderships.
                let leads = |leader: &Peer| !stores.iter().any(|store| store.id == leader.store && store.is_silent());
                routes.iter_mut().for_each(|route| route.leader = route.leader.filter(leads));
                Some(ClusterStatus { store, cluster, routes, stores, members, leader, quarantined, fresh: true })
            }
            _ => None,
        }
    }

    /// Prophet has just answered this node.
    pub fn hear_prophet(&self) {
        let mut state = lock(&self.state);
        (state.prophet_heard, state.has_company) = (Some(self.env.now()), true);
    }

    /// The time since Prophet answered this node, or since this node started.
    pub fn prophet_silence(&self) -> Duration {
        self.env.now().since(lock(&self.state).prophet_heard.unwrap_or_default())
    }

    /// The time of Prophet's last answer, if there was one since this node started.
    pub(crate) fn prophet_heard(&self) -> Option<Instant> {
        lock(&self.state).prophet_heard
    }

    /// Takes over newer routes. True if there was one.
    pub fn learn(&self, routes: &[ShardRoute]) -> bool {
        let mut state = lock(&self.state);
        routes.iter().filter(|route| state.cache.learn(route)).count() > 0
    }

    /// This node's store is registered.
    pub fn set_store(&self, store: StoreId, cluster: ClusterId) {
        let mut state = lock(&self.state);
        (state.store, state.cluster) = (store, cluster);
    }

    /// This node's store reports changed replicas.
    pub fn learn_local(
        &self,
        changed: Vec<ShardRoute>,
        gone: &[ShardId],
        quarantined: Option<BTreeMap<ShardId, String>>,
    ) {
        let mut state = lock(&self.state);
        for shard in gone.iter() {
            state.local.remove(shard);
            state.confirmations.forget(*shard);
        }
        for route in changed {
            state.cache.learn(&route);
            state.local.insert(route.shard.id, route);
        }
        if let Some(quarantined) = quarantined {
            state.quarantined = quarantined;
        }
    }

    /// Confirms the stores of the address book with which this node shares a shard.
    pub(crate) fn confirm_neighbours(&self) {
        let unconfirmed = lock(&self.address_book).unconfirmed.clone();
        for store in unconfirmed {
            let is_neighbour = lock(&self.state).local.values().any(|route| route.shard.peer_on(store).is_some());
            if is_neighbour {
                lock(&self.address_book).unconfirmed.remove(&store);
            }
        }
    }

    /// The routes and stores for a peer that asks.
    pub fn known(&self) -> (Vec<ShardRoute>, Vec<StoreInfo>) {
        let routes = lock(&self.state).cache.all();
        (routes, lock(&self.address_book).stores.values().cloned().collect())
    }

    /// The addresses of all stores that are in use.
    pub(crate) fn store_addresses(&self) -> Vec<String> {
        let address_book = lock(&self.address_book);
        let stores = address_book.stores.values().filter(|store| !store.state.is_gone());
        let mut addresses: Vec<_> = stores.map(|store| store.client_address.clone()).collect();
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// The answer of this node, which has `policy`, to the census of a recovery.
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

    /// The cluster: from Prophet if it answers soon, otherwise as it was last known.
    pub async fn status(&self) -> ClusterStatus {
        if let Some(status) = self.ask_prophet().await {
            return status;
        }
        let address_book = lock(&self.address_book).clone();
        let state = lock(&self.state);
        ClusterStatus {
            store: state.store,
            cluster: state.cluster,
            routes: state.cache.all(),
            stores: address_book.stores.into_values().collect(),
            members: address_book.members,
            leader: state.leader,
            quarantined: state.known_quarantined(),
            fresh: false,
        }
    }

    /// This node's store; none before it is registered.
    pub fn store(&self) -> StoreId {
        lock(&self.state).store
    }

    /// The range of the shard of `key` and the store of its leader, if that is known to be another node.
    pub(crate) fn led_elsewhere(&self, key: &[u8]) -> Option<(KeyRange, StoreId)> {
        let state = lock(&self.state);
        let route = state.cache.find(key)?;
        let leader = route.leader.filter(|leader| leader.store != state.store)?;
        Some((route.shard.range.clone(), leader.store))
    }

    /// This node's cluster; none before its store runs.
    pub fn cluster(&self) -> ClusterId {
        lock(&self.state).cluster
    }

    /// The settings of the cluster, as Prophet sent them last.
    pub fn known_settings(&self) -> Option<crate::config::ClusterSettings> {
        lock(&self.address_book).settings.clone()
    }

    /// The shards with a replica on this node, as its store knows them, and the replicas out of service.
    pub async fn local(&self) -> (Vec<ShardRoute>, BTreeSet<ReplicaId>) {
        let state = lock(&self.state);
        let elsewhere = state.cache.all().into_iter().filter(|route| state.quarantined.contains_key(&route.shard.id));
        let here = elsewhere.filter(|route| route.shard.peer_on(state.store).is_some());
        (state.local.values().cloned().chain(here).collect(), state.known_quarantined())
    }

    /// Whether this node leads a shard that another node could lead.
    pub async fn leads_with_others(&self) -> bool {
        let state = lock(&self.state);
        let leads = |route: &ShardRoute| route.leader.is_some_and(|leader| leader.store == state.store);
        state.local.values().any(|route| leads(route) && route.shard.voters().count() > 1)
    }

    /// If Prophet has been silent for longer, the node reports it.
    pub(super) fn prophet_patience(&self) -> Duration {
        let settings = lock(&self.address_book).settings.clone();
        settings.map_or(self.store_heartbeat, |settings| settings.heartbeat(self.store_heartbeat))
            * HEARTBEATS_UNANSWERED
    }
}
