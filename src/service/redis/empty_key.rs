//! Maps the empty key to a placeholder. Redis allows the empty string as a key, but the store does not, because an
//! empty range end means "unbounded". Watches, backups and HTTP treat the placeholder as an ordinary key.

use bytes::Bytes;

/// The stored key that represents the empty key. Valid UTF-8 never starts with `0xff`, so no permission on a text
/// prefix covers it.
const STAND_IN: Bytes = Bytes::from_static(b"\xff(empty)");

/// Converts a client's key to the key used in the store.
pub(super) fn stored(key: &Bytes) -> Bytes {
    if key.is_empty() { STAND_IN } else { key.clone() }
}

/// Converts a stored key to the key that Redis clients see.
pub(super) fn named(key: Bytes) -> Bytes {
    if key == STAND_IN { Bytes::new() } else { key }
}
