//! The order in which a scan reads keys.

use std::cmp::Ordering;

use super::KeyRange;

/// The direction of a scan. A scan resumes at a *position*, which lies between two keys. An ascending scan uses the
/// position as the start of its remaining range, and a descending scan as the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// From the first key to the last one.
    #[default]
    Ascending,
    /// From the last key to the first one: a reverse scan.
    Descending,
}

impl Order {
    /// Returns `Descending` if `is_reverse`, and `Ascending` otherwise.
    pub fn reversed_if(is_reverse: bool) -> Order {
        if is_reverse { Order::Descending } else { Order::Ascending }
    }

    /// Compares two keys in scan order: the result is `Less` if the scan reads `key` before `other`.
    #[inline]
    pub fn compare(self, key: &[u8], other: &[u8]) -> Ordering {
        match self {
            Order::Ascending => key.cmp(other),
            Order::Descending => other.cmp(key),
        }
    }

    /// Takes the next item in scan order from `items`, which must be sorted in ascending order.
    #[inline]
    pub fn next<I: DoubleEndedIterator>(self, items: &mut I) -> Option<I::Item> {
        match self {
            Order::Ascending => items.next(),
            Order::Descending => items.next_back(),
        }
    }

    /// Returns the position at which a scan of `range` begins.
    pub fn start_position(self, range: &KeyRange) -> &[u8] {
        match self {
            Order::Ascending => &range.start,
            Order::Descending => &range.end,
        }
    }

    /// Returns the range bound at which a scan in this order must resume so that `key` is the first key it reads. That
    /// is `key` itself as the start of an ascending scan, and the successor of `key` as the exclusive end of a
    /// descending one.
    pub fn scan_position_of<K: AsRef<[u8]> + From<Vec<u8>>>(self, key: K) -> K {
        match self {
            Order::Ascending => key,
            Order::Descending => KeyRange::of_key(key.as_ref()).end.into(),
        }
    }

    /// Returns whether no key can precede `key` in a scan of `range` in this order. That is, `key` is the lowest
    /// possible key of the range in an ascending scan, or the highest in a descending one.
    pub fn is_first_key_of(self, range: &KeyRange, key: &[u8]) -> bool {
        match self {
            Order::Ascending => range.start == key,
            Order::Descending => range.end.strip_suffix(&[0]) == Some(key),
        }
    }

    /// Returns the part of `range` that remains to be scanned from `position`, or `None` if nothing remains. `position`
    /// is inclusive in an ascending scan, and exclusive in a descending one.
    pub fn remaining_range(self, range: KeyRange, position: &[u8]) -> Option<KeyRange> {
        let rest = match self {
            Order::Ascending => KeyRange { start: position.to_vec(), ..range },
            Order::Descending => KeyRange { end: position.to_vec(), ..range },
        };
        // A descending scan that has reached the empty key has no keys left. This needs its own check, because an empty
        // end key in `rest` would mean that the range is unbounded.
        let is_before_all = self == Order::Descending && position.is_empty();
        (rest.contains(&rest.start) && !is_before_all).then_some(rest)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn resumed_scan_covers_the_key_and_all_later_keys(key in vec(0..3_u8, 0..3), other in vec(0..3_u8, 0..4)) {
            for order in [Order::Ascending, Order::Descending] {
                let rest = order.remaining_range(KeyRange::all(), &order.scan_position_of(key.clone())).unwrap();
                prop_assert_eq!(rest.contains(&other), order.compare(&key, &other).is_le());
                prop_assert_eq!(order.is_first_key_of(&rest, &other), key == other);
            }
        }
    }
}
