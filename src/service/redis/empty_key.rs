//! In Redis the empty string is a key. The store has no such key, because an empty end of a range means "no end". So
//! that key has a stand-in there, which watches, backups and HTTP treat as any other.

use bytes::Bytes;

/// No text begins with this byte, so no right to a prefix of text covers this key.
const STAND_IN: Bytes = Bytes::from_static(b"\xff(empty)");

/// The key in the store for a key of a client.
pub(super) fn stored(key: &Bytes) -> Bytes {
    if key.is_empty() { STAND_IN } else { key.clone() }
}

/// The key for a client, for a key in the store.
pub(super) fn named(key: Bytes) -> Bytes {
    if key == STAND_IN { Bytes::new() } else { key }
}
