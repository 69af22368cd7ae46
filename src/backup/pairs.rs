//! Text with keys and values: one pair in a line, with a TAB between them. The files of a backup and of `inspect
//! --rows` have escapes and comments too.

use std::{collections::BTreeMap, path::Path};

use crate::http::rows;

/// Bytes of a key at the most, as nodes have it by default.
const KEY_BYTES_MAX: usize = 4096;

/// A comment that begins with this has the lifetime of the key in the next line.
pub(super) const TTL: &str = "# ttl ";

/// The content of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Vec<u8>,
    /// The milliseconds of its lifetime, if it has one.
    pub millis: Option<u64>,
}

/// Keys with their content.
pub type Pairs = BTreeMap<Vec<u8>, Entry>;

/// The pairs in the `text` of `file`. If a key comes twice, its last value counts. An error names the line.
pub fn parse_pairs(text: &str, file: &Path) -> Result<Pairs, String> {
    let mut pairs = Pairs::new();
    let mut millis = None;
    let is_escaped = text.starts_with(rows::FIRST_LINE);
    for (number, line) in text.lines().enumerate() {
        let bad = |what: &str| format!("{}:{}: {what}", file.display(), number + 1);
        if is_escaped && line.starts_with('#') {
            let number = |ttl: &str| ttl.strip_suffix("ms").and_then(|digits| digits.parse().ok());
            let ttl = line.strip_prefix(TTL).map(|ttl| number(ttl).ok_or_else(|| bad("a ttl such as 5000ms is valid")));
            millis = ttl.transpose()?;
            continue;
        }
        let (key, value) = line.split_once('\t').ok_or_else(|| bad("no TAB between key and value"))?;
        let plain = |text: &str| if is_escaped { rows::unescape(text) } else { Some(text.into()) };
        let (key, value) = plain(key).zip(plain(value)).ok_or_else(|| bad("an unknown escape"))?;
        // The rows of a cluster may have longer keys than nodes take by default.
        if key.is_empty() || key.len() > KEY_BYTES_MAX && !is_escaped {
            return Err(bad(&format!("a key of {} bytes; 1 to {KEY_BYTES_MAX} are valid", key.len())));
        }
        pairs.insert(key, Entry { value, millis: millis.take() });
    }
    Ok(pairs)
}
