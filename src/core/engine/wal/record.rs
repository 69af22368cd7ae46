//! The encoding of a [WAL](crate::engine::wal::file) record: checksum, batch number, length and changes. Each
//! checksum is seeded with that of the previous record, so a record is valid at only one position in the log.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::engine::{Table, key::Key, memtable::changes::TableChanges};

/// The size of a record's header: checksum, batch number and length.
const RECORD_HEADER_BYTES: usize = 8 + 8 + 4;

/// The size of the header before each table's rows: table id and row count.
const TABLE_HEADER_BYTES: usize = 1 + 4;

/// The size of the header before each row: key length and value length.
const ROW_HEADER_BYTES: usize = 4 + 4;

/// The value length that marks a deletion.
const TOMBSTONE_VALUE_LENGTH: u32 = u32::MAX;

/// Flag in the encoded key length: the row did not exist before. Only written by an engine with a value log.
const NEW_KEY_FLAG: u32 = 1 << 31;
/// Flag in the encoded key length: the rest of the row is a [reference](crate::engine::wal::references) into a raft
/// entry. The key is then followed by the first bytes of the row, the key of the entry, and the position in the entry.
/// Only written by an engine with a value log.
const RAFT_ENTRY_REFERENCE_FLAG: u32 = 1 << 30;
/// The number of leading bytes of a row that are always stored inline and never referenced, because they contain the
/// row's header.
pub const INLINE_ROW_PREFIX_BYTES: usize = 32;

/// The key prefix in the [`startup_marker_batch`], a batch without effect that marks each startup in the WAL.
const STARTUP_MARKER_PREFIX: &[u8] = b"start ";

/// All changes of a batch, grouped by table.
pub type BatchChanges = BTreeMap<Table, TableChanges>;

/// The key of a row in [`Table::Log`].
pub type RaftLogKey = [u8; 16];

/// A byte position in a raft entry, measured from the end of the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryPosition {
    pub entry_key: RaftLogKey,
    /// The distance in bytes from this position to the end of the raft entry.
    pub bytes_to_entry_end: u32,
}

impl EntryPosition {
    /// Returns the slice of the raft `entry` that has the length `bytes` and ends at this position, or `None` if the
    /// entry is too short for it.
    pub fn referenced_bytes<'a>(&self, entry: &'a [u8], bytes: usize) -> Option<&'a [u8]> {
        let end = entry.len().checked_sub(self.bytes_to_entry_end as usize)?;
        Some(&entry[end.checked_sub(bytes)?..end])
    }

    /// Returns the raft entry stored under `entry_key`. Looks in the WAL batch's own `changes` first, and then calls
    /// `earlier` to search the preceding batches of the WAL segment.
    pub fn find_raft_entry<'a>(
        &self,
        changes: &'a BatchChanges,
        earlier: impl FnOnce(&[u8]) -> Option<&'a Option<Bytes>>,
    ) -> Option<&'a Bytes> {
        changes
            .get(&Table::Log)
            .and_then(|entries| entries.get(&self.entry_key))
            .or_else(|| earlier(&self.entry_key))?
            .as_ref()
    }
}

/// A WAL record with a valid checksum, whose changes are not yet decoded.
pub struct Record<'a> {
    pub batch_number: u64,
    pub checksum: u64,
    changes: &'a [u8],
}

/// Returns the checksum of `bytes`. It is never zero, so that zeroed space cannot pass as a valid record.
pub fn checksum(seed: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, seed).max(1)
}

/// Returns the encoded size in bytes of one change, assuming that its value is stored inline.
pub fn row_bytes(key: &Key, value: &Option<Bytes>) -> usize {
    ROW_HEADER_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)
}

/// Returns the encoded size in bytes of a record with these changes, assuming that all values are stored inline.
pub fn encoded_len(changes: &BatchChanges) -> usize {
    let row = |(key, value)| row_bytes(key, value);
    let tables = changes.values().map(|rows| TABLE_HEADER_BYTES + rows.iter().map(row).sum::<usize>());
    RECORD_HEADER_BYTES + tables.sum::<usize>()
}

