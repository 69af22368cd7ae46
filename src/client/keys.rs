//! The key range type for the client's scans, watches and range deletions.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv_base::types::KeyRange;

use crate::api::keys::DeleteRange;

/// A half-open range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The first key of the range (inclusive).
    pub start: Bytes,
    /// The end of the range (exclusive). Empty means unbounded.
    pub end: Bytes,
}

impl Keys {
    /// Returns the range of all keys.
    pub fn all() -> Keys {
        Keys::range([], [])
    }

    /// Returns the range that contains only `key`.
    pub fn one(key: impl AsRef<[u8]>) -> Keys {
        Keys::range(&key, [key.as_ref(), &[0]].concat())
    }

    /// Returns the range of keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Keys {
        let KeyRange { start, end } = KeyRange::of_prefix(prefix.as_ref());
        Keys { start: start.into(), end: end.into() }
    }

    /// Returns the range from `start` (inclusive) to `end` (exclusive). An empty `end` means unbounded.
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Keys {
        Keys { start: Bytes::copy_from_slice(start.as_ref()), end: Bytes::copy_from_slice(end.as_ref()) }
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        let key = key.as_ref();
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    /// Returns the body of a `POST /delete-range` request that deletes this range.
    #[doc(hidden)]
    pub fn delete_range_body(&self) -> Vec<u8> {
        let [start_base64, end_base64] = [&self.start, &self.end].map(|key| Some(BASE64_STANDARD.encode(key)));
        let deletion = match *self == Keys::all() {
            true => DeleteRange { all: Some(true), ..DeleteRange::default() },
            false => DeleteRange { start_base64, end_base64, ..DeleteRange::default() },
        };
        serde_json::to_vec(&deletion).expect("API types serialize to JSON")
    }
}
