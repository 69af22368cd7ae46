//! Finds and calls the node that leads a shard, for work that should run on that node.

use std::time::Duration;

use matrixkv_base::{
    mutex::lock,
    types::{ShardRoute, StoreId},
    wire::{ForwardedRequest, Response},
};

use super::{CallError, Router};

impl Router {
    /// Guesses which store leads the shard of `key`, from the local replica or else from the route cache. After
    /// `failures` wrong guesses, every second guess rotates through the replicas, because the cache can stay stale
    /// while Prophet is unavailable.
    pub fn guess_leader(&self, key: &[u8], failures: usize) -> Option<StoreId> {
        let route = {
            let state = lock(&self.state);
            let has_key = |route: &&ShardRoute| route.shard.range.contains(key);
            let cached = state.route_cache.find(key);
            // Prefer the route known to this node's own replica over the cached route. The route cache forgets a
            // shard's leader after any timeout, even if that leader is on this node.
            let own = match cached {
                Some(cached) => {
                    state.local_routes.get(&cached.shard.id).filter(|own| has_key(own) && own.term >= cached.term)
                }
                None => state.local_routes.values().find(has_key),
            };
            own.filter(|own| own.leader.is_some()).or(cached).cloned()
        };
        let leader = route.as_ref().and_then(|route| route.leader);
        if failures > 0 || leader.is_none() {
            self.refresh_routes();
        }
        if failures == 0 || failures.is_multiple_of(2) && leader.is_some() {
            return leader.map(|peer| peer.store);
        }
        let peers = &route?.shard.peers;
        peers.get(failures / 2 % peers.len().max(1)).map(|peer| peer.store)
    }

    /// Returns the store that leads the shard of `key` if it is known, and otherwise the store of some replica, which
    /// will redirect to the leader.
    pub(crate) fn likely_leader(&self, key: &[u8]) -> Option<StoreId> {
        let state = &mut *lock(&self.state);
        let route = state.route_cache.find_before(key)?;
        route
            .leader
            .or_else(|| state.replica_rotation.next_replica(&route.shard.peers, 0, self.env.now()))
            .map(|peer| peer.store)
    }

    /// Records that `store` does not lead the shard of `key`, and caches the `route` that it returned. Returns whether
    /// another leader is known.
    pub(crate) fn record_redirect(&self, key: &[u8], store: StoreId, route: Option<&ShardRoute>) -> bool {
        self.update_routes(route.map(std::slice::from_ref).unwrap_or_default());
        self.invalidate_leader(key, store);
        lock(&self.state).route_cache.find(key).is_some_and(|route| route.leader.is_some())
    }

    /// Clears the cached leader of the shard of `key`, if that leader is on `store`.
    pub(crate) fn invalidate_leader(&self, key: &[u8], store: StoreId) {
        let cache = &mut lock(&self.state).route_cache;
        let led = cache.find(key).filter(|route| route.leader.is_some_and(|leader| leader.store == store));
        if let Some(shard) = led.map(|route| route.shard.id) {
            cache.forget_leader(shard);
        }
    }

    /// Records that `store` did not respond, so that other replicas are preferred for a while.
    pub(crate) fn avoid_store(&self, store: StoreId) {
        lock(&self.state).replica_rotation.avoid_store(store, self.env.now());
    }

    /// Sends `request` to another store once, directly or through a third node.
    pub async fn call_store(
        &self,
        store: StoreId,
        request: ForwardedRequest,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        let address = self.address_book().stores.get(&store).map(|store| store.client_address.clone());
        self.relay.call(&address.ok_or(CallError::NotSent)?, request, timeout).await
    }
}
