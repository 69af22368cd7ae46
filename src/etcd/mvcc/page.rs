//! A page of keys.

use super::overlay::Changes;
use crate::format::proto::KeyValue;

/// The first keys of a range, ascending.
#[derive(Clone, Default)]
pub(crate) struct Page {
    pub kvs: Vec<KeyValue>,
    /// The start of the rest of the range, if there is one.
    pub next: Option<Vec<u8>>,
}

/// The rows that a read needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Want {
    /// The one at the start of the range.
    Key,
    /// About so many.
    Values(usize),
    /// About so many, of which only the keys count.
    Keys(usize),
}

impl Page {
    pub fn bytes(&self) -> usize {
        self.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
    }

    /// Applies changes of keys that lie within this page.
    pub fn change(&mut self, changes: Changes) {
        if !changes.is_empty() {
            self.kvs.retain(|kv| !changes.contains_key(&kv.key));
            self.kvs.extend(changes.into_values().flatten());
            self.kvs.sort_by(|a, b| a.key.cmp(&b.key));
        }
    }
}
