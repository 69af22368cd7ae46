//! Brings the changes of watched keys from the stores to this node, once for all its watchers. The feed polls the
//! leaders for the keys that any watcher wants, and puts each change into the queue of those that want it.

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

/// The wait of a poll. A silent store is noticed after about twice this time.
const WAIT: Duration = Duration::from_secs(1);
/// With so many short polls under way, ranges without changes gather for a [`BEAT`] before their next one.
const SHORT_POLLS_MAX: Threshold<usize> = threshold!("short-polls", 64);
const BEAT: Duration = Duration::from_millis(20);
/// Searches at once. A dead store may have led thousands of shards.
const SEARCHES_MAX: Threshold<usize> = threshold!("leader-searches", 64);
/// The least time of a search after a store has named no leader, and after it has not answered.
const PAUSE: Duration = Duration::from_millis(10);
const LONG_PAUSE: Duration = Duration::from_millis(100);

/// The feed of a node.
pub(crate) struct Feeds<E: Env> {
    router: Router<E>,
    stores: Stores<E>,
    hub: Mutex<Hub>,
    pub memory: Arc<Memory>,
    /// It changes only under the lock of the hub.
    is_running: AtomicBool,
    has_work: Notify,
    searches: Semaphore,
    numbers: AtomicU64,
}

/// A watcher's place in the feed, until it is dropped.
pub(crate) struct Subscription<E: Env> {
    feeds: Arc<Feeds<E>>,
    number: u64,
    pub ranges: Vec<KeyRange>,
    pub queue: Arc<Queue>,
}

impl<E: Env> Subscription<E> {
    /// Queues the feed's position, behind all changes up to it.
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

    /// Adds a watcher of `ranges`. Also returns the present positions, which may reach beyond the ranges, and those
    /// after which its queue gets all changes.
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

    /// The range of the whole shard, if many other ranges in it are watched.
    fn widened(&self, range: &KeyRange) -> KeyRange {
        let shard = self.router.routes().around(&range.start);
        if shard.covers(range) && lock(&self.hub).is_crowded(&shard) { shard } else { range.clone() }
    }

    /// Finds the leaders of a span, which ends its watchers if that fails.
    async fn find_leader(self: Arc<Self>, span: Span, pause: Duration) -> Done {
        let pause = self.router.env().sleep(pause);
        let _place = self.searches.acquire().await;
        match self.stores.present(&span.range).await {
            Ok(now) => {
                // Only a recovery from a lost majority lets a revision go back.
                let mut hub = lock(&self.hub);
                now.iter().filter(|now| now.revision < span.revision).for_each(|now| hub.skip(span.revision, now));
            }
            Err(failure) => lock(&self.hub).give_up(&span.range, &failure.to_string()),
        }
        pause.await;
        Done::Search(span.range)
    }

    /// Finds changes that a leader has forgotten, or skips them.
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

/// The end of an errand.
enum Done {
    Poll { number: u64, store: StoreId, spans: Vec<Span>, answer: Option<Vec<Polled>> },
    Search(KeyRange),
}

struct Task<E: Env> {
    feeds: Arc<Feeds<E>>,
    errands: FuturesUnordered<BoxFuture<'static, Done>>,
    /// Those of them that are polls with fewer than [`POLL_SPANS`].
    short_polls: usize,
    /// The last time at which the due ranges got their polls.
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

    /// Polls for the `busy` ranges, and for the due ones unless they have to gather.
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

    /// Takes the result of an errand. Returns the ranges whose next poll must not wait.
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
