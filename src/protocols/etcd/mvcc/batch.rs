//! A decoded log row, with an index of its events by key.

use std::sync::Arc;

use bytes::Bytes;
use matrixkv_base::types::KeyRange;
use prost::Message;

use crate::format::{
    Error,
    proto::{Event, KeyValue},
    rows::{LogRow, PartBounds},
};

/// The number of key bytes kept in the key bounds of a [staged part](LogRow::parts). Truncating keys lets one log row
/// list thousands of parts.
const TRUNCATED_KEY_BOUND_BYTES: usize = 64;

/// A decoded log row or [staged part](LogRow::parts), with an index of its events by key.
pub(crate) struct LogBatch {
    pub row: LogRow,
    /// The indexes of the row's events, sorted by key and then by log order.
    event_indexes_by_key: Vec<u32>,
    /// The approximate memory usage, in bytes.
    pub bytes: usize,
}

impl LogBatch {
    pub fn decode(value: Bytes) -> Result<Arc<LogBatch>, Error> {
        let encoded = value.len();
        let row = LogRow::decode(value).ok().filter(|row| row.events.iter().all(|event| event.kv.is_some()));
        let row = row.ok_or_else(|| Error::corrupt("a row of the log is malformed"))?;
        let mut by_key = Vec::from_iter(0..row.events.len() as u32);
        by_key.sort_by_key(|index| &row.events[*index as usize].key_value().key);
        let bytes = encoded + size_of::<LogBatch>() + row.events.capacity() * size_of::<Event>();
        Ok(Arc::new(LogBatch { row, event_indexes_by_key: by_key, bytes }))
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

    /// Returns this row's events in `range` in log order, excluding those stored in separate [part
    /// rows](LogRow::parts).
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

    /// Returns key ranges that together cover all events, including those stored in separate [part
    /// rows](LogRow::parts).
    pub fn changed_key_ranges(&self) -> impl Iterator<Item = KeyRange> {
        let of_parts = self.row.parts.iter().map(|part| KeyRange { start: part.start.clone(), end: part.end.clone() });
        self.row.events.iter().map(|event| KeyRange::of_key(&event.key_value().key)).chain(of_parts)
    }

    /// Returns the numbers of the [part rows](LogRow::parts) that may have events in `range`.
    pub fn staged_parts_overlapping(&self, range: &KeyRange) -> Vec<usize> {
        let overlaps =
            |part: &PartBounds| range.overlaps(&KeyRange { start: part.start.clone(), end: part.end.clone() });
        self.row.parts.iter().enumerate().filter(|(_, part)| overlaps(part)).map(|(number, _)| number).collect()
    }
}

impl PartBounds {
    /// Returns the bounds of a part with the given events, which must not be empty.
    pub(crate) fn from_events(events: &[Event]) -> PartBounds {
        let keys = || events.iter().map(|event| &event.key_value().key[..]);
        let short = |key: Option<&[u8]>| {
            key.expect("a part has at least one event").iter().take(TRUNCATED_KEY_BOUND_BYTES).copied().collect()
        };
        let (start, last): (Vec<u8>, Vec<u8>) = (short(keys().min()), short(keys().max()));
        PartBounds { start, end: KeyRange::of_prefix(&last).end }
    }
}
