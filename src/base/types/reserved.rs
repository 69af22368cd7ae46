//! The key range at the end of the key space that is reserved for the etcd layer. All other protocols stay out of it.
//! Only `matrixkv-etcd` understands the rows in it.

use bytes::Bytes;

use super::KeyRange;

/// The first key of the range reserved for the etcd layer. The range extends to the end of the key space, so other
/// protocols only need to cap their ranges at this key. It is one byte longer than a UUID, so that no 16-byte binary
/// key falls into the range.
pub const RESERVED_RANGE_START: &[u8] = &[0xff; 17];

/// The value that is stored under the key [`RESERVED_RANGE_START`] to record that the etcd layer has reserved its key
/// range.
pub const RESERVED_RANGE_MARKER_VALUE: &[u8] = b"reserved for the etcd layer, format 1";

/// Returns whether `key` lies in the reserved range, which starts at [`RESERVED_RANGE_START`].
#[inline]
pub fn is_reserved_key(key: &[u8]) -> bool {
    key.first() == Some(&0xff) && key.starts_with(RESERVED_RANGE_START)
}

/// Returns the key of the row that names the owner of the default etcd keyspace. Clients use that keyspace while the
/// cluster has no users, and one user later inherits it. The row is written only once.
pub fn default_keyspace_owner_key() -> Bytes {
    [RESERVED_RANGE_START, b"o"].concat().into()
}

/// Returns the key range that contains the rows of all etcd keyspaces.
pub fn keyspaces_range() -> KeyRange {
    KeyRange::of_prefix(&[RESERVED_RANGE_START, b"s"].concat())
}

/// Returns whether `key` is the head row of an etcd keyspace, which holds the keyspace's current revision. A shard
/// should not be split at such a key: every commit writes both the head row and a new row directly before it, so a
/// boundary between them would double the round trips of every commit.
pub fn is_etcd_head_row_key(key: &[u8]) -> bool {
    let Some(rest) = key.strip_prefix(RESERVED_RANGE_START).and_then(|rest| rest.strip_prefix(b"s")) else {
        return false;
    };
    rest.strip_suffix(b"\0m").is_some_and(|name| !name.contains(&0))
}
