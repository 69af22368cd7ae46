//! A try whose answer is late. It goes on, since the store may only be distant or busy. But it ends as soon as another
//! replica has done the work, or is the only one that can.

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

/// The tries of a read that wait at once. A further one is given up when it is late.
const BESIDE_MAX: u8 = 3;

/// After a store was overtaken, as when its disk hangs, the reads of all shards go elsewhere for so long.
const LATE_STORE_PAUSE: Duration = Duration::from_secs(5);

/// A try under way.
pub(super) struct Try<'a> {
    pub op: &'a Op,
    pub route: &'a ShardRoute,
    pub store: StoreId,
    pub address: &'a str,
    pub tries: &'a Tries,
    /// The times at which a read is tried elsewhere too, and at which this try ends.
    pub overdue: Instant,
    pub until: Instant,
}

impl Tries {
    /// Whether the next tries of `op` may run beside this one.
    pub(super) fn may_run_beside(&self, op: &Op) -> bool {
        planted!(EndLateReads, return false);
        op.is_read() && self.beside < BESIDE_MAX
    }
}

impl State {
    /// The store that was overtaken lately.
    #[inline]
    pub(super) fn late_store(&self, now: Instant) -> Option<StoreId> {
        self.overtaken.filter(|(_, until)| now < *until).map(|(store, _)| store)
    }

    /// A voter on another store, if that of the `usual` one is late with reads. That store may still lead: while it has
    /// nothing to write, only its reads of cold rows wait for a hung disk.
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
        // Followers refuse some reads, such as that of a locked key, so the late store gets every third try.
        if usual.as_ref().is_some_and(is_other) || !op.may_follower_answer() || tries.count % 3 == 2 {
            return None;
        }
        let others = Vec::from_iter(route.shard.voters().copied().filter(is_other));
        route.leader.filter(is_other).or_else(|| self.rotation.next(&others, 0, now))
    }
}

impl<E: Env> Router<E> {
    /// Resolves when the try is to end, with the result of the tries beside it if there is one.
    pub(super) fn outlast<'a>(&'a self, late: Try<'a>, pass: Option<Pass>) -> BoxFuture<'a, Option<Next>> {
        Box::pin(async move {
            let Try { op, route, store, address, tries, overdue, until } = late;
            let by_time = async {
                self.env.sleep(overdue.since(self.env.now())).await;
                // It may wait for a lock or a dead store, and the requests behind it need not.
                drop(pass);
                if !tries.may_run_beside(op) || self.env.now() >= until {
                    self.env.sleep(until.since(self.env.now())).await;
                    return None;
                }
                probe!(Routing, "a read is tried again beside a try that is late");
                // Other requests must not lose the route to a leader that is only slow.
                let why = if self.has_answered(store, tries.last_try + SEARCH_AFTER) {
                    unavailable(format!("{store} answers late"))
                } else {
                    self.detours.begin_search(address);
                    self.no_answer(route, store)
                };
                // No other replica can name a newer route, and the tries beside this one would wait for the same store.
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
                // An old leader that works still answers, and only it can tell the outcome of a plain write.
                while !successor::can_answer(op) && !self.is_unresponsive(store) {
                    self.env.sleep(INTERVAL).await;
                }
                self.await_successor(op.key(), store).await;
                probe!(Routing, !successor::can_answer(op), "a request leaves a silent leader that was replaced");
            };
            match select(pin!(by_time), pin!(by_successor)).await {
                Either::Left((beside, _)) => beside,
                // The pages of an export are only on the store with its view, so its caller must begin the shard again.
                Either::Right(_) if op.holder().is_some() => Some(Next::Failed(self.no_answer(route, store))),
                Either::Right(_) => None,
            }
        })
    }
}
