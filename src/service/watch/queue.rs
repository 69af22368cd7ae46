//! Each watcher's queue of pending changes, and the accounting for the memory of all queues.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use tokio::sync::Notify;

use super::long_values::{LongValue, LongValues};
use crate::{
    api::watch::{Code, Event},
    config::Limits,
    invariant::invariant,
    mutex::lock,
    types::KeyRange,
    wire::{Changed, Found, Happened, Span},
};

/// Estimated memory of an [`Item`] in bytes, excluding its keys and its encoded text.
const ITEM_BYTES: usize = 160;
/// Bytes charged for one queue slot. Doubled, because the queue's buffer may be only half full.
const PLACE_BYTES: usize = 2 * size_of::<Entry>();
/// Capacity to which a queue shrinks when it becomes empty.
const PLACES_KEPT: usize = 8;
/// Lower bound for the byte limit of one watcher's queue.
const QUEUE_BYTES_MIN: usize = 4 << 10;
/// Lower bound for the byte limit of all queued events on a node.
const ALL_BYTES_MIN: usize = 1 << 20;

/// Accounts for the memory of all queued events on this node. An event is charged once, however many queues hold it.
pub(crate) struct Memory {
    /// Bytes in use, excluding those in `long_values`.
    used: AtomicUsize,
    pub long_values: LongValues,
    /// Limit for all queued events. Above it, the watchers with the longest queues are evicted.
    pub bytes_max: usize,
    /// Limit for one watcher's backlog, above which the watcher is evicted. The stores keep more history than this, so
    /// it can still resume.
    queue_bytes_max: usize,
}

impl Memory {
    pub fn new(limits: &Limits) -> Memory {
        let history = limits.history_bytes_max();
        Memory {
            used: AtomicUsize::new(0),
            long_values: LongValues::default(),
            bytes_max: history.max(ALL_BYTES_MIN),
            queue_bytes_max: (history / 4).max(QUEUE_BYTES_MIN),
        }
    }

    /// Returns whether the queued events exceed the node's memory limit.
    pub fn is_over(&self) -> bool {
        self.bytes() > self.bytes_max
    }

    pub fn bytes(&self) -> usize {
        self.used.load(Relaxed) + self.long_values.bytes()
    }
}

/// An event that is encoded once and shared by all watchers that receive it.
pub(crate) struct Item {
    /// The affected key, or the deleted range.
    pub keys: KeyRange,
    /// Whether the event is a range deletion.
    pub is_range: bool,
    /// The key range that the store's response covered. All earlier events in this range have already been delivered.
    pub part: Arc<KeyRange>,
    pub revision: u64,
    /// Whether this is the last event of its revision within `part`.
    pub is_last: bool,
    /// The shared beginning of the encoded event, which precedes `lines`. Set only for a large value.
    pub long: Option<Arc<LongValue>>,
    /// The encoded event (see [`Event::lines`]), or only its remainder if `long` is set.
    pub lines: Box<[u8]>,
    memory: Arc<Memory>,
}

impl Item {
    /// Encodes a change. `next` is the change that follows it in the store's response.
    pub fn of_change(change: &Changed, next: Option<&Changed>, part: &Arc<KeyRange>, memory: &Arc<Memory>) -> Item {
        let key = change.key.clone();
        let event = match &change.happened {
            Happened::Put { value, version, millis_left } => {
                Event::Put { key, value: value.clone(), version: *version, ttl_ms: *millis_left, listed: false }
            }
            Happened::Delete => Event::Delete { key },
            Happened::Expire => Event::Expire { key },
            Happened::DeleteRange(end) => Event::DeleteRange { start: key, end: end.clone() },
        };
        let is_last = next.is_none_or(|next| next.revision > change.revision);
        Item::new(&event, keys_of(change), part, change.revision, is_last, memory)
    }

    /// Encodes a row from a page of a watch's initial list.
    pub fn of_row(key: Bytes, found: Found, page: &Arc<KeyRange>, revision: u64, memory: &Arc<Memory>) -> Item {
        let keys = KeyRange::of_key(&key);
        let Found { value, version, millis_left } = found;
        let event = Event::Put { key, value, version, ttl_ms: millis_left, listed: true };
        Item::new(&event, keys, page, revision, false, memory)
    }

    fn new(
        event: &Event,
        keys: KeyRange,
        part: &Arc<KeyRange>,
        revision: u64,
        is_last: bool,
        memory: &Arc<Memory>,
    ) -> Item {
        let is_range = matches!(event, Event::DeleteRange { .. });
        let (long, lines) = memory.long_values.lines(event);
        let lines = lines.into();
        let item = Item { keys, is_range, part: part.clone(), revision, is_last, long, lines, memory: memory.clone() };
        memory.used.fetch_add(item.bytes(), Relaxed);
        item
    }

