//! Handles an attempt whose response is late, and hedges slow reads. The attempt keeps waiting, because the store may
//! only be distant or busy. It is abandoned as soon as another replica has served the request, or is the only one that
//! can.

use std::{pin::pin, time::Duration};

use futures_util::future::{BoxFuture, Either, select};

use super::{
    Next, Router, State,
    admission::Pass,
    slow::Tries,
    successor::{self, INTERVAL, SEARCH_AFTER},
    unavailable,
};
use crate::{
    env::Env,
    mutex::lock,
    planted,
    probe::probe,
    types::{Instant, Peer, ShardRoute, StoreId},
    wire::Op,
};

/// Maximum number of overdue attempts of one read that stay in flight. Beyond that, a late attempt times out instead of
/// being hedged.
const BESIDE_MAX: u8 = 3;

/// How long the reads of all shards avoid a store after a hedged read beat it, as happens when its disk hangs.
const LATE_STORE_PAUSE: Duration = Duration::from_secs(5);

/// An attempt that is in flight and whose response is late.
pub(super) struct Try<'a> {
    pub op: &'a Op,
    pub route: &'a ShardRoute,
    pub store: StoreId,
    pub address: &'a str,
    pub tries: &'a Tries,
    /// When a read is hedged by also sending it to another replica.
    pub overdue: Instant,
    /// When this attempt times out.
    pub until: Instant,
}

impl Tries {
    /// Returns whether `op` may be hedged, so that further attempts run in parallel with the current one.
    pub(super) fn may_run_beside(&self, op: &Op) -> bool {
        planted!(EndLateReads, return false);
        op.is_read() && self.beside < BESIDE_MAX
    }
}

impl State {
    /// Returns the store that reads currently avoid, because a hedged read recently beat it.
    #[inline]
    pub(super) fn late_store(&self, now: Instant) -> Option<StoreId> {
        self.overtaken.filter(|(_, until)| now < *until).map(|(store, _)| store)
    }

    /// Returns a voter on another store if the `usual` replica's store is slow to serve reads. The slow store may
    /// remain leader: as long as it has nothing to write, a hung disk blocks only its reads of cold rows.
    #[inline]
    pub(super) fn other_reader(
        &mut self,
        route: &ShardRoute,
        usual: Option<Peer>,
        op: &Op,
        tries: &Tries,
        now: Instant,
    ) -> Option<Peer> {
        let late = tries.waits_at.or(self.late_store(now))?;
        let is_other = |peer: &Peer| peer.store != late;
        // Followers refuse some reads, such as that of a locked key, so the slow store still gets every third attempt.
        if usual.as_ref().is_some_and(is_other) || !op.may_follower_answer() || tries.count % 3 == 2 {
            return None;
        }
        let others = Vec::from_iter(route.shard.voters().copied().filter(is_other));
        route.leader.filter(is_other).or_else(|| self.rotation.next(&others, 0, now))
    }
}

impl<E: Env> Router<E> {
    /// Resolves when a late attempt should be abandoned: it timed out, a hedged read finished, or another store became
    /// leader. Returns `Some` if that also decides the request's outcome.
    pub(super) fn outlast<'a>(&'a self, late: Try<'a>, pass: Option<Pass>) -> BoxFuture<'a, Option<Next>> {
        Box::pin(async move {
            let Try { op, route, store, address, tries, overdue, until } = late;
            let by_time = async {
                self.env.sleep(overdue.since(self.env.now())).await;
                // Release the admission permit. This attempt may be blocked on a lock or a dead store, which must not
                // hold up the queue.
                drop(pass);
                if !tries.may_run_beside(op) || self.env.now() >= until {
                    self.env.sleep(until.since(self.env.now())).await;
                    return None;
                }
                probe!(Routing, "a read is tried again beside a try that is late");
                // Keep the cached leader if it still responds to pings. Other requests must not lose the route to a
                // leader that is only slow.
                let why = if self.has_answered(store, tries.last_try + SEARCH_AFTER) {
                    unavailable(format!("{store} answers late"))
                } else {
                    self.detours.begin_search(address);
                    self.no_answer(route, store)
                };
                // A shard with a single replica needs a route refresh: no other replica can redirect, so hedged
                // attempts would wait for the same store.
                let is_lone = route.shard.peers.len() == 1;
                planted!(KeepLoneRoute, let is_lone = false);
                if is_lone {
                    self.refresh();
                }
                let mut beside = Tries { waits_at: tries.waits_at.or(Some(store)), ..tries.beside(why) };
                let outcome = self.try_until_done(op, until, Duration::MAX, &mut beside).await;
                if outcome.is_ok() && beside.store != store {
                    lock(&self.state).overtaken = Some((store, self.env.now() + LATE_STORE_PAUSE));
                }
                Some(Next::Beside(outcome))
            };
            let by_successor = async {
                // Keep waiting while the old leader is responsive: it will still respond, and only it knows the outcome
                // of a write without an id.
                while !successor::can_answer(op) && !self.is_unresponsive(store) {
                    self.env.sleep(INTERVAL).await;
                }
                self.await_successor(op.key(), store).await;
                probe!(Routing, !successor::can_answer(op), "a request leaves a silent leader that was replaced");
            };
            match select(pin!(by_time), pin!(by_successor)).await {
                Either::Left((beside, _)) => beside,
                // Only the store with an export's view can serve its pages, so the caller must restart the export of
                // this shard.
                Either::Right(_) if op.holder().is_some() => Some(Next::Failed(self.no_answer(route, store))),
                Either::Right(_) => None,
            }
        })
    }
}
