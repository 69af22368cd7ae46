//! Each watcher's queue of pending changes, and the accounting for the memory of all queues.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use matrixkv_base::{
    config::Limits,
    invariant::invariant,
    mutex::lock,
    types::KeyRange,
    wire::{ChangeEvent, ChangeKind, FoundValue, RevisionSpan},
};
use matrixkv_client::api::watch::{Code, Event};
use tokio::sync::Notify;

use super::large_values::{LargeValue, LargeValueCache};

/// Estimated memory of an [`EncodedEvent`] in bytes, excluding its keys and its encoded text.
const EVENT_OVERHEAD_BYTES: usize = 160;
/// Bytes charged for one queue slot. Doubled, because the queue's buffer may be only half full.
const QUEUE_SLOT_BYTES: usize = 2 * size_of::<QueueEntry>();
/// Capacity to which a queue shrinks when it becomes empty.
const IDLE_QUEUE_CAPACITY: usize = 8;
/// Lower bound for the byte limit of one watcher's queue.
const QUEUE_BYTES_MIN: usize = 4 << 10;
/// Lower bound for the byte limit of all queued events on a node.
const NODE_QUEUE_BYTES_MIN: usize = 1 << 20;

/// Accounts for the memory of all queued events on this node. An event is charged once, however many queues hold it.
pub(crate) struct QueuedEventMemory {
    /// The memory in bytes that queued watch events use, excluding the large values that `large_values` accounts for.
    used_bytes: AtomicUsize,
    pub large_values: LargeValueCache,
    /// Limit for all queued events. Above it, the watchers with the longest queues are evicted.
    pub bytes_max: usize,
    /// Limit for one watcher's backlog, above which the watcher is evicted. The stores keep more history than this, so
    /// it can still resume.
    queue_bytes_max: usize,
}

impl QueuedEventMemory {
    pub fn new(limits: &Limits) -> QueuedEventMemory {
        let history = limits.watch_history_bytes_max();
        QueuedEventMemory {
            used_bytes: AtomicUsize::new(0),
            large_values: LargeValueCache::default(),
            bytes_max: history.max(NODE_QUEUE_BYTES_MIN),
            queue_bytes_max: (history / 4).max(QUEUE_BYTES_MIN),
        }
    }

    /// Returns whether the queued events exceed the node's memory limit.
    pub fn is_over_limit(&self) -> bool {
        self.bytes() > self.bytes_max
    }

    pub fn bytes(&self) -> usize {
        self.used_bytes.load(Relaxed) + self.large_values.bytes()
    }
}

/// An event that is encoded once and shared by all watchers that receive it.
pub(crate) struct EncodedEvent {
    /// The affected key, or the deleted range.
    pub affected_range: KeyRange,
    /// Whether the event is a range deletion.
    pub is_range_delete: bool,
    /// The key range covered by the store's poll response from which this event came. All earlier events in this range
    /// have already been delivered.
    pub polled_key_range: Arc<KeyRange>,
    pub revision: u64,
    /// Whether no later event in the same poll response from the store has this `revision`. That response covers only
    /// `polled_key_range`.
    pub is_last_of_revision: bool,
    /// If the event has a large value: the encoded event up to where `lines` continues it. Watchers share this part
    /// instead of copying it.
    pub large_value: Option<Arc<LargeValue>>,
    /// The event as it is sent to clients (see [`Event::lines`]). If `large_value` is set, that field holds the first
    /// part of the encoding, and this one only the rest.
    pub lines: Box<[u8]>,
    event_memory: Arc<QueuedEventMemory>,
}

impl EncodedEvent {
    /// Encodes a change of a key as a watch event. `next` is the following change in the same response from the store,
    /// if any.
    pub fn from_change(
        change: &ChangeEvent,
        next: Option<&ChangeEvent>,
        polled_key_range: &Arc<KeyRange>,
        event_memory: &Arc<QueuedEventMemory>,
    ) -> EncodedEvent {
        let key = change.key.clone();
        let event = match &change.kind {
            ChangeKind::Put { value, version, millis_left } => {
                Event::Put { key, value: value.clone(), version: *version, ttl_ms: *millis_left, listed: false }
            }
            ChangeKind::Delete => Event::Delete { key },
            ChangeKind::Expire => Event::Expire { key },
            ChangeKind::DeleteRange(end) => Event::DeleteRange { start: key, end: end.clone() },
        };
        let is_last = next.is_none_or(|next| next.revision > change.revision);
        EncodedEvent::new(&event, affected_keys(change), polled_key_range, change.revision, is_last, event_memory)
    }

