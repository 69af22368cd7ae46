//! Remembers when this node's replicas have last served a linearizable read of the etcd layer. From then on such a
//! replica has all that was committed before that read began.

use std::collections::BTreeMap;

use matrixkv_etcd::rows::{self, is_reserved_key};

use super::{Router, State};
use crate::{
    env::Env,
    mutex::lock,
    types::{Instant, ShardId, ShardRoute, StoreId},
    wire::Op,
};

/// By shard. An entry goes with its replica.
#[derive(Default)]
pub(super) struct Confirmations(BTreeMap<ShardId, Confirmation>);

struct Confirmation {
    /// Of the shard's epoch. After a merge the replica has keys of which the read has shown nothing.
    version: u64,
    began: Instant,
}

impl Confirmations {
    pub fn forget(&mut self, shard: ShardId) {
        self.0.remove(&shard);
    }

    fn of(&self, route: &ShardRoute) -> Option<Instant> {
        self.0.get(&route.shard.id).filter(|known| known.version == route.shard.epoch.version).map(|known| known.began)
    }
}

impl State {
    fn leads(&self, route: &ShardRoute) -> bool {
        route.leader.is_some_and(|leader| leader.store == self.store)
    }
}

impl<E: Env> Router<E> {
    /// The replica of `route` on `store` has answered `op`, which was sent after `began`.
    #[inline]
    pub(super) fn note_answer(&self, op: &Op, route: &ShardRoute, store: StoreId, began: Instant) {
        if !op.may_follower_answer() || !is_reserved_key(op.key()) {
            return;
        }
        let mut state = lock(&self.state);
        if store == state.store && state.confirmations.of(route) < Some(began) {
            state.confirmations.0.insert(route.shard.id, Confirmation { version: route.shard.epoch.version, began });
        }
    }

    /// Whether this node leads the shard of `key`, and its replica has served a read that began at `time` or later.
    pub(crate) fn has_led_since(&self, key: &[u8], time: Instant) -> bool {
        let is_leader = self.guess_leader(key, 0) == Some(self.store());
        let state = lock(&self.state);
        is_leader && state.cache.find(key).and_then(|route| state.confirmations.of(route)) >= Some(time)
    }

    /// A sum over the shards of the etcd layer that this node leads, which changes with each of their terms.
    pub(crate) fn etcd_leaderships(&self) -> u64 {
        let keyspaces = rows::keyspaces();
        let state = lock(&self.state);
        let led = state.local.values().filter(|route| state.leads(route) && route.shard.range.overlaps(&keyspaces));
        led.map(|route| route.shard.id.0.wrapping_mul(route.term)).fold(0, u64::wrapping_add)
    }
}
