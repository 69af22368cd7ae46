//! Fetches the changes to watched keys from the stores, once for all watchers of this node. The feed long-polls the
//! shard leaders for every watched key, and pushes each change into the queues of the watchers that cover it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::sync::{Notify, Semaphore};

use super::{
    hub::{Errand, Hub},
    queue::{Memory, Queue},
    stores::{POLL_SPANS, Stores},
};
use crate::{
    buggify::buggify,
    config::Limits,
    env::Env,
    error::Error,
    gauge::gauge,
    invariant::invariant,
    mutex::lock,
    probe::probe,
    router::Router,
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange, StoreId},
    wire::{News, Polled, Span},
};

/// How long a store holds a poll open if it has no changes. An unresponsive store is detected after about twice this
/// time.
const WAIT: Duration = Duration::from_secs(1);
/// Once this many partly filled polls are in flight, idle ranges are batched for one [`BEAT`] before they are polled
/// again.
const SHORT_POLLS_MAX: Threshold<usize> = threshold!("short-polls", 64);
/// How long idle ranges are collected into one batch of polls when many polls are in flight.
const BEAT: Duration = Duration::from_millis(20);
/// Maximum number of concurrent searches for a leader or for history. A failed store may have led thousands of shards.
const SEARCHES_MAX: Threshold<usize> = threshold!("leader-searches", 64);
/// Minimum duration of a leader search when no leader is known. It paces the retries.
const PAUSE: Duration = Duration::from_millis(10);
/// Minimum duration of a leader search after a store has failed to respond.
const LONG_PAUSE: Duration = Duration::from_millis(100);

/// A node's change feed: polls the stores on behalf of all its watchers.
pub(crate) struct Feeds<E: Env> {
    router: Router<E>,
    stores: Stores<E>,
    hub: Mutex<Hub>,
    pub memory: Arc<Memory>,
    /// Whether the feed's background task is running. Modified only while `hub` is locked.
    is_running: AtomicBool,
    has_work: Notify,
    searches: Semaphore,
    /// Source of ids for subscriptions and polls.
    numbers: AtomicU64,
}

/// A watcher's registration with the feed. Dropping it unsubscribes.
pub(crate) struct Subscription<E: Env> {
    feeds: Arc<Feeds<E>>,
    number: u64,
    pub ranges: Vec<KeyRange>,
    pub queue: Arc<Queue>,
}

impl<E: Env> Subscription<E> {
    /// Queues the feed's current position, after all changes up to that position.
    pub fn ask_for_position(&self) {
        lock(&self.feeds.hub).report_position(&self.ranges, &self.queue);
    }
}

impl<E: Env> Drop for Subscription<E> {
    fn drop(&mut self) {
        lock(&self.feeds.hub).unsubscribe(&self.ranges, self.number);
    }
}

impl<E: Env> Feeds<E> {
    pub fn new(router: Router<E>, limits: &Limits) -> Arc<Feeds<E>> {
        let memory = Arc::new(Memory::new(limits));
        gauge("bytes of events", &memory, Memory::bytes);
        let feeds = Arc::new(Feeds {
            stores: Stores::new(router.clone()),
            router,
            hub: Mutex::new(Hub::new(memory.clone())),
            memory,
            is_running: AtomicBool::new(false),
            has_work: Notify::new(),
            searches: Semaphore::new(SEARCHES_MAX.get()),
            numbers: AtomicU64::new(0),
        });
        gauge("running feeds", &feeds, |feeds| feeds.is_running.load(Relaxed).into());
        gauge("searches of the feed", &feeds, |feeds| feeds.searches.available_permits().abs_diff(SEARCHES_MAX.get()));
        feeds
    }

    /// Registers a watcher of `ranges`. Returns the subscription, the stores' current positions (which may extend
    /// beyond `ranges`), and the feed's positions, after which the queue receives every change.
    pub async fn subscribe(
        self: &Arc<Self>,
        ranges: Vec<KeyRange>,
    ) -> Result<(Subscription<E>, Vec<Span>, Vec<Span>), Error> {
        let mut now = Vec::new();
        for range in &ranges {
            now.extend(self.stores.present(&self.widened(range)).await?);
        }
        buggify!(E, Watches, "watch-subscription-late");
        let number = self.numbers.fetch_add(1, Relaxed);
        let queue = Arc::new(Queue::new(self.memory.clone()));
        let mut hub = lock(&self.hub);
        hub.subscribe(&ranges, number, &queue, &now);
        let fed = ranges.iter().flat_map(|range| hub.spans(range)).collect();
        if !self.is_running.swap(true, Relaxed) {
            self.router.env().spawn("watch feed", Task::new(self.clone()).run());
        } else if !hub.due.is_empty() {
            self.has_work.notify_one();
        }
        Ok((Subscription { feeds: self.clone(), number, ranges, queue }, now, fed))
    }

