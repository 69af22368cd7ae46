//! The encoding of a [WAL](crate::engine::wal::journal) record: checksum, batch number, length and changes. Each
//! checksum is seeded with that of the previous record, so a record is valid at only one position in the log.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    engine::{Table, key::Key, memtable::changes::Changes},
    planted,
};

/// The size of a record's header: checksum, batch number and length.
const PREFIX_BYTES: usize = 8 + 8 + 4;

/// The size of the header before each table's rows: table id and row count.
const TABLE_BYTES: usize = 1 + 4;

/// The size of the header before each row: key length and value length.
const ROW_BYTES: usize = 4 + 4;

/// The value length that marks a deletion.
const REMOVED: u32 = u32::MAX;

/// Flag in the encoded key length: the row did not exist before. Only written by an engine with a value log.
const NEW: u32 = 1 << 31;
/// Flag in the encoded key length: the rest of the row is a [reference](crate::engine::wal::references) into a raft
/// entry. The key is then followed by the first bytes of the row, the key of the entry, and the position in the entry.
/// Only written by an engine with a value log.
const REFERS: u32 = 1 << 30;
/// The number of leading bytes of a row that are always stored inline and never referenced, because they contain the
/// row's header.
pub const OWN_BYTES: usize = 32;

/// The key prefix of the marker batch that each startup writes, see [`first_batch`].
const START: &[u8] = b"start ";

/// All changes of a batch, grouped by table.
pub type AllChanges = BTreeMap<Table, Changes>;

/// The key of a row in [`Table::Log`].
pub type LogKey = [u8; 16];

/// A byte position in a raft entry, measured from the end of the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source {
    pub entry: LogKey,
    /// The number of bytes of the entry after this position.
    pub behind: u32,
}

impl Source {
    /// Returns the `bytes` bytes of `entry` that end at this position, or `None` if they are out of range.
    pub fn referenced<'a>(&self, entry: &'a [u8], bytes: usize) -> Option<&'a [u8]> {
        let end = entry.len().checked_sub(self.behind as usize)?;
        Some(&entry[end.checked_sub(bytes)?..end])
    }

    /// Returns the raft entry that this position refers to. Looks in the batch's own `changes` first, and then calls
    /// `earlier` to search the preceding batches of the segment.
    pub fn entry<'a>(
        &self,
        changes: &'a AllChanges,
        earlier: impl FnOnce(&[u8]) -> Option<&'a Option<Bytes>>,
    ) -> Option<&'a Bytes> {
        changes.get(&Table::Log).and_then(|entries| entries.get(&self.entry)).or_else(|| earlier(&self.entry))?.as_ref()
    }
}

/// A WAL record with a valid checksum, whose changes are not yet decoded.
pub struct Record<'a> {
    pub number: u64,
    pub sum: u64,
    changes: &'a [u8],
}

/// Returns the checksum of `bytes`. It is never zero, so that zeroed space cannot pass as a valid record.
pub fn sum(seed: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, seed).max(1)
}

/// Returns the encoded size in bytes of one change, assuming that its value is stored inline.
pub fn row_bytes(key: &Key, value: &Option<Bytes>) -> usize {
    ROW_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)
}

/// Returns the encoded size in bytes of a record with these changes, assuming that all values are stored inline.
pub fn length(changes: &AllChanges) -> usize {
    let row = |(key, value)| row_bytes(key, value);
    let tables = changes.values().map(|rows| TABLE_BYTES + rows.iter().map(row).sum::<usize>());
    PREFIX_BYTES + tables.sum::<usize>()
}

/// Encodes a batch, appends it to the buffer `record`, and returns its checksum.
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

/// Parses the records at the start of a segment, up to the first invalid checksum. `seed` is the checksum of the
/// preceding record.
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
    /// Returns the size of this record in the WAL, in bytes.
    pub fn bytes(&self) -> usize {
        PREFIX_BYTES + self.changes.len()
    }

    /// Decodes the changes, or returns `None` if they are malformed. `earlier` holds the segment's preceding changes,
    /// which are needed to resolve references.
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

/// Returns the marker batch for startup number `start`. It is unique to that startup and has no effect, because it
/// deletes a row that never exists.
pub fn first_batch(start: u64) -> AllChanges {
    let key = Key::new(&[START, &start.to_be_bytes()].concat());
    AllChanges::from([(Table::Meta, Changes::from_iter([(key, None)]))])
}

/// Returns whether `changes` is a startup marker built by [`first_batch`].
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
