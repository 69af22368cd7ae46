//! The decoded form of one row of a keyspace's event log. Such a row holds the events of one commit, which are indexed
//! by key here.

use std::sync::Arc;

use bytes::Bytes;
use matrixkv_base::types::KeyRange;
use prost::Message;

use crate::format::{
    Error,
    proto::{Event, KeyValue},
    rows::{LogRow, PartBounds},
};

/// A commit that is too large for one row of the log stores its events in separate [parts](LogRow::parts), and its row
/// lists the key bounds of each. Those bounds are truncated to this many bytes, so that one row can list thousands of
/// parts.
const TRUNCATED_KEY_BOUND_BYTES: usize = 64;

/// The decoded events of one stored row of a keyspace's log, with an index of the events by key. The row is either that
/// of a commit, or a [part row](LogRow::parts) of a large commit.
pub(crate) struct LogBatch {
    pub row: LogRow,
    /// The indexes into `row.events`, sorted by each event's key. Events on the same key stay in their original order.
    event_indexes_by_key: Vec<u32>,
    /// The approximate memory usage, in bytes.
    pub bytes: usize,
}

impl LogBatch {
    pub fn decode(value: Bytes) -> Result<Arc<LogBatch>, Error> {
        let encoded = value.len();
        let row = LogRow::decode(value).ok().filter(|row| row.events.iter().all(|event| event.kv.is_some()));
        let row = row.ok_or_else(|| Error::corrupt("a row of the log is malformed"))?;
        let mut event_indexes_by_key = Vec::from_iter(0..row.events.len() as u32);
        event_indexes_by_key.sort_by_key(|index| &row.events[*index as usize].key_value().key);
        let bytes = encoded + size_of::<LogBatch>() + row.events.capacity() * size_of::<Event>();
        Ok(Arc::new(LogBatch { row, event_indexes_by_key, bytes }))
    }

    fn event(&self, index: u32) -> &Event {
        &self.row.events[index as usize]
    }

    pub(super) fn indexes_in(&self, range: &KeyRange) -> &[u32] {
        let first = self.event_indexes_by_key.partition_point(|index| self.event(*index).key_value().key < range.start);
        let rest = &self.event_indexes_by_key[first..];
        let is_inside = |index: &u32| range.end.is_empty() || self.event(*index).key_value().key < range.end;
        if rest.first().is_some_and(is_inside) { &rest[..rest.partition_point(is_inside)] } else { &[] }
    }

    /// Returns the events of this commit whose keys are in `range`, in log order. Omits the events that a large commit
    /// stores in [part rows](LogRow::parts).
    pub fn events_in(&self, range: &KeyRange) -> impl Iterator<Item = &Event> + use<'_> {
        let mut indexes = self.indexes_in(range).to_vec();
        indexes.sort_unstable();
        indexes.into_iter().map(|index| self.event(index))
    }

    /// Returns the contents that the key of `event` had before the event's revision. They differ from the event's
    /// `prev_kv` if one transaction put the key and then deleted it.
    pub fn prev_contents<'a>(&'a self, event: &'a Event) -> Option<&'a KeyValue> {
        let (before, KeyValue { key, mod_revision, .. }) = (event.prev_kv.as_ref()?, event.key_value());
        if before.mod_revision < *mod_revision {
            return Some(before);
        }
        let first =
            self.events_in(&KeyRange::of_key(key)).find(|event| event.key_value().mod_revision == *mod_revision);
        first?.prev_kv.as_ref()
    }

    /// Returns key ranges that together cover the keys of all events in this commit, including the events that a large
    /// commit stores in [part rows](LogRow::parts).
    pub fn changed_key_ranges(&self) -> impl Iterator<Item = KeyRange> {
        let of_parts = self.row.parts.iter().map(|part| KeyRange { start: part.start.clone(), end: part.end.clone() });
        self.row.events.iter().map(|event| KeyRange::of_key(&event.key_value().key)).chain(of_parts)
    }

    /// Returns the indexes of this commit's [part rows](LogRow::parts) that may have events for keys in `range`.
    pub fn staged_parts_overlapping(&self, range: &KeyRange) -> Vec<usize> {
        let overlaps =
            |part: &PartBounds| range.overlaps(&KeyRange { start: part.start.clone(), end: part.end.clone() });
        self.row.parts.iter().enumerate().filter(|(_, part)| overlaps(part)).map(|(number, _)| number).collect()
    }
}

impl PartBounds {
    /// Returns key bounds that enclose all of `events`, which make up one separately stored part of a large commit.
    /// `events` must not be empty.
    pub(crate) fn from_events(events: &[Event]) -> PartBounds {
        let keys = || events.iter().map(|event| &event.key_value().key[..]);
        let short = |key: Option<&[u8]>| {
            key.expect("a part has at least one event").iter().take(TRUNCATED_KEY_BOUND_BYTES).copied().collect()
        };
        let (start, last): (Vec<u8>, Vec<u8>) = (short(keys().min()), short(keys().max()));
        PartBounds { start, end: KeyRange::of_prefix(&last).end }
    }
}
