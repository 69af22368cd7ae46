//! Watches on plain keys (the etcd layer has its own). The feed in [`feeds`] polls the shard leaders once for all
//! watchers of a node, and fills a queue for each. A [`watcher`] turns its queue into events. It queries the [`stores`]
//! directly for its initial list, and for changes that are older than the feed's position.
//!
//! Invariants:
//! - a watcher's queue receives, in order, every change to its keys after the position that its subscription returned,
//!   or an entry that describes the gap (simulator check `Watch`);
//! - the feed takes its positions only from stores, so no client's resume token can make other watchers miss a change
//!   (by construction);
//! - the number of polls depends on the number of watched shards, not on the number of watchers (by construction);
//! - a store's response never waits for a watcher, and a watcher dequeues more changes only after its connection has
//!   accepted the previous ones (test `a_slow_watcher_is_cut_off_with_a_token_and_slows_no_other`);
//! - no event is sent after this node has learned that the user may no longer read the keys (test
//!   `a_user_watches_its_prefixes_for_as_long_as_it_has_them`).

mod abridged;
mod admission;
mod begin;
mod cursor;
mod feed_state;
mod feeds;
mod issuers;
mod large_values;
mod queue;
mod revisions;
mod stores;
#[cfg(test)]
mod tests;
mod watcher;

use std::sync::{Arc, atomic::AtomicUsize};

use matrixkv_base::{config::Limits, types::KeyRange};
use matrixkv_client::api::watch::Token;
use matrixkv_env::Signal;

pub(crate) use self::issuers::{TokenIssuer, TokenIssuerRegistry};
pub use self::{abridged::CompressedResumeToken, watcher::Watcher};
use self::{admission::WatchResourcePools, feeds::ChangeFeed, stores::WatchStoreClient};
use crate::{
    access::{self, AccessControl, Caller},
    error::Error,
    metrics::Metrics,
    router::Router,
};

/// The watch service of a node: starts watches, and owns the feed and the resource pools that they share.
pub(crate) struct Watches {
    router: Router,
    store_client: WatchStoreClient,
    change_feed: Arc<ChangeFeed>,
    pub resume_token_issuers: TokenIssuerRegistry,
    pools: WatchResourcePools,
    access: Arc<AccessControl>,
    limits: Limits,
    metrics: Arc<Metrics>,
    stop: Signal,
}

/// The client that requested a watch.
pub(crate) struct Subscriber {
    pub caller: Caller,
    /// The client's access token. Permissions are rechecked with it for as long as the watch lasts.
    pub token: Option<access::Token>,
    /// The number of open watchers from the client's address, shared between all of them.
    pub client_watcher_count: Arc<AtomicUsize>,
}

/// Where a watch starts.
pub enum WatchStart {
    /// Streams the changes to this range from now on.
    ChangesFromNow(KeyRange),
    /// Lists the existing keys in this range, and streams their changes.
    ListThenChanges(KeyRange),
    /// Resumes an earlier watch from its token. If the token was compressed, its per-range revisions must first be
    /// reconstructed from the second field.
    Resume(Token, Option<Box<CompressedResumeToken>>),
}

impl WatchStart {
    fn range(&self) -> KeyRange {
        match self {
            WatchStart::ChangesFromNow(range) | WatchStart::ListThenChanges(range) => range.clone(),
            WatchStart::Resume(token, _) => KeyRange { start: token.start.clone(), end: token.end.clone() },
        }
    }
}

/// The format of the resume token in the `id` field of events.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TokenFormat {
    /// The uncompressed resume token, regardless of its length. Clients of earlier releases need this format, because
    /// they decode the token in order to apply the incremental updates to it that later events carry.
    Full,
    /// The watch's resume token is compressed if it would otherwise be too long for a URL or a header.
    LengthLimited,
}

impl Watches {
    pub fn new(
        router: Router,
        limits: &Limits,
        access: Arc<AccessControl>,
        metrics: Arc<Metrics>,
        stop: Signal,
    ) -> Self {
        let change_feed = ChangeFeed::new(router.clone(), limits);
        Watches {
            store_client: WatchStoreClient::new(router.clone()),
            resume_token_issuers: TokenIssuerRegistry::default(),
            pools: WatchResourcePools::new(limits, change_feed.event_memory.bytes_max),
            limits: limits.clone(),
            router,
            change_feed,
            access,
            metrics,
            stop,
        }
    }
}

/// Returns an error unless `ranges` is non-empty and `caller` may read all of it.
fn require_readable(caller: &Caller, ranges: &[KeyRange]) -> Result<(), Error> {
    let denied = |reason| Error::denied(format!("the user {:?} {reason}", caller.name()));
    for range in ranges {
        if !range.subtract(caller.readable_ranges(range.clone())?).is_empty() {
            return Err(denied("may not read all keys of this watch"));
        }
    }
    if ranges.is_empty() { Err(denied("may not read any of these keys")) } else { Ok(()) }
}
