//! A key type for ordered in-memory maps. A lookup compares dozens of keys, so short keys are stored inline in the tree
//! nodes instead of behind a pointer, and the first bytes of all keys are compared as one integer.

use std::{borrow::Borrow, cmp::Ordering, ops::Deref};

/// The length of the key prefix that is stored inline and compared as one integer.
const INLINE_PREFIX_BYTES: usize = 16;

/// A map key that sorts like its bytes, but is faster to compare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SortKey {
    /// The first bytes of the key, padded with zeros.
    prefix: [u8; INLINE_PREFIX_BYTES],
    storage: KeyStorage,
}

/// Where the complete key is stored: inline in the prefix, or on the heap.
#[derive(Clone, Debug, PartialEq, Eq)]
enum KeyStorage {
    /// The key fits into the inline prefix, and has this length.
    Inline(u8),
    Heap(Box<[u8]>),
}

impl SortKey {
    /// Creates a key from a copy of `bytes`.
    pub fn new(bytes: &[u8]) -> SortKey {
        let mut prefix = [0; INLINE_PREFIX_BYTES];
        let length = bytes.len().min(INLINE_PREFIX_BYTES);
        prefix[..length].copy_from_slice(&bytes[..length]);
        SortKey {
            prefix,
            storage: if length == bytes.len() {
                KeyStorage::Inline(length as u8)
            } else {
                KeyStorage::Heap(bytes.into())
            },
        }
    }
}

impl Ord for SortKey {
    #[inline]
    fn cmp(&self, other: &SortKey) -> Ordering {
        let by_rest = || match (&self.storage, &other.storage) {
            (KeyStorage::Heap(own), KeyStorage::Heap(other)) => own.cmp(other),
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
        match &self.storage {
            KeyStorage::Inline(length) => &self.prefix[..usize::from(*length)],
            KeyStorage::Heap(bytes) => bytes,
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
