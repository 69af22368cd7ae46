//! Keeps requests away from stores that do not respond. A write to a frozen store waits until its deadline and has an
//! unknown outcome, whereas a ping can safely be abandoned. So a store that has not responded recently is pinged before
//! each write, and an [unresponsive](super::pings) store before any request.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures_util::future::select;
use matrixkv_base::{
    mutex::lock,
    probe::probe,
    types::{Instant, PeerRole, ShardRoute, StoreId},
    wire::{ForwardedRequest, Op, Request, Response},
};
use matrixkv_env::{Channel, within};

use super::{
    CallError, Router, RouterState,
    successor::{LEADER_POLL_INTERVAL, LEADER_SEARCH_DELAY},
    unavailable,
};
use crate::error::{Cause, Error};

/// Minimum interval between updates of a store's last response time, which spares most requests a mutex.
const LAST_RESPONSE_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// How long after its last response a store still receives writes without being pinged first.
const PING_AFTER_IDLE: Duration = Duration::from_secs(5);

/// The time of each store's last response.
#[derive(Default)]
pub(super) struct LastResponses(BTreeMap<StoreId, Instant>);

/// How recently a store responded to this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LastResponseAge {
    JustNow,
    Recently,
    LongAgo,
    /// Pings show that the store is unreachable or stalled.
    Unresponsive,
}

impl LastResponseAge {
    /// Returns whether the store must respond to a ping before `op` is sent to it.
    #[inline]
    pub fn needs_ping(self, op: &Op) -> bool {
        match self {
            LastResponseAge::JustNow | LastResponseAge::Recently => false,
            LastResponseAge::LongAgo => !op.is_read(),
            // Ping an unresponsive store before sending it a request, unless the request is for a later page of an
            // export. Only the store that served the first page can serve later ones, so there is no other store to try
            // if the ping fails.
            LastResponseAge::Unresponsive => op.pinned_view_store().is_none(),
        }
    }
}

impl LastResponses {
    pub fn last_response_age(&self, store: StoreId, now: Instant) -> LastResponseAge {
        match self.0.get(&store) {
            Some(at) if now < *at + LAST_RESPONSE_UPDATE_INTERVAL => LastResponseAge::JustNow,
            Some(at) if now < *at + PING_AFTER_IDLE => LastResponseAge::Recently,
            _ => LastResponseAge::LongAgo,
        }
    }

    pub fn record(&mut self, store: StoreId, now: Instant) {
        self.0.insert(store, now);
    }
}

impl RouterState {
    /// Clears the shard's cached leader after a failed attempt, but only if it is still on `store`. Another request may
    /// have found the new leader in the meantime.
    pub(super) fn forget_leader_if_on_store(&mut self, route: &ShardRoute, store: StoreId) {
        let leader = self.route_cache.find(&route.shard.range.start).and_then(|known| known.leader);
        if leader.is_some_and(|leader| leader.store == store) {
            self.route_cache.forget_leader(route.shard.id);
        }
    }

    /// Records that a request to `store` timed out. The store is then tried last, and is pinged before the next write.
    pub(super) fn mark_suspect(&mut self, store: StoreId, now: Instant) {
        self.replica_rotation.avoid_store(store, now);
        self.last_responses.0.remove(&store);
    }
}

impl Router {
    /// Pings `store` at `address` before `op` is sent, and returns how much of `remaining` remains. Returns `None` if
    /// the store is stalled, or if the ping times out or another store becomes leader first.
    pub(super) async fn ping_before_request(
        &self,
        op: &Op,
        store: StoreId,
        address: &str,
        remaining: Duration,
    ) -> Option<Duration> {
        if self.rpc.is_own_address(address) {
            return (!self.is_local_store_stalled(self.env.now())).then_some(remaining);
        }
        let deadline = self.env.now() + remaining;
        let timeout = self.rpc.add_round_trip_margin(self.read_timeout(remaining / 2)).min(remaining / 2);
        // Stop waiting for the ping as soon as another store leads the shard. Followers keep redirecting requests to a
        // hung leader until they elect a new one, so this request may already have pinged that leader once in vain.
        let new_leader = async {
            if !self.is_unresponsive(store) {
                self.env.sleep(self.rpc.add_round_trip_margin(LEADER_SEARCH_DELAY)).await;
            }
            self.wait_for_new_leader(op.key(), store).await;
        };
        let cancel = async { within(&self.env, timeout, new_leader).await.unwrap_or_default() };
        let response = self.relay.call_until_cancelled(address, ForwardedRequest::Ping, timeout, cancel).await;
        probe!(Routing, response.is_err() && !op.is_read(), "a write is kept from a store that answers no ping");
        probe!(Routing, response == Ok(Response::StoreStalled), "a request is kept from a store that is stalled");
        (response == Ok(Response::Pong)).then(|| deadline.since(self.env.now()))
    }

