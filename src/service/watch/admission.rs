//! Admits a watcher, and counts the memory of its position.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use super::{Subscriber, Watches};
use crate::{
    budget::{Pool, Share},
    config::Limits,
    env::Env,
    error::{Cause, Error},
    router::LIST_BYTES,
    types::KeyRange,
};

/// Memory of a span beside its key, and the copies that a watcher has of it.
const SPAN_BYTES: usize = 80;
const SPAN_COPIES: usize = 3;
/// Bytes of spans that `watchers-max` stands for.
const UNCOUNTED_BYTES: usize = 2 << 10;

/// As events, the rows of a page take about so many times their bytes.
const PAGE_GROWTH: usize = 4;
/// Copies of a value while its page is fetched: the one that the store has read, and its text.
const FETCH_COPIES: usize = 2;

/// The places and the memory that the watchers of a node share.
pub(super) struct Pools {
    watchers: Pool,
    /// Bytes of the positions of watchers over many shards.
    spans: Pool,
    /// One place for each page that a watcher has fetched for itself and not yet written.
    pub pages: Pool,
    /// Bytes of the values in those pages that are longer than a page should be.
    pub long_values: Pool,
    /// One place for each page that is on its way. Any page may turn out to have the longest value.
    pub fetches: Pool,
}

impl Pools {
    /// `event_bytes` is the limit for the events that wait on this node.
    pub fn new(limits: &Limits, event_bytes: usize) -> Pools {
        Pools {
            watchers: Pool::new("places of watchers", limits.watchers_max),
            spans: Pool::new("bytes of positions", limits.bodies_bytes_max() / 2),
            pages: Pool::new("pages of watchers", (event_bytes / 2 / (PAGE_GROWTH * LIST_BYTES.get())).max(4)),
            long_values: Pool::new("bytes reserved for long values", event_bytes),
            fetches: Pool::new(
                "fetches of watchers",
                (limits.bodies_bytes_max() / (FETCH_COPIES * limits.value_bytes_max).max(1)).max(1),
            ),
        }
    }
}

/// A watcher in the counts of its node and of its client, until it is dropped.
pub(super) struct Place<E: Env> {
    watches: Arc<Watches<E>>,
    of_client: Arc<AtomicUsize>,
    _watcher: Share,
    spans: Share,
}

impl<E: Env> Place<E> {
    pub fn take(watches: &Arc<Watches<E>>, subscriber: &Subscriber) -> Result<Place<E>, Error> {
        let Limits { watchers_max, connections_per_client_max: per_client_max, connections_max, .. } = watches.limits;
        let watcher = watches.pools.watchers.take(1).map_err(|_| {
            Error::new(
                Cause::Overloaded,
                format!("overloaded: this node has {watchers_max} watchers (limits.watchers-max)"),
            )
        })?;
        let others = subscriber.watchers.fetch_add(1, Relaxed);
        watches.metrics.watchers(1);
        let place = Place {
            watches: watches.clone(),
            of_client: subscriber.watchers.clone(),
            _watcher: watcher,
            spans: Share::default(),
        };
        // By default this limit is that of all connections, and means that there is none for one client.
        if others >= per_client_max && per_client_max < connections_max {
            let why = format!("this address has {per_client_max} watchers (limits.connections-per-client-max)");
            return Err(Error::new(Cause::Overloaded, format!("overloaded: {why}")));
        }
        Ok(place)
    }

    /// Counts the memory of so many spans within `range`, whose boundaries are about as long as its ends.
    pub fn count_spans(&mut self, range: &KeyRange, spans: usize) -> Result<(), Error> {
        let bytes = SPAN_COPIES * spans * (SPAN_BYTES + range.start.len() + range.end.len());
        let why = "overloaded: the node has no memory for the positions of more watchers (limits.memory-max)";
        let counted = self.watches.pools.spans.resize(&mut self.spans, bytes.saturating_sub(UNCOUNTED_BYTES));
        counted.map_err(|_| Error::new(Cause::NoMemory, why))
    }
}

impl<E: Env> Drop for Place<E> {
    fn drop(&mut self) {
        self.of_client.fetch_sub(1, Relaxed);
        self.watches.metrics.watchers(-1);
    }
}
