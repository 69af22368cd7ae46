//! Logs slow requests, with where their time went: pauses between tries, or the last try.

use std::{borrow::Cow, time::Duration};

use tracing::field::display;

use super::{Router, lock};
use crate::{env::Env, log, types::Instant, wire::Op};

/// The least time between two lines. Under overload all requests are slow.
const EVERY: Duration = Duration::from_secs(1);

/// The tries of a request so far.
pub(super) struct Tries {
    /// Whether a try may have acted, although a later one was refused.
    pub may_be_done: bool,
    pub began: Instant,
    /// The beginning of the last try.
    pub last_try: Instant,
    pub count: u32,
    /// The reason why the try before was not the last.
    pub why: Cow<'static, str>,
}

/// Slow requests that have no line of their own.
#[derive(Default)]
pub(super) struct Unlogged {
    next: Instant,
    count: u64,
}

impl<E: Env> Router<E> {
    /// Logs the request if it was slow.
    pub(super) fn log_if_slow(&self, op: &Op, tries: &Tries) {
        let now = self.env.now();
        let took = now.since(tries.began);
        if took < self.slow_request {
            return;
        }
        let (shard, term, unlogged) = {
            let mut state = lock(&self.state);
            if now < state.unlogged.next {
                state.unlogged.count += 1;
                return;
            }
            let unlogged = std::mem::replace(&mut state.unlogged, Unlogged { next: now + EVERY, count: 0 });
            let route = state.cache.find(op.key());
            (route.map(|route| display(route.shard.id)), route.map(|route| route.term), unlogged.count)
        };
        let (kind, last_try) = (op.name(), now.since(tries.last_try));
        let Tries { count, why, .. } = tries;
        let before = if *count == 0 { "" } else { why };
        log::warn!(kind, shard, term, ?took, ?last_try, earlier_tries = count, before, unlogged, "a slow request");
    }
}
