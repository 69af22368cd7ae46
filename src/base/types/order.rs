//! The order in which a scan reads keys.

use std::cmp::Ordering;

use super::KeyRange;

/// The direction of a scan. A scan goes on at a *position*, which lies between two keys: an ascending one takes it as
/// the start of its range, and a descending one as the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// From the first key to the last one.
    #[default]
    Ascending,
    /// From the last key to the first one: a reverse scan.
    Descending,
}

impl Order {
    /// Descending if `is_reverse`.
    pub fn reversed_if(is_reverse: bool) -> Order {
        if is_reverse { Order::Descending } else { Order::Ascending }
    }

    /// Less if a scan reads `key` before `other`.
    #[inline]
    pub fn compare(self, key: &[u8], other: &[u8]) -> Ordering {
        match self {
            Order::Ascending => key.cmp(other),
            Order::Descending => other.cmp(key),
        }
    }

    /// Takes the item of ascending `items` that a scan reads first.
    #[inline]
    pub fn next<I: DoubleEndedIterator>(self, items: &mut I) -> Option<I::Item> {
        match self {
            Order::Ascending => items.next(),
            Order::Descending => items.next_back(),
        }
    }

    /// The position at which a scan of `range` begins.
    pub fn beginning(self, range: &KeyRange) -> &[u8] {
        match self {
            Order::Ascending => &range.start,
            Order::Descending => &range.end,
        }
    }

    /// The position from which a scan reads `key` before any other possible key.
    pub fn position_of<K: AsRef<[u8]> + From<Vec<u8>>>(self, key: K) -> K {
        match self {
            Order::Ascending => key,
            Order::Descending => KeyRange::of_key(key.as_ref()).end.into(),
        }
    }

    /// Whether a scan of `range` reads `key` before any other possible key.
    pub fn begins_with(self, range: &KeyRange, key: &[u8]) -> bool {
        match self {
            Order::Ascending => range.start == key,
            Order::Descending => range.end.strip_suffix(&[0]) == Some(key),
        }
    }

    /// The part of `range` that a scan has yet to read at `position`, if there is one.
    pub fn rest(self, range: KeyRange, position: &[u8]) -> Option<KeyRange> {
        let rest = match self {
            Order::Ascending => KeyRange { start: position.to_vec(), ..range },
            Order::Descending => KeyRange { end: position.to_vec(), ..range },
        };
        // An empty end would be the end of all keys, and this position is before them all.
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
        fn the_rest_at_a_key_has_that_key_and_all_later_ones(key in vec(0..3_u8, 0..3), other in vec(0..3_u8, 0..4)) {
            for order in [Order::Ascending, Order::Descending] {
                let rest = order.rest(KeyRange::all(), &order.position_of(key.clone())).unwrap();
                prop_assert_eq!(rest.contains(&other), order.compare(&key, &other).is_le());
                prop_assert_eq!(order.begins_with(&rest, &other), key == other);
            }
        }
    }
}
