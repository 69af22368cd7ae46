//! The pointer that the tree keeps in place of a long value.

use serde::{Deserialize, Serialize};

/// The first bytes of a value, which its pointer repeats.
pub(crate) const START_BYTES: usize = 10;

/// The pointer of a value in the file.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ValuePointer {
    pub offset: u64,
    pub bytes: u32,
    pub hash: [u8; 8],
    pub start: [u8; START_BYTES],
}
