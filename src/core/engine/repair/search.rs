//! Searches the [value log](crate::engine::value_log) of quarantined files for specific values, without using the
//! B-tree. A matching hash proves that a value is the right one, so the rest of the file may be corrupt.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
};

use bytes::Bytes;

use crate::{
    engine::{
        Table,
        value_log::{RECORD_HEADER_BYTES, row_hash},
    },
    env::{File, ReadFault},
};

/// The unit in bytes in which a range is reread after a read error, to isolate the bad sectors.
const BLOCK_BYTES: usize = 4096;

/// Identifies a row to search for in a value log.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowKeyAndHash {
    /// The key of the row.
    pub key: Bytes,
    /// The hash of the key and the row, see [`row_hash`].
    pub hash: u64,
    /// The row's current header, or empty if it is unknown. The value log may hold the same value under [a different
    /// header](crate::engine::headers), so this one replaces the stored header before a candidate is hashed.
    pub current_row_header: Bytes,
}

/// A search for a set of values in a value log.
pub struct ValueSearch {
    wanted_values_by_key: BTreeMap<Bytes, BTreeSet<RowKeyAndHash>>,
    wanted_key_lengths: BTreeSet<usize>,
    extract_row_header: fn(&[u8]) -> &[u8],
}

impl ValueSearch {
    /// Creates a search that looks for all values in `ids` in a single pass over a value log. `extract_row_header`
    /// returns the header part of an encoded row.
    pub fn new(ids: impl IntoIterator<Item = RowKeyAndHash>, extract_row_header: fn(&[u8]) -> &[u8]) -> ValueSearch {
        let mut wanted = BTreeMap::<Bytes, BTreeSet<RowKeyAndHash>>::new();
        for id in ids {
            wanted.entry(id.key.clone()).or_default().insert(id);
        }
        ValueSearch {
            wanted_key_lengths: wanted.keys().map(Bytes::len).collect(),
            wanted_values_by_key: wanted,
            extract_row_header,
        }
    }

    /// Searches the value log `file` for the wanted values, among the records that start within the byte range `range`.
    /// Returns the id of each value found, with its byte range in the file. If that id has a `header`, the returned
    /// range excludes the row header that is stored in the file.
    pub fn find(&self, file: &dyn File, range: Range<u64>) -> io::Result<Vec<(RowKeyAndHash, Range<u64>)>> {
        let length = file.len()?;
        let longest_key = self.wanted_key_lengths.last().copied().unwrap_or(0);
        let bytes = read_zeroing_bad_sectors(
            file,
            range.start..length.min(range.end + (RECORD_HEADER_BYTES + longest_key) as u64),
        )?;
        let mut found = Vec::new();
        // Try every offset as the start of a record: following the lengths would lose all records after a corrupt one.
        for (at, header) in bytes.windows(RECORD_HEADER_BYTES).take((range.end - range.start) as usize).enumerate() {
            let number =
                |from: usize| u32::from_le_bytes(header[from..from + 4].try_into().expect("four bytes")) as usize;
            if header[0] != Table::Data as u8 || !self.wanted_key_lengths.contains(&number(1)) {
                continue;
            }
            let key_end = at + RECORD_HEADER_BYTES + number(1);
            let wanted =
                bytes.get(at + RECORD_HEADER_BYTES..key_end).and_then(|key| self.wanted_values_by_key.get(key));
            let value = range.start + key_end as u64..range.start + (key_end + number(5)) as u64;
            let Some(ids) = wanted.filter(|_| value.end <= length) else { continue };
            let row = read_zeroing_bad_sectors(file, value.clone())?;
            for id in ids {
                let stored_header_bytes =
                    if id.current_row_header.is_empty() { 0 } else { (self.extract_row_header)(&row).len() };
                if row_hash(&id.key, &[&id.current_row_header[..], &row[stored_header_bytes..]].concat()) == id.hash {
                    found.push((id.clone(), value.start + stored_header_bytes as u64..value.end));
                }
            }
        }
        Ok(found)
    }
}

/// Reads `range` from `file`, substituting zeros for bad sectors.
fn read_zeroing_bad_sectors(file: &dyn File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; range.end.saturating_sub(range.start) as usize];
    if file.read_at(range.start, &mut bytes).is_ok() {
        return Ok(bytes);
    }
    for (block, offset) in bytes.chunks_mut(BLOCK_BYTES).zip(range.step_by(BLOCK_BYTES)) {
        match file.read_at(offset, block) {
            Err(error) if ReadFault::from_error(&error).is_some() => block.fill(0),
            result => result?,
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        engine::value_log::put_record,
        env::{Disk, MemoryDisk},
    };

    #[test]
    fn finds_a_value_stored_under_a_different_header() {
        let mut records = Vec::new();
        put_record(&mut records, 0, Table::Data, b"k", b"old:value");
        let file = MemoryDisk::default().create("/values".as_ref()).unwrap();
        file.write_at(0, &records).unwrap();
        let found = |header: &'static str, row: &[u8]| {
            let id = RowKeyAndHash { key: "k".into(), hash: row_hash(b"k", row), current_row_header: header.into() };
            let found = ValueSearch::new([id], |row| &row[..4]).find(&*file, 0..100).unwrap();
            Some([header.as_bytes(), &read_zeroing_bad_sectors(&*file, found.first()?.1.clone()).unwrap()].concat())
        };
        assert_eq!(found("", b"old:value").unwrap(), b"old:value");
        assert_eq!(found("newer:", b"newer:value").unwrap(), b"newer:value");
        assert_eq!(found("newer:", b"newer:other"), None);
    }
}
