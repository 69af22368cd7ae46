//! Leaves a leader that was replaced while it had a request. A leader that is paused, or whose disk hangs, neither
//! answers nor breaks its connections. The request would use up its deadline there, although the new leader could answer.

use std::{collections::BTreeMap, time::Duration};

use super::{Router, State};
use crate::{
    env::Env,
    mutex::lock,
    types::{Instant, KeyRange, ShardId, ShardRoute, StoreId},
    wire::{DataReply, DataRequest, Forwarded, Op, RangeOp, Response},
};

/// A request that takes longer begins to look for another leader.
pub(super) const SEARCH_AFTER: Duration = Duration::from_millis(300);
/// It looks at the routes at this interval, and a node asks the replicas of a shard no more often.
pub(super) const INTERVAL: Duration = Duration::from_millis(50);
/// The time for a replica to name its leader.
const TIMEOUT: Duration = Duration::from_millis(400);

/// The shards whose replicas were asked for their leader within [`INTERVAL`].
#[derive(Default)]
pub(super) struct Searches(BTreeMap<ShardId, Instant>);

impl Searches {
    fn may_ask(&mut self, shard: ShardId, now: Instant) -> bool {
        let is_recent = |asked: &Instant| now.since(*asked) < INTERVAL;
        if self.0.get(&shard).is_some_and(is_recent) {
            return false;
        }
        self.0.retain(|_, asked| is_recent(asked));
        self.0.insert(shard, now);
        true
    }
}

impl State {
    /// Whether a replica on this node reports the new leaders of this shard. The route may be older than its removal.
    fn has_replica_of(&self, route: &ShardRoute) -> bool {
        route.shard.peer_on(self.store).is_some() && self.local.contains_key(&route.shard.id)
    }
}

/// Whether the next leader can tell the outcome of this request. For any other write a late answer is the only hope.
pub(super) fn can_answer(op: &Op) -> bool {
    match op {
        Op::Txn(step) => op.may_repeat() || step.is_swap(),
        Op::Write(_) => op.may_repeat(),
        _ => false,
    }
}

impl<E: Env> Router<E> {
    /// Returns when a store other than `old` is known to lead the shard of `key`.
    pub(super) async fn await_successor(&self, key: &[u8], old: StoreId) {
        let leader = || {
            let state = lock(&self.state);
            let route = state.cache.find(key)?;
            // A late refusal may have made the cache forget the leader, which this node's replica reports only once.
            let local = state.local.get(&route.shard.id).filter(|local| local.term >= route.term);
            route.leader.or(local.and_then(|local| local.leader))
        };
        for turn in 0.. {
            self.ask_for_leader(key, old, turn).await;
            if leader().is_some_and(|leader| leader.store != old) {
                return;
            }
            self.env.sleep(INTERVAL).await;
        }
    }

    /// A read in the shard of `key` that waits for no lock, and that only a leader with a majority answers.
    pub(crate) fn read_for_leader(&self, key: &[u8]) -> Op {
        RangeOp::List { range: KeyRange::of_key(key), rows_max: 0, bytes_max: 0 }.into()
    }

    /// Sends a read to another replica, which either leads or names its leader. Prophet would learn of it too late.
    async fn ask_for_leader(&self, key: &[u8], old: StoreId, turn: usize) -> Option<()> {
        let route = {
            let mut state = lock(&self.state);
            let route = state.cache.share_before(key)?.clone();
            let now = self.env.now();
            // A replica that was removed may not know it yet, and then hears of no leader either.
            let is_needed =
                !state.has_replica_of(&route) || self.is_stalled(now) || self.seems_unresponsive(&state, old, now);
            (is_needed && state.searches.may_ask(route.shard.id, now)).then_some(route)?
        };
        let others: Vec<_> = route.shard.peers.iter().filter(|peer| peer.store != old).collect();
        let peer = others[turn.checked_rem(others.len())?];
        let address = self.address_book().stores.get(&peer.store)?.client_address.clone();
        let op = self.read_for_leader(key);
        let timeout = self.rpc.patience(TIMEOUT);
        let request = DataRequest::new(route.shard.id, route.shard.epoch, timeout, op);
        let answer = self.detours.call(&address, Forwarded::Data(request), timeout).await.ok()?;
        let mut state = lock(&self.state);
        match answer {
            Response::Data(DataReply::Done(_)) => {
                state.forget_leader_on(&route, old);
                state.cache.learn_leader(route.shard.id, peer.replica);
            }
            Response::Data(DataReply::Refused(refusal)) => {
                for route in refusal.routes() {
                    state.cache.learn(route);
                }
            }
            _ => {}
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, Peer, PeerRole, ReplicaId, Shard};

    #[test]
    fn a_removed_replica_reports_no_leader_although_the_route_still_lists_it() {
        let peers = [1, 2].map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter });
        let shard = Shard { id: ShardId(7), range: KeyRange::all(), epoch: Epoch::FIRST, peers: peers.into() };
        let route = ShardRoute { shard, leader: Some(peers[1]), term: 1 };
        let mut state = State { store: StoreId(1), ..State::default() };
        assert!(!state.has_replica_of(&route));
        state.local.insert(ShardId(7), route.clone());
        assert!(state.has_replica_of(&route));
    }
}
