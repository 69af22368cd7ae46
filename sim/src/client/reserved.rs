//! The range of keys that etcd's API reserves, and hides from the other protocols.

use matrixkv::{etcd_layer::rows::RESERVED_RANGE_START, types::KeyRange};

/// Returns the part of `range` that the other protocols can see.
pub(crate) fn without_reserved(range: KeyRange) -> KeyRange {
    let end = if range.end.is_empty() { RESERVED_RANGE_START } else { RESERVED_RANGE_START.min(&range.end) };
    KeyRange { start: RESERVED_RANGE_START.min(&range.start).into(), end: end.into() }
}
