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
use matrixkv_base::{
    buggify::buggify,
    config::Limits,
    gauge::gauge,
    invariant::invariant,
    mutex::lock,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange, StoreId},
    wire::{PollOutcome, RevisionSpan, SpanUpdate},
};
use tokio::sync::{Notify, Semaphore};

use super::{
    feed_state::{FeedState, RangeFetchTask},
    queue::{QueuedEventMemory, WatcherQueue},
    stores::{POLL_SPANS_MAX, WatchStoreClient},
};
use crate::{error::Error, router::Router};

/// How long a store holds a watch's long poll open if there are no changes. An unresponsive store is detected after
/// about twice this time.
const LONG_POLL_WAIT: Duration = Duration::from_secs(1);
/// The number of underfilled polls in flight at which batching starts. A poll for changes is underfilled if it has room
/// for more key ranges. While batching, the key ranges that need a new poll are collected for one
/// [`POLL_BATCH_INTERVAL`], and then polled together.
const UNDERFILLED_POLLS_BEFORE_BATCHING: Threshold<usize> = threshold!("short-polls", 64);
/// While many polls for changes are in flight, the watched key ranges that need a new poll are collected for this long,
/// and then polled together.
const POLL_BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of concurrent searches for a shard's leader, or for a replica that still has older changes. A failed
/// store may have led thousands of shards.
const CONCURRENT_REPLICA_SEARCHES_MAX: Threshold<usize> = threshold!("leader-searches", 64);
/// The minimum time that the change feed spends on one attempt to find a shard's leader when none is known. It acts as
/// the backoff between attempts.
const NO_LEADER_BACKOFF: Duration = Duration::from_millis(10);
/// The backoff for finding a shard's leader after a polled store did not respond. The search is padded to take at least
/// this long, which paces the retries.
const NO_RESPONSE_BACKOFF: Duration = Duration::from_millis(100);

/// A node's change feed: polls the stores on behalf of all its watchers.
pub(crate) struct ChangeFeed {
    router: Router,
    store_client: WatchStoreClient,
    state: Mutex<FeedState>,
    pub event_memory: Arc<QueuedEventMemory>,
    /// Whether the feed's background task is running. Modified only while `state` is locked.
    is_running: AtomicBool,
    has_work: Notify,
    replica_search_permits: Semaphore,
    /// Source of ids for subscriptions and polls.
    next_id: AtomicU64,
}

/// A watcher's registration with the node's change feed. Dropping it unsubscribes.
pub(crate) struct Subscription {
    change_feed: Arc<ChangeFeed>,
    id: u64,
    pub ranges: Vec<KeyRange>,
    pub queue: Arc<WatcherQueue>,
}

impl Subscription {
    /// Queues a progress event for this watcher, with the revisions that the node's change feed has reached in the
    /// watched ranges. In the queue, the event comes after all changes up to those revisions.
    pub fn request_progress_event(&self) {
        lock(&self.change_feed.state).queue_progress_event(&self.ranges, &self.queue);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        lock(&self.change_feed.state).unsubscribe(&self.ranges, self.id);
    }
}

impl ChangeFeed {
    pub fn new(router: Router, limits: &Limits) -> Arc<ChangeFeed> {
        let event_memory = Arc::new(QueuedEventMemory::new(limits));
        gauge("bytes of events", &event_memory, QueuedEventMemory::bytes);
        let change_feed = Arc::new(ChangeFeed {
            store_client: WatchStoreClient::new(router.clone()),
            router,
            state: Mutex::new(FeedState::new(event_memory.clone())),
            event_memory,
            is_running: AtomicBool::new(false),
            has_work: Notify::new(),
            replica_search_permits: Semaphore::new(CONCURRENT_REPLICA_SEARCHES_MAX.get()),
            next_id: AtomicU64::new(0),
        });
        gauge("running feeds", &change_feed, |change_feed| change_feed.is_running.load(Relaxed).into());
        gauge("searches of the feed", &change_feed, |change_feed| {
            change_feed.replica_search_permits.available_permits().abs_diff(CONCURRENT_REPLICA_SEARCHES_MAX.get())
        });
        change_feed
    }

