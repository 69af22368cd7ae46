//! Reaches the node that leads a shard, for work that should run there.

use std::time::Duration;

use super::{CallError, Router};
use crate::{
    env::Env,
    mutex::lock,
    types::{ShardRoute, StoreId},
    wire::{Forwarded, Response},
};

impl<E: Env> Router<E> {
    /// The store that leads the shard of `key`, by this node's own replica or else by the cache. After wrong guesses
    /// every other one is a replica in turn, since the cache may stay stale while Prophet is away.
    pub(crate) fn guess_leader(&self, key: &[u8], failures: usize) -> Option<StoreId> {
        let route = {
            let state = lock(&self.state);
            let has_key = |route: &&ShardRoute| route.shard.range.contains(key);
            let cached = state.cache.find(key);
            // The cache forgets a leader after any timeout, also one on this very node.
            let own = match cached {
                Some(cached) => state.local.get(&cached.shard.id).filter(|own| has_key(own) && own.term >= cached.term),
                None => state.local.values().find(has_key),
            };
            own.filter(|own| own.leader.is_some()).or(cached).cloned()
        };
        let leader = route.as_ref().and_then(|route| route.leader);
        if failures > 0 || leader.is_none() {
            self.refresh();
        }
        if failures == 0 || failures.is_multiple_of(2) && leader.is_some() {
            return leader.map(|peer| peer.store);
        }
        let peers = &route?.shard.peers;
        peers.get(failures / 2 % peers.len().max(1)).map(|peer| peer.store)
    }

    /// The store that leads the shard of `key` if that is known, and otherwise a replica, which names the leader.
    pub(crate) fn likely_leader(&self, key: &[u8]) -> Option<StoreId> {
        let state = &mut *lock(&self.state);
        let route = state.cache.find_before(key)?;
        route.leader.or_else(|| state.rotation.next(&route.shard.peers, 0, self.env.now())).map(|peer| peer.store)
    }

    /// `store` does not lead the shard of `key`. Returns whether another leader is known.
    pub(crate) fn redirect(&self, key: &[u8], store: StoreId, route: Option<&ShardRoute>) -> bool {
        self.learn(route.map(std::slice::from_ref).unwrap_or_default());
        self.doubt_leader(key, store);
        lock(&self.state).cache.find(key).is_some_and(|route| route.leader.is_some())
    }

    /// Forgets the leader of the shard of `key`, if it is on `store`.
    pub(crate) fn doubt_leader(&self, key: &[u8], store: StoreId) {
        let cache = &mut lock(&self.state).cache;
        let led = cache.find(key).filter(|route| route.leader.is_some_and(|leader| leader.store == store));
        if let Some(shard) = led.map(|route| route.shard.id) {
            cache.forget_leader(shard);
        }
    }

    /// `store` has not answered, so other replicas are asked first for a while.
    pub(crate) fn avoid(&self, store: StoreId) {
        lock(&self.state).rotation.avoid(store, self.env.now());
    }

    /// Sends `request` to another store once, directly or through a third node.
    pub(crate) async fn call_store(
        &self,
        store: StoreId,
        request: Forwarded,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        let address = self.address_book().stores.get(&store).map(|store| store.client_address.clone());
        self.detours.call(&address.ok_or(CallError::NotSent)?, request, timeout).await
    }
}
