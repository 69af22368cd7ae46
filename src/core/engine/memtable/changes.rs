//! The changed rows of one table, in memory. A write looks up its row in the batch and in every layer, and a tree would
//! incur a cache miss at each level. So rows are kept in a hash map, and are sorted only when a scan needs them.
//!
//! Invariant: the index of a row depends only on the sequence of calls, never on a hash, so simulations are
//! deterministic (test `interleaved_scans_and_changes_match_a_btree_map`).

use std::{collections::BTreeSet, ops::Bound, sync::OnceLock};

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::{IndexMap, map::Entry};

use crate::engine::key::Key;

/// The initial capacity in rows. Most batches change fewer.
const INITIAL_ROW_CAPACITY: usize = 28;

/// The last change to each row of one table. A change of `None` is a deletion.
#[derive(Debug)]
pub struct TableChanges {
    rows: IndexMap<Key, Option<Bytes>, RandomState>,
    /// All keys in sorted order. Built by the first scan, and kept up to date from then on.
    sorted_keys: OnceLock<BTreeSet<Key>>,
}

impl Default for TableChanges {
    fn default() -> TableChanges {
        TableChanges {
            rows: IndexMap::with_capacity_and_hasher(INITIAL_ROW_CAPACITY, RandomState::default()),
            sorted_keys: OnceLock::new(),
        }
    }
}

impl TableChanges {
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.rows.get(key)
    }

    /// Returns the row at this index in the order of [`Self::iter`].
    pub fn get_index(&self, index: usize) -> Option<(&Key, &Option<Bytes>)> {
        self.rows.get_index(index)
    }

    /// Inserts a change, and returns the index of the row and the change that it replaces. An existing row keeps its
    /// original `Key`, including the `is_new_row` flag.
    pub fn insert(&mut self, key: Key, change: Option<Bytes>) -> (usize, Option<Option<Bytes>>) {
        match self.rows.entry(key) {
            Entry::Occupied(mut known) => (known.index(), Some(known.insert(change))),
            Entry::Vacant(new) => {
                if let Some(sorted_keys) = self.sorted_keys.get_mut() {
                    sorted_keys.insert(new.key().clone());
                }
                (new.insert_entry(change).index(), None)
            }
        }
    }

    /// Undoes a change to the row at `index` by restoring the `earlier` change. If there was no earlier change, removes
    /// the row, and moves the last row to `index`.
    pub fn undo_change(&mut self, index: usize, earlier: Option<Option<Bytes>>) {
        if let Some(earlier) = earlier {
            self.rows[index] = earlier;
        } else if let Some(((key, _), sorted_keys)) = self.rows.swap_remove_index(index).zip(self.sorted_keys.get_mut())
        {
            sorted_keys.remove(&key);
        }
    }

    /// Returns all changed rows in the internal order of the map, which is not sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Option<Bytes>)> {
        self.rows.iter()
    }

    /// Returns the rows within `bounds` in ascending key order.
    pub fn range<'a>(
        &'a self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl DoubleEndedIterator<Item = (&'a Key, &'a Option<Bytes>)> + use<'a> {
        let sorted_keys = self.sorted_keys.get_or_init(|| self.rows.keys().cloned().collect());
        sorted_keys.range::<[u8], _>(bounds).map(|key| (key, &self.rows[key]))
    }
}

impl PartialEq for TableChanges {
    fn eq(&self, other: &TableChanges) -> bool {
        self.rows == other.rows
    }
}

impl FromIterator<(Key, Option<Bytes>)> for TableChanges {
    fn from_iter<I: IntoIterator<Item = (Key, Option<Bytes>)>>(rows: I) -> TableChanges {
        TableChanges { rows: rows.into_iter().collect(), sorted_keys: OnceLock::new() }
    }
}

impl IntoIterator for TableChanges {
    type Item = (Key, Option<Bytes>);
    type IntoIter = indexmap::map::IntoIter<Key, Option<Bytes>>;

    fn into_iter(self) -> Self::IntoIter {
        self.rows.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
            #[test]
            fn interleaved_scans_and_changes_match_a_btree_map(steps in vec((0..4u8, 0..30u8, any::<Option<u8>>()), 0..200)) {
                let mut changes = TableChanges::default();
    let mut twin = TableChanges::default();
    let mut tree = BTreeMap::new();
                for (step, number, change) in steps {
                    let key = Key::new(&vec![number % 3; number.into()]);
    let change = change.map(|byte| vec![byte].into());
                    if step == 0 {
                        prop_assert!(changes.range((Bound::Included(&key), Bound::Unbounded)).eq(tree.range(key..)));
                        continue;
                    }
                    let earlier = tree.insert(key.clone(), change.clone());
                    for changes in [&mut changes, &mut twin] {
                        let (index, replaced) = changes.insert(key.clone(), change.clone());
                        prop_assert_eq!(&replaced, &earlier);
                        if step == 1 {
                            changes.undo_change(index, None);
                            tree.remove(&key);
                        }
                    }
                    prop_assert_eq!(changes.get(&key), tree.get(&key));
                }
                prop_assert!(changes.iter().eq(twin.iter()), "row indices must not depend on the hash seed");
            }
        }
}
