//! Stores that do not answer. A write to a frozen store uses up its deadline and ends with an unknown outcome, whereas
//! a ping can be given up. So a store that has not answered lately is pinged before it gets a write, and one that is
//! [unresponsive](super::pings) before it gets any request.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures_util::future::select;

use super::{
    CallError, Router, State,
    successor::{INTERVAL, SEARCH_AFTER},
    unavailable,
};
use crate::{
    env::{Channel, Env, within},
    error::{Cause, Error},
    mutex::lock,
    probe::probe,
    types::{Instant, PeerRole, ShardRoute, StoreId},
    wire::{Forwarded, Op, Request, Response},
};

/// An answer is noted only if the last one is older than this, which saves most requests a lock.
const NOTED_EVERY: Duration = Duration::from_secs(1);
/// A store is pinged before a write if its last answer is older than this.
const TRUSTED_FOR: Duration = Duration::from_secs(5);

/// The time of the last answer of each store.
#[derive(Default)]
pub(super) struct Answers(BTreeMap<StoreId, Instant>);

/// The time since a store answered this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Heard {
    JustNow,
    Lately,
    LongAgo,
    /// Pings show it to be silent or stalled.
    Unresponsive,
}

impl Heard {
    /// Whether the store must answer a ping before it gets `op`.
    #[inline]
    pub fn needs_ping(self, op: &Op) -> bool {
        match self {
            Heard::JustNow | Heard::Lately => false,
            Heard::LongAgo => !op.is_read(),
            // No other store has the pages of an export.
            Heard::Unresponsive => op.holder().is_none(),
        }
    }
}

impl Answers {
    pub fn heard(&self, store: StoreId, now: Instant) -> Heard {
        match self.0.get(&store) {
            Some(at) if now < *at + NOTED_EVERY => Heard::JustNow,
            Some(at) if now < *at + TRUSTED_FOR => Heard::Lately,
            _ => Heard::LongAgo,
        }
    }

    pub fn note(&mut self, store: StoreId, now: Instant) {
        self.0.insert(store, now);
    }
}

impl State {
    /// A try with `route` has failed at `store`. Another request may have found the new leader meanwhile.
    pub(super) fn forget_leader_on(&mut self, route: &ShardRoute, store: StoreId) {
        let leader = self.cache.find(&route.shard.range.start).and_then(|known| known.leader);
        if leader.is_some_and(|leader| leader.store == store) {
            self.cache.forget_leader(route.shard.id);
        }
    }

    /// `store` has kept a request waiting in vain. It is asked last, and pinged before it gets a write.
    pub(super) fn distrust(&mut self, store: StoreId, now: Instant) {
        self.rotation.avoid(store, now);
        self.answers.0.remove(&store);
    }
}

impl<E: Env> Router<E> {
    /// The part of `left` that remains for `op` after a ping; `None` if `store` is stalled, or does not answer at
    /// `address` before another one leads.
    pub(super) async fn ping(&self, op: &Op, store: StoreId, address: &str, left: Duration) -> Option<Duration> {
        if self.rpc.is_own(address) {
            return (!self.is_stalled(self.env.now())).then_some(left);
        }
        let until = self.env.now() + left;
        let patience = self.rpc.patience(self.read_timeout(left / 2)).min(left / 2);
        // Followers name a frozen leader until they have elected the next one, so this may be the second ping to it.
        let by_successor = async {
            if !self.is_unresponsive(store) {
                self.env.sleep(self.rpc.patience(SEARCH_AFTER)).await;
            }
            self.await_successor(op.key(), store).await;
        };
        let end = async { within(&self.env, patience, by_successor).await.unwrap_or_default() };
        let answer = self.detours.call_until(address, Forwarded::Ping, patience, end).await;
        probe!(Routing, answer.is_err() && !op.is_read(), "a write is kept from a store that answers no ping");
        probe!(Routing, answer == Ok(Response::Stalled), "a request is kept from a store that is stalled");
        (answer == Ok(Response::Pong)).then(|| until.since(self.env.now()))
    }

    /// Sends `request` once to the store at `address`. It waits for less than `timeout` if that store is unresponsive.
    pub(crate) async fn call_while_responsive(
        &self,
        address: &str,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        let until_unresponsive = async {
            // The pings may be older than the store's return.
            self.env.sleep(self.rpc.patience(SEARCH_AFTER)).await;
            while !self.is_unresponsive_at(address) {
                self.env.sleep(INTERVAL).await;
            }
            Err(CallError::Lost)
        };
        let call = self.rpc.call(Channel::Client, address, request, timeout);
        select(pin!(call), pin!(until_unresponsive)).await.factor_first().0
    }

    /// `store` did not answer, so the next try goes to another replica. Gives the reason in words.
    pub(super) fn no_answer(&self, route: &ShardRoute, store: StoreId) -> Error {
        let mut state = lock(&self.state);
        state.forget_leader_on(route, store);
        state.distrust(store, self.env.now());
        unavailable(format!("no answer from {store}"))
    }

    /// The end of a request whose time is over. It names the replicas that cannot be reached, each with the cause.
    pub(super) fn too_late(&self, op: &Op, last: Option<&Error>) -> Error {
        let cause = last.map_or(Cause::Unavailable, Error::cause);
        let why = last.map_or_else(|| "no route to the key's shard is known yet".into(), Error::to_string);
        let shard = lock(&self.state).cache.find_before(op.key()).map(|route| route.shard.clone());
        let Some(shard) = shard else { return Error::new(cause, format!("not done in time: {why}")) };
        let address_book = lock(&self.address_book);
        let (mut causes, mut unreachable_voters) = (String::new(), 0);
        for peer in &shard.peers {
            let Some(store) = address_book.stores.get(&peer.store) else { continue };
            if let Some(cause) = self.rpc.why_unreachable(Channel::Client, &store.client_address) {
                causes += &format!("; {} at {}: {cause}", store.full_name(), store.client_address);
                unreachable_voters += usize::from(peer.role == PeerRole::Voter);
            }
        }
        let voters = shard.voters().count();
        if 2 * unreachable_voters < voters {
            return Error::new(cause, format!("not done in time: {why}{causes}"));
        }
        let text = format!(
            "not done in time: {} lacks a majority, since {unreachable_voters} of its {voters} replicas cannot be \
             reached from this node (see `matrixkv ctl status`): {why}{causes}",
            shard.id
        );
        Error::new(Cause::NoMajority, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, KeyRange, Peer, ReplicaId, Shard, ShardId};

    #[test]
    fn a_try_that_fails_late_leaves_the_new_leader_known() {
        let peers = [1, 2].map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter });
        let shard = Shard { id: ShardId(7), range: KeyRange::all(), epoch: Epoch::FIRST, peers: peers.into() };
        let [old, new] = [0, 1].map(|at| ShardRoute { shard: shard.clone(), leader: Some(peers[at]), term: at as u64 });
        let mut state = State::default();
        state.cache.learn(&new);
        state.forget_leader_on(&old, StoreId(1));
        assert_eq!(state.cache.find(b"k"), Some(&new));
        state.forget_leader_on(&new, StoreId(2));
        assert_eq!(state.cache.find(b"k").unwrap().leader, None);
    }
}
