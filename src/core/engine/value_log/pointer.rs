//! The pointer that the B-tree stores in place of a long value.

use serde::{Deserialize, Serialize};

/// The number of leading bytes of a value that are copied into its pointer.
pub(crate) const INLINE_VALUE_PREFIX_BYTES: usize = 10;

/// The location of a value in the value log, with its hash and its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ValuePointer {
    pub offset: u64,
    pub value_bytes: u32,
    pub hash: [u8; 8],
    pub value_prefix: [u8; INLINE_VALUE_PREFIX_BYTES],
}
