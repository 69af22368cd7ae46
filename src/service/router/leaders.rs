//! Reaches the node that leads a shard, for work that should run there.

use std::time::Duration;

use super::{CallError, Router, lock};
use crate::{
    env::Env,
    types::StoreId,
    wire::{Forwarded, Response},
};

impl<E: Env> Router<E> {
    /// The store that leads the shard of `key`, by the cache. After wrong guesses every other one is a replica in turn,
    /// since the cache may stay stale while Prophet is away.
    pub(crate) fn guess_leader(&self, key: &[u8], failures: usize) -> Option<StoreId> {
        let route = lock(&self.state).cache.share_before(key).filter(|route| route.shard.range.contains(key)).cloned();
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
