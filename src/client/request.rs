//! The client's HTTP request type, and the mapping from keys to URL paths.

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

/// The prefix of the URL path of every key.
pub const KEY_PATH: &str = "/kv/";

/// Returns the URL path for `key`, which may contain arbitrary bytes.
pub fn key_path(key: &[u8]) -> String {
    format!("{KEY_PATH}{}", percent_encode(key, NON_ALPHANUMERIC))
}

/// An HTTP request that can be sent to any node.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The HTTP method.
    pub method: &'a str,
    /// The URL path, including the query.
    pub path: &'a str,
    /// The request headers, as names and values.
    pub headers: &'a [(&'a str, &'a str)],
    /// The request body.
    pub body: &'a [u8],
    /// The key that the request is for, if any. Used to route the request to the key's leader, and to batch it.
    pub key: Option<&'a [u8]>,
}

impl Request<'_> {
    /// Creates a `GET` request for `path`, with no routing key.
    pub fn get(path: &str) -> Request<'_> {
        Request { method: "GET", path, headers: &[], body: &[], key: None }
    }
}