    /// Encodes a row from a page of a watch's initial list.
    pub fn from_row(
        key: Bytes,
        found: FoundValue,
        page: &Arc<KeyRange>,
        revision: u64,
        event_memory: &Arc<QueuedEventMemory>,
    ) -> EncodedEvent {
        let affected_range = KeyRange::of_key(&key);
        let FoundValue { value, version, remaining_ttl_millis: millis_left } = found;
        let event = Event::Put { key, value, version, ttl_ms: millis_left, listed: true };
        EncodedEvent::new(&event, affected_range, page, revision, false, event_memory)
    }

    fn new(
        event: &Event,
        affected_range: KeyRange,
        polled_key_range: &Arc<KeyRange>,
        revision: u64,
        is_last_of_revision: bool,
        event_memory: &Arc<QueuedEventMemory>,
    ) -> EncodedEvent {
        let is_range_delete = matches!(event, Event::DeleteRange { .. });
        let (large_value, lines) = event_memory.large_values.encode_event(event);
        let lines = lines.into();
        let encoded = EncodedEvent {
            affected_range,
            is_range_delete,
            polled_key_range: polled_key_range.clone(),
            revision,
            is_last_of_revision,
            large_value,
            lines,
            event_memory: event_memory.clone(),
        };
        event_memory.used_bytes.fetch_add(encoded.charged_memory_bytes(), Relaxed);
        encoded
    }

    /// Returns the memory in bytes that this event counts against the limit for queued watch events. This excludes its
    /// `large_value`, which is shared and counted separately.
    fn charged_memory_bytes(&self) -> usize {
        EVENT_OVERHEAD_BYTES + self.affected_range.start.len() + self.affected_range.end.len() + self.lines.len()
    }
}

impl Drop for EncodedEvent {
    fn drop(&mut self) {
        self.event_memory.used_bytes.fetch_sub(self.charged_memory_bytes(), Relaxed);
    }
}

/// Returns the keys that `change` affects.
pub(super) fn affected_keys(change: &ChangeEvent) -> KeyRange {
    match &change.kind {
        ChangeKind::DeleteRange(end) => KeyRange { start: change.key.to_vec(), end: end.to_vec() },
        _ => KeyRange::of_key(&change.key),
    }
}

/// A span of revisions that the feed skipped, because no replica has their changes any more.
pub(crate) struct MissedRevisions {
    pub range: KeyRange,
    /// The revision at which the gap begins: the last one that was delivered to the watch.
    pub last_delivered_revision: u64,
    /// The revision at which the gap ends: delivery resumes with the changes after it. It is lower than
    /// `last_delivered_revision` if a recovery from quorum loss has rolled back writes.
    pub to_revision: u64,
}

/// An element of a watcher's queue: an event to send, or an update of its position.
#[derive(Clone)]
pub(crate) enum QueueEntry {
    Change(Arc<EncodedEvent>),
    /// An existing key and its value, sent while a watch lists its keys at the start.
    ListedKey(Arc<EncodedEvent>),
    /// Marks the end of a page of listed keys: all its rows have been delivered.
    ListPageEnd(Arc<RevisionSpan>),
    /// Marks progress: all changes to these key ranges up to their revisions have been delivered.
    Progress(Arc<[RevisionSpan]>),
    Gap(Arc<MissedRevisions>),
}

impl QueueEntry {
    fn bytes(&self) -> usize {
        match self {
            QueueEntry::Change(encoded) | QueueEntry::ListedKey(encoded) => {
                encoded.charged_memory_bytes()
                    + encoded.large_value.as_ref().map_or(0, |large_value| large_value.encoded_event_bytes().len())
            }
            _ => EVENT_OVERHEAD_BYTES,
        }
    }
}

