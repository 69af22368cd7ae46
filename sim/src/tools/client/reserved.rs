//! The range of keys that etcd's API reserves, and hides from the other protocols.

use matrixkv::{etcd_layer::rows::RESERVED, types::KeyRange};

/// The part of `range` that the other protocols see.
pub(crate) fn without_reserved(range: KeyRange) -> KeyRange {
    let end = if range.end.is_empty() { RESERVED } else { RESERVED.min(&range.end) };
    KeyRange { start: RESERVED.min(&range.start).into(), end: end.into() }
}