    /// Sends `request` once to the store at `address`. Fails before `timeout` if pings show that the store is
    /// unresponsive.
    pub(crate) async fn call_while_responsive(
        &self,
        address: &str,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        let until_unresponsive = async {
            // Give new pings time to complete. If the store has only just become responsive again, the earlier pings
            // still show it as unresponsive.
            self.env.sleep(self.rpc.add_round_trip_margin(LEADER_SEARCH_DELAY)).await;
            while !self.is_address_unresponsive(address) {
                self.env.sleep(LEADER_POLL_INTERVAL).await;
            }
            Err(CallError::NoResponse)
        };
        let call = self.rpc.call(Channel::Client, address, request, timeout);
        select(pin!(call), pin!(until_unresponsive)).await.factor_first().0
    }

    /// Records that `store` did not respond, so that the next attempt goes to another replica. Returns the error for
    /// this attempt.
    pub(super) fn on_no_response(&self, route: &ShardRoute, store: StoreId) -> Error {
        let mut state = lock(&self.state);
        state.forget_leader_if_on_store(route, store);
        state.mark_suspect(store, self.env.now());
        unavailable(format!("no answer from {store}"))
    }

    /// Builds the error for a request that exceeded its deadline. The message lists each unreachable replica with the
    /// cause.
    pub(super) fn deadline_error(&self, op: &Op, last: Option<&Error>) -> Error {
        let cause = last.map_or(Cause::Unavailable, Error::cause);
        let reason = last.map_or_else(|| "no route to the key's shard is known yet".into(), Error::to_string);
        let shard = lock(&self.state).route_cache.find_before(op.key()).map(|route| route.shard.clone());
        let Some(shard) = shard else { return Error::new(cause, format!("not done in time: {reason}")) };
        let address_book = lock(&self.address_book);
        let mut causes = String::new();
        let mut unreachable_voters = 0;
        for peer in &shard.peers {
            let Some(store) = address_book.stores.get(&peer.store) else { continue };
            if let Some(cause) = self.rpc.why_unreachable(Channel::Client, &store.client_address) {
                causes += &format!("; {} at {}: {cause}", store.full_name(), store.client_address);
                unreachable_voters += usize::from(peer.role == PeerRole::Voter);
            }
        }
        let voters = shard.voters().count();
        if 2 * unreachable_voters < voters {
            return Error::new(cause, format!("not done in time: {reason}{causes}"));
        }
        let text = format!(
            "not done in time: {} lacks a majority, since {unreachable_voters} of its {voters} replicas cannot be \
             reached from this node (see `matrixkv ctl status`): {reason}{causes}",
            shard.id
        );
        Error::new(Cause::NoMajority, text)
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::{Epoch, KeyRange, Peer, ReplicaId, Shard, ShardId};

    use super::*;

    #[test]
    fn a_late_failure_does_not_clear_the_new_leader() {
        let peers = [1, 2].map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter });
        let shard = Shard { id: ShardId(7), range: KeyRange::all(), epoch: Epoch::FIRST, peers: peers.into() };
        let [old, new] = [0, 1].map(|at| ShardRoute { shard: shard.clone(), leader: Some(peers[at]), term: at as u64 });
        let mut state = RouterState::default();
        state.route_cache.insert_if_newer(&new);
        state.forget_leader_if_on_store(&old, StoreId(1));
        assert_eq!(state.route_cache.find(b"k"), Some(&new));
        state.forget_leader_if_on_store(&new, StoreId(2));
        assert_eq!(state.route_cache.find(b"k").unwrap().leader, None);
    }
}