    /// Registers a watcher of `ranges`. Returns the subscription, the shards' current revisions (whose key ranges may
    /// extend beyond `ranges`), and the revisions that the change feed has reached, after which the watcher's queue
    /// receives every change.
    pub async fn subscribe(
        self: &Arc<Self>,
        ranges: Vec<KeyRange>,
    ) -> Result<(Subscription, Vec<RevisionSpan>, Vec<RevisionSpan>), Error> {
        let mut current = Vec::new();
        for range in &ranges {
            current.extend(self.store_client.current_positions(&self.widen_to_shard(range)).await?);
        }
        buggify!(Watches, "watch-subscription-late");
        let id = self.next_id.fetch_add(1, Relaxed);
        let queue = Arc::new(WatcherQueue::new(self.event_memory.clone()));
        let mut state = lock(&self.state);
        state.subscribe(&ranges, id, &queue, &current);
        let feed_positions = ranges.iter().flat_map(|range| state.revision_spans(range)).collect();
        if !self.is_running.swap(true, Relaxed) {
            self.router.env().spawn("watch feed", FeedWorker::new(self.clone()).run());
        } else if !state.ranges_to_poll.is_empty() {
            self.has_work.notify_one();
        }
        Ok((Subscription { change_feed: self.clone(), id, ranges, queue }, current, feed_positions))
    }

    /// Returns the range of the whole shard that contains `range` if many other ranges in it are watched, and otherwise
    /// `range`.
    fn widen_to_shard(&self, range: &KeyRange) -> KeyRange {
        let shard = self.router.routes().enclosing_shard_or_gap(&range.start);
        if shard.covers(range) && lock(&self.state).should_follow_whole_shard(&shard) { shard } else { range.clone() }
    }

    /// Looks up the leaders of `span`, and takes at least `min_duration` to do so. If the lookup fails, ends the
    /// watches on those keys.
    async fn find_leader(self: Arc<Self>, span: RevisionSpan, min_duration: Duration) -> FeedTaskResult {
        let min_duration = self.router.env().sleep(min_duration);
        let _permit = self.replica_search_permits.acquire().await;
        match self.store_client.current_positions(&span.range).await {
            Ok(current) => {
                // If a shard's current revision is lower than the one that the change feed has reached, a recovery from
                // quorum loss has rolled back writes. Tell the watchers that they have a gap in their changes.
                let mut state = lock(&self.state);
                current
                    .iter()
                    .filter(|current| current.revision < span.revision)
                    .for_each(|current| state.skip_lost_changes(span.revision, current));
            }
            Err(error) => lock(&self.state).fail_watchers(&span.range, &error.to_string()),
        }
        min_duration.await;
        FeedTaskResult::ReplicaSearchFinished(span.range)
    }

    /// Asks the other replicas for changes that the leader no longer has in its history. If none has them, skips them
    /// and reports a gap.
    async fn recover_changes_from_replicas(self: Arc<Self>, span: RevisionSpan) -> FeedTaskResult {
        let permit = self.replica_search_permits.acquire().await;
        let parts = self.store_client.poll_all_replicas(&span).await;
        if parts.is_empty() {
            drop(permit);
            return self.clone().find_leader(span, NO_RESPONSE_BACKOFF).await;
        }
        for SpanUpdate { range, outcome, .. } in parts {
            match outcome {
                PollOutcome::Changes(changes, to) => {
                    lock(&self.state).dispatch_changes(&range, span.revision, &changes, to)
                }
                _ => match self.store_client.current_positions(&range).await {
                    Ok(current) => {
                        current.iter().for_each(|current| lock(&self.state).skip_lost_changes(span.revision, current))
                    }
                    Err(error) => lock(&self.state).fail_watchers(&range, &error.to_string()),
                },
            }
        }
        FeedTaskResult::ReplicaSearchFinished(span.range)
    }
}

