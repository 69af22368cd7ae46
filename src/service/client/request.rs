//! A request of a client, and the path of a key.

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

/// The start of the path of a key.
pub const KEY_PATH: &str = "/kv/";

/// The path of `key`, which may have any bytes.
pub fn key_path(key: &[u8]) -> String {
    format!("{KEY_PATH}{}", percent_encode(key, NON_ALPHANUMERIC))
}

/// A request that any node can take.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The HTTP method.
    pub method: &'a str,
    /// The path with its query.
    pub path: &'a str,
    /// Names and values.
    pub headers: &'a [(&'a str, &'a str)],
    /// The body.
    pub body: &'a [u8],
    /// The key whose leader takes it best.
    pub key: Option<&'a [u8]>,
}

impl Request<'_> {
    /// A `GET` without a key.
    pub fn get(path: &str) -> Request<'_> {
        Request { method: "GET", path, headers: &[], body: &[], key: None }
    }
}
