//! Half-open key ranges over arbitrary bytes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The half-open range of keys `start <= key < end`. An empty `end` means unbounded, so the default value covers all
/// keys.
#[derive(Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct KeyRange {
    /// The inclusive start key.
    #[serde(with = "as_byte_string")]
    pub start: Vec<u8>,
    /// The exclusive end key, or empty if the range is unbounded.
    #[serde(with = "as_byte_string")]
    pub end: Vec<u8>,
}

/// Serializes a key as one byte string. By default serde copies a `Vec<u8>` byte by byte, which is slow, and most
/// messages contain a range. postcard encodes both forms identically.
mod as_byte_string {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(key: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(key)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        bytes::Bytes::deserialize(deserializer).map(Vec::from)
    }
}

impl KeyRange {
    /// Returns the range of all keys.
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the range that contains only `key`.
    pub fn of_key(key: &[u8]) -> Self {
        KeyRange { start: key.to_vec(), end: [key, &[0]].concat() }
    }

    /// Returns the range of all keys that begin with `prefix`.
    pub fn of_prefix(prefix: &[u8]) -> Self {
        // The end is the prefix with its last byte incremented. Trailing 0xff bytes have no successor, so drop them.
        let mut end = prefix.to_vec();
        while end.pop_if(|last| *last == u8::MAX).is_some() {}
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        KeyRange { start: prefix.to_vec(), end }
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start.as_slice() && (self.end.is_empty() || key < self.end.as_slice())
    }

    /// Returns whether the two ranges have a key in common.
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        (other.end.is_empty() || self.start < other.end) && (self.end.is_empty() || other.start < self.end)
    }

    /// Returns the intersection of the two ranges, or `None` if they do not overlap.
    pub fn intersection(&self, other: &KeyRange) -> Option<KeyRange> {
        let end = match (self.end.is_empty(), other.end.is_empty()) {
            (true, _) => &other.end,
            (_, true) => &self.end,
            _ => self.end.as_slice().min(&other.end),
        };
        let start = self.start.as_slice().max(&other.start);
        self.overlaps(other).then(|| KeyRange { start: start.to_vec(), end: end.to_vec() })
    }

    /// Whether all keys of `inner` are in this range.
    pub fn covers(&self, inner: &KeyRange) -> bool {
        self.start <= inner.start && (self.end.is_empty() || !inner.end.is_empty() && inner.end <= self.end)
    }

    /// Returns whether this range continues beyond another range whose exclusive end key is `end`, that is, whether it
    /// contains the key `end`. False if `end` is empty, which means unbounded.
    #[doc(hidden)]
    pub fn extends_past(&self, end: &[u8]) -> bool {
        !end.is_empty() && self.contains(end)
    }

    /// Subtracts the ranges in `removed` from this range, and returns the remaining parts in ascending order. The
    /// ranges in `removed` may overlap.
    pub fn subtract(&self, mut removed: Vec<KeyRange>) -> Vec<KeyRange> {
        removed.retain(|range| range.overlaps(self));
        removed.sort_by(|a, b| a.start.cmp(&b.start));
        let mut rest = Vec::new();
        let mut start = self.start.clone();
        for range in removed {
            if range.start > start {
                rest.push(KeyRange { start, end: range.start });
            } else if !range.end.is_empty() && range.end <= start {
                continue;
            }
            if range.end.is_empty() {
                return rest;
            }
            start = range.end;
        }
        if self.end.is_empty() || start < self.end {
            rest.push(KeyRange { start, end: self.end.clone() });
        }
        rest
    }

    /// Returns the union of `ranges`, as sorted ranges that neither overlap nor touch.
    #[doc(hidden)]
    pub fn union(ranges: Vec<KeyRange>) -> Vec<KeyRange> {
        KeyRange::all().subtract(KeyRange::all().subtract(ranges))
    }

    /// Splits the range at the sorted `keys`, and returns the parts in order. Keys at or outside its bounds are
    /// ignored.
    pub fn split_at_keys(&self, keys: &[Vec<u8>]) -> Vec<KeyRange> {
        let mut ranges = vec![self.clone()];
        for key in keys {
            let last = ranges.last_mut().expect("starts with one range");
            if *key > last.start && last.contains(key) {
                let right = KeyRange { start: key.clone(), end: std::mem::replace(&mut last.end, key.clone()) };
                ranges.push(right);
            }
        }
        ranges
    }
}

impl fmt::Debug for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = if self.end.is_empty() { "∞".into() } else { abbreviate_key(&self.end) };
        write!(f, "[{}, {})", abbreviate_key(&self.start), end)
    }
}

/// The number of bytes that are displayed from each end of a long key.
const DISPLAYED_BYTES_PER_KEY_END: usize = 24;

/// Formats a key for logs and errors. A long key is abbreviated to its first and last bytes, and its length.
pub fn abbreviate_key(key: &[u8]) -> String {
    if key.len() <= 3 * DISPLAYED_BYTES_PER_KEY_END {
        return key.escape_ascii().to_string();
    }
    let head = &key[..DISPLAYED_BYTES_PER_KEY_END];
    let tail = &key[key.len() - DISPLAYED_BYTES_PER_KEY_END..];
    format!("{}…{} ({} bytes)", head.escape_ascii(), tail.escape_ascii(), key.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn split_parts_cover_the_range_exactly_once(split_keys in proptest::collection::btree_set(proptest::collection::vec(any::<u8>(), 0..3), 0..6),
                                       key in proptest::collection::vec(any::<u8>(), 0..4)) {
            let split_keys: Vec<_> = split_keys.into_iter().collect();
            let ranges = KeyRange::all().split_at_keys(&split_keys);
            prop_assert_eq!(ranges.iter().filter(|range| range.contains(&key)).count(), 1);
            for (i, a) in ranges.iter().enumerate() {
                for b in &ranges[i + 1..] {
                    prop_assert!(!a.overlaps(b) && !b.overlaps(a));
                }
            }
        }
    }

    fn any_range() -> impl Strategy<Value = KeyRange> {
        let key = || proptest::collection::vec(0..4_u8, 0..3);
        (key(), key()).prop_filter_map("an empty range", |(start, end)| {
            (end.is_empty() || start < end).then_some(KeyRange { start, end })
        })
    }

    proptest! {
        #[test]
        fn subtraction_leaves_exactly_the_uncovered_keys(range in any_range(), removed in proptest::collection::vec(any_range(), 0..5),
                                                     key in proptest::collection::vec(0..4_u8, 0..4)) {
            let rest = range.subtract(removed.clone());
            let is_remaining = range.contains(&key) && !removed.iter().any(|removed| removed.contains(&key));
            prop_assert_eq!(rest.iter().filter(|range| range.contains(&key)).count(), usize::from(is_remaining));
            prop_assert!(rest.windows(2).all(|pair| pair[0].start < pair[1].start));
        }
    }

    #[test]
    fn long_keys_are_abbreviated() {
        let range = KeyRange { start: b"a\n".to_vec(), end: [vec![b'k'; 1024], b"007".to_vec()].concat() };
        let formatted = format!("{range:?}");
        assert!(formatted.starts_with("[a\\n, kkkk") && formatted.ends_with("kkk007 (1027 bytes))"), "{formatted}");
        assert!(formatted.len() < 100, "{formatted}");
    }

    #[test]
    fn an_empty_end_is_the_end_of_the_key_space() {
        let tail = KeyRange { start: b"m".to_vec(), end: vec![] };
        assert!(tail.contains(b"zzz") && !tail.contains(b"a"));
        assert!(tail.overlaps(&KeyRange::all()));
    }
}
