//! Detects that a leader was replaced while a request to it was in flight. A leader that is paused, or whose disk
//! hangs, neither responds nor closes its connections. The request would wait there until its deadline, although the
//! new leader could serve it.

use std::{collections::BTreeMap, time::Duration};

use matrixkv_base::{
    mutex::lock,
    types::{Instant, KeyRange, ShardId, ShardRoute, StoreId},
    wire::{DataReply, DataRequest, ForwardedRequest, Op, RangeOp, Response},
};

use super::{Router, RouterState};

/// How long a request waits for a response before it starts looking for a new leader.
pub(super) const LEADER_SEARCH_DELAY: Duration = Duration::from_millis(300);
/// Interval at which a waiting request checks for a new leader. Also the minimum time between two queries in which a
/// node asks a shard's replicas for their leader.
pub(super) const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for a replica's response to a leader query.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_millis(400);

/// Rate limiter for leader queries: the time of each shard's last query, kept for [`LEADER_POLL_INTERVAL`].
#[derive(Default)]
pub(super) struct LeaderQueryLimiter(BTreeMap<ShardId, Instant>);

impl LeaderQueryLimiter {
    fn try_acquire(&mut self, shard: ShardId, now: Instant) -> bool {
        let is_recent = |queried_at: &Instant| now.since(*queried_at) < LEADER_POLL_INTERVAL;
        if self.0.get(&shard).is_some_and(is_recent) {
            return false;
        }
        self.0.retain(|_, queried_at| is_recent(queried_at));
        self.0.insert(shard, now);
        true
    }
}

impl RouterState {
    /// Returns whether this node has a replica of the shard, which would report a new leader. The route alone is not
    /// enough, because it may predate the replica's removal.
    fn has_local_replica(&self, route: &ShardRoute) -> bool {
        route.shard.peer_on(self.local_store_id).is_some() && self.local_routes.contains_key(&route.shard.id)
    }
}

/// Returns whether a new leader can tell if the write `op` was applied under the old leader. If not, only a response
/// from the old leader can reveal the outcome.
pub(super) fn new_leader_knows_outcome(op: &Op) -> bool {
    match op {
        Op::Txn(step) => op.is_idempotent() || step.is_commit_without_locks(),
        Op::Write(_) => op.is_idempotent(),
        _ => false,
    }
}

impl Router {
    /// Waits until a store other than `old` is known to lead the shard of `key`.
    pub(super) async fn wait_for_new_leader(&self, key: &[u8], old: StoreId) {
        let leader = || {
            let state = lock(&self.state);
            let route = state.route_cache.find(key)?;
            // If the route cache has no leader for the shard, use the leader that this node's own replica last
            // reported. A delayed refusal may have cleared the cached leader. The local replica would not put it back
            // into the cache, because it reports each new leader only once.
            let local = state.local_routes.get(&route.shard.id).filter(|local| local.term >= route.term);
            route.leader.or(local.and_then(|local| local.leader))
        };
        for attempt in 0.. {
            self.probe_for_new_leader(key, old, attempt).await;
            if leader().is_some_and(|leader| leader.store != old) {
                return;
            }
            self.env.sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Builds a read of the shard of `key` that waits for no lock, and that only a leader with a quorum can serve.
    pub(crate) fn leadership_probe_op(&self, key: &[u8]) -> Op {
        RangeOp::ListForWatch { range: KeyRange::of_key(key), rows_max: 0, bytes_max: 0 }.into()
    }

    /// Searches for a shard's new leader by sending a read to a replica that is not on `old`, the previous leader's
    /// store. That replica either serves the read as the leader, or redirects to the leader. Asking Prophet instead
    /// would be too slow, since it learns of a new leader only later.
    async fn probe_for_new_leader(&self, key: &[u8], old: StoreId, attempt: usize) -> Option<()> {
        let route = {
            let mut state = lock(&self.state);
            let route = state.route_cache.find_arc_at_or_before(key)?.clone();
            let now = self.env.now();
            // Query the other replicas if the local one cannot be trusted to report a new leader. For example, it may
            // have been removed from the shard without knowing it.
            let is_needed = !state.has_local_replica(&route)
                || self.is_local_store_stalled(now)
                || self.seems_unresponsive(&state, old, now);
            (is_needed && state.leader_queries.try_acquire(route.shard.id, now)).then_some(route)?
        };
        let others: Vec<_> = route.shard.peers.iter().filter(|peer| peer.store != old).collect();
        let peer = others[attempt.checked_rem(others.len())?];
        let address = self.address_book().stores.get(&peer.store)?.client_address.clone();
        let op = self.leadership_probe_op(key);
        let timeout = self.rpc.add_round_trip_margin(LEADER_QUERY_TIMEOUT);
        let request = DataRequest::new(route.shard.id, route.shard.epoch, timeout, op);
        let response = self.relay.call(&address, ForwardedRequest::Data(request), timeout).await.ok()?;
        let mut state = lock(&self.state);
        match response {
            Response::Data(DataReply::Done(_)) => {
                state.forget_leader_if_on_store(&route, old);
                state.route_cache.record_leader(route.shard.id, peer.replica);
            }
            Response::Data(DataReply::Refused(refusal)) => {
                for route in refusal.routes() {
                    state.route_cache.insert_if_newer(route);
                }
            }
            _ => {}
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::{Epoch, Peer, PeerRole, ReplicaId, Shard};

    use super::*;

    #[test]
    fn a_removed_replica_reports_no_leader_although_the_route_still_lists_it() {
        let peers = [1, 2].map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter });
        let shard = Shard { id: ShardId(7), range: KeyRange::all(), epoch: Epoch::FIRST, peers: peers.into() };
        let route = ShardRoute { shard, leader: Some(peers[1]), term: 1 };
        let mut state = RouterState { local_store_id: StoreId(1), ..RouterState::default() };
        assert!(!state.has_local_replica(&route));
        state.local_routes.insert(ShardId(7), route.clone());
        assert!(state.has_local_replica(&route));
    }
}
