//! The key of a row in memory. A search compares dozens of keys, so most of them lie in the nodes of the tree and not
//! behind a pointer, and their first bytes are compared as one number.

use std::{borrow::Borrow, cmp::Ordering, ops::Deref};

use smallvec::SmallVec;

/// Bytes that are compared as a number.
const PREFIX_BYTES: usize = 16;

/// Ordered as its bytes are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Key {
    /// The first bytes, filled up with zeros.
    prefix: [u8; PREFIX_BYTES],
    bytes: SmallVec<[u8; PREFIX_BYTES]>,
}

impl Key {
    pub fn new(bytes: &[u8]) -> Key {
        let mut prefix = [0; PREFIX_BYTES];
        let length = bytes.len().min(PREFIX_BYTES);
        prefix[..length].copy_from_slice(&bytes[..length]);
        Key { prefix, bytes: SmallVec::from_slice(bytes) }
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Key) -> Ordering {
        u128::from_be_bytes(self.prefix).cmp(&u128::from_be_bytes(other.prefix)).then_with(|| self[..].cmp(other))
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Borrow<[u8]> for Key {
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
            prop_assert_eq!(Key::new(&a).cmp(&Key::new(&b)), a.cmp(&b));
        }
    }
}
