//! The changes that wait for one watcher, and the memory of all that wait.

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

/// Memory of an [`Item`] beside its keys and its text.
const ITEM_BYTES: usize = 160;
/// Memory of a place in a queue, which may be half empty.
const PLACE_BYTES: usize = 2 * size_of::<Entry>();
/// Places that an empty queue keeps.
const PLACES_KEPT: usize = 8;
/// The least limits for one queue, and for all events of a node.
const QUEUE_BYTES_MIN: usize = 4 << 10;
const ALL_BYTES_MIN: usize = 1 << 20;

/// The bytes of all events that wait on this node. An event counts once, however many queues it is in.
pub(crate) struct Memory {
    /// Bytes beside those of `long_values`.
    used: AtomicUsize,
    pub long_values: LongValues,
    /// Above this the longest queues are cut off.
    pub bytes_max: usize,
    /// A watcher that is further behind is cut off. The stores' history is longer, so that it can still resume.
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

    /// Whether the events that wait take more than their share.
    pub fn is_over(&self) -> bool {
        self.bytes() > self.bytes_max
    }

    pub fn bytes(&self) -> usize {
        self.used.load(Relaxed) + self.long_values.bytes()
    }
}

/// An event, encoded once for all its watchers.
pub(crate) struct Item {
    /// The key that it concerns, or the deleted range.
    pub keys: KeyRange,
    /// Whether it deletes a range.
    pub is_range: bool,
    /// The keys that the store has answered for. Earlier events of these have come before.
    pub part: Arc<KeyRange>,
    pub revision: u64,
    /// Whether it is the last one of its revision in `part`.
    pub is_last: bool,
    /// The text before `lines`, if the value is long.
    pub long: Option<Arc<LongValue>>,
    /// See [`Event::lines`].
    pub lines: Box<[u8]>,
    memory: Arc<Memory>,
}

impl Item {
    /// The item of a change; `next` is the one that follows it in the store's answer.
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

    /// The item of a row in a page of a list.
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

    /// Its memory without a long value, which counts by itself.
    fn bytes(&self) -> usize {
        ITEM_BYTES + self.keys.start.len() + self.keys.end.len() + self.lines.len()
    }
}

impl Drop for Item {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.bytes(), Relaxed);
    }
}

/// The keys that `change` concerns.
pub(super) fn keys_of(change: &Changed) -> KeyRange {
    match &change.happened {
        Happened::DeleteRange(end) => KeyRange { start: change.key.to_vec(), end: end.to_vec() },
        _ => KeyRange::of_key(&change.key),
    }
}

/// The feed has skipped changes that no replica remembers.
pub(crate) struct Gap {
    pub range: KeyRange,
    /// The changes up to this revision have come before.
    pub from: u64,
    /// Those after this one follow. It is below `from` if a recovery has taken writes back.
    pub to: u64,
}

/// A piece of news for a watcher.
#[derive(Clone)]
pub(crate) enum Entry {
    Change(Arc<Item>),
    /// A row of the watcher's own list.
    Row(Arc<Item>),
    /// All rows of this page have come before.
    Page(Arc<Span>),
    /// All changes up to these positions have come before.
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

/// The entries that wait for one watcher.
pub(crate) struct Queue {
    state: Mutex<State>,
    has_news: Notify,
    memory: Arc<Memory>,
}

#[derive(Default)]
struct State {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The round of the last entry.
    round: u64,
    /// The reason why it gets no more entries.
    end: Option<(Code, Arc<str>)>,
}

impl Queue {
    pub(super) fn new(memory: Arc<Memory>) -> Queue {
        Queue { state: Mutex::default(), has_news: Notify::new(), memory }
    }

    /// Adds an entry, or cuts the watcher off if too much is left from earlier rounds. A round is one answer of a
    /// store, which even the fastest watcher gets all at once.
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

    /// Drops the entries of a watcher that reads too slowly.
    pub(super) fn cut_off(&self) {
        let dropped = {
            let mut state = lock(&self.state);
            state.bytes = 0;
            std::mem::take(&mut state.entries)
        };
        self.memory.used.fetch_sub(dropped.len() * PLACE_BYTES, Relaxed);
        self.end(Code::Slow, &"the watcher reads more slowly than its keys change".into());
    }

    /// Takes no more entries.
    pub(super) fn end(&self, code: Code, why: &Arc<str>) {
        lock(&self.state).end.get_or_insert_with(|| (code, why.clone()));
        self.has_news.notify_one();
    }

    pub(super) fn bytes(&self) -> usize {
        lock(&self.state).bytes
    }

    /// The number of entries.
    pub fn count(&self) -> usize {
        lock(&self.state).entries.len()
    }

    /// The oldest entry.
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

    /// The reason why the queue has ended, once it is empty.
    pub fn ending(&self) -> Option<(Code, Arc<str>)> {
        let state = lock(&self.state);
        state.end.clone().filter(|_| state.entries.is_empty())
    }

    /// Resolves if an entry or the end has come since the last call.
    pub async fn news(&self) {
        self.has_news.notified().await;
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.count() * PLACE_BYTES, Relaxed);
    }
}
