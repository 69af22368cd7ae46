//! A node's view of the cluster: routes, stores and Prophet's members, learned from Prophet, from peers and from the
//! local store.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use matrixkv_base::{
    buggify::buggify,
    mutex::lock,
    probe::probe,
    types::{ClusterId, Instant, KeyRange, Peer, ReplicaId, ShardId, ShardRoute, StoreId},
    wire::{
        ClusterPolicy, KnownClusterMetadata, MemberInfo, NodeInventory, ProphetReply, ProphetRequest, Request,
        Response, StoreInfo,
    },
};
use matrixkv_env::{Channel, within};

use super::{Router, RouterState};

/// How long a request for the cluster's status waits for Prophet before the node responds with what it knows. Long
/// enough for a few members to time out before the leader responds.
pub(crate) const PROPHET_RESPONSE_TIMEOUT: Duration = Duration::from_millis(3500);
/// How long a route refresh waits for Prophet before it falls back to peers. Long enough for one member to time out and
/// the next to respond.
const PROPHET_REFRESH_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for a peer's response to a request for its routes.
const PEER_ROUTES_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of store heartbeat intervals without a response after which a node reports Prophet as unreachable.
const MISSED_HEARTBEATS_MAX: u32 = 4;
/// Minimum interval between two route refreshes.
const ROUTE_REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The cluster as this node knows it.
#[derive(Clone, Debug, Default)]
pub struct ClusterStatus {
    /// This node's store.
    pub local_store: StoreId,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The routes of all shards.
    pub routes: Vec<ShardRoute>,
    /// All stores of the cluster.
    pub stores: Vec<StoreInfo>,
    /// Prophet's members.
    pub members: Vec<MemberInfo>,
    /// The member that leads Prophet, or `ReplicaId::NONE` if unknown.
    pub prophet_leader: ReplicaId,
    /// The quarantined replicas, which serve no requests.
    pub quarantined_replicas: BTreeSet<ReplicaId>,
    /// True if this status came from Prophet's leader just now, and false if it is the last known state.
    pub is_fresh_from_prophet: bool,
}

impl RouterState {
    /// Returns the quarantined replicas that Prophet last reported, plus those of the local store.
    fn known_quarantined_replicas(&self) -> BTreeSet<ReplicaId> {
        let routes = self
            .route_cache
            .all()
            .into_iter()
            .filter(|route| self.local_quarantine_reasons.contains_key(&route.shard.id));
        let own = routes.filter_map(|route| route.shard.peer_on(self.local_store_id).map(|peer| peer.replica));
        self.cluster_quarantined_replicas.iter().copied().chain(own).collect()
    }
}

impl Router {
    /// Starts a background refresh of the route cache, unless one is in flight or started very recently. Requests do
    /// not wait for it, because it may outlast their deadlines.
    pub(super) fn refresh_routes(&self) {
        if self.try_start_route_refresh() {
            let router = self.clone();
            self.env.spawn("routes", async move {
                buggify!(Routing, "route-refresh-late");
                router.fetch_routes().await;
                lock(&router.state).is_refreshing = false;
            });
        }
    }

    /// Fetches all routes from Prophet. If Prophet does not respond, queries the other stores until one returns a newer
    /// route.
    async fn fetch_routes(&self) {
        if within(&self.env, self.rpc.add_round_trip_margin(PROPHET_REFRESH_TIMEOUT), self.fetch_cluster_status())
            .await
            .flatten()
            .is_some()
        {
            return;
        }
        let own = lock(&self.state).local_store_id;
        let mut stores: Vec<_> = {
            let address_book = lock(&self.address_book);
            let others = address_book.stores.values().filter(|store| store.id != own);
            others.map(|store| (store.id, store.client_address.clone())).collect()
        };
        // Query recently unresponsive stores last. The node whose failure caused this refresh would waste another
        // `PEER_ROUTES_TIMEOUT`.
        stores.sort_by_key(|(store, _)| lock(&self.state).replica_rotation.is_store_avoided(*store));
        for (_, address) in stores {
            let response = self
                .rpc
                .call(Channel::Client, &address, Request::Routes, self.rpc.add_round_trip_margin(PEER_ROUTES_TIMEOUT))
                .await;
            if let Ok(Response::Routes { routes, stores }) = response {
                lock(&self.state).has_cluster_contact = true;
                lock(&self.address_book).update_from_peer(stores);
                // Stop only if this peer knows a newer shard descriptor or term. Otherwise it is as stale as this node,
                // and names the same leader that has just failed, so ask the next peer.
                let is_known = |route: &ShardRoute| lock(&self.state).route_cache.has_same_shard_and_term(route);
                let (known, others): (Vec<_>, Vec<_>) = routes.into_iter().partition(is_known);
                self.update_routes(&known);
                if self.update_routes(&others) {
                    probe!(Routing, "a router learns routes from a peer while Prophet is silent");
                    return;
                }
            }
        }
    }

