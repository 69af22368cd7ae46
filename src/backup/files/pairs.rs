//! The text format for keys and values: one pair per line, separated by a TAB. Backup files and the output of
//! `inspect --rows` also use escapes and comments.

use std::collections::BTreeMap;

use matrixkv_base::types::KeyRange;
use matrixkv_client::row_format as rows;

/// The maximum length of a key in a node's default configuration.
pub const KEY_BYTES_MAX: usize = 4096;

/// The line that turns escapes off for the rows after it, so that the outputs of several scans can be concatenated.
pub const END_OF_ESCAPES: &str = "# end of escaped rows";

/// The prefix of a comment with the TTL of the key on the next line.
pub(crate) const TTL: &str = "# ttl ";

/// The prefix of a comment with the [stamp](Entry::stamp) of the following rows, or with [`NO_STAMP`].
pub(crate) const STAMP: &str = "# stamp ";
const NO_STAMP: &str = "none";

/// Returns the comment line that precedes a row with a TTL, including the newline.
pub(crate) fn ttl_line(millis: u64) -> String {
    format!("{TTL}{millis}ms\n")
}

/// Returns the comment line that precedes rows with this [stamp](Entry::stamp), including the newline.
pub(crate) fn stamp_line(stamp: Option<u64>) -> String {
    match stamp {
        Some(stamp) => format!("{STAMP}{stamp}\n"),
        None => format!("{STAMP}{NO_STAMP}\n"),
    }
}

/// Formats the TTL comments for escaped rows that come from several shards, each of which has its own stamp.
#[derive(Default)]
pub struct TtlLines {
    last_stamp: Option<u64>,
}

impl TtlLines {
    /// Returns the comment lines that precede a row whose remaining TTL is `millis`.
    pub fn before_row(&mut self, millis: u64, stamp: Option<u64>) -> String {
        let is_new = std::mem::replace(&mut self.last_stamp, stamp) != stamp;
        if is_new { stamp_line(stamp) + &ttl_line(millis) } else { ttl_line(millis) }
    }
}

/// The prefix of a comment in an increment that names a deleted key.
pub(crate) const DELETED: &str = "# deleted ";

/// The prefix of a comment in an increment with a number of milliseconds and a key. From that key up to the next such
/// comment or the end of the file, the TTLs of unchanged keys are shorter by that time.
pub(crate) const AGED: &str = "# aged ";

/// The prefix of a comment in a point that names a range in which all earlier keys are deleted.
pub(crate) const CLEARED: &str = "# cleared ";

pub(crate) fn cleared_line(range: &KeyRange) -> String {
    format!("{CLEARED}{}\t{}\n", rows::escape(&range.start), rows::escape(&range.end))
}

/// Parses the text after [`CLEARED`]. Returns `None` if the range is malformed or empty.
pub(crate) fn cleared_range(ends: &str) -> Option<KeyRange> {
    let (start, end) = ends.split_once('\t')?;
    Some(KeyRange { start: rows::unescape(start)?, end: rows::unescape(end)? })
        .filter(|range| range.contains(&range.start))
}

/// The value and the TTL of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Vec<u8>,
    /// The remaining TTL in milliseconds, if the key has one.
    pub millis: Option<u64>,
    /// The Unix time in milliseconds from which `millis` counts. The stamp is slightly later than the read of the TTL,
    /// so that no key expires early. Without a stamp, the key keeps all of `millis`.
    pub stamp: Option<u64>,
}

impl Entry {
    /// Returns an entry without a TTL.
    pub fn permanent(value: Vec<u8>) -> Entry {
        Entry { value, millis: None, stamp: None }
    }

    /// Returns the Unix time in milliseconds at which the key expires, if it has both a TTL and a stamp.
    pub(crate) fn expiry(&self) -> Option<u64> {
        Some(self.stamp?.saturating_add(self.millis?))
    }

    /// Formats the TTL as a duration for the HTTP API. Seconds are split off, because a node cannot parse the longest
    /// TTLs as milliseconds alone.
    pub(crate) fn ttl(&self) -> Option<String> {
        self.millis.map(|millis| format!("{}s{}ms", millis / 1000, millis % 1000))
    }
}

/// Entries, ordered by key.
pub type Pairs = BTreeMap<Vec<u8>, Entry>;

/// Parses and collects pairs line by line.
#[derive(Default)]
pub struct PairReader {
    /// The pairs collected so far.
    pub pairs: Pairs,
    /// Whether the lines have escapes and comments.
    pub is_escaped: bool,
    /// The TTL of the next key.
    millis: Option<u64>,
    /// The last stamp since the last header.
    stamp: Option<u64>,
}

impl PairReader {
    /// Returns a reader that expects escapes from the first line on.
    pub(crate) fn escaped() -> PairReader {
        PairReader { is_escaped: true, ..PairReader::default() }
    }

    /// Returns whether `line`, as the first line of a file, announces escaped rows.
    pub fn is_header(line: &str) -> bool {
        line.starts_with(rows::FILE_HEADER_LINE)
    }

    /// Splits a line into its key and value, without unescaping them. Returns `None` for a comment or a blank line.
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
                // Files may have been concatenated, and the next file may have no stamp.
                None if Self::is_header(line) => self.stamp = None,
                None => {}
            }
            return Ok(None);
        }
        // A key may consist of spaces.
        let is_blank = line.trim().is_empty() && row.is_none_or(|(key, _)| key.is_empty());
        Ok(if is_blank { None } else { Some(row.ok_or("no TAB between key and value")?) })
    }

    /// Adds a row, replacing any earlier row with the same key.
    pub fn insert(&mut self, key: &str, value: &str) -> Result<(), String> {
        let (key, entry) = self.entry(key, value)?;
        self.pairs.insert(key, entry);
        Ok(())
    }

    /// Decodes a row into its key and its entry.
    pub(crate) fn entry(&mut self, key: &str, value: &str) -> Result<(Vec<u8>, Entry), String> {
        let plain = |text: &str| if self.is_escaped { rows::unescape(text) } else { Some(text.into()) };
        let (key, value) = plain(key).zip(plain(value)).ok_or("an unknown escape")?;
        // Escaped rows come from a cluster, which may allow longer keys than the default.
        if key.is_empty() || key.len() > KEY_BYTES_MAX && !self.is_escaped {
            return Err(format!("a key of {} bytes; 1 to {KEY_BYTES_MAX} are valid", key.len()));
        }
        let millis = self.millis.take();
        Ok((key, Entry { value, millis, stamp: millis.and(self.stamp) }))
    }
}
