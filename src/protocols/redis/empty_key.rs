//! Maps the empty key to a placeholder. Redis allows the empty string as a key, but the store does not, because an
//! empty range end means "unbounded". Watches, backups and HTTP treat the placeholder as an ordinary key.

use bytes::Bytes;

/// The stored key that represents the empty key. Valid UTF-8 never starts with `0xff`, so no permission on a text
/// prefix covers it.
const EMPTY_KEY_PLACEHOLDER: Bytes = Bytes::from_static(b"\xff(empty)");

/// Converts a client's key to the key used in the store.
pub(super) fn to_stored_key(key: &Bytes) -> Bytes {
    if key.is_empty() { EMPTY_KEY_PLACEHOLDER } else { key.clone() }
}

/// Converts a stored key to the key that Redis clients see.
pub(super) fn to_client_key(key: Bytes) -> Bytes {
    if key == EMPTY_KEY_PLACEHOLDER { Bytes::new() } else { key }
}