    fn try_start_route_refresh(&self) -> bool {
        let now = self.env.now();
        let mut state = lock(&self.state);
        let may_start = !state.is_refreshing
            && state.last_route_refresh_at.is_none_or(|before| now.since(before) >= ROUTE_REFRESH_INTERVAL_MIN);
        if may_start {
            (state.last_route_refresh_at, state.is_refreshing) = (Some(now), true);
        }
        may_start
    }

    async fn fetch_cluster_status(&self) -> Option<ClusterStatus> {
        match self.prophet.call(ProphetRequest::Cluster).await {
            Ok(ProphetReply::Cluster { cluster, routes, stores, members, leader, quarantined }) => {
                self.record_prophet_contact();
                lock(&self.address_book).update_from_prophet(stores.clone(), members.clone());
                self.update_routes(&routes);
                let mut state = lock(&self.state);
                (state.cluster, state.prophet_leader) = (cluster, leader);
                state.cluster_quarantined_replicas = quarantined.into_iter().collect();
                let store = state.local_store_id;
                let mut routes = state.route_cache.all();
                let quarantined = state.known_quarantined_replicas();
                // Hide leaders on stores that miss their heartbeats. A dead store cannot report that it lost its
                // leaderships.
                let leads = |leader: &Peer| {
                    !stores.iter().any(|store| store.id == leader.store && store.is_down_or_unresponsive())
                };
                routes.iter_mut().for_each(|route| route.leader = route.leader.filter(leads));
                Some(ClusterStatus {
                    local_store: store,
                    cluster,
                    routes,
                    stores,
                    members,
                    prophet_leader: leader,
                    quarantined_replicas: quarantined,
                    is_fresh_from_prophet: true,
                })
            }
            _ => None,
        }
    }

    /// Records that Prophet has just responded to this node.
    pub fn record_prophet_contact(&self) {
        let mut state = lock(&self.state);
        (state.last_prophet_contact, state.has_cluster_contact) = (Some(self.env.now()), true);
    }

    /// Returns the time since Prophet last responded, or since this node started if it never has.
    pub fn time_since_prophet_contact(&self) -> Duration {
        self.env.now().since(lock(&self.state).last_prophet_contact.unwrap_or_default())
    }

    /// Returns when Prophet last responded, or `None` if it has not since this node started.
    pub(crate) fn last_prophet_contact(&self) -> Option<Instant> {
        lock(&self.state).last_prophet_contact
    }

    /// Adds `routes` to the cache, except where it has newer ones. Returns whether the cache changed.
    pub fn update_routes(&self, routes: &[ShardRoute]) -> bool {
        let mut state = lock(&self.state);
        routes.iter().filter(|route| state.route_cache.insert_if_newer(route)).count() > 0
    }

    /// Records this node's store id and cluster id once the store is registered.
    pub fn set_store_and_cluster_ids(&self, store: StoreId, cluster: ClusterId) {
        let mut state = lock(&self.state);
        (state.local_store_id, state.cluster) = (store, cluster);
    }

    /// Applies the local store's report of `changed` and `removed` replicas. `quarantined`, if present, replaces
    /// the list of quarantined ones.
    pub fn update_local_replicas(
        &self,
        changed: Vec<ShardRoute>,
        removed: &[ShardId],
        quarantined: Option<BTreeMap<ShardId, String>>,
    ) {
        let mut state = lock(&self.state);
        for shard in removed.iter() {
            state.local_routes.remove(shard);
            state.read_confirmations.forget(*shard);
        }
        for route in changed {
            state.route_cache.insert_if_newer(&route);
            state.local_routes.insert(route.shard.id, route);
        }
        if let Some(quarantined) = quarantined {
            state.local_quarantine_reasons = quarantined;
        }
    }

    /// Marks stores as confirmed members of this cluster if they share a shard with this node. A store that only a peer
    /// has reported may belong to a copy of the cluster, so until it is confirmed it is not persisted and cannot make
    /// this node exit; see `AddressBook::unconfirmed`.
    pub(crate) fn confirm_stores_sharing_a_shard(&self) {
        let unconfirmed = lock(&self.address_book).unconfirmed.clone();
        for store in unconfirmed {
            let is_neighbour =
                lock(&self.state).local_routes.values().any(|route| route.shard.peer_on(store).is_some());
            if is_neighbour {
                lock(&self.address_book).unconfirmed.remove(&store);
            }
        }
    }

