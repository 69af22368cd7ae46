//! Logs slow requests, showing whether the time went into retries or into the last attempt.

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

/// Minimum interval between two log lines. Under overload, every request is slow.
const EVERY: Duration = Duration::from_secs(1);

/// Number of recent slow requests whose attempt summaries are kept for [`Router::slow_tries`].
const LATEST_MAX: usize = 64;

/// The retry state of one request.
pub(super) struct Tries {
    pub attempts: Attempts,
    pub began: Instant,
    /// When the last attempt started.
    pub last_try: Instant,
    pub count: u32,
    /// The error that caused the last retry.
    pub why: Option<Error>,
    pub origin: Origin,
    /// Whether this is a local read; see [`crate::wire::DataRequest::is_local`].
    pub is_local: bool,
    /// For a hedged read, the store at which the original attempt is still in flight.
    pub waits_at: Option<StoreId>,
    /// For a hedged read, the number of earlier attempts that are still in flight.
    pub beside: u8,
    /// How long the last attempt waited in the admission queue.
    pub queued: Duration,
    /// The store that the last attempt was sent to.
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

    /// Returns the retry state for hedged attempts, which run in parallel with the current one. `why` describes its
    /// delay.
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

/// The state of the slow request log: its rate limit and the most recent slow requests.
#[derive(Default)]
pub(super) struct Unlogged {
    /// The earliest time at which the next line may be logged.
    next: Instant,
    /// The number of slow requests since the last line that were not logged.
    count: u64,
    /// The most recent slow requests, newest first: key hash, finish time and attempt summary.
    latest: VecDeque<(u64, Instant, SlowTries)>,
}

impl<E: Env> Router<E> {
    /// Returns the attempt summary of the latest slow request for `key`, if it finished at `since` or later.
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
