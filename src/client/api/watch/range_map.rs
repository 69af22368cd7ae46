//! A map from key ranges to values.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
};

/// Maps every key to a value, initially the default. Adjacent ranges with equal values are merged. Ranges are
/// half-open, and an empty end means unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeMap<V> {
    /// The keys at which the value changes, each with the value from that key on.
    boundaries: BTreeMap<Vec<u8>, V>,
}

impl<V: Copy + Default + PartialEq> RangeMap<V> {
    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> V {
        self.last_value_up_to(Included(key))
    }

    /// Assigns `value` to all keys in `[start, end)`. The range must not be empty.
    pub fn set(&mut self, start: &[u8], end: &[u8], value: V) {
        assert!(end.is_empty() || start < end, "the range is empty");
        let value_after = (!end.is_empty()).then(|| self.get(end));
        let inner: Vec<_> = self.inner_boundaries(start, end).map(|(key, _)| key.clone()).collect();
        for key in inner {
            self.boundaries.remove(&key);
        }
        self.set_boundary(start, self.last_value_up_to(Excluded(start)), value);
        if let Some(value_after) = value_after {
            self.set_boundary(end, value, value_after);
        }
    }

    /// Iterates over the subranges of `[start, end)` and their values, in ascending order. The range must not be empty.
    pub fn within<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = (&'a [u8], &'a [u8], V)> {
        let mut boundaries = self.inner_boundaries(start, end);
        let mut next = Some((start, self.get(start)));
        std::iter::from_fn(move || {
            let (from, value) = next?;
            next = boundaries.next().map(|(key, value)| (key.as_slice(), *value));
            Some((from, next.map_or(end, |(key, _)| key), value))
        })
    }

    /// Returns the number of keys at which the value changes.
    pub fn boundary_count(&self) -> usize {
        self.boundaries.len()
    }

    fn inner_boundaries(&self, start: &[u8], end: &[u8]) -> std::collections::btree_map::Range<'_, Vec<u8>, V> {
        self.boundaries.range::<[u8], _>((Excluded(start), if end.is_empty() { Unbounded } else { Excluded(end) }))
    }

    fn last_value_up_to(&self, bound: std::ops::Bound<&[u8]>) -> V {
        self.boundaries.range::<[u8], _>((Unbounded, bound)).next_back().map(|(_, value)| *value).unwrap_or_default()
    }

    fn set_boundary(&mut self, key: &[u8], before: V, value: V) {
        if before == value {
            self.boundaries.remove(key);
        } else if let Some(old) = self.boundaries.get_mut(key) {
            *old = value;
        } else {
            self.boundaries.insert(key.to_vec(), value);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    pub fn any_range() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
        (vec(0..4_u8, 0..3), vec(0..4_u8, 0..3)).prop_filter("empty", |(start, end)| end.is_empty() || start < end)
    }

    proptest! {
        #[test]
        fn last_set_wins_and_adjacent_equal_ranges_merge(
            sets in vec((any_range(), 0..3_u8), 0..12), (start, end) in any_range(), key in vec(0..4_u8, 0..4)
        ) {
            let has_key = |start: &[u8], end: &[u8]| start <= &key[..] && (end.is_empty() || &key[..] < end);
            let mut map = RangeMap::default();
            for ((start, end), value) in &sets {
                map.set(start, end, *value);
            }
            let value = sets.iter().rfind(|((start, end), _)| has_key(start, end)).map_or(0, |(_, value)| *value);
            prop_assert_eq!(map.get(&key), value);
            let parts: Vec<_> = map.within(&start, &end).collect();
            prop_assert!(parts.windows(2).all(|pair| pair[0].1 == pair[1].0 && pair[0].2 != pair[1].2));
            let found: Vec<_> = parts.iter().filter(|part| has_key(part.0, part.1)).map(|part| part.2).collect();
            prop_assert_eq!(found, Vec::from_iter(has_key(&start, &end).then_some(value)));
        }
    }
}
