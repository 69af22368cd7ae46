//! Reads a backup file record by record. A [merge](super::rows) reads hundreds of files side by side, so a reader keeps
//! no descriptor open, and buffers only one piece of its file. A long value stays in storage until the merge selects
//! it.

use std::path::Path;

use matrixkv_base::types::KeyRange;
use matrixkv_client::row_format::unescape;

use super::{
    lines::Lines,
    pairs::{AGED, CLEARED, DELETED, Entry, PairReader, cleared_range},
    parts::corrupt_file,
};
use crate::{Repository, Result};

/// A parsed line of a file.
pub(super) enum Record<'a> {
    Aged(i64),
    Cleared(KeyRange),
    Put(Put<'a>),
    Deleted,
}

/// The value and the TTL of a key.
pub(super) struct Put<'a> {
    pub value: Value<'a>,
    /// See [`Entry::millis`].
    pub millis: Option<u64>,
}

pub(super) enum Value<'a> {
    Short(Vec<u8>),
    /// The location of the escaped value in its file.
    Long {
        repository: &'a Repository,
        path: &'a Path,
        offset: u64,
        bytes: usize,
    },
}

impl Put<'_> {
    /// Converts the record into an entry, and reads a long value from storage. `stamp` is the stamp of the whole
    /// backup.
    pub fn into_entry(self, stamp: Option<u64>) -> Result<Entry> {
        let value = match self.value {
            Value::Short(value) => value,
            Value::Long { repository, path, offset, bytes } => {
                let text = repository.read_text(path, offset, bytes)?;
                let text = str::from_utf8(&text).ok().filter(|text| text.len() == bytes);
                text.and_then(unescape).ok_or_else(|| corrupt_file(path))?
            }
        };
        Ok(Entry { value, millis: self.millis, stamp: self.millis.and(stamp) })
    }
}

/// A cursor over the records of a file.
pub(super) struct Records<'a> {
    /// The piece size of this reader is also the limit above which a value becomes [`Value::Long`].
    lines: Lines<'a>,
    reader: PairReader,
    /// The key of the last record.
    last_key: Vec<u8>,
}

impl<'a> Records<'a> {
    pub fn new(repository: &'a Repository, path: &'a Path, piece_bytes: usize) -> Self {
        Records {
            lines: Lines::new(repository, path, piece_bytes),
            reader: PairReader::escaped(),
            last_key: Vec::new(),
        }
    }

    /// Returns the next record with its key, or `None` at the end of the file. Keys out of order are reported as
    /// corruption.
    pub fn next(&mut self) -> Result<Option<(Vec<u8>, Record<'a>)>> {
        let path = self.lines.path;
        loop {
            let offset = self.lines.offset;
            let line = self.lines.next()?;
            let line = String::from_utf8(line).map_err(|_| corrupt_file(path))?;
            let Some(line) = line.lines().next() else { return Ok(None) };
            let Some((key, record)) = self.parse(line, offset).ok_or_else(|| corrupt_file(path))? else { continue };
            if key < self.last_key {
                return Err(corrupt_file(path));
            }
            self.last_key.clone_from(&key);
            return Ok(Some((key, record)));
        }
    }

    /// Parses the `line` at `offset`. Returns `None` if the line is invalid, and `Some(None)` if it has no record.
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
            let Lines { repository, path, .. } = self.lines;
            Value::Long { repository, path, offset: offset + (line.len() - text.len()) as u64, bytes: text.len() }
        } else {
            Value::Short(value)
        };
        Some(Some((key, Record::Put(Put { value, millis }))))
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the tests write real files")]
mod tests {
    use matrixkv_client::row_format::escape;

    use super::*;
    use crate::{Formats, storage::temporary_repository};

    const PIECE_BYTES: usize = 32;

    fn entries(text: &str) -> Result<Vec<Entry>> {
        let (dir, repository) = temporary_repository(Formats::default());
        let path = dir.path().join("000001.rows");
        std::fs::write(&path, text).unwrap();
        let mut records = Records::new(&repository, &path, PIECE_BYTES);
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
        assert!(entries("b\t1\na\t2\n").unwrap_err().to_string().contains("000001.rows is damaged"));
    }
}
