//! Requests over HTTP, as values.

use std::time::Duration;

use bytes::Bytes;
use matrixkv::wire::When;

/// A request.
pub(super) struct Request {
    pub method: &'static str,
    pub path: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Bytes,
}

/// A write of a key, by any route.
#[derive(Clone)]
pub(super) struct Write {
    /// `None` for a delete.
    pub value: Option<Bytes>,
    pub when: When,
    pub ttl: Option<Duration>,
    /// The `Idempotency-Key`.
    pub id: Option<u64>,
}

impl Request {
    pub fn new(method: &'static str, path: String, body: impl Into<Bytes>) -> Request {
        Request { method, path, headers: Vec::new(), body: body.into() }
    }
}
