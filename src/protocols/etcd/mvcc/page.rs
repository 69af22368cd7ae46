//! One page of the key-value pairs in a range.

use super::overlay::Changes;
use crate::format::proto::KeyValue;

/// The first key-value pairs of a range, in ascending key order.
#[derive(Clone, Default)]
pub(crate) struct KeyValuePage {
    pub kvs: Vec<KeyValue>,
    /// The start key of the next page, or `None` if this is the last page.
    pub next_page_start: Option<Vec<u8>>,
}

/// Specifies which rows to read for a page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageReadMode {
    /// Read only the key at the start of the requested range.
    SingleKey,
    /// Read approximately the given number of keys, together with their values.
    KeysWithValues(usize),
    /// Read approximately the given number of keys, without their values.
    KeysOnly(usize),
}

impl KeyValuePage {
    pub fn bytes(&self) -> usize {
        self.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
    }

    /// Updates the page's key-value pairs with the puts and deletions in `changes`, whose keys must all lie within this
    /// page's range.
    pub fn apply_changes(&mut self, changes: Changes) {
        if !changes.is_empty() {
            self.kvs.retain(|kv| !changes.contains_key(&kv.key));
            self.kvs.extend(changes.into_values().flatten());
            self.kvs.sort_by(|a, b| a.key.cmp(&b.key));
        }
    }
}
