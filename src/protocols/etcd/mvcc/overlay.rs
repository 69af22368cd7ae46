//! An overlay holds the result of replaying a keyspace's event log for a read. For each key that has events in the
//! replayed part, it has the key's contents at the requested revision.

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

/// The maximum number of overlays (results of replaying the log for a range read) that a node caches per keyspace.
const CACHED_OVERLAYS_MAX: usize = 2;

/// Contents that override the stored rows, by key. `None` means that the key does not exist.
pub(crate) type Changes = BTreeMap<Bytes, Option<KeyValue>>;

/// The corrections that bring the stored rows of a key range to their state at `revision`. They are computed by
/// replaying the keyspace's event log for the revisions `replay_base_revision + 1..=last_replayed_revision`.
///
/// Invariant: every key in `range` with an event in those revisions is in `changes`, with its contents at `revision`.
/// An overlay can therefore also serve a page that needs only some of these keys or revisions.
pub(crate) struct RevisionOverlay {
    keyspace_generation: u64,
    revision: i64,
    /// The key range for which this overlay holds the changes replayed from the log. If those changes would exceed
    /// `bytes_max`, the end of the range is lowered until they fit.
    pub range: KeyRange,
    /// The overlay was built by replaying the keyspace's event log, starting with the first event after this revision.
    replay_base_revision: i64,
    /// The last revision whose events have been replayed.
    pub last_replayed_revision: i64,
    changes: Changes,
    used_bytes: usize,
    bytes_max: usize,
    /// The memory reservation for these changes. Set only if they may be cached for later pages of the same range read.
    memory_permit: Option<Permit<'static>>,
}

fn change_memory_bytes(key: &Bytes, kv: &Option<KeyValue>) -> usize {
    size_of::<(Bytes, KeyValue)>() + key.len() + kv.as_ref().map_or(0, |kv| kv.value.len())
}

impl RevisionOverlay {
    /// Creates an empty overlay, which will hold the changes that bring the stored rows of `range` to their state at
    /// `revision`. It is filled by replaying the events after `replay_base_revision`.
    pub fn new(
        head: &Head,
        revision: i64,
        range: KeyRange,
        replay_base_revision: i64,
        bytes_max: usize,
    ) -> RevisionOverlay {
        let keyspace_generation = head.generation;
        let changes = Changes::new();
        RevisionOverlay {
            keyspace_generation,
            revision,
            range,
            replay_base_revision,
            last_replayed_revision: replay_base_revision,
            changes,
            used_bytes: 0,
            bytes_max,
            memory_permit: None,
        }
    }

    /// Attaches `permit`, so that the overlay's memory stays reserved until the overlay is dropped.
    /// [`OverlayCache::insert`] caches only overlays that have such a reservation.
    pub fn with_memory_permit(self, permit: Permit<'static>) -> RevisionOverlay {
        RevisionOverlay { memory_permit: Some(permit), ..self }
    }

    /// Updates the recorded contents of a key with `event`, the next event of the keyspace's log. Events for keys
    /// outside `self.range` are ignored.
    pub fn add(&mut self, event: &Event) {
        let KeyValue { key, mod_revision, .. } = event.key_value();
        let is_later = *mod_revision > self.revision;
        if !self.range.contains(key) || is_later && self.changes.contains_key(key) {
            return;
        }
        probe!(Etcd, is_later, "an etcd read takes back a later change");
        let contents = if is_later { event.prev_kv.as_ref() } else { event.new_contents() };
        // Copy the key and the value, because slices would keep whole log rows in memory.
        let key = Bytes::copy_from_slice(key);
        let contents =
            contents.map(|kv| KeyValue { key: key.clone(), value: Bytes::copy_from_slice(&kv.value), ..*kv });
        self.used_bytes += change_memory_bytes(&key, &contents);
        if let Some(replaced) = self.changes.insert(key.clone(), contents) {
            self.used_bytes -= change_memory_bytes(&key, &replaced);
        }
        while self.used_bytes > self.bytes_max && self.changes.len() > 1 {
            let (key, dropped) = self.changes.pop_last().expect("the overlay has at least two changes");
            self.used_bytes -= change_memory_bytes(&key, &dropped);
            self.range.end = key.into();
        }
    }

    /// Returns the first changes in `window`, up to about `bytes_max`. If they do not cover the whole window, also
    /// returns the key at which they end.
    pub fn changes_in(&self, window: &KeyRange, bytes_max: usize) -> (Changes, Option<Vec<u8>>) {
        assert!(self.range.contains(&window.start), "a page must start within the overlay's range");
        let mut first = Changes::new();
        let mut bytes = 0;
        let from_start = self.changes.range::<[u8], _>((Bound::Included(&window.start[..]), Bound::Unbounded));
        for (key, kv) in from_start.take_while(|(key, _)| window.contains(key)) {
            if bytes >= bytes_max {
                return (first, Some(key.to_vec()));
            }
            bytes += change_memory_bytes(key, kv);
            first.insert(key.clone(), kv.clone());
        }
        (first, (!self.range.covers(window)).then(|| self.range.end.clone()))
    }
}

/// Caches the results of replaying old log rows for recent range reads. Otherwise, each page of a paginated read would
/// fetch and replay the same rows again.
#[derive(Default)]
pub(crate) struct OverlayCache(VecDeque<RevisionOverlay>);

impl OverlayCache {
    /// Removes and returns a cached overlay (the corrections that bring stored rows to their state at `revision`). Its
    /// range must contain the first key of `window`, and its replay of the event log must have started from the
    /// revision `after` or an earlier one.
    pub fn take_matching_overlay(
        &mut self,
        head: &Head,
        revision: i64,
        window: &KeyRange,
        after: i64,
    ) -> Option<RevisionOverlay> {
        let fits = |overlay: &RevisionOverlay| {
            (overlay.keyspace_generation, overlay.revision) == (head.generation, revision)
                && overlay.replay_base_revision <= after
                && overlay.range.contains(&window.start)
        };
        self.0.remove(self.0.iter().position(fits)?)
    }

    /// Caches `overlay`, the result of replaying the event log for a range read, and evicts the oldest cached overlay
    /// if the cache is full. Does nothing if no memory is reserved for `overlay`.
    pub fn insert(&mut self, overlay: RevisionOverlay) {
        if overlay.memory_permit.is_some() {
            self.0.truncate(CACHED_OVERLAYS_MAX - 1);
            self.0.push_front(overlay);
        }
    }
}
