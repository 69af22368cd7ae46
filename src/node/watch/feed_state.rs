//! The state of a node's change feed, which polls the stores on behalf of all watchers of the node. It consists of the
//! watchers, the revision that the feed has reached in each watched range (its position), and the task that is fetching
//! each range.
//!
//! Invariant: every key that has a position is either due for a poll or assigned to one task in flight (asserted in
//! `watch/feeds.rs`).

use std::{cmp::Reverse, sync::Arc};

use matrixkv_base::{
    invariant::invariant,
    threshold::{Threshold, threshold},
    types::{KeyRange, RangeIndex},
    wire::{ChangeEvent, RevisionSpan},
};
use matrixkv_client::api::watch::{Code, RangeMap};

use super::queue::{EncodedEvent, MissedRevisions, QueueEntry, QueuedEventMemory, WatcherQueue, affected_keys};

/// Once a shard has this many separately watched key ranges, the node's change feed polls the whole shard instead, so
/// that poll requests stay small.
const WATCHED_RANGES_PER_SHARD_MAX: Threshold<usize> = threshold!("shard-spans", 8);

/// Identifies which task of the node's change feed, if any, is fetching the changes to a key range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RangeFetchTask {
    #[default]
    Unassigned,
    /// The poll request with this id is fetching the range's changes from a store. A later poll of the same shard takes
    /// the range over.
    PollStore(u64),
    /// A search for the shard's leader, or for a replica that still has changes that the leader has compacted.
    ReplicaSearch,
}

/// The state of the node's change feed: tracks the revision reached in each watched range, and dispatches changes to
/// the watchers' queues.
pub(super) struct FeedState {
    watchers: RangeIndex<Arc<WatcherQueue>>,
    /// For each key, the revision up to which its changes have been queued. `None` if the feed does not follow the key.
    last_queued_revision_by_range: RangeMap<Option<u64>>,
    fetch_task_by_range: RangeMap<RangeFetchTask>,
    /// Watched key ranges that are waiting for their next poll for changes.
    pub ranges_to_poll: Vec<KeyRange>,
    /// Sequence number of the store response that is being dispatched. See [`WatcherQueue::push`].
    current_store_response_seq: u64,
    event_memory: Arc<QueuedEventMemory>,
}

impl FeedState {
    pub fn new(event_memory: Arc<QueuedEventMemory>) -> FeedState {
        let (last_queued_revision_by_range, assignments) = Default::default();
        FeedState {
            watchers: RangeIndex::default(),
            last_queued_revision_by_range,
            fetch_task_by_range: assignments,
            ranges_to_poll: Vec::new(),
            current_store_response_seq: 0,
            event_memory,
        }
    }

    /// Registers a watcher of `ranges`. For keys that this node is not yet polling the stores for, polling starts at
    /// the revisions in `current`. These must be revisions that the stores have reported, and must cover all of
    /// `ranges`.
    pub fn subscribe(
        &mut self,
        ranges: &[KeyRange],
        subscription_id: u64,
        queue: &Arc<WatcherQueue>,
        current: &[RevisionSpan],
    ) {
        for RevisionSpan { range, revision } in current {
            for new in matching_ranges(&self.last_queued_revision_by_range, range, |position| position.is_none()) {
                self.last_queued_revision_by_range.set(&new.start, &new.end, Some(*revision));
                self.ranges_to_poll.push(new);
            }
        }
        ranges.iter().for_each(|range| self.watchers.insert(range, subscription_id, queue.clone()));
    }

    pub fn unsubscribe(&mut self, ranges: &[KeyRange], subscription_id: u64) {
        ranges.iter().for_each(|range| self.watchers.remove(range, subscription_id));
    }

    /// Returns the subranges of `range` that the node's change feed follows, each with the revision up to which its
    /// changes have been queued for watchers.
    pub fn revision_spans<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = RevisionSpan> {
        let spans = self.last_queued_revision_by_range.within(&range.start, &range.end);
        spans.filter_map(|(start, end, revision)| {
            Some(RevisionSpan { revision: revision?, range: range_of(start, end) })
        })
    }

    /// Queues the revisions that the change feed has reached in `ranges`, so that a watcher's resume token advances
    /// even if none of its keys changed.
    pub fn queue_progress_event(&self, ranges: &[KeyRange], queue: &WatcherQueue) {
        queue.push(
            QueueEntry::Progress(ranges.iter().flat_map(|range| self.revision_spans(range)).collect()),
            self.current_store_response_seq,
        );
    }

    /// Returns whether the key range `shard` contains so many separately watched ranges that the change feed should
    /// fetch the changes of the whole shard for the next watch, instead of tracking one more range.
    pub fn should_follow_whole_shard(&self, shard: &KeyRange) -> bool {
        self.last_queued_revision_by_range
            .within(&shard.start, &shard.end)
            .nth(2 * WATCHED_RANGES_PER_SHARD_MAX.get() - 1)
            .is_some()
    }

