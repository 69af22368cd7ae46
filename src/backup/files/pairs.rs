//! Text with keys and values: one pair in a line, with a TAB between them. The files of a backup and of `inspect
//! --rows` have escapes and comments too.

use std::collections::BTreeMap;

use matrixkv_base::types::KeyRange;
use matrixkv_client::row_format as rows;

/// Bytes of a key at the most, as nodes have it by default.
pub const KEY_BYTES_MAX: usize = 4096;

/// The rows behind this line have no escapes, so that the outputs of several scans can be joined.
pub const END_OF_ESCAPES: &str = "# end of escaped rows";

/// A comment that begins with this has the TTL of the key in the next line.
pub(crate) const TTL: &str = "# ttl ";

/// A comment that begins with this has the [stamp](Entry::stamp) of the rows that follow, or [`NO_STAMP`].
pub(crate) const STAMP: &str = "# stamp ";
const NO_STAMP: &str = "none";

/// The comment before a row with a TTL, with its line end.
pub(crate) fn ttl_line(millis: u64) -> String {
    format!("{TTL}{millis}ms\n")
}

/// The comment before rows with this [stamp](Entry::stamp), with its line end.
pub(crate) fn stamp_line(stamp: Option<u64>) -> String {
    match stamp {
        Some(stamp) => format!("{STAMP}{stamp}\n"),
        None => format!("{STAMP}{NO_STAMP}\n"),
    }
}

/// Writes the comments for the TTLs of escaped rows that come from several shards, each with its own stamp.
#[derive(Default)]
pub struct TtlLines {
    last_stamp: Option<u64>,
}

impl TtlLines {
    /// The lines before a row with so many milliseconds left.
    pub fn before_row(&mut self, millis: u64, stamp: Option<u64>) -> String {
        let is_new = std::mem::replace(&mut self.last_stamp, stamp) != stamp;
        if is_new { stamp_line(stamp) + &ttl_line(millis) } else { ttl_line(millis) }
    }
}

/// A comment of an increment that begins with this has a key that is gone.
pub(crate) const DELETED: &str = "# deleted ";

/// A comment of an increment that begins with this has a number of milliseconds and a key. From that key on, up to the
/// next such comment or the end of the file, the TTLs of unchanged keys are shorter by that time.
pub(crate) const AGED: &str = "# aged ";

/// A comment of a point that begins with this has a range of which no earlier key is left.
pub(crate) const CLEARED: &str = "# cleared ";

pub(crate) fn cleared_line(range: &KeyRange) -> String {
    format!("{CLEARED}{}\t{}\n", rows::escape(&range.start), rows::escape(&range.end))
}

/// The range whose `ends` follow [`CLEARED`].
pub(crate) fn cleared_range(ends: &str) -> Option<KeyRange> {
    let (start, end) = ends.split_once('\t')?;
    Some(KeyRange { start: rows::unescape(start)?, end: rows::unescape(end)? })
        .filter(|range| range.contains(&range.start))
}

/// The content of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Vec<u8>,
    /// The milliseconds of the key's TTL, if it has one.
    pub millis: Option<u64>,
    /// The Unix time in milliseconds from which `millis` count. It is a little after the moment at which they were
    /// read, so that no key ends early. Without a stamp the key keeps all of `millis`.
    pub stamp: Option<u64>,
}

impl Entry {
    /// A value without a TTL.
    pub fn permanent(value: Vec<u8>) -> Entry {
        Entry { value, millis: None, stamp: None }
    }

    /// Returns the Unix time in milliseconds at which the TTL ends, if there is one with a stamp.
    pub(crate) fn expiry(&self) -> Option<u64> {
        Some(self.stamp?.saturating_add(self.millis?))
    }

    /// Its TTL as a duration of the HTTP API. A node cannot parse the longest ones as milliseconds alone.
    pub(crate) fn ttl(&self) -> Option<String> {
        self.millis.map(|millis| format!("{}s{}ms", millis / 1000, millis % 1000))
    }
}

/// Keys with their content.
pub type Pairs = BTreeMap<Vec<u8>, Entry>;

/// Collects pairs line by line.
#[derive(Default)]
pub struct PairReader {
    /// The pairs of the lines so far.
    pub pairs: Pairs,
    /// Whether the lines have escapes and comments.
    pub is_escaped: bool,
    /// The TTL of the next key.
    millis: Option<u64>,
    /// The last stamp since the last header.
    stamp: Option<u64>,
}

impl PairReader {
    /// A reader for lines that have escapes from the first one on.
    pub(crate) fn escaped() -> PairReader {
        PairReader { is_escaped: true, ..PairReader::default() }
    }

    /// Whether this line, as the first one of a file, says that the rows have escapes.
    pub fn is_header(line: &str) -> bool {
        line.starts_with(rows::FILE_HEADER_LINE)
    }

    /// The key and the value of a line as they are written; `None` for a comment or a blank line.
    pub fn row<'a>(&mut self, line: &'a str) -> Result<Option<(&'a str, &'a str)>, String> {
        let row = line.split_once('\t');
        self.is_escaped |= Self::is_header(line) && (self.pairs.is_empty() || row.is_none());
        if self.is_escaped && line.starts_with('#') {
            let number = |ttl: &str| ttl.strip_suffix("ms").and_then(|digits| digits.parse().ok());
            let ttl = line.strip_prefix(TTL).map(|ttl| number(ttl.trim_end()).ok_or("a ttl such as 5000ms is valid"));
            self.millis = ttl.transpose()?;
            self.is_escaped = line.trim_end() != END_OF_ESCAPES;
            match line.strip_prefix(STAMP).map(str::trim_end) {
                Some(NO_STAMP) => self.stamp = None,
                Some(digits) => {
                    self.stamp = Some(digits.parse().map_err(|_| "a stamp is a Unix time in milliseconds")?)
                }
                // Files may have been joined, and the next one may have no stamp.
                None if Self::is_header(line) => self.stamp = None,
                None => {}
            }
            return Ok(None);
        }
        // A key may consist of spaces.
        let is_blank = line.trim().is_empty() && row.is_none_or(|(key, _)| key.is_empty());
        Ok(if is_blank { None } else { Some(row.ok_or("no TAB between key and value")?) })
    }

    /// Adds a row, in place of an earlier one with its key.
    pub fn insert(&mut self, key: &str, value: &str) -> Result<(), String> {
        let (key, entry) = self.entry(key, value)?;
        self.pairs.insert(key, entry);
        Ok(())
    }

    /// The key and the content of a row.
    pub(crate) fn entry(&mut self, key: &str, value: &str) -> Result<(Vec<u8>, Entry), String> {
        let plain = |text: &str| if self.is_escaped { rows::unescape(text) } else { Some(text.into()) };
        let (key, value) = plain(key).zip(plain(value)).ok_or("an unknown escape")?;
        // The rows of a cluster may have longer keys than nodes take by default.
        if key.is_empty() || key.len() > KEY_BYTES_MAX && !self.is_escaped {
            return Err(format!("a key of {} bytes; 1 to {KEY_BYTES_MAX} are valid", key.len()));
        }
        let millis = self.millis.take();
        Ok((key, Entry { value, millis, stamp: millis.and(self.stamp) }))
    }
}
