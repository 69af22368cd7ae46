//! Reads a file of a backup record by record. A [merge](super::rows) reads hundreds of files side by side, so a reader
//! keeps no descriptor, and only a piece of its file. A long value stays on the disk until the merge has chosen it.

use std::path::Path;

use matrixkv_base::types::KeyRange;
use matrixkv_client::row_format::unescape;

use super::{
    lines::Lines,
    pairs::{AGED, CLEARED, DELETED, Entry, PairReader, cleared_range},
    parts::damaged,
    storage::Storage,
};

/// A line of a file.
pub(super) enum Record<'a> {
    Aged(i64),
    Cleared(KeyRange),
    Put(Put<'a>),
    Deleted,
}

/// The content of a key.
pub(super) struct Put<'a> {
    pub value: Value<'a>,
    /// See [`Entry::millis`].
    pub millis: Option<u64>,
}

pub(super) enum Value<'a> {
    Short(Vec<u8>),
    /// The place of its escaped text.
    Long {
        storage: &'a dyn Storage,
        path: &'a Path,
        offset: u64,
        bytes: usize,
    },
}

impl Put<'_> {
    /// `stamp` is that of the whole backup.
    pub fn into_entry(self, stamp: Option<u64>) -> Result<Entry, String> {
        let value = match self.value {
            Value::Short(value) => value,
            Value::Long { storage, path, offset, bytes } => {
                let text = storage.read_piece(path, offset, bytes).map_err(|error| error.to_string())?;
                let text = str::from_utf8(&text).ok().filter(|text| text.len() == bytes);
                text.and_then(unescape).ok_or_else(|| damaged(path))?
            }
        };
        Ok(Entry { value, millis: self.millis, stamp: self.millis.and(stamp) })
    }
}

/// A position in a file.
pub(super) struct Records<'a> {
    /// Its pieces are also the longest values that a record has.
    lines: Lines<'a>,
    reader: PairReader,
    /// The key of the last record.
    last_key: Vec<u8>,
}

impl<'a> Records<'a> {
    pub fn new(storage: &'a dyn Storage, path: &'a Path, piece_bytes: usize) -> Self {
        Records { lines: Lines::new(storage, path, piece_bytes), reader: PairReader::escaped(), last_key: Vec::new() }
    }

    /// The next record with its key; `None` at the end of the file. Keys that descend are an error.
    pub fn next(&mut self) -> Result<Option<(Vec<u8>, Record<'a>)>, String> {
        let path = self.lines.path;
        loop {
            let offset = self.lines.offset;
            let line = self.lines.next().map_err(|error| error.to_string())?;
            let line = String::from_utf8(line).map_err(|_| damaged(path))?;
            let Some(line) = line.lines().next() else { return Ok(None) };
            let Some((key, record)) = self.parse(line, offset).ok_or_else(|| damaged(path))? else { continue };
            if key < self.last_key {
                return Err(damaged(path));
            }
            self.last_key.clone_from(&key);
            return Ok(Some((key, record)));
        }
    }

    /// The record of the `line` at `offset`, if it has one. `None` if the line is not valid.
    fn parse(&mut self, line: &str, offset: u64) -> Option<Option<(Vec<u8>, Record<'a>)>> {
        if let Some(key) = line.strip_prefix(DELETED) {
            return Some(Some((unescape(key)?, Record::Deleted)));
        }
        if let Some(ends) = line.strip_prefix(CLEARED) {
            let range = cleared_range(ends)?;
            return Some(Some((range.start.clone(), Record::Cleared(range))));
        }
        if let Some(rest) = line.strip_prefix(AGED) {
            let (millis, key) = rest.split_once("ms ")?;
            return Some(Some((unescape(key)?, Record::Aged(millis.parse().ok()?))));
        }
        let Some((key, text)) = self.reader.row(line).ok()? else { return Some(None) };
        let is_long = text.len() > self.lines.piece_bytes;
        let (key, Entry { value, millis, .. }) = self.reader.entry(key, if is_long { "" } else { text }).ok()?;
        let value = if is_long {
            let Lines { storage, path, .. } = self.lines;
            Value::Long { storage, path, offset: offset + (line.len() - text.len()) as u64, bytes: text.len() }
        } else {
            Value::Short(value)
        };
        Some(Some((key, Record::Put(Put { value, millis }))))
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::disk::MemoryDisk;
    use matrixkv_client::row_format::escape;
    use matrixkv_env::Disk;

    use super::*;

    const PIECE_BYTES: usize = 32;

    fn entries(text: &str) -> Result<Vec<Entry>, String> {
        let disk: std::sync::Arc<dyn Disk> = std::sync::Arc::new(MemoryDisk::default());
        let path = Path::new("000001.rows");
        disk.create(path).unwrap().write_at(0, text.as_bytes()).unwrap();
        let mut records = Records::new(&disk, path, PIECE_BYTES);
        let mut entries = Vec::new();
        while let Some((_, Record::Put(put))) = records.next()? {
            entries.push(put.into_entry(None)?);
        }
        Ok(entries)
    }

    #[test]
    fn a_line_may_end_anywhere_in_a_piece() {
        for bytes in 0..3 * PIECE_BYTES {
            let value = [vec![b'v'; bytes], "é\n".into()].concat();
            let text = format!("# ttl 5ms\na\t{0}\nb\t{0}\n# end", escape(&value));
            let expected = [Some(5), None].map(|millis| Entry { value: value.clone(), millis, stamp: None });
            assert_eq!(entries(&text).unwrap(), expected);
        }
    }

    #[test]
    fn keys_out_of_order_are_damage() {
        assert!(entries("b\t1\na\t2\n").unwrap_err().contains("000001.rows is damaged"));
    }
}