    /// Returns the watched key ranges in `shard` for its next poll, each with the revision that the change feed has
    /// reached in it. Also stops following keys that no longer have a watcher. Polling all ranges together brings them
    /// to the same revision, so that adjacent ranges can be merged into one.
    pub fn spans_to_poll(&mut self, shard: &KeyRange) -> Vec<RevisionSpan> {
        let wanted =
            self.watchers.overlapping(shard).take(WATCHED_RANGES_PER_SHARD_MAX.get()).map(|topic| topic.range.clone());
        let wanted: Vec<_> = wanted.collect();
        if wanted.len() < WATCHED_RANGES_PER_SHARD_MAX.get() {
            for KeyRange { start, end } in shard.subtract(wanted) {
                self.last_queued_revision_by_range.set(&start, &end, None);
                self.fetch_task_by_range.set(&start, &end, RangeFetchTask::Unassigned);
            }
        }
        invariant!(
            self.watchers
                .overlapping(shard)
                .filter_map(|topic| topic.range.intersection(shard))
                .all(|own| self.has_known_revisions(&own)),
            "the change feed has no revision for some watched keys"
        );
        let free = matching_ranges(&self.fetch_task_by_range, shard, |task| task != RangeFetchTask::ReplicaSearch);
        free.iter().flat_map(|range| self.revision_spans(range)).collect()
    }

    /// Returns whether every key that the change feed follows is either waiting for a poll or assigned to a task in
    /// flight.
    pub fn are_all_range_fetches_scheduled(&self) -> bool {
        let idle =
            matching_ranges(&self.fetch_task_by_range, &KeyRange::all(), |task| task == RangeFetchTask::Unassigned);
        idle.iter()
            .flat_map(|range| self.revision_spans(range))
            .all(|span| span.range.subtract(self.ranges_to_poll.clone()).is_empty())
    }

    fn has_known_revisions(&self, range: &KeyRange) -> bool {
        self.last_queued_revision_by_range.within(&range.start, &range.end).all(|(.., position)| position.is_some())
    }

    pub fn assign_range_to_task(&mut self, range: &KeyRange, task: RangeFetchTask) {
        self.fetch_task_by_range.set(&range.start, &range.end, task);
    }

    /// Releases the parts of `range` that the change feed's `task` is still responsible for, so that they belong to no
    /// task, and returns them.
    pub fn unassign_range_from_task(&mut self, range: &KeyRange, task: RangeFetchTask) -> Vec<KeyRange> {
        let own = matching_ranges(&self.fetch_task_by_range, range, |other| other == task);
        own.iter().for_each(|range| self.assign_range_to_task(range, RangeFetchTask::Unassigned));
        own
    }

    /// Dispatches a store's response, which holds all changes to `range` after revision `from` and up to `to`. Changes
    /// that an overlapping poll has already delivered are skipped.
    pub fn dispatch_changes(&mut self, range: &KeyRange, from: u64, changes: &[ChangeEvent], to: u64) {
        invariant!(
            changes.is_sorted_by_key(|change| change.revision)
                && changes.iter().all(|change| from < change.revision && change.revision <= to),
            "the changes after revision {from} and up to {to} are out of order, or have other revisions"
        );
        if !changes.is_empty() {
            self.begin_response_dispatch();
        }
        let spans: Vec<_> = self.revision_spans(range).filter(|span| (from..to).contains(&span.revision)).collect();
        for RevisionSpan { range, revision } in spans {
            self.last_queued_revision_by_range.set(&range.start, &range.end, Some(to));
            let later = changes.iter().filter(|change| change.revision > revision);
            let changes: Vec<_> = later.filter_map(|change| change.within(&range)).collect();
            let part = Arc::new(range);
            for (index, change) in changes.iter().enumerate() {
                let new =
                    || Arc::new(EncodedEvent::from_change(change, changes.get(index + 1), &part, &self.event_memory));
                let mut event = None;
                for queue in self.watchers.watchers(&affected_keys(change)) {
                    queue.push(
                        QueueEntry::Change(event.get_or_insert_with(new).clone()),
                        self.current_store_response_seq,
                    );
                }
            }
        }
    }

    /// Skips the changes after revision `from`, which no store has any longer. For the keys in `current.range` whose
    /// position is still `from`, advances the position to `current.revision`, and tells their watchers that they have
    /// missed changes.
    pub fn skip_lost_changes(&mut self, from: u64, current: &RevisionSpan) {
        self.begin_response_dispatch();
        for range in
            matching_ranges(&self.last_queued_revision_by_range, &current.range, |position| position == Some(from))
        {
            self.last_queued_revision_by_range.set(&range.start, &range.end, Some(current.revision));
            let gap = Arc::new(MissedRevisions { range, last_delivered_revision: from, to_revision: current.revision });
            self.watchers
                .watchers(&gap.range)
                .for_each(|queue| queue.push(QueueEntry::Gap(gap.clone()), self.current_store_response_seq));
        }
    }

    /// Ends the watches on `range` as unavailable, because this node cannot reach these keys. Another node may be able
    /// to.
    pub fn fail_watchers(&self, range: &KeyRange, reason: &str) {
        let reason = reason.into();
        self.watchers.watchers(range).for_each(|queue| queue.close(Code::Unavailable, &reason));
    }

