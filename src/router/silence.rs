//! Stores that do not answer. A write to a frozen store uses up its deadline and ends with an unknown outcome, whereas
//! a ping can be given up. So a store that has not answered lately is pinged before it gets a write.

use std::{collections::BTreeMap, time::Duration};

use super::{Router, lock};
use crate::{
    env::{Channel, Env},
    probe::probe,
    types::{ClusterVersion, Instant, ShardId, StoreId},
    wire::{Forwarded, Op},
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

impl<E: Env> Router<E> {
    /// The part of `left` that remains for a write after a ping; `None` if the store at `address` does not answer. A
    /// cluster of an older version knows no ping.
    pub(super) async fn ping(&self, address: &str, left: Duration) -> Option<Duration> {
        let (until, patience) = (self.env.now() + left, self.read_timeout(left / 2));
        let is_possible = self.knows(ClusterVersion::REPORTS) && !self.rpc.is_own(address);
        let answers = !is_possible || self.detours.call(address, Forwarded::Ping, patience).await.is_ok();
        probe!(!answers, "a write is kept from a store that answers no ping");
        answers.then(|| until.since(self.env.now()))
    }

    /// `store` did not answer, so the next try goes to another replica. Gives the reason in words.
    pub(super) fn no_answer(&self, shard: ShardId, store: StoreId) -> String {
        let mut state = lock(&self.state);
        state.cache.forget_leader(shard);
        state.rotation.avoid(store, self.env.now());
        state.answers.0.remove(&store);
        format!("no answer from {store}")
    }

    /// The end of a request whose time is over. It names the replicas that cannot be reached, each with the cause.
    pub(super) fn too_late(&self, op: &Op, why: &str) -> String {
        let peers = lock(&self.state).cache.find_before(op.key()).map(|route| route.shard.peers.clone());
        let address_book = lock(&self.address_book);
        let stores = peers.iter().flatten().filter_map(|peer| address_book.stores.get(&peer.store));
        let causes = stores.filter_map(|store| {
            let cause = self.rpc.why_unreachable(Channel::Client, &store.client_address)?;
            Some(format!("; {} at {}: {cause}", store.full_name(), store.client_address))
        });
        format!("not done in time: {why}{}", causes.collect::<String>())
    }
}