    /// Returns the range of the whole shard that contains `range` if many other ranges in it are watched, and otherwise
    /// `range`.
    fn widened(&self, range: &KeyRange) -> KeyRange {
        let shard = self.router.routes().around(&range.start);
        if shard.covers(range) && lock(&self.hub).is_crowded(&shard) { shard } else { range.clone() }
    }

    /// Looks up the leaders of `span`, and takes at least `pause` to do so. If the lookup fails, ends the watches on
    /// those keys.
    async fn find_leader(self: Arc<Self>, span: Span, pause: Duration) -> Done {
        let pause = self.router.env().sleep(pause);
        let _place = self.searches.acquire().await;
        match self.stores.present(&span.range).await {
            Ok(now) => {
                // A revision decreases only after a recovery from quorum loss. Report that to the watchers as a gap.
                let mut hub = lock(&self.hub);
                now.iter().filter(|now| now.revision < span.revision).for_each(|now| hub.skip(span.revision, now));
            }
            Err(failure) => lock(&self.hub).give_up(&span.range, &failure.to_string()),
        }
        pause.await;
        Done::Search(span.range)
    }

    /// Asks the other replicas for changes that the leader no longer has in its history. If none has them, skips them
    /// and reports a gap.
    async fn find_changes(self: Arc<Self>, span: Span) -> Done {
        let place = self.searches.acquire().await;
        let parts = self.stores.ask_replicas(&span).await;
        if parts.is_empty() {
            drop(place);
            return self.clone().find_leader(span, LONG_PAUSE).await;
        }
        for Polled { range, news, .. } in parts {
            match news {
                News::Changes(changes, to) => lock(&self.hub).take_changes(&range, span.revision, &changes, to),
                _ => match self.stores.present(&range).await {
                    Ok(now) => now.iter().for_each(|now| lock(&self.hub).skip(span.revision, now)),
                    Err(failure) => lock(&self.hub).give_up(&range, &failure.to_string()),
                },
            }
        }
        Done::Search(span.range)
    }
}

/// The result of a finished poll or search.
enum Done {
    Poll { number: u64, store: StoreId, spans: Vec<Span>, answer: Option<Vec<Polled>> },
    Search(KeyRange),
}

/// The feed's background task, which runs the polls and searches. It exits when no keys are watched.
struct Task<E: Env> {
    feeds: Arc<Feeds<E>>,
    errands: FuturesUnordered<BoxFuture<'static, Done>>,
    /// Number of polls in flight that carry fewer than [`POLL_SPANS`] spans.
    short_polls: usize,
    /// When the due ranges were last polled.
    last_beat: Instant,
}

impl<E: Env> Task<E> {
    fn new(feeds: Arc<Feeds<E>>) -> Task<E> {
        Task { feeds, errands: FuturesUnordered::new(), short_polls: 0, last_beat: Instant::default() }
    }

    async fn run(mut self) {
        let feeds = self.feeds.clone();
        let mut done = None;
        loop {
            buggify!(E, Watches, "watch-feed-late");
            let is_gathering = {
                let hub = &mut *lock(&feeds.hub);
                let busy = done.take().map(|done| self.take(hub, done)).unwrap_or_default();
                self.send_polls(hub, busy);
                invariant!(hub.is_all_asked_for(), "watched keys are neither due nor asked for");
                if self.errands.is_empty() {
                    invariant!(hub.spans(&KeyRange::all()).next().is_none(), "the feed ends while keys are watched");
                    invariant!(self.short_polls == 0, "the feed ends and counts {} polls", self.short_polls);
                    return feeds.is_running.store(false, Relaxed);
                }
                !hub.due.is_empty()
            };
            tokio::select! {
                biased;
                next = self.errands.next() => done = next,
                () = feeds.has_work.notified() => {}
                () = async { feeds.router.env().sleep(BEAT).await }, if is_gathering => {}
            }
        }
    }

