//! The limits on the watchers of a node: their number, their positions, and the pages that they have fetched.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    client::Failure,
    config::Limits,
    env::Env,
    front::clients::Client,
    metrics::Metrics,
    router::{
        Router,
        watch::{Feeds, PAGE_BYTES},
    },
    types::KeyRange,
};

/// Memory of a span beside its key, and the copies that a watcher has of it.
const SPAN_BYTES: usize = 80;
const SPAN_COPIES: usize = 3;
/// Bytes of spans that `watchers-max` stands for.
const UNCOUNTED_BYTES: usize = 2 << 10;
/// As events, the rows of a page take about so many times their bytes.
const PAGE_GROWTH: usize = 4;

/// The part of a node that its watchers share.
pub(in crate::front) struct Watches<E: Env> {
    pub feeds: Arc<Feeds<E>>,
    /// One for each page that a watcher has fetched for itself and not yet written.
    pub pages: Arc<Semaphore>,
    /// Bytes for the values in those pages that are longer than a page should be.
    pub long_values: Arc<Semaphore>,
    watchers: Arc<Semaphore>,
    watchers_max: usize,
    per_client_max: usize,
    /// Bytes for the spans of watchers over many shards.
    spans: Arc<Semaphore>,
    spans_bytes_max: usize,
}

/// A watcher in the counts of its node and of its client, until it is dropped.
pub(super) struct Place {
    _watcher: OwnedSemaphorePermit,
    client: Arc<Client>,
    metrics: Arc<Metrics>,
    spans: Arc<Semaphore>,
    spans_bytes_max: usize,
    taken: Option<OwnedSemaphorePermit>,
}

impl<E: Env> Watches<E> {
    pub fn new(router: Router<E>, limits: &Limits) -> Watches<E> {
        let feeds = Feeds::new(router, limits);
        let semaphore = |count: usize| Arc::new(Semaphore::new(count));
        let spans_bytes_max = (limits.bodies_bytes_max() / 2).min(u32::MAX as usize);
        // By default this limit is that of all connections, and means that there is none for one client.
        let has_client_limit = limits.connections_per_client_max < limits.connections_max;
        Watches {
            pages: semaphore((feeds.memory.bytes_max / 2 / (PAGE_GROWTH * PAGE_BYTES.get())).max(4)),
            long_values: semaphore(feeds.memory.bytes_max),
            watchers: semaphore(limits.watchers_max),
            watchers_max: limits.watchers_max,
            per_client_max: if has_client_limit { limits.connections_per_client_max } else { usize::MAX },
            spans: semaphore(spans_bytes_max),
            spans_bytes_max,
            feeds,
        }
    }

    pub(super) fn admit(&self, client: &Arc<Client>, metrics: &Arc<Metrics>) -> Result<Place, Failure> {
        let Watches { watchers_max, per_client_max, spans_bytes_max, .. } = *self;
        let watcher = self.watchers.clone().try_acquire_owned().map_err(|_| {
            Failure::NotNow(format!("overloaded: this node has {watchers_max} watchers (limits.watchers-max)"))
        })?;
        let others = client.watchers.fetch_add(1, Relaxed);
        metrics.watchers(1);
        let (client, metrics, spans) = (client.clone(), metrics.clone(), self.spans.clone());
        let place = Place { _watcher: watcher, client, metrics, spans, spans_bytes_max, taken: None };
        if others >= per_client_max {
            let why = format!("this address has {per_client_max} watchers (limits.connections-per-client-max)");
            return Err(Failure::NotNow(format!("overloaded: {why}")));
        }
        Ok(place)
    }

    /// The part of `long_values` that a page with so many bytes of them takes. One slow watcher never takes all.
    pub fn share_for_long_values(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.feeds.memory.bytes_max / 2)).unwrap_or(u32::MAX)
    }

    /// Whether watchers that do not read keep memory from others.
    pub fn is_short_of_memory(&self) -> bool {
        self.feeds.memory.is_over() || self.pages.available_permits() == 0 || self.long_values.available_permits() == 0
    }
}

impl Place {
    /// Counts the memory of so many spans within `range`, whose borders are about as long as its ends.
    pub fn count_spans(&mut self, range: &KeyRange, spans: usize) -> Result<(), Failure> {
        let bytes = SPAN_COPIES * spans * (SPAN_BYTES + range.start.len() + range.end.len());
        let bytes = bytes.saturating_sub(UNCOUNTED_BYTES).min(self.spans_bytes_max);
        let counted = self.taken.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        if bytes != counted {
            self.taken = None;
            let why = "overloaded: the node has no memory for the positions of more watchers (limits.memory-max)";
            let taken = self.spans.clone().try_acquire_many_owned(bytes as u32);
            self.taken = Some(taken.map_err(|_| Failure::NotNow(why.into()))?);
        }
        Ok(())
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.client.watchers.fetch_sub(1, Relaxed);
        self.metrics.watchers(-1);
    }
}