/// The pending entries of one watcher.
pub(crate) struct WatcherQueue {
    state: Mutex<WatcherQueueState>,
    change_notifier: Notify,
    event_memory: Arc<QueuedEventMemory>,
}

#[derive(Default)]
struct WatcherQueueState {
    entries: VecDeque<QueueEntry>,
    bytes: usize,
    /// The sequence number of the poll response, from a store to this node's change feed, that produced the newest
    /// entry in the queue.
    last_poll_response_seq: u64,
    /// The error code and message with which the queue was closed. A closed queue accepts no more entries.
    close_reason: Option<(Code, Arc<str>)>,
}

impl WatcherQueue {
    pub(super) fn new(event_memory: Arc<QueuedEventMemory>) -> WatcherQueue {
        WatcherQueue { state: Mutex::default(), change_notifier: Notify::new(), event_memory }
    }

    /// Appends an entry, or evicts the watcher if its backlog from earlier store responses exceeds the limit.
    /// `last_poll_response_seq` is the sequence number of the response that produced `entry`. The limit is not checked
    /// within one response, because even the fastest watcher receives a whole response at once.
    pub(super) fn push(&self, entry: QueueEntry, response_seq: u64) {
        let mut state = lock(&self.state);
        let is_first = std::mem::replace(&mut state.last_poll_response_seq, response_seq) != response_seq;
        if is_first && state.bytes > self.event_memory.queue_bytes_max {
            drop(state);
            return self.evict();
        }
        if state.close_reason.is_none() {
            state.bytes += entry.bytes();
            state.entries.push_back(entry);
            self.event_memory.used_bytes.fetch_add(QUEUE_SLOT_BYTES, Relaxed);
            drop(state);
            self.change_notifier.notify_one();
        }
    }

    /// Evicts a watcher that reads too slowly: drops its entries and closes its queue.
    pub(super) fn evict(&self) {
        let dropped = {
            let mut state = lock(&self.state);
            state.bytes = 0;
            std::mem::take(&mut state.entries)
        };
        self.event_memory.used_bytes.fetch_sub(dropped.len() * QUEUE_SLOT_BYTES, Relaxed);
        self.close(Code::Slow, &"the watcher reads more slowly than its keys change".into());
    }

    /// Closes the queue to new entries. If it is already closed, the first reason is kept.
    pub(super) fn close(&self, code: Code, reason: &Arc<str>) {
        lock(&self.state).close_reason.get_or_insert_with(|| (code, reason.clone()));
        self.change_notifier.notify_one();
    }

    pub(super) fn bytes(&self) -> usize {
        lock(&self.state).bytes
    }

    /// Returns the number of queued entries.
    pub fn entry_count(&self) -> usize {
        lock(&self.state).entries.len()
    }

    /// Removes and returns the oldest entry.
    pub fn pop(&self) -> Option<QueueEntry> {
        let mut state = lock(&self.state);
        let entry = state.entries.pop_front()?;
        state.bytes -= entry.bytes();
        if state.entries.is_empty() {
            invariant!(state.bytes == 0, "an empty watcher queue still accounts for {} bytes", state.bytes);
            state.entries.shrink_to(IDLE_QUEUE_CAPACITY);
        }
        self.event_memory.used_bytes.fetch_sub(QUEUE_SLOT_BYTES, Relaxed);
        Some(entry)
    }

    /// Returns the reason why the watcher's queue was closed. Returns `None` while the queue is open or still has
    /// entries, so that the watcher delivers those first.
    pub fn close_reason(&self) -> Option<(Code, Arc<str>)> {
        let state = lock(&self.state);
        state.close_reason.clone().filter(|_| state.entries.is_empty())
    }

    /// Waits until an entry is pushed or the queue is closed. Returns immediately if that happened since the last call.
    pub async fn wait_for_change(&self) {
        self.change_notifier.notified().await;
    }
}

impl Drop for WatcherQueue {
    fn drop(&mut self) {
        self.event_memory.used_bytes.fetch_sub(self.entry_count() * QUEUE_SLOT_BYTES, Relaxed);
    }
}
