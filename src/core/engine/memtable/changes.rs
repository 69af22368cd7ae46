//! The changed rows of one table, in memory. A write looks for its row in the batch and in each layer, and a tree would
//! wait for the memory at each level. So a hash finds the rows, and they get an order only when a scan needs one.
//!
//! Invariant: the place of a row follows from the calls alone, never from a hash, so a seed runs alike each time
//! (test `scans_between_changes_find_what_a_tree_has`).

use std::{collections::BTreeSet, ops::Bound, sync::OnceLock};

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::{IndexMap, map::Entry};

use crate::engine::key::Key;

/// Rows for which there is space at first. Most batches have fewer.
const FIRST_ROWS: usize = 28;

/// The last change of each row; `None` removes it.
#[derive(Debug)]
pub struct Changes {
    rows: IndexMap<Key, Option<Bytes>, RandomState>,
    /// All keys, from the first scan on.
    order: OnceLock<BTreeSet<Key>>,
}

impl Default for Changes {
    fn default() -> Changes {
        Changes { rows: IndexMap::with_capacity_and_hasher(FIRST_ROWS, RandomState::default()), order: OnceLock::new() }
    }
}

impl Changes {
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.rows.get(key)
    }

    /// The row with this place in [`Self::iter`].
    pub fn at(&self, place: usize) -> Option<(&Key, &Option<Bytes>)> {
        self.rows.get_index(place)
    }

    /// Gives the place of the row, and the change that this one replaces. A row keeps its first key.
    pub fn insert(&mut self, key: Key, change: Option<Bytes>) -> (usize, Option<Option<Bytes>>) {
        match self.rows.entry(key) {
            Entry::Occupied(mut known) => (known.index(), Some(known.insert(change))),
            Entry::Vacant(new) => {
                if let Some(order) = self.order.get_mut() {
                    order.insert(new.key().clone());
                }
                (new.insert_entry(change).index(), None)
            }
        }
    }

    /// Gives the row at `place` an earlier change again. Without one it is forgotten, and the last row takes its place.
    pub fn restore(&mut self, place: usize, earlier: Option<Option<Bytes>>) {
        if let Some(earlier) = earlier {
            self.rows[place] = earlier;
        } else if let Some(((key, _), order)) = self.rows.swap_remove_index(place).zip(self.order.get_mut()) {
            order.remove(&key);
        }
    }

    /// All rows, by their places.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Option<Bytes>)> {
        self.rows.iter()
    }

    /// The rows within these bounds, ascending.
    pub fn range<'a>(
        &'a self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl DoubleEndedIterator<Item = (&'a Key, &'a Option<Bytes>)> + use<'a> {
        let order = self.order.get_or_init(|| self.rows.keys().cloned().collect());
        order.range::<[u8], _>(bounds).map(|key| (key, &self.rows[key]))
    }
}

impl PartialEq for Changes {
    fn eq(&self, other: &Changes) -> bool {
        self.rows == other.rows
    }
}

impl FromIterator<(Key, Option<Bytes>)> for Changes {
    fn from_iter<I: IntoIterator<Item = (Key, Option<Bytes>)>>(rows: I) -> Changes {
        Changes { rows: rows.into_iter().collect(), order: OnceLock::new() }
    }
}

impl IntoIterator for Changes {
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
        fn scans_between_changes_find_what_a_tree_has(steps in vec((0..4u8, 0..30u8, any::<Option<u8>>()), 0..200)) {
            let (mut changes, mut twin, mut tree) = (Changes::default(), Changes::default(), BTreeMap::new());
            for (step, number, change) in steps {
                let (key, change) = (Key::new(&vec![number % 3; number.into()]), change.map(|byte| vec![byte].into()));
                if step == 0 {
                    prop_assert!(changes.range((Bound::Included(&key), Bound::Unbounded)).eq(tree.range(key..)));
                    continue;
                }
                let earlier = tree.insert(key.clone(), change.clone());
                for changes in [&mut changes, &mut twin] {
                    let (place, replaced) = changes.insert(key.clone(), change.clone());
                    prop_assert_eq!(&replaced, &earlier);
                    if step == 1 {
                        changes.restore(place, None);
                        tree.remove(&key);
                    }
                }
                prop_assert_eq!(changes.get(&key), tree.get(&key));
            }
            prop_assert!(changes.iter().eq(twin.iter()), "the places depend on the seed of the hash");
        }
    }
}