/// The result of a finished task of the change feed. A task either polls a store for changes, or searches for a
/// replica: a shard's leader, or a replica that still has changes which another one has already discarded.
enum FeedTaskResult {
    PollFinished { id: u64, store: StoreId, spans: Vec<RevisionSpan>, response: Option<Vec<SpanUpdate>> },
    ReplicaSearchFinished(KeyRange),
}

/// The change feed's background task, which polls the stores for changes and searches for shard leaders. It exits when
/// no keys are watched.
struct FeedWorker {
    change_feed: Arc<ChangeFeed>,
    in_flight: FuturesUnordered<BoxFuture<'static, FeedTaskResult>>,
    /// The number of polls in flight that cover fewer than [`POLL_SPANS_MAX`] key ranges.
    underfilled_polls_in_flight: usize,
    /// When the last batch of polls was sent for the watched key ranges queued in `FeedState::ranges_to_poll`.
    last_batch_at: Instant,
}

impl FeedWorker {
    fn new(change_feed: Arc<ChangeFeed>) -> FeedWorker {
        FeedWorker {
            change_feed,
            in_flight: FuturesUnordered::new(),
            underfilled_polls_in_flight: 0,
            last_batch_at: Instant::default(),
        }
    }

    async fn run(mut self) {
        let change_feed = self.change_feed.clone();
        let mut done = None;
        loop {
            buggify!(Watches, "watch-feed-late");
            let is_batching = {
                let state = &mut *lock(&change_feed.state);
                let busy = done.take().map(|done| self.handle_task_result(state, done)).unwrap_or_default();
                self.send_polls(state, busy);
                invariant!(
                    state.are_all_range_fetches_scheduled(),
                    "watched keys are neither queued for a poll nor being fetched"
                );
                if self.in_flight.is_empty() {
                    invariant!(
                        state.revision_spans(&KeyRange::all()).next().is_none(),
                        "the change feed stopped while keys are watched"
                    );
                    invariant!(
                        self.underfilled_polls_in_flight == 0,
                        "the change feed stopped with {} polls still counted",
                        self.underfilled_polls_in_flight
                    );
                    return change_feed.is_running.store(false, Relaxed);
                }
                !state.ranges_to_poll.is_empty()
            };
            tokio::select! {
                biased;
                next = self.in_flight.next() => done = next,
                () = change_feed.has_work.notified() => {}
                () = async { change_feed.router.env().sleep(POLL_BATCH_INTERVAL).await }, if is_batching => {}
            }
        }
    }

    /// Polls the stores for changes in the `busy` key ranges, whose last poll returned changes. Also polls the idle
    /// ranges in `state.ranges_to_poll`, unless they are being delayed so that more of them can share one request.
    fn send_polls(&mut self, state: &mut FeedState, mut busy: Vec<KeyRange>) {
        let router = self.change_feed.router.clone();
        let now = router.env().now();
        if self.underfilled_polls_in_flight < UNDERFILLED_POLLS_BEFORE_BATCHING.get()
            || now.since(self.last_batch_at) >= POLL_BATCH_INTERVAL
        {
            self.last_batch_at = now;
            busy.append(&mut state.ranges_to_poll);
        }
        let shards: BTreeMap<_, _> = {
            let cache = router.routes();
            let shards = busy
                .iter()
                .flat_map(|range| cache.split_at_boundaries(range))
                .map(|piece| cache.enclosing_shard_or_gap(&piece.start));
            shards.map(|KeyRange { start, end }| (start, end)).collect()
        };
        let mut polls: BTreeMap<StoreId, Vec<RevisionSpan>> = BTreeMap::new();
        for (start, end) in shards {
            let shard = KeyRange { start, end };
            let spans = state.spans_to_poll(&shard);
            match router.likely_leader(&shard.start) {
                Some(store) => polls.entry(store).or_default().extend(spans),
                None => spans.iter().for_each(|span| self.start_leader_search(state, &span.range, NO_LEADER_BACKOFF)),
            }
        }
        for (store, spans) in polls {
            spans.chunks(POLL_SPANS_MAX.get()).for_each(|spans| self.send_poll(state, store, spans.to_vec()));
        }
    }

