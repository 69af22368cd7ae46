//! What a pass over the log has found for a read: the contents that keys with events had at one revision.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
};

use bytes::Bytes;
use matrixkv_base::{probe::probe, types::KeyRange};

use crate::{
    format::{
        proto::{Event, KeyValue},
        rows::Head,
    },
    host::Permit,
};

/// Overlays that a keyspace keeps on each node.
const KEPT_MAX: usize = 2;

/// Contents that replace those of rows; `None` for a key that is missing.
pub(crate) type Changes = BTreeMap<Bytes, Option<KeyValue>>;

/// Invariant: each key of `range` with an event in `after + 1..=until` is in `changes`, with its contents at `revision`.
/// So it also serves a page that needs fewer keys or fewer revisions.
pub(crate) struct Overlay {
    generation: u64,
    revision: i64,
    /// Its end falls, so that the changes stay within `bytes_max`.
    pub range: KeyRange,
    after: i64,
    pub until: i64,
    changes: Changes,
    bytes: usize,
    bytes_max: usize,
    /// The memory of one that is kept for further pages.
    permit: Option<Permit<'static>>,
}

fn bytes_of(key: &Bytes, kv: &Option<KeyValue>) -> usize {
    size_of::<(Bytes, KeyValue)>() + key.len() + kv.as_ref().map_or(0, |kv| kv.value.len())
}

impl Overlay {
    /// An empty one, for the events after `after`.
    pub fn new(head: &Head, revision: i64, range: KeyRange, after: i64, bytes_max: usize) -> Overlay {
        let (generation, changes) = (head.generation, Changes::new());
        Overlay { generation, revision, range, after, until: after, changes, bytes: 0, bytes_max, permit: None }
    }

    /// Lets [`Overlays::keep`] take it.
    pub fn with_memory(self, permit: Permit<'static>) -> Overlay {
        Overlay { permit: Some(permit), ..self }
    }

    /// Takes the next event of its range.
    pub fn add(&mut self, event: &Event) {
        let KeyValue { key, mod_revision, .. } = event.subject();
        let is_later = *mod_revision > self.revision;
        if !self.range.contains(key) || is_later && self.changes.contains_key(key) {
            return;
        }
        probe!(Etcd, is_later, "an etcd read takes back a later change");
        let contents = if is_later { event.prev_kv.as_ref() } else { event.after() };
        // Slices would keep whole rows of the log in memory.
        let key = Bytes::copy_from_slice(key);
        let contents =
            contents.map(|kv| KeyValue { key: key.clone(), value: Bytes::copy_from_slice(&kv.value), ..*kv });
        self.bytes += bytes_of(&key, &contents);
        if let Some(replaced) = self.changes.insert(key.clone(), contents) {
            self.bytes -= bytes_of(&key, &replaced);
        }
        while self.bytes > self.bytes_max && self.changes.len() > 1 {
            let (key, dropped) = self.changes.pop_last().expect("there are two");
            self.bytes -= bytes_of(&key, &dropped);
            self.range.end = key.into();
        }
    }

    /// About `bytes_max` of the first changes in `window`, and the key at which they end if that is inside the window.
    pub fn first_in(&self, window: &KeyRange, bytes_max: usize) -> (Changes, Option<Vec<u8>>) {
        assert!(self.range.contains(&window.start), "a page begins inside its overlay");
        let (mut first, mut bytes) = (Changes::new(), 0);
        let from_start = self.changes.range::<[u8], _>((Bound::Included(&window.start[..]), Bound::Unbounded));
        for (key, kv) in from_start.take_while(|(key, _)| window.contains(key)) {
            if bytes >= bytes_max {
                return (first, Some(key.to_vec()));
            }
            bytes += bytes_of(key, kv);
            first.insert(key.clone(), kv.clone());
        }
        (first, (!self.range.covers(window)).then(|| self.range.end.clone()))
    }
}

/// The overlays of the latest lists that had to read old rows of the log. Each of their pages would else read them again.
#[derive(Default)]
pub(crate) struct Overlays(VecDeque<Overlay>);

impl Overlays {
    /// Takes one for the first keys of `window` at `revision`, which has the events after `after`.
    pub fn take(&mut self, head: &Head, revision: i64, window: &KeyRange, after: i64) -> Option<Overlay> {
        let fits = |overlay: &Overlay| {
            (overlay.generation, overlay.revision) == (head.generation, revision)
                && overlay.after <= after
                && overlay.range.contains(&window.start)
        };
        self.0.remove(self.0.iter().position(fits)?)
    }

    /// Keeps `overlay`, if it has its memory.
    pub fn keep(&mut self, overlay: Overlay) {
        if overlay.permit.is_some() {
            self.0.truncate(KEPT_MAX - 1);
            self.0.push_front(overlay);
        }
    }
}