/// Encodes a batch, appends it to the buffer `record`, and returns its checksum.
pub fn encode(
    seed: u64,
    batch_number: u64,
    changes: &BatchChanges,
    references: &[(usize, EntryPosition)],
    record: &mut Vec<u8>,
) -> u64 {
    let start = record.len();
    let mut references = references.iter().peekable();
    record.reserve(encoded_len(changes));
    record.put_u64_le(0);
    record.put_u64_le(batch_number);
    record.put_u32_le(0);
    for (table, rows) in changes {
        record.put_u8(*table as u8);
        record.put_u32_le(rows.len() as u32);
        for (index, (key, value)) in rows.iter().enumerate() {
            let reference = references.next_if(|(referring, _)| *table == Table::Data && *referring == index);
            let flags = if key.is_new_row { NEW_KEY_FLAG } else { 0 }
                | if reference.is_some() { RAFT_ENTRY_REFERENCE_FLAG } else { 0 };
            record.put_u32_le(key.len() as u32 | flags);
            record.put_u32_le(value.as_ref().map_or(TOMBSTONE_VALUE_LENGTH, |value| value.len() as u32));
            record.put_slice(key);
            let value = value.as_deref().unwrap_or_default();
            let Some((_, EntryPosition { entry_key, bytes_to_entry_end })) = reference else {
                record.put_slice(value);
                continue;
            };
            record.put_slice(&value[..INLINE_ROW_PREFIX_BYTES]);
            record.put_slice(entry_key);
            record.put_u32_le(*bytes_to_entry_end);
        }
    }
    let record = &mut record[start..];
    let length = (record.len() - RECORD_HEADER_BYTES) as u32;
    record[16..RECORD_HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
    let sum = checksum(seed, &record[8..]);
    record[..8].copy_from_slice(&sum.to_le_bytes());
    sum
}

/// Parses the records at the start of a segment, up to the first invalid checksum. `seed` is the checksum of the
/// preceding record.
pub fn valid_records(mut bytes: &[u8], mut seed: u64) -> Vec<Record<'_>> {
    let mut records = Vec::new();
    while bytes.len() >= RECORD_HEADER_BYTES {
        let mut rest = bytes;
        let found = rest.get_u64_le();
        let batch_number = rest.get_u64_le();
        let length = rest.get_u32_le() as usize;
        if length > rest.len() || found != checksum(seed, &bytes[8..RECORD_HEADER_BYTES + length]) {
            break;
        }
        records.push(Record { batch_number, checksum: found, changes: &rest[..length] });
        (bytes, seed) = (&rest[length..], found);
    }
    records
}

impl Record<'_> {
    /// Returns the size of this record in the WAL, in bytes.
    pub fn encoded_len(&self) -> usize {
        RECORD_HEADER_BYTES + self.changes.len()
    }

    /// Decodes the changes, or returns `None` if they are malformed. `earlier` holds the segment's preceding changes,
    /// because a value may be stored as a reference to a raft entry among them.
    pub fn decode(&self, earlier: &BatchChanges) -> Option<BatchChanges> {
        let mut bytes = self.changes;
        let mut changes = BatchChanges::new();
        while !bytes.is_empty() {
            let table = *Table::WRITABLE_BY_BATCH.get(bytes.try_get_u8().ok()? as usize)?;
            let mut rows = TableChanges::default();
            for _ in 0..bytes.try_get_u32_le().ok()? {
                let flags = bytes.try_get_u32_le().ok()?;
                let value = bytes.try_get_u32_le().ok()?;
                let key = Key::with_new_row_flag(
                    take_prefix(&mut bytes, flags & !(NEW_KEY_FLAG | RAFT_ENTRY_REFERENCE_FLAG))?,
                    flags & NEW_KEY_FLAG != 0,
                );
                if flags & RAFT_ENTRY_REFERENCE_FLAG != 0 {
                    let prefix = take_prefix(&mut bytes, INLINE_ROW_PREFIX_BYTES as u32)?;
                    let entry = take_prefix(&mut bytes, 16)?.try_into().ok()?;
                    let source = EntryPosition { entry_key: entry, bytes_to_entry_end: bytes.try_get_u32_le().ok()? };
                    let entry = source.find_raft_entry(&changes, |key| earlier.get(&Table::Log)?.get(key))?;
                    let referenced =
                        source.referenced_bytes(entry, (value as usize).checked_sub(INLINE_ROW_PREFIX_BYTES)?)?;
                    rows.insert(key, Some([prefix, referenced].concat().into()));
                    continue;
                }
                let is_removed = value == TOMBSTONE_VALUE_LENGTH;
                let value =
                    if is_removed { None } else { Some(Bytes::copy_from_slice(take_prefix(&mut bytes, value)?)) };
                rows.insert(key, value);
            }
            changes.insert(table, rows);
        }
        Some(changes)
    }
}

fn take_prefix<'a>(bytes: &mut &'a [u8], length: u32) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(length as usize)?;
    *bytes = rest;
    Some(taken)
}

/// Returns the write batch that marks a startup in the WAL, where `start_count` is the number of startups so far. Its
/// content is unique to that startup. It changes no data, because it only deletes a row that never exists.
pub fn startup_marker_batch(start_count: u64) -> BatchChanges {
    let key = Key::new(&[STARTUP_MARKER_PREFIX, &start_count.to_be_bytes()].concat());
    BatchChanges::from([(Table::Meta, TableChanges::from_iter([(key, None)]))])
}

/// Returns whether `changes` is a startup marker built by [`startup_marker_batch`].
pub fn is_startup_marker(changes: &BatchChanges) -> bool {
    changes.get(&Table::Meta).is_some_and(|rows| rows.iter().any(|(key, _)| key.starts_with(STARTUP_MARKER_PREFIX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_for_every_table() {
        for &table in Table::WRITABLE_BY_BATCH {
            let rows =
                TableChanges::from_iter([(Key::new(&[1]), Some(Bytes::from_static(b"v"))), (Key::new(&[2, 3]), None)]);
            let changes = BatchChanges::from([(table, rows)]);
            let mut bytes = Vec::new();
            let sum = encode(7, 9, &changes, &[], &mut bytes);
            let records = valid_records(&bytes, 7);
            assert_eq!((records.len(), records[0].batch_number, records[0].checksum), (1, 9, sum));
            assert_eq!(records[0].decode(&BatchChanges::new()).unwrap(), changes);
            assert!(valid_records(&bytes, 8).is_empty(), "a record must be invalid with a different checksum seed");
        }
    }
}
