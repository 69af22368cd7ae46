//! The key type with which write batches and the memtable index their changed rows in memory.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    hash::{Hash, Hasher},
    ops::{Bound, Deref},
};

use crate::types::SortKey;

/// Converts the exclusive end key of a scan to a bound. An empty key means unbounded.
pub(super) fn end_bound(end: &[u8]) -> Bound<&[u8]> {
    if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) }
}

/// The key of a row that has an unflushed change, with a flag that tells whether the row is new. Ordering, equality and
/// hashing ignore the flag.
#[derive(Clone, Debug)]
pub struct Key {
    bytes: SortKey,
    /// Whether the row did not exist before its first unflushed change, see [`super::Batch::put_new`]. Later changes to
    /// the row preserve this flag, because inserting an equal `Key` into a map replaces only the value.
    pub is_new_row: bool,
}

impl Key {
    pub fn new(bytes: &[u8]) -> Key {
        Key { bytes: SortKey::new(bytes), is_new_row: false }
    }

    /// Creates a key with the given `is_new_row` flag, which states that the row does not exist yet.
    pub fn with_new_row_flag(bytes: &[u8], is_new_row: bool) -> Key {
        Key { bytes: SortKey::new(bytes), is_new_row }
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Key) -> Ordering {
        self.bytes.cmp(&other.bytes)
    }
}

impl PartialOrd for Key {
    #[inline]
    fn partial_cmp(&self, other: &Key) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Key {}

impl Hash for Key {
    #[inline]
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.bytes[..].hash(hasher);
    }
}

impl Deref for Key {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Borrow<[u8]> for Key {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}
