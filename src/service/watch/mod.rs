//! Watches of plain keys. [`feeds`] polls the leaders once for all watchers of a node. A [`watcher`] turns its queue
//! into events, and asks the [`stores`] itself for its list and for the changes that are older than the feed.
//!
//! Invariants:
//! - a queue gets, in order, every change of its keys after the position that its subscription has returned, or an
//!   entry that names the gap (check W);
//! - positions of the feed come from stores alone, so no token can make other watchers miss a change (by construction);
//! - the number of polls depends on the shards that are watched, and not on the watchers (by construction);
//! - no answer of a store waits for a watcher, and a watcher takes the next changes only when its connection has taken
//!   the last ones (test `a_slow_watcher_is_cut_off_with_a_token_and_slows_no_other`);
//! - no event leaves after this node has heard that the user may no longer read the keys
//!   (test `a_user_watches_its_prefixes_for_as_long_as_it_has_them`).

mod abridged;
mod admission;
mod begin;
mod cursor;
mod feeds;
mod hub;
mod issuers;
mod long_values;
mod queue;
mod revisions;
mod stores;
#[cfg(test)]
mod tests;
mod watcher;

use std::sync::{Arc, atomic::AtomicUsize};

use crate::{
    access::{self, Access, Caller},
    api::watch::Token,
    config::Limits,
    env::{Env, Signal},
    error::Error,
    metrics::Metrics,
    router::Router,
    types::KeyRange,
};

pub(crate) use self::{
    abridged::Abridged,
    issuers::{Issuer, Issuers},
    watcher::Watcher,
};
use self::{admission::Pools, feeds::Feeds, stores::Stores};

/// The watches of a node.
pub(crate) struct Watches<E: Env> {
    router: Router<E>,
    stores: Stores<E>,
    feeds: Arc<Feeds<E>>,
    pub issuers: Issuers,
    pools: Pools,
    access: Arc<Access>,
    limits: Limits,
    metrics: Arc<Metrics>,
    stop: Signal,
}

/// The client of a watch.
pub(crate) struct Subscriber {
    pub caller: Caller,
    /// Its rights are looked up again by this token for as long as the watch lasts.
    pub token: Option<access::Token>,
    /// The number of watchers at its address.
    pub watchers: Arc<AtomicUsize>,
}

/// The beginning of a watch.
pub(crate) enum Start {
    /// The changes of these keys from now on.
    Now(KeyRange),
    /// The keys that are there, and their changes.
    List(KeyRange),
    /// The rest of an earlier watch. If the token was abridged, its spans are still to be expanded.
    Resume(Token, Option<Box<Abridged>>),
}

impl Start {
    fn range(&self) -> KeyRange {
        match self {
            Start::Now(range) | Start::List(range) => range.clone(),
            Start::Resume(token, _) => KeyRange { start: token.start.clone(), end: token.end.clone() },
        }
    }
}

/// The form of the `id` of events.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ids {
    /// The whole token, which released clients decode in order to apply steps.
    Whole,
    /// A token that fits into a URL or a header.
    Bounded,
}

impl<E: Env> Watches<E> {
    pub fn new(router: Router<E>, limits: &Limits, access: Arc<Access>, metrics: Arc<Metrics>, stop: Signal) -> Self {
        let feeds = Feeds::new(router.clone(), limits);
        Watches {
            stores: Stores::new(router.clone()),
            issuers: Issuers::default(),
            pools: Pools::new(limits, feeds.memory.bytes_max),
            limits: limits.clone(),
            router,
            feeds,
            access,
            metrics,
            stop,
        }
    }
}

/// Refuses a watch of `ranges` unless `caller` may read them all.
fn demand_readable(caller: &Caller, ranges: &[KeyRange]) -> Result<(), Error> {
    let denied = |why| Error::denied(format!("{why}, by the user {:?}", caller.name()));
    for range in ranges {
        if !range.without(caller.readable(range.clone())?).is_empty() {
            return Err(denied("not all keys of this watch may be read"));
        }
    }
    if ranges.is_empty() { Err(denied("none of these keys may be read")) } else { Ok(()) }
}