    /// Sends polls for the `busy` ranges. Also polls the due ranges, unless they are being held back for batching.
    fn send_polls(&mut self, hub: &mut Hub, mut busy: Vec<KeyRange>) {
        let router = self.feeds.router.clone();
        let now = router.env().now();
        if self.short_polls < SHORT_POLLS_MAX.get() || now.since(self.last_beat) >= BEAT {
            self.last_beat = now;
            busy.append(&mut hub.due);
        }
        let shards: BTreeMap<_, _> = {
            let cache = router.routes();
            let shards = busy.iter().flat_map(|range| cache.cut(range)).map(|piece| cache.around(&piece.start));
            shards.map(|KeyRange { start, end }| (start, end)).collect()
        };
        let mut polls: BTreeMap<StoreId, Vec<Span>> = BTreeMap::new();
        for (start, end) in shards {
            let shard = KeyRange { start, end };
            let spans = hub.spans_to_poll(&shard);
            match router.likely_leader(&shard.start) {
                Some(store) => polls.entry(store).or_default().extend(spans),
                None => spans.iter().for_each(|span| self.find_leaders(hub, &span.range, PAUSE)),
            }
        }
        for (store, spans) in polls {
            spans.chunks(POLL_SPANS.get()).for_each(|spans| self.send_poll(hub, store, spans.to_vec()));
        }
    }

    fn send_poll(&mut self, hub: &mut Hub, store: StoreId, spans: Vec<Span>) {
        let feeds = self.feeds.clone();
        let number = feeds.numbers.fetch_add(1, Relaxed);
        spans.iter().for_each(|span| hub.assign(&span.range, Errand::Poll(number)));
        self.short_polls += usize::from(spans.len() < POLL_SPANS.get());
        let poll = async move {
            let answer = feeds.stores.poll(store, spans.clone(), WAIT, false).await;
            buggify!(E, Watches, "watch-poll-answer-late", answer);
            Done::Poll { number, store, spans, answer }
        };
        self.errands.push(poll.boxed());
    }

    /// Handles the result of a poll or a search. Returns the ranges that must be polled again immediately.
    fn take(&mut self, hub: &mut Hub, done: Done) -> Vec<KeyRange> {
        let (number, store, spans, answer) = match done {
            Done::Poll { number, store, spans, answer } => (number, store, spans, answer),
            Done::Search(range) => {
                let released = hub.release(&range, Errand::Search);
                hub.due.extend(released);
                return Vec::new();
            }
        };
        self.short_polls -= usize::from(spans.len() < POLL_SPANS.get());
        let poll = Errand::Poll(number);
        let has_failed = answer.is_none();
        probe!(Watches, has_failed, "the poll of a watch gets no answer");
        let mut is_busy = false;
        for Polled { span, range, news } in answer.into_iter().flatten() {
            is_busy |= matches!(&news, News::Changes(changes, _) if !changes.is_empty());
            match news {
                News::Changes(changes, to) => hub.take_changes(&range, spans[span as usize].revision, &changes, to),
                News::Forgotten => hub.release(&range, poll).iter().for_each(|own| self.find_changes(hub, own)),
                News::Elsewhere(route) if self.feeds.router.redirect(&range.start, store, route.as_deref()) => {}
                News::Elsewhere(_) => {
                    hub.release(&range, poll).iter().for_each(|own| self.find_leaders(hub, own, PAUSE))
                }
            }
        }
        let mut rest: Vec<_> = spans.iter().flat_map(|span| hub.release(&span.range, poll)).collect();
        if has_failed {
            rest.drain(..).for_each(|own| self.find_leaders(hub, &own, LONG_PAUSE));
        } else if !is_busy {
            hub.due.append(&mut rest);
        }
        rest
    }

    fn find_leaders(&mut self, hub: &mut Hub, range: &KeyRange, pause: Duration) {
        hub.assign(range, Errand::Search);
        self.errands.extend(hub.spans(range).map(|span| self.feeds.clone().find_leader(span, pause).boxed()));
    }

    fn find_changes(&mut self, hub: &mut Hub, range: &KeyRange) {
        hub.assign(range, Errand::Search);
        self.errands.extend(hub.spans(range).map(|span| self.feeds.clone().find_changes(span).boxed()));
    }
}
