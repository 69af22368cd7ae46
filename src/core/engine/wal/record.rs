//! A record of the [journal](crate::engine::wal::journal): checksum, number, length, changes. Each checksum is seeded
//! with that of the record before, so that a record is valid at one place only.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    engine::{Table, key::Key, memtable::changes::Changes},
    planted,
};

/// Bytes of a record before its changes.
const PREFIX_BYTES: usize = 8 + 8 + 4;

/// Bytes before a table's rows: which table, and how many rows.
const TABLE_BYTES: usize = 1 + 4;

/// Bytes of a row's lengths: of its key, of its value.
const ROW_BYTES: usize = 4 + 4;

/// Takes the place of a value's length where a row is removed.
const REMOVED: u32 = u32::MAX;

/// Set in the length of a key that is new, in format 12.
const NEW: u32 = 1 << 31;
/// Set in the length of a key whose row ends in a [reference](crate::engine::wal::references), in format 12. The first
/// bytes of the row, the key of the entry and the place in it follow the key.
const REFERS: u32 = 1 << 30;
/// The first bytes of a row, which are never referenced: they have its head.
pub const OWN_BYTES: usize = 32;

/// The beginning of the key in the first batch of a start.
const START: &[u8] = b"start ";

/// All changes of a batch.
pub type AllChanges = BTreeMap<Table, Changes>;

/// The key of a row in [`Table::Log`].
pub type LogKey = [u8; 16];

/// A place in an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source {
    pub entry: LogKey,
    /// Bytes of the entry behind the place.
    pub behind: u32,
}

impl Source {
    /// The `bytes` before this place, in its entry.
    pub fn referenced<'a>(&self, entry: &'a [u8], bytes: usize) -> Option<&'a [u8]> {
        let end = entry.len().checked_sub(self.behind as usize)?;
        Some(&entry[end.checked_sub(bytes)?..end])
    }

    /// The entry as of a batch with these changes. `earlier` finds it in the batches of the segment before that one.
    pub fn entry<'a>(
        &self,
        changes: &'a AllChanges,
        earlier: impl FnOnce(&[u8]) -> Option<&'a Option<Bytes>>,
    ) -> Option<&'a Bytes> {
        changes.get(&Table::Log).and_then(|entries| entries.get(&self.entry)).or_else(|| earlier(&self.entry))?.as_ref()
    }
}

/// A record that was read.
pub struct Record<'a> {
    pub number: u64,
    pub sum: u64,
    changes: &'a [u8],
}

/// The checksum; never zero, because unwritten bytes are zero.
pub fn sum(seed: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, seed).max(1)
}

/// Bytes of a change without a reference.
pub fn row_bytes(key: &Key, value: &Option<Bytes>) -> usize {
    ROW_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)
}

/// Bytes of a record with these changes, and without references.
pub fn length(changes: &AllChanges) -> usize {
    let row = |(key, value)| row_bytes(key, value);
    let tables = changes.values().map(|rows| TABLE_BYTES + rows.iter().map(row).sum::<usize>());
    PREFIX_BYTES + tables.sum::<usize>()
}

/// Appends a record to `record`, and gives its checksum.
pub fn encode(
    seed: u64,
    number: u64,
    changes: &AllChanges,
    references: &[(usize, Source)],
    record: &mut Vec<u8>,
) -> u64 {
    let (start, mut references) = (record.len(), references.iter().peekable());
    record.reserve(length(changes));
    record.put_u64_le(0);
    record.put_u64_le(number);
    record.put_u32_le(0);
    for (table, rows) in changes {
        record.put_u8(*table as u8);
        record.put_u32_le(rows.len() as u32);
        for (place, (key, value)) in rows.iter().enumerate() {
            let reference = references.next_if(|(referring, _)| *table == Table::Data && *referring == place);
            let flags = if key.is_new { NEW } else { 0 } | if reference.is_some() { REFERS } else { 0 };
            record.put_u32_le(key.len() as u32 | flags);
            record.put_u32_le(value.as_ref().map_or(REMOVED, |value| value.len() as u32));
            record.put_slice(key);
            let value = value.as_deref().unwrap_or_default();
            let Some((_, Source { entry, behind })) = reference else {
                record.put_slice(value);
                continue;
            };
            record.put_slice(&value[..OWN_BYTES]);
            record.put_slice(entry);
            record.put_u32_le(*behind);
        }
    }
    let record = &mut record[start..];
    let length = (record.len() - PREFIX_BYTES) as u32;
    record[16..PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
    let sum = sum(seed, &record[8..]);
    record[..8].copy_from_slice(&sum.to_le_bytes());
    sum
}

/// The valid records of a segment with this seed.
pub fn found(mut bytes: &[u8], mut seed: u64) -> Vec<Record<'_>> {
    let mut records = Vec::new();
    while bytes.len() >= PREFIX_BYTES {
        let mut rest = bytes;
        let (found, number, length) = (rest.get_u64_le(), rest.get_u64_le(), rest.get_u32_le() as usize);
        if length > rest.len() || found != sum(seed, &bytes[8..PREFIX_BYTES + length]) {
            break;
        }
        records.push(Record { number, sum: found, changes: &rest[..length] });
        (bytes, seed) = (&rest[length..], found);
    }
    records
}