    /// Returns the bytes charged for this event. Large values are charged separately.
    fn bytes(&self) -> usize {
        ITEM_BYTES + self.keys.start.len() + self.keys.end.len() + self.lines.len()
    }
}

impl Drop for Item {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.bytes(), Relaxed);
    }
}

/// Returns the keys that `change` affects.
pub(super) fn keys_of(change: &Changed) -> KeyRange {
    match &change.happened {
        Happened::DeleteRange(end) => KeyRange { start: change.key.to_vec(), end: end.to_vec() },
        _ => KeyRange::of_key(&change.key),
    }
}

/// A span of revisions that the feed skipped, because no replica has their changes any more.
pub(crate) struct Gap {
    pub range: KeyRange,
    /// Changes up to this revision were delivered before the gap.
    pub from: u64,
    /// Changes after this revision follow the gap. Lower than `from` if a recovery rolled back writes.
    pub to: u64,
}

/// An element of a watcher's queue: an event to send, or an update of its position.
#[derive(Clone)]
pub(crate) enum Entry {
    Change(Arc<Item>),
    /// A row of the watcher's initial list.
    Row(Arc<Item>),
    /// Marks the end of a list page: all its rows have been delivered.
    Page(Arc<Span>),
    /// Marks progress: all changes up to these positions have been delivered.
    Reached(Arc<[Span]>),
    Gap(Arc<Gap>),
}

impl Entry {
    fn bytes(&self) -> usize {
        match self {
            Entry::Change(item) | Entry::Row(item) => {
                item.bytes() + item.long.as_ref().map_or(0, |long| long.text().len())
            }
            _ => ITEM_BYTES,
        }
    }
}

/// The pending entries of one watcher.
pub(crate) struct Queue {
    state: Mutex<State>,
    has_news: Notify,
    memory: Arc<Memory>,
}

#[derive(Default)]
struct State {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Sequence number of the store response that produced the last entry.
    round: u64,
    /// The error code and message with which the queue was closed. A closed queue accepts no more entries.
    end: Option<(Code, Arc<str>)>,
}

impl Queue {
    pub(super) fn new(memory: Arc<Memory>) -> Queue {
        Queue { state: Mutex::default(), has_news: Notify::new(), memory }
    }

    /// Appends an entry, or evicts the watcher if its backlog from earlier rounds exceeds the limit. A round is one
    /// store response. The limit is not checked within a round, because even the fastest watcher receives a whole
    /// response at once.
    pub(super) fn push(&self, entry: Entry, round: u64) {
        let mut state = lock(&self.state);
        let is_first = std::mem::replace(&mut state.round, round) != round;
        if is_first && state.bytes > self.memory.queue_bytes_max {
            drop(state);
            return self.cut_off();
        }
        if state.end.is_none() {
            state.bytes += entry.bytes();
            state.entries.push_back(entry);
            self.memory.used.fetch_add(PLACE_BYTES, Relaxed);
            drop(state);
            self.has_news.notify_one();
        }
    }

    /// Evicts a watcher that reads too slowly: drops its entries and closes its queue.
    pub(super) fn cut_off(&self) {
        let dropped = {
            let mut state = lock(&self.state);
            state.bytes = 0;
            std::mem::take(&mut state.entries)
        };
        self.memory.used.fetch_sub(dropped.len() * PLACE_BYTES, Relaxed);
        self.end(Code::Slow, &"the watcher reads more slowly than its keys change".into());
    }

    /// Closes the queue to new entries. If it is already closed, the first reason is kept.
    pub(super) fn end(&self, code: Code, why: &Arc<str>) {
        lock(&self.state).end.get_or_insert_with(|| (code, why.clone()));
        self.has_news.notify_one();
    }

    pub(super) fn bytes(&self) -> usize {
        lock(&self.state).bytes
    }

    /// Returns the number of queued entries.
    pub fn count(&self) -> usize {
        lock(&self.state).entries.len()
    }

    /// Removes and returns the oldest entry.
    pub fn pop(&self) -> Option<Entry> {
        let mut state = lock(&self.state);
        let entry = state.entries.pop_front()?;
        state.bytes -= entry.bytes();
        if state.entries.is_empty() {
            invariant!(state.bytes == 0, "the empty queue of a watcher counts {} bytes", state.bytes);
            state.entries.shrink_to(PLACES_KEPT);
        }
        self.memory.used.fetch_sub(PLACE_BYTES, Relaxed);
        Some(entry)
    }

    /// Returns the reason why the queue was closed, but only after all its entries have been consumed.
    pub fn ending(&self) -> Option<(Code, Arc<str>)> {
        let state = lock(&self.state);
        state.end.clone().filter(|_| state.entries.is_empty())
    }

    /// Waits until an entry is pushed or the queue is closed. Returns immediately if that happened since the last call.
    pub async fn news(&self) {
        self.has_news.notified().await;
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.count() * PLACE_BYTES, Relaxed);
    }
}