    fn send_poll(&mut self, state: &mut FeedState, store: StoreId, spans: Vec<RevisionSpan>) {
        let change_feed = self.change_feed.clone();
        let id = change_feed.next_id.fetch_add(1, Relaxed);
        spans.iter().for_each(|span| state.assign_range_to_task(&span.range, RangeFetchTask::PollStore(id)));
        self.underfilled_polls_in_flight += usize::from(spans.len() < POLL_SPANS_MAX.get());
        let poll = async move {
            let response = change_feed.store_client.poll(store, spans.clone(), LONG_POLL_WAIT, false).await;
            buggify!(Watches, "watch-poll-answer-late", response);
            FeedTaskResult::PollFinished { id, store, spans, response }
        };
        self.in_flight.push(poll.boxed());
    }

    /// Handles the result of a finished task: a poll for changes, or a search for a shard's leader or for a replica
    /// that still has changes which the leader has discarded. Returns the ranges that must be polled again immediately.
    fn handle_task_result(&mut self, state: &mut FeedState, done: FeedTaskResult) -> Vec<KeyRange> {
        let (poll_id, store, spans, response) = match done {
            FeedTaskResult::PollFinished { id, store, spans, response } => (id, store, spans, response),
            FeedTaskResult::ReplicaSearchFinished(range) => {
                let released = state.unassign_range_from_task(&range, RangeFetchTask::ReplicaSearch);
                state.ranges_to_poll.extend(released);
                return Vec::new();
            }
        };
        self.underfilled_polls_in_flight -= usize::from(spans.len() < POLL_SPANS_MAX.get());
        let poll = RangeFetchTask::PollStore(poll_id);
        let has_failed = response.is_none();
        probe!(Watches, has_failed, "the poll of a watch gets no answer");
        let mut is_busy = false;
        for SpanUpdate { span_index, range, outcome } in response.into_iter().flatten() {
            is_busy |= matches!(&outcome, PollOutcome::Changes(changes, _) if !changes.is_empty());
            match outcome {
                PollOutcome::Changes(changes, to) => {
                    state.dispatch_changes(&range, spans[span_index as usize].revision, &changes, to)
                }
                PollOutcome::Compacted => state
                    .unassign_range_from_task(&range, poll)
                    .iter()
                    .for_each(|released| self.start_fetching_missed_changes(state, released)),
                PollOutcome::NotServedHere(route)
                    if self.change_feed.router.record_redirect(&range.start, store, route.as_deref()) => {}
                PollOutcome::NotServedHere(_) => state
                    .unassign_range_from_task(&range, poll)
                    .iter()
                    .for_each(|released| self.start_leader_search(state, released, NO_LEADER_BACKOFF)),
            }
        }
        let mut rest: Vec<_> =
            spans.iter().flat_map(|span| state.unassign_range_from_task(&span.range, poll)).collect();
        if has_failed {
            rest.drain(..).for_each(|released| self.start_leader_search(state, &released, NO_RESPONSE_BACKOFF));
        } else if !is_busy {
            state.ranges_to_poll.append(&mut rest);
        }
        rest
    }

    fn start_leader_search(&mut self, state: &mut FeedState, range: &KeyRange, min_duration: Duration) {
        state.assign_range_to_task(range, RangeFetchTask::ReplicaSearch);
        self.in_flight.extend(
            state.revision_spans(range).map(|span| self.change_feed.clone().find_leader(span, min_duration).boxed()),
        );
    }

    fn start_fetching_missed_changes(&mut self, state: &mut FeedState, range: &KeyRange) {
        state.assign_range_to_task(range, RangeFetchTask::ReplicaSearch);
        self.in_flight.extend(
            state
                .revision_spans(range)
                .map(|span| self.change_feed.clone().recover_changes_from_replicas(span).boxed()),
        );
    }
}
