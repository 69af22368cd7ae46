//! A record of the [journal](super::journal): checksum, number, length, changes. Each checksum is seeded with that of
//! the record before, so that a record is valid at one place only.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Table, key::Key};
use crate::planted::{Bug, planted};

/// Bytes of a record before its changes.
const PREFIX_BYTES: usize = 8 + 8 + 4;

/// Bytes before a table's rows: which table, and how many rows.
const TABLE_BYTES: usize = 1 + 4;

/// Bytes of a row's lengths: of its key, of its value.
const ROW_BYTES: usize = 4 + 4;

/// Takes the place of a value's length where a row is removed.
const REMOVED: u32 = u32::MAX;

/// Changed rows of a table; `None` removes a row.
pub(super) type Changes = BTreeMap<Key, Option<Bytes>>;

/// All changes of a batch.
pub(super) type AllChanges = BTreeMap<Table, Changes>;

/// A record that was read.
pub(super) struct Record<'a> {
    pub number: u64,
    pub sum: u64,
    changes: &'a [u8],
}

/// The checksum; never zero, because unwritten bytes are zero.
pub(super) fn sum(seed: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, seed).max(1)
}

/// Bytes of a record with these changes.
pub(super) fn length(changes: &AllChanges) -> usize {
    let row = |(key, value): (&Key, &Option<Bytes>)| ROW_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
    let tables = changes.values().map(|rows| TABLE_BYTES + rows.iter().map(row).sum::<usize>());
    PREFIX_BYTES + tables.sum::<usize>()
}

/// Appends a record to `record`, and gives its checksum.
pub(super) fn encode(seed: u64, number: u64, changes: &AllChanges, record: &mut Vec<u8>) -> u64 {
    let (start, length) = (record.len(), length(changes));
    record.reserve(length);
    record.put_u64_le(0);
    record.put_u64_le(number);
    record.put_u32_le((length - PREFIX_BYTES) as u32);
    for (table, rows) in changes {
        record.put_u8(*table as u8);
        record.put_u32_le(rows.len() as u32);
        for (key, value) in rows {
            record.put_u32_le(key.len() as u32);
            record.put_u32_le(value.as_ref().map_or(REMOVED, |value| value.len() as u32));
            record.put_slice(key);
            record.put_slice(value.as_deref().unwrap_or_default());
        }
    }
    let record = &mut record[start..];
    assert_eq!(record.len(), length, "a record has its computed length");
    let sum = sum(seed, &record[8..]);
    record[..8].copy_from_slice(&sum.to_le_bytes());
    sum
}

/// The valid records of a segment with this seed.
pub(super) fn found(mut bytes: &[u8], mut seed: u64) -> Vec<Record<'_>> {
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

    /// The changes; `None` if they cannot be decoded.
    pub fn decode(&self) -> Option<AllChanges> {
        let mut bytes = self.changes;
        let mut changes = AllChanges::new();
        while !bytes.is_empty() {
            let table = *Table::ALL.get(bytes.try_get_u8().ok()? as usize)?;
            let rows = changes.entry(table).or_default();
            for _ in 0..bytes.try_get_u32_le().ok()? {
                let (key, value) = (bytes.try_get_u32_le().ok()?, bytes.try_get_u32_le().ok()?);
                let key = Key::new(take(&mut bytes, key)?);
                let is_removed = value == REMOVED;
                let is_removed = is_removed || planted(Bug::ReplayEmptyAsRemoved) && value == 0;
                let value = if is_removed { None } else { Some(Bytes::copy_from_slice(take(&mut bytes, value)?)) };
                rows.insert(key, value);
            }
        }
        Some(changes)
    }
}

fn take<'a>(bytes: &mut &'a [u8], length: u32) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(length as usize)?;
    *bytes = rest;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_table_keeps_its_name() {
        for &table in Table::ALL {
            let rows = Changes::from([(Key::new(&[1]), Some(Bytes::from_static(b"v"))), (Key::new(&[2, 3]), None)]);
            let changes = AllChanges::from([(table, rows)]);
            let mut bytes = Vec::new();
            let sum = encode(7, 9, &changes, &mut bytes);
            let records = found(&bytes, 7);
            assert_eq!((records.len(), records[0].number, records[0].sum), (1, 9, sum));
            assert_eq!(records[0].decode().unwrap(), changes);
            assert!(found(&bytes, 8).is_empty(), "a record of another segment");
        }
    }
}