    /// Prepares to distribute the changes in a store's poll response to the watchers. First, for as long as the queued
    /// events exceed the node's memory limit, evicts the watcher with the largest backlog.
    fn begin_response_dispatch(&mut self) {
        self.current_store_response_seq += 1;
        if !self.event_memory.is_over_limit() {
            return;
        }
        let all = KeyRange::all();
        let queues = self.watchers.watchers(&all).map(|queue| (queue.bytes(), queue));
        let mut behind: Vec<_> = queues.filter(|(bytes, _)| *bytes > 0).collect();
        behind.sort_by_key(|(bytes, _)| Reverse(*bytes));
        behind.into_iter().take_while(|_| self.event_memory.is_over_limit()).for_each(|(_, queue)| queue.evict());
    }
}

fn range_of(start: &[u8], end: &[u8]) -> KeyRange {
    KeyRange { start: start.to_vec(), end: end.to_vec() }
}

/// Returns the sub-ranges of `range` whose value in `map` satisfies `fits`.
pub(crate) fn matching_ranges<V: Copy + Default + PartialEq>(
    map: &RangeMap<V>,
    range: &KeyRange,
    fits: impl Fn(V) -> bool,
) -> Vec<KeyRange> {
    let fitting = map.within(&range.start, &range.end).filter(|(_, _, value)| fits(*value));
    fitting.map(|(start, end, _)| range_of(start, end)).collect()
}

#[cfg(test)]
mod tests {
    use matrixkv_base::{config::Config, wire::ChangeKind};

    use super::*;

    struct TestFeed {
        state: FeedState,
        watchers: u64,
    }

    impl TestFeed {
        fn new() -> TestFeed {
            TestFeed { state: FeedState::new(Arc::new(QueuedEventMemory::new(&Config::default().limits))), watchers: 0 }
        }

        fn watch(&mut self, prefix: &str) -> Arc<WatcherQueue> {
            let queue = Arc::new(WatcherQueue::new(self.state.event_memory.clone()));
            let range = KeyRange::of_prefix(prefix.as_bytes());
            self.watchers += 1;
            let current = [RevisionSpan { range: range.clone(), revision: 0 }];
            self.state.subscribe(&[range], self.watchers, &queue, &current);
            queue
        }
    }

    fn put(revision: u64, key: &str, bytes: usize) -> ChangeEvent {
        let kind = ChangeKind::Put { value: vec![b'v'; bytes].into(), version: revision, millis_left: None };
        ChangeEvent { revision, key: key.to_owned().into(), kind }
    }

    fn revisions(queue: &WatcherQueue) -> Vec<u64> {
        let revision = |entry| if let QueueEntry::Change(event) = entry { event.revision } else { panic!("no change") };
        std::iter::from_fn(|| queue.pop()).map(revision).collect()
    }

    #[test]
    fn overlapping_polls_queue_each_change_once() {
        let mut feed = TestFeed::new();
        let queues = ["", "a", "b"].map(|prefix| feed.watch(prefix));
        let changes = [put(1, "a", 1), put(2, "b", 1), put(3, "a", 1)];
        for (from, to) in [(1, 3), (0, 1), (0, 3), (0, 2), (0, 3)] {
            feed.state.dispatch_changes(&KeyRange::all(), from, &changes[from as usize..to as usize], to);
        }
        assert_eq!(queues.map(|queue| revisions(&queue)), [vec![1, 2, 3], vec![1, 3], vec![2]]);
    }

    #[test]
    fn unwatched_keys_are_no_longer_polled() {
        let mut feed = TestFeed::new();
        let _queues = ["", "a"].map(|prefix| feed.watch(prefix));
        feed.state.unsubscribe(&[KeyRange::all()], 1);
        assert_eq!(
            feed.state.spans_to_poll(&KeyRange::all()),
            [RevisionSpan { range: KeyRange::of_prefix(b"a"), revision: 0 }]
        );
        feed.state.unsubscribe(&[KeyRange::of_prefix(b"a")], 2);
        assert_eq!(feed.state.spans_to_poll(&KeyRange::all()), []);
        assert_eq!(feed.state.last_queued_revision_by_range.boundary_count(), 0);
    }

    #[test]
    fn slow_watchers_are_evicted_when_the_node_limit_is_exceeded() {
        let mut feed = TestFeed::new();
        let bytes = feed.state.event_memory.bytes_max / 8;
        let keys: Vec<_> = (10..30).map(|number| number.to_string()).collect();
        let fast = feed.watch("");
        let stalled = keys.iter().map(|key| feed.watch(key)).collect::<Vec<_>>();
        for (revision, key) in (1..).zip(&keys) {
            feed.state.dispatch_changes(&KeyRange::all(), revision - 1, &[put(revision, key, bytes)], revision);
            assert_eq!(revisions(&fast), [revision]);
        }
        let left = stalled.iter().filter(|queue| queue.close_reason().is_none()).count();
        assert!((7..=8).contains(&left) && fast.close_reason().is_none(), "{left}");
    }
}
