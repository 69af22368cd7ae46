//! The keys that a watch or a deletion concerns.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;

use crate::{api::keys::DeleteRange, types::KeyRange};

/// A range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The first key.
    pub start: Bytes,
    /// The first key beyond; empty for the end of all keys.
    pub end: Bytes,
}

impl Keys {
    /// All keys.
    pub fn all() -> Keys {
        Keys::range([], [])
    }

    /// This key alone.
    pub fn one(key: impl AsRef<[u8]>) -> Keys {
        Keys::range(&key, [key.as_ref(), &[0]].concat())
    }

    /// The keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Keys {
        let KeyRange { start, end } = KeyRange::of_prefix(prefix.as_ref());
        Keys { start: start.into(), end: end.into() }
    }

    /// The keys from `start` on and before `end`. An empty `end` is the end of all keys.
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Keys {
        Keys { start: Bytes::copy_from_slice(start.as_ref()), end: Bytes::copy_from_slice(end.as_ref()) }
    }

    /// Whether `key` is one of them.
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        let key = key.as_ref();
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    /// The body of the `POST /delete-range` that deletes them.
    #[doc(hidden)]
    pub fn deletion(&self) -> Vec<u8> {
        let [start_base64, end_base64] = [&self.start, &self.end].map(|key| Some(BASE64_STANDARD.encode(key)));
        let deletion = match *self == Keys::all() {
            true => DeleteRange { all: Some(true), ..DeleteRange::default() },
            false => DeleteRange { start_base64, end_base64, ..DeleteRange::default() },
        };
        serde_json::to_vec(&deletion).expect("the types of the API are JSON")
    }
}
