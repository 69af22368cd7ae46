//! A row of the log, decoded and indexed by its keys.

use std::sync::Arc;

use bytes::Bytes;
use matrixkv_base::types::KeyRange;
use prost::Message;

use crate::format::{
    Error,
    proto::{Event, KeyValue},
    rows::{LogRow, PartBounds},
};

/// Bytes of a key that the bounds of a part keep, so that a log row can name thousands of parts.
const BOUND_BYTES: usize = 64;

/// A row of the log, or one of its parts.
pub(crate) struct Batch {
    pub row: LogRow,
    /// The places of its events, by their keys and then in order.
    by_key: Vec<u32>,
    /// Its memory.
    pub bytes: usize,
}

impl Batch {
    pub fn decode(value: Bytes) -> Result<Arc<Batch>, Error> {
        let encoded = value.len();
        let row = LogRow::decode(value).ok().filter(|row| row.events.iter().all(|event| event.kv.is_some()));
        let row = row.ok_or_else(|| Error::torn("a row of the log is malformed"))?;
        let mut by_key = Vec::from_iter(0..row.events.len() as u32);
        by_key.sort_by_key(|place| &row.events[*place as usize].subject().key);
        let bytes = encoded + size_of::<Batch>() + row.events.capacity() * size_of::<Event>();
        Ok(Arc::new(Batch { row, by_key, bytes }))
    }

    fn event(&self, place: u32) -> &Event {
        &self.row.events[place as usize]
    }

    pub(super) fn places_in(&self, range: &KeyRange) -> &[u32] {
        let first = self.by_key.partition_point(|place| self.event(*place).subject().key < range.start);
        let rest = &self.by_key[first..];
        let is_inside = |place: &u32| range.end.is_empty() || self.event(*place).subject().key < range.end;
        if rest.first().is_some_and(is_inside) { &rest[..rest.partition_point(is_inside)] } else { &[] }
    }

    /// Its own events in `range`, in order.
    pub fn events_in(&self, range: &KeyRange) -> impl Iterator<Item = &Event> + use<'_> {
        let mut places = self.places_in(range).to_vec();
        places.sort_unstable();
        places.into_iter().map(|place| self.event(place))
    }

    /// The contents of the key of `event` before its revision. A transaction can put a key and then delete it.
    pub fn before_revision<'a>(&'a self, event: &'a Event) -> Option<&'a KeyValue> {
        let (before, KeyValue { key, mod_revision, .. }) = (event.prev_kv.as_ref()?, event.subject());
        if before.mod_revision < *mod_revision {
            return Some(before);
        }
        let first = self.events_in(&KeyRange::of_key(key)).find(|event| event.subject().mod_revision == *mod_revision);
        first?.prev_kv.as_ref()
    }

    /// Ranges that have the keys of all its events, also of those in its parts.
    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        let of_parts = self.row.parts.iter().map(|part| KeyRange { start: part.start.clone(), end: part.end.clone() });
        self.row.events.iter().map(|event| KeyRange::of_key(&event.subject().key)).chain(of_parts)
    }

    /// The numbers of its parts that may have events in `range`.
    pub fn parts_in(&self, range: &KeyRange) -> Vec<usize> {
        let overlaps =
            |part: &PartBounds| range.overlaps(&KeyRange { start: part.start.clone(), end: part.end.clone() });
        self.row.parts.iter().enumerate().filter(|(_, part)| overlaps(part)).map(|(number, _)| number).collect()
    }
}

impl PartBounds {
    /// Of a part with these events, of which there is at least one.
    pub(crate) fn of(events: &[Event]) -> PartBounds {
        let keys = || events.iter().map(|event| &event.subject().key[..]);
        let short = |key: Option<&[u8]>| key.expect("no part is empty").iter().take(BOUND_BYTES).copied().collect();
        let (start, last): (Vec<u8>, Vec<u8>) = (short(keys().min()), short(keys().max()));
        PartBounds { start, end: KeyRange::of_prefix(&last).end }
    }
}