    /// Returns all cached routes and all known stores, as sent to a peer that requests them.
    pub fn routes_and_stores(&self) -> (Vec<ShardRoute>, Vec<StoreInfo>) {
        let routes = lock(&self.state).route_cache.all();
        (routes, lock(&self.address_book).stores.values().cloned().collect())
    }

    /// Returns the sorted client addresses of all stores that are neither removed nor lost.
    pub(crate) fn store_addresses(&self) -> Vec<String> {
        let address_book = lock(&self.address_book);
        let stores = address_book.stores.values().filter(|store| !store.state.is_lost_or_removed());
        let mut addresses: Vec<_> = stores.map(|store| store.client_address.clone()).collect();
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Builds this node's inventory for a recovery: its replicas and what it knows about the cluster, including its
    /// copy of the users and settings (`policy`).
    pub fn node_inventory(&self, policy: Option<ClusterPolicy>) -> NodeInventory {
        let (routes, stores) = self.routes_and_stores();
        let address_book = lock(&self.address_book).clone();
        let shards = routes.into_iter().map(|route| route.shard).collect();
        let cluster_knowledge = KnownClusterMetadata {
            stores,
            shards,
            members: address_book.members,
            version: address_book.version,
            policy,
        };
        let state = lock(&self.state);
        let replicas = state.local_routes.values().map(|route| route.shard.clone()).collect();
        NodeInventory { store: state.local_store_id, replicas, cluster_knowledge }
    }

    /// Returns the cluster's status from Prophet, or the last known status if Prophet does not respond in time.
    pub async fn status(&self) -> ClusterStatus {
        if let Some(status) = within(&self.env, PROPHET_RESPONSE_TIMEOUT, self.fetch_cluster_status()).await.flatten() {
            return status;
        }
        let address_book = lock(&self.address_book).clone();
        let state = lock(&self.state);
        ClusterStatus {
            local_store: state.local_store_id,
            cluster: state.cluster,
            routes: state.route_cache.all(),
            stores: address_book.stores.into_values().collect(),
            members: address_book.members,
            prophet_leader: state.prophet_leader,
            quarantined_replicas: state.known_quarantined_replicas(),
            is_fresh_from_prophet: false,
        }
    }

    /// Returns this node's store id, or `StoreId::NONE` before the store is registered.
    pub fn own_store_id(&self) -> StoreId {
        lock(&self.state).local_store_id
    }

    /// Returns the key range and the leader's store for the shard of `key`, if another node is known to lead it.
    pub(crate) fn remote_leader(&self, key: &[u8]) -> Option<(KeyRange, StoreId)> {
        let state = lock(&self.state);
        let route = state.route_cache.find(key)?;
        let leader = route.leader.filter(|leader| leader.store != state.local_store_id)?;
        Some((route.shard.range.clone(), leader.store))
    }

    /// Returns this node's cluster id, which is unset until its store has started.
    pub fn cluster_id(&self) -> ClusterId {
        lock(&self.state).cluster
    }

    /// Returns the cluster settings that Prophet last sent.
    pub fn known_settings(&self) -> Option<matrixkv_base::config::ClusterSettings> {
        lock(&self.address_book).settings.clone()
    }

    /// Returns the routes of this node's replicas as its store reports them, and all known quarantined replicas.
    pub async fn local_replicas(&self) -> (Vec<ShardRoute>, BTreeSet<ReplicaId>) {
        let state = lock(&self.state);
        let quarantined = state
            .route_cache
            .all()
            .into_iter()
            .filter(|route| state.local_quarantine_reasons.contains_key(&route.shard.id));
        let local_quarantined = quarantined.filter(|route| route.shard.peer_on(state.local_store_id).is_some());
        (state.local_routes.values().cloned().chain(local_quarantined).collect(), state.known_quarantined_replicas())
    }

    /// Returns whether this node leads any shard that has another voter to transfer leadership to.
    pub async fn has_transferable_leadership(&self) -> bool {
        let state = lock(&self.state);
        let leads = |route: &ShardRoute| route.leader.is_some_and(|leader| leader.store == state.local_store_id);
        state.local_routes.values().any(|route| leads(route) && route.shard.voters().count() > 1)
    }

    /// Returns how long Prophet may go without responding before this node reports it as unreachable.
    pub(super) fn prophet_contact_timeout(&self) -> Duration {
        let settings = lock(&self.address_book).settings.clone();
        settings.map_or(self.store_heartbeat_interval, |settings| {
            settings.heartbeat_interval(self.store_heartbeat_interval)
        }) * MISSED_HEARTBEATS_MAX
    }
}
