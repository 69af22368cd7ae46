//! Logs slow requests, with where their time went: pauses between tries, or the last try.

use std::{collections::VecDeque, time::Duration};

use tracing::field::display;
use xxhash_rust::xxh3::xxh3_64;

use super::{Origin, Router};
use crate::{
    env::Env,
    error::Error,
    log,
    mutex::lock,
    types::{Attempts, Instant, StoreId},
    wire::{Op, SlowTries},
};

/// The least time between two lines. Under overload all requests are slow.
const EVERY: Duration = Duration::from_secs(1);

/// Slow requests whose tries are kept until their caller asks.
const LATEST_MAX: usize = 64;

/// The tries of a request so far.
pub(super) struct Tries {
    pub attempts: Attempts,
    pub began: Instant,
    /// The beginning of the last try.
    pub last_try: Instant,
    pub count: u32,
    /// The reason why the try before was not the last.
    pub why: Option<Error>,
    pub origin: Origin,
    /// See [`crate::wire::DataRequest::is_local`].
    pub is_local: bool,
    /// The store at which the first of the earlier tries still waits.
    pub waits_at: Option<StoreId>,
    /// The earlier tries that still wait for their answer.
    pub beside: u8,
    /// The time for which the last try has waited for its admission, and its store.
    pub queued: Duration,
    pub store: StoreId,
}

impl Tries {
    pub fn new(origin: Origin, began: Instant) -> Tries {
        let (attempts, queued, store) = (Attempts::default(), Duration::ZERO, StoreId::NONE);
        Tries {
            attempts,
            began,
            last_try: began,
            count: 0,
            why: None,
            origin,
            is_local: false,
            waits_at: None,
            beside: 0,
            queued,
            store,
        }
    }

    /// The tries that run beside the last one, which is late for this reason.
    pub fn beside(&self, why: Error) -> Tries {
        Tries { count: self.count + 1, why: Some(why), is_local: false, beside: self.beside + 1, ..*self }
    }

    fn summary(&self, now: Instant) -> SlowTries {
        SlowTries {
            queued: self.queued,
            earlier: (self.count, self.last_try.since(self.began)),
            why: self.why.as_ref().map(Error::to_string).unwrap_or_default(),
            last: (self.store, now.since(self.last_try).saturating_sub(self.queued)),
        }
    }
}

/// Slow requests that have no line of their own.
#[derive(Default)]
pub(super) struct Unlogged {
    next: Instant,
    count: u64,
    /// The latest slow requests, each with the hash of its key and its end.
    latest: VecDeque<(u64, Instant, SlowTries)>,
}

impl<E: Env> Router<E> {
    /// The tries of the latest slow request for `key`, if it has ended after `since`.
    pub(crate) fn slow_tries(&self, key: &[u8], since: Instant) -> Option<SlowTries> {
        let (hash, state) = (xxh3_64(key), lock(&self.state));
        let found = state.unlogged.latest.iter().find(|(own, ended, _)| *own == hash && *ended >= since);
        found.map(|(.., tries)| tries.clone())
    }

    /// Logs the request if it was slow.
    pub(super) fn log_if_slow(&self, op: &Op, tries: &Tries) {
        let now = self.env.now();
        let took = now.since(tries.began);
        if took < self.slow_request {
            return;
        }
        let (shard, term, unlogged) = {
            let mut state = lock(&self.state);
            state.unlogged.latest.truncate(LATEST_MAX - 1);
            state.unlogged.latest.push_front((xxh3_64(op.key()), now, tries.summary(now)));
            if now < state.unlogged.next {
                state.unlogged.count += 1;
                return;
            }
            state.unlogged.next = now + EVERY;
            let unlogged = std::mem::take(&mut state.unlogged.count);
            let route = state.cache.find(op.key());
            (route.map(|route| display(route.shard.id)), route.map(|route| route.term), unlogged)
        };
        let (kind, last_try) = (op.name(), now.since(tries.last_try));
        let Tries { count, why, .. } = tries;
        let before = why.as_ref().map(Error::to_string).unwrap_or_default();
        log::warn!(kind, shard, term, ?took, ?last_try, earlier_tries = count, before, unlogged, "a slow request");
    }
}
