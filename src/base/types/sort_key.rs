//! The key of an ordered map in memory. A search compares dozens of keys, so most of them lie in the nodes of the tree
//! and not behind a pointer, and their first bytes are compared as one number.

use std::{borrow::Borrow, cmp::Ordering, ops::Deref};

/// Bytes that are compared as a number.
const PREFIX_BYTES: usize = 16;

/// Ordered as its bytes are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SortKey {
    /// The first bytes, filled up with zeros.
    prefix: [u8; PREFIX_BYTES],
    whole: Whole,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Whole {
    /// So many bytes of the prefix.
    Short(u8),
    Long(Box<[u8]>),
}

impl SortKey {
    /// A copy of `bytes`.
    pub fn new(bytes: &[u8]) -> SortKey {
        let mut prefix = [0; PREFIX_BYTES];
        let length = bytes.len().min(PREFIX_BYTES);
        prefix[..length].copy_from_slice(&bytes[..length]);
        SortKey {
            prefix,
            whole: if length == bytes.len() { Whole::Short(length as u8) } else { Whole::Long(bytes.into()) },
        }
    }
}

impl Ord for SortKey {
    #[inline]
    fn cmp(&self, other: &SortKey) -> Ordering {
        let by_rest = || match (&self.whole, &other.whole) {
            (Whole::Long(own), Whole::Long(other)) => own.cmp(other),
            _ => self.len().cmp(&other.len()),
        };
        u128::from_be_bytes(self.prefix).cmp(&u128::from_be_bytes(other.prefix)).then_with(by_rest)
    }
}

impl PartialOrd for SortKey {
    fn partial_cmp(&self, other: &SortKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Deref for SortKey {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.whole {
            Whole::Short(length) => &self.prefix[..usize::from(*length)],
            Whole::Long(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for SortKey {
    fn borrow(&self) -> &[u8] {
        self
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn keys_are_ordered_as_their_bytes(start in vec(0..2u8, 0..20), a in vec(0..2u8, 0..4), b in vec(0..2u8, 0..4)) {
            let [a, b] = [a, b].map(|end| [&start[..], &end].concat());
            prop_assert_eq!(SortKey::new(&a).cmp(&SortKey::new(&b)), a.cmp(&b));
            prop_assert_eq!(&SortKey::new(&a)[..], a);
        }
    }
}