impl Record<'_> {
    /// Its bytes in the journal.
    pub fn bytes(&self) -> usize {
        PREFIX_BYTES + self.changes.len()
    }

    /// The changes; `None` if they cannot be decoded. `earlier` has those of the segment before this record.
    pub fn decode(&self, earlier: &AllChanges) -> Option<AllChanges> {
        let mut bytes = self.changes;
        let mut changes = AllChanges::new();
        while !bytes.is_empty() {
            let table = *Table::JOURNALED.get(bytes.try_get_u8().ok()? as usize)?;
            let mut rows = Changes::default();
            for _ in 0..bytes.try_get_u32_le().ok()? {
                let (flags, value) = (bytes.try_get_u32_le().ok()?, bytes.try_get_u32_le().ok()?);
                let key = Key::marked(take(&mut bytes, flags & !(NEW | REFERS))?, flags & NEW != 0);
                if flags & REFERS != 0 {
                    let (own, entry) = (take(&mut bytes, OWN_BYTES as u32)?, take(&mut bytes, 16)?.try_into().ok()?);
                    let source = Source { entry, behind: bytes.try_get_u32_le().ok()? };
                    let entry = source.entry(&changes, |key| earlier.get(&Table::Log)?.get(key))?;
                    let referenced = source.referenced(entry, (value as usize).checked_sub(OWN_BYTES)?)?;
                    rows.insert(key, Some([own, referenced].concat().into()));
                    continue;
                }
                let is_removed = value == REMOVED;
                planted!(ReplayEmptyAsRemoved, let is_removed = is_removed || value == 0);
                let value = if is_removed { None } else { Some(Bytes::copy_from_slice(take(&mut bytes, value)?)) };
                rows.insert(key, value);
            }
            changes.insert(table, rows);
        }
        Some(changes)
    }
}

fn take<'a>(bytes: &mut &'a [u8], length: u32) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(length as usize)?;
    *bytes = rest;
    Some(taken)
}

/// A batch that differs for each start and changes nothing: it removes a row that never exists.
pub fn first_batch(start: u64) -> AllChanges {
    let key = Key::new(&[START, &start.to_be_bytes()].concat());
    AllChanges::from([(Table::Meta, Changes::from_iter([(key, None)]))])
}

/// Whether a start has written this batch.
pub fn is_first_batch(changes: &AllChanges) -> bool {
    changes.get(&Table::Meta).is_some_and(|rows| rows.iter().any(|(key, _)| key.starts_with(START)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_table_keeps_its_name() {
        for &table in Table::JOURNALED {
            let rows =
                Changes::from_iter([(Key::new(&[1]), Some(Bytes::from_static(b"v"))), (Key::new(&[2, 3]), None)]);
            let changes = AllChanges::from([(table, rows)]);
            let mut bytes = Vec::new();
            let sum = encode(7, 9, &changes, &[], &mut bytes);
            let records = found(&bytes, 7);
            assert_eq!((records.len(), records[0].number, records[0].sum), (1, 9, sum));
            assert_eq!(records[0].decode(&AllChanges::new()).unwrap(), changes);
            assert!(found(&bytes, 8).is_empty(), "a record of another segment");
        }
    }
}
