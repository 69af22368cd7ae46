//! Admission control for watchers: limits their number, and reserves memory for their resume tokens and for the pages
//! of keys that they list.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use matrixkv_base::{config::Limits, types::KeyRange};

use super::{Subscriber, Watches};
use crate::{
    budget::{PermitPool, Reservation},
    error::{Cause, Error},
    router::WATCH_LIST_PAGE_BYTES,
};

/// Estimated memory in bytes of one span (a key range with its revision) of a resume token, excluding its boundary
/// keys.
const TOKEN_SPAN_OVERHEAD_BYTES: usize = 80;
/// How many copies of each span (a key range with its revision) of its resume token a watcher holds in memory.
const RESUME_TOKEN_COPIES_PER_WATCHER: usize = 3;
/// Bytes of memory that each watcher may use for its resume token without being charged. `limits.watchers-max` already
/// bounds this memory.
const UNCHARGED_RESUME_TOKEN_BYTES: usize = 2 << 10;

/// Approximate factor by which a page of rows grows when it is encoded as events.
const EVENT_ENCODING_GROWTH_FACTOR: usize = 4;
/// Number of copies of a value that exist while a watcher fetches a page with it: the one that the store read, and its
/// encoded text.
const VALUE_COPIES_PER_FETCH: usize = 2;

/// The permit and memory pools that all watchers of a node share.
pub(super) struct WatchResourcePools {
    watcher_slots: PermitPool,
    /// Bytes of the watchers' resume tokens, which hold a revision per key range and so are large if a watch covers
    /// many shards.
    resume_token_memory: PermitPool,
    /// One permit for each page of keys or changes that a watcher has fetched from a store itself, rather than through
    /// the node's shared change feed, and has not yet sent to its client.
    pub unsent_page_slots: PermitPool,
    /// The memory pool, in bytes, for large values that watchers have fetched. A value counts as large if it alone
    /// exceeds the target size of a page of results.
    pub large_value_bytes: PermitPool,
    /// Limits the number of requests for pages of watch events that are in flight to the stores. Each request holds one
    /// permit. There are few permits, because any response may contain a value of the maximum size.
    pub page_request_permits: PermitPool,
}

impl WatchResourcePools {
    /// Sizes the pools. `event_bytes` is the node's memory limit for queued events.
    pub fn new(limits: &Limits, event_bytes: usize) -> WatchResourcePools {
        WatchResourcePools {
            watcher_slots: PermitPool::new("places of watchers", limits.watchers_max),
            resume_token_memory: PermitPool::new("bytes of positions", limits.request_bodies_bytes_max() / 2),
            unsent_page_slots: PermitPool::new(
                "pages of watchers",
                (event_bytes / 2 / (EVENT_ENCODING_GROWTH_FACTOR * WATCH_LIST_PAGE_BYTES.get())).max(4),
            ),
            large_value_bytes: PermitPool::new("bytes reserved for long values", event_bytes),
            page_request_permits: PermitPool::new(
                "fetches of watchers",
                (limits.request_bodies_bytes_max() / (VALUE_COPIES_PER_FETCH * limits.value_bytes_max).max(1)).max(1),
            ),
        }
    }
}

/// Counts one watcher against the limits of its node and of its client address, until dropped.
pub(super) struct WatcherPermit {
    watches: Arc<Watches>,
    client_watcher_count: Arc<AtomicUsize>,
    _node_watcher_slot: Reservation,
    resume_token_memory: Reservation,
}

impl WatcherPermit {
    pub fn acquire(watches: &Arc<Watches>, subscriber: &Subscriber) -> Result<WatcherPermit, Error> {
        let Limits { watchers_max, connections_per_client_max: per_client_max, connections_max, .. } = watches.limits;
        let watcher = watches.pools.watcher_slots.try_reserve(1).map_err(|_| {
            Error::new(
                Cause::Overloaded,
                format!("overloaded: this node has {watchers_max} watchers (limits.watchers-max)"),
            )
        })?;
        let others = subscriber.client_watcher_count.fetch_add(1, Relaxed);
        watches.metrics.adjust_watcher_count(1);
        let permit = WatcherPermit {
            watches: watches.clone(),
            client_watcher_count: subscriber.client_watcher_count.clone(),
            _node_watcher_slot: watcher,
            resume_token_memory: Reservation::default(),
        };
        // Enforce the per-client limit only if it is below `connections_max`. It defaults to that value, which stands
        // for "no per-client limit".
        if others >= per_client_max && per_client_max < connections_max {
            let reason = format!("this address has {per_client_max} watchers (limits.connections-per-client-max)");
            return Err(Error::new(Cause::Overloaded, format!("overloaded: {reason}")));
        }
        Ok(permit)
    }

    /// Resizes the watcher's memory reservation for a resume token with `spans` key ranges. Their boundary keys are
    /// assumed to be about as long as those of `range`.
    pub fn reserve_resume_token_memory(&mut self, range: &KeyRange, spans: usize) -> Result<(), Error> {
        let bytes =
            RESUME_TOKEN_COPIES_PER_WATCHER * spans * (TOKEN_SPAN_OVERHEAD_BYTES + range.start.len() + range.end.len());
        let reason = "overloaded: the node has no memory for the resume tokens of more watchers (limits.memory-max)";
        let counted = self
            .watches
            .pools
            .resume_token_memory
            .resize(&mut self.resume_token_memory, bytes.saturating_sub(UNCHARGED_RESUME_TOKEN_BYTES));
        counted.map_err(|_| Error::new(Cause::MemoryPoolExhausted, reason))
    }
}

impl Drop for WatcherPermit {
    fn drop(&mut self) {
        self.client_watcher_count.fetch_sub(1, Relaxed);
        self.watches.metrics.adjust_watcher_count(-1);
    }
}
