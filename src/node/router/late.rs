//! Handles a request attempt whose response is late, and hedges slow reads. The router keeps waiting for the response,
//! because the store may only be distant or busy. It abandons the attempt as soon as another replica has served the
//! request, or only another replica can serve it.

use std::{pin::pin, time::Duration};

use futures_util::future::{BoxFuture, Either, select};
use matrixkv_base::{
    mutex::lock,
    planted,
    probe::probe,
    types::{Instant, Peer, ShardRoute, StoreId},
    wire::Op,
};

use super::{
    AttemptOutcome, Router, RouterState,
    admission::AdmissionPermit,
    slow::RetryState,
    successor::{self, LEADER_POLL_INTERVAL, LEADER_SEARCH_DELAY},
    unavailable,
};

/// Maximum number of late attempts of one read that stay in flight while the read is hedged (also sent to another
/// replica). Further late attempts time out instead.
const HEDGED_ATTEMPTS_MAX: u8 = 3;

/// How long the reads of all shards avoid a store after another replica served a read that was still pending there, as
/// happens when the store's disk hangs.
const SLOW_STORE_AVOID_TIME: Duration = Duration::from_secs(5);

/// An attempt that is in flight and whose response is late.
pub(super) struct LateAttempt<'a> {
    pub op: &'a Op,
    pub route: &'a ShardRoute,
    pub store: StoreId,
    pub address: &'a str,
    pub retry_state: &'a RetryState,
    /// When a read is hedged by also sending it to another replica.
    pub hedge_at: Instant,
    /// When this attempt times out.
    pub deadline: Instant,
}

impl RetryState {
    /// Returns whether `op` may be hedged, so that further attempts run in parallel with the current one.
    pub(super) fn may_hedge(&self, op: &Op) -> bool {
        op.is_read() && self.hedged_attempts < HEDGED_ATTEMPTS_MAX
    }
}

impl RouterState {
    /// Returns the store that reads currently avoid, because another replica recently served a read that was still
    /// pending there.
    #[inline]
    pub(super) fn slow_store(&self, now: Instant) -> Option<StoreId> {
        self.store_avoided_for_reads.filter(|(_, until)| now < *until).map(|(store, _)| store)
    }

    /// Returns a voter on another store if the `usual` replica's store is slow to serve reads. No election would solve
    /// that: a leader with a hung disk stays leader as long as it has nothing to write, although its reads of uncached
    /// rows block.
    #[inline]
    pub(super) fn alternative_read_replica(
        &mut self,
        route: &ShardRoute,
        usual: Option<Peer>,
        op: &Op,
        retry_state: &RetryState,
        now: Instant,
    ) -> Option<Peer> {
        let late = retry_state.original_attempt_store.or(self.slow_store(now))?;
        let is_other = |peer: &Peer| peer.store != late;
        // Returning `None` keeps the replica that the router would normally choose. Do that on every third attempt even
        // if that replica is on the slow store: it may be the leader, and some reads, such as that of a locked key, can
        // only be served by the leader.
        if usual.as_ref().is_some_and(is_other) || !op.allows_follower_read() || retry_state.retry_count % 3 == 2 {
            return None;
        }
        let others = Vec::from_iter(route.shard.voters().copied().filter(is_other));
        route.leader.filter(is_other).or_else(|| self.replica_rotation.next_replica(&others, 0, now))
    }
}

impl Router {
    /// Resolves when the router should stop waiting for an attempt that is slow to get a response: the attempt has
    /// timed out, a parallel (hedged) read on another replica has finished, or another store has become leader. Returns
    /// `Some` if that also decides the request's outcome.
    pub(super) fn wait_to_abandon_late_attempt<'a>(
        &'a self,
        late: LateAttempt<'a>,
        permit: Option<AdmissionPermit>,
    ) -> BoxFuture<'a, Option<AttemptOutcome>> {
        Box::pin(async move {
            let LateAttempt { op, route, store, address, retry_state, hedge_at, deadline } = late;
            let timeout_or_hedge = async {
                self.env.sleep(hedge_at.since(self.env.now())).await;
                // Release the admission permit, so that requests waiting for one are not held up by this attempt, which
                // may be blocked on a lock or a dead store.
                drop(permit);
                if !retry_state.may_hedge(op) || self.env.now() >= deadline {
                    self.env.sleep(deadline.since(self.env.now())).await;
                    return None;
                }
                probe!(Routing, "a read is tried again beside a try that is late");
                // Keep the cached leader if it still responds to pings. Other requests must not lose the route to a
                // leader that is only slow.
                let error = if self.has_responded_since(store, retry_state.last_attempt_at + LEADER_SEARCH_DELAY) {
                    unavailable(format!("{store} answers late"))
                } else {
                    self.relay.begin_relay_search(address);
                    self.on_no_response(route, store)
                };
                // If the shard has a single replica, refresh the routes. No other replica can report that the shard has
                // moved, so hedged attempts would keep waiting for the same unresponsive store.
                let has_one_replica = route.shard.peers.len() == 1;
                planted!(KeepRouteToSilentReplica, let has_one_replica = false);
                if has_one_replica {
                    self.refresh_routes();
                }
                let mut hedged = RetryState {
                    original_attempt_store: retry_state.original_attempt_store.or(Some(store)),
                    ..retry_state.for_hedged_attempt(error)
                };
                let outcome = self.retry_loop(op, deadline, Duration::MAX, &mut hedged).await;
                if outcome.is_ok() && hedged.last_attempt_store != store {
                    lock(&self.state).store_avoided_for_reads = Some((store, self.env.now() + SLOW_STORE_AVOID_TIME));
                }
                Some(AttemptOutcome::HedgeFinishedFirst(outcome))
            };
            let new_leader = async {
                // If only the old leader can know the outcome, as for a write without an id, keep waiting for its
                // response as long as it is responsive.
                while !successor::new_leader_knows_outcome(op) && !self.is_unresponsive(store) {
                    self.env.sleep(LEADER_POLL_INTERVAL).await;
                }
                self.wait_for_new_leader(op.key(), store).await;
                probe!(
                    Routing,
                    !successor::new_leader_knows_outcome(op),
                    "a request leaves a silent leader that was replaced"
                );
            };
            match select(pin!(timeout_or_hedge), pin!(new_leader)).await {
                Either::Left((hedged, _)) => hedged,
                // Only the store that holds an export's point-in-time view can serve its later pages, so the caller
                // must restart the export of this shard.
                Either::Right(_) if op.pinned_view_store().is_some() => {
                    Some(AttemptOutcome::Failed(self.on_no_response(route, store)))
                }
                Either::Right(_) => None,
            }
        })
    }
}
