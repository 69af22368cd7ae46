//! The Rust client for applications. It runs in a tokio runtime, and uses the HTTP API:
//!
//! ```no_run
//! # mod matrixkv { pub use {matrixkv_client as client, matrixkv_env as env}; }
//! use matrixkv::client::{Client, Failure, When};
//!
//! async fn count_visit() -> Result<(), Failure> {
//!     let client = Client::new(["10.0.0.1:8080", "10.0.0.2:8080"]);
//!     loop {
//!         let (count, when) = match client.get("visits").await? {
//!             Some(found) => {
//!                 let count = String::from_utf8_lossy(&found.value).parse().unwrap_or(0);
//!                 (count, When::Version(found.version))
//!             }
//!             None => (0, When::Absent),
//!         };
//!         // Another program may have written meanwhile. Then nothing is changed, and the loop begins again.
//!         if client.set_if("visits", (count + 1).to_string(), when).await? {
//!             return Ok(());
//!         }
//!     }
//! }
//! ```
//!
//! Invariant: a write is resent only if it was never sent, or if it has an id that makes retries safe. Reads are always
//! safe to resend (workload `commands`).

use std::{marker::PhantomData, sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv_base::wire::{Versioned, When};
use matrixkv_env::{Env, real::RealEnv};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{
    Failure,
    http::{Answer, RequestError, format_error_response},
    keys::Keys,
    nodes::NodePool,
    request::{Request, key_path},
    retries::RetryPolicy,
};
use crate::api::keys::{Row, Scanned};

/// A client for a MatrixKV cluster. It pools its connections, and any number of tasks may use it concurrently. Clones
/// share the connections and sessions.
#[derive(Clone)]
pub struct Client<E: Env = RealEnv> {
    pub(super) nodes: NodePool,
    pub(super) retries: Option<Arc<RetryPolicy>>,
    /// Records only the type of the environment. The client reaches the network through the type-erased `Platform` in
    /// `nodes`.
    pub(super) env: PhantomData<E>,
}

/// One page of scan results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The keys and their values, in ascending key order, or descending for [`Client::scan_reverse`].
    pub rows: Vec<(Bytes, Bytes)>,
    /// The start key of the next page, or its end key in a reverse scan. `None` if this is the last page.
    pub next: Option<Bytes>,
}

impl Client {
    /// Creates a client for the cluster that `nodes` belong to. Each is a node's HTTP address, as `host:port` or
    /// `http://host:port`.
    ///
    /// The client uses the first node that is serving, and fails over when a node has not responded for a second. Under
    /// load, it sends key requests directly to the key's leader, see [`Self::without_hints`].
    pub fn new<N: Into<String>>(nodes: impl IntoIterator<Item = N>) -> Client {
        Client::with_env(RealEnv::new(), nodes)
    }
}

impl<E: Env> Client<E> {
    /// Creates a client like [`Client::new`] in the given environment, such as one with TLS or the simulator's.
    pub fn with_env<N: Into<String>>(env: E, nodes: impl IntoIterator<Item = N>) -> Client<E> {
        let strip_url = |node: String| node.trim_start_matches("http://").trim_end_matches('/').to_owned();
        Client {
            nodes: NodePool::new(env.platform().clone(), nodes.into_iter().map(Into::into).map(strip_url)),
            retries: None,
            env: PhantomData,
        }
    }

    /// Sets how long the client waits for one node. The default is 8 seconds. Keep it above the nodes'
    /// `[limits] request-deadline`, or a write that a node would have rejected fails with [`Failure::Unknown`] instead.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.nodes.timeout = timeout;
        self
    }

    /// Enables retries of reads and writes that fail with [`Failure::NotNow`] or [`Failure::Unknown`]. Each write is
    /// sent in a client session, so that a retry does not apply it twice.
    ///
    /// No attempt starts later than `period` after the first, so the period should span several timeouts. It is capped
    /// at five minutes, because a shard can recognize a repeated write for only ten minutes.
    ///
    /// A write fails with [`Failure::Invalid`] if the cluster is older than release 0.1.7.
    #[must_use]
    pub fn with_retries(mut self, period: Duration) -> Self {
        self.retries = Some(Arc::new(RetryPolicy::new(period, self.nodes.env.rng())));
        self
    }

    /// Disables route hints, so that nodes are tried only in the order of the list, for example to stay within one
    /// zone. By default the client learns from responses which node leads a key, and saves a hop by sending requests
    /// there.
    #[must_use]
    pub fn without_hints(mut self) -> Self {
        self.nodes.follows_route_hints = false;
        self
    }

    /// Disables batching, so that each call is a separate HTTP request, for example to let a proxy see its key. By
    /// default, concurrent gets, sets and deletes for the same node share a `POST /batch`.
    #[must_use]
    pub fn without_batches(mut self) -> Self {
        self.nodes.is_batching_enabled = false;
        self
    }

    /// Returns the value and version of `key`, or `None` if the key does not exist.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, Failure> {
        let path = key_path(key.as_ref());
        let response = self.read(Request { key: Some(key.as_ref()), ..Request::get(&path) }).await?;
        match (response.status, response.version()) {
            (200, Some(version)) => Ok(Some(Versioned { version, value: response.body })),
            (404, _) => Ok(None),
            _ => Err(failure_from_response(&response)),
        }
    }

    /// Sets `key` to `value`, and clears any TTL that the key had.
    pub async fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Failure> {
        self.write("PUT", key.as_ref(), "", When::Always, value.as_ref()).await.map(drop)
    }

    /// Sets `key` to `value`, and makes it expire after `ttl`.
    pub async fn set_for(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<(), Failure> {
        let query = format!("?ttl={}ms", ttl.as_millis());
        self.write("PUT", key.as_ref(), &query, When::Always, value.as_ref()).await.map(drop)
    }

    /// Sets `key` to `value` if the condition `when` holds. Returns whether it held.
    pub async fn set_if(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, when: When) -> Result<bool, Failure> {
        self.write("PUT", key.as_ref(), "", when, value.as_ref()).await
    }

    /// Deletes `key`.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), Failure> {
        self.write("DELETE", key.as_ref(), "", When::Always, &[]).await.map(drop)
    }

    /// Deletes `key` if the condition `when` holds. Returns whether it held.
    pub async fn delete_if(&self, key: impl AsRef<[u8]>, when: When) -> Result<bool, Failure> {
        self.write("DELETE", key.as_ref(), "", when, &[]).await
    }

    /// Deletes all keys in a range, with one command per shard.
    ///
    /// The deletion is not atomic: after [`Failure::Unknown`], only some of the keys may be gone. That failure is not
    /// retried even [with retries enabled](Self::with_retries), because a retry would also delete keys written since
    /// the first attempt. The caller can repeat the call if that is acceptable.
    pub async fn delete_range(&self, keys: Keys) -> Result<(), Failure> {
        let body = keys.delete_range_body();
        let request = Request { method: "POST", path: "/delete-range", headers: &[], body: &body, key: None };
        let try_once = || async {
            match interpret_write_response(self.nodes.send(request).await) {
                Err(refusal @ Failure::NotNow(_)) => Err(refusal),
                last => Ok(last.map(drop)),
            }
        };
        self.call_with_retries(try_once).await?
    }

    /// Deletes all keys that start with `prefix`, with the same guarantees as [`Self::delete_range`]. An empty prefix
    /// is rejected.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<(), Failure> {
        if prefix.as_ref().is_empty() {
            return Err(Failure::Invalid("an empty prefix would delete all keys; that takes Keys::all()".into()));
        }
        self.delete_range(Keys::prefix(prefix)).await
    }

    /// Returns up to `rows_max` rows, starting at the key `start`. Each page is read at a single point in time, but the
    /// next page may be read at a later one.
    pub async fn scan(&self, start: impl AsRef<[u8]>, rows_max: usize) -> Result<Page, Failure> {
        self.scan_page(start.as_ref(), b"", rows_max).await
    }

    /// Returns up to `rows_max` rows of a range or prefix, in descending key order. To get the next page, use
    /// [`Page::next`] as the end of `keys`. Each page is read at a single point in time.
    ///
    /// ```no_run
    /// # mod matrixkv { pub use {matrixkv_client as client, matrixkv_env as env}; }
    /// use matrixkv::client::{Client, Failure, Keys, Page};
    ///
    /// async fn newest_orders(client: &Client) -> Result<Page, Failure> {
    ///     client.scan_reverse(Keys::prefix("order/"), 10).await
    /// }
    /// ```
    pub async fn scan_reverse(&self, keys: Keys, rows_max: usize) -> Result<Page, Failure> {
        let [start, end] = [&keys.start, &keys.end].map(|key| BASE64_STANDARD.encode(key));
        let [start, end] = [&start, &end].map(|key| utf8_percent_encode(key, NON_ALPHANUMERIC));
        self.read_page(&format!("/scan?reverse=true&start-base64={start}&end-base64={end}&limit={rows_max}")).await
    }

    /// Returns up to `rows_max` rows from `start` (inclusive) to `end` (exclusive). An empty `end` means unbounded.
    pub(super) async fn scan_page(&self, start: &[u8], end: &[u8], rows_max: usize) -> Result<Page, Failure> {
        let [start, end] = [start, end].map(|key| BASE64_STANDARD.encode(key));
        let [start, end] = [&start, &end].map(|key| utf8_percent_encode(key, NON_ALPHANUMERIC));
        self.read_page(&format!("/scan?start-base64={start}&end-base64={end}&limit={rows_max}")).await
    }

    async fn read_page(&self, path: &str) -> Result<Page, Failure> {
        let response = self.read(Request::get(path)).await?;
        if response.status != 200 {
            return Err(failure_from_response(&response));
        }
        parse_page(&response.body).ok_or_else(|| Failure::NotNow("a scan got a reply of an unexpected type".into()))
    }

    /// Sends a raw HTTP request to the first reachable node, for routes that have no method on this client. A `GET` or
    /// `HEAD` that gets no response fails over to the next node. [`Self::with_retries`] does not apply.
    pub async fn request(
        &self,
        method: &str,
        path: &str,
        header: Option<(&str, &str)>,
        body: &[u8],
    ) -> Result<Answer, RequestError> {
        self.nodes.send(Request { method, path, headers: header.as_slice(), body, key: None }).await
    }

    async fn read(&self, request: Request<'_>) -> Result<Answer, Failure> {
        self.call_with_retries(|| self.read_without_backoff(request)).await
    }

    /// Sends a read without the client's usual retries. The one exception is a connection that breaks before the
    /// timeout: the read is then repeated once, since there may be no other node to fail over to.
    async fn read_without_backoff(&self, request: Request<'_>) -> Result<Answer, Failure> {
        let deadline = self.nodes.env.now() + self.nodes.timeout;
        let response = match self.nodes.send(request).await {
            Err(RequestError::Lost(_)) if self.nodes.env.now() < deadline => self.nodes.send(request).await,
            response => response,
        };
        match response {
            Ok(response @ Answer { status: 200 | 404, .. }) => Ok(response),
            Ok(response) => Err(failure_from_response(&response)),
            Err(error) => Err(Failure::NotNow(error.to_string())),
        }
    }

    async fn write(&self, method: &str, key: &[u8], query: &str, when: When, value: &[u8]) -> Result<bool, Failure> {
        let path = &(key_path(key) + query);
        let tag = if let When::Version(version) = when { format!("\"{version}\"") } else { "*".into() };
        let condition = match when {
            When::Always => None,
            When::Absent => Some(("if-none-match", "*")),
            When::Present | When::Version(_) => Some(("if-match", &*tag)),
        };
        let request = Request { method, path, headers: condition.as_slice(), body: value, key: Some(key) };
        self.send_write(request, interpret_write_response).await
    }

    /// Sends a write, with retries if they are enabled. `classify` converts the response of each attempt into a result.
    pub(super) async fn send_write<T>(
        &self,
        request: Request<'_>,
        classify: fn(Result<Answer, RequestError>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        match &self.retries {
            Some(retries) => Box::pin(retries.write(&self.nodes, request, classify)).await,
            None => classify(self.nodes.send(request).await),
        }
    }

    /// Calls `try_once`, and retries it if retries are enabled. Uses no session, so the call must be safe to repeat.
    pub(super) async fn call_with_retries<T, F>(&self, try_once: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        match &self.retries {
            Some(retries) => retries.run(&self.nodes.env, try_once).await,
            None => try_once().await,
        }
    }
}

/// Interprets the HTTP response to a write request. Returns true if the write took effect, and false if its condition
/// did not hold.
fn interpret_write_response(response: Result<Answer, RequestError>) -> Result<bool, Failure> {
    match response {
        Ok(Answer { status: 200, .. }) => Ok(true),
        Ok(Answer { status: 412, .. }) => Ok(false),
        Ok(response) => Err(failure_from_response(&response)),
        Err(error @ RequestError::NotSent(_)) => Err(Failure::NotNow(error.to_string())),
        Err(error @ RequestError::Lost(_)) => Err(Failure::Unknown(error.to_string())),
    }
}

/// Converts an error response into a [`Failure`], based on its status code.
pub fn failure_from_response(response: &Answer) -> Failure {
    let message = format_error_response(response.status, &response.body);
    match response.status {
        401 => Failure::Unauthenticated(message),
        403 => Failure::Denied(message),
        400..=499 if response.status != 408 => Failure::Invalid(message),
        408 | 503 => Failure::NotNow(message),
        _ => Failure::Unknown(message),
    }
}

/// Parses the body of a `GET /scan` response. Returns `None` if it is malformed.
#[doc(hidden)]
pub fn parse_page(body: &[u8]) -> Option<Page> {
    let Scanned { rows, next, next_base64, .. } = serde_json::from_slice(body).ok()?;
    let row = |row: Row| Some((decode_field(row.key, row.key_base64)?, decode_field(row.value, row.value_base64)?));
    let has_more = next.is_some() || next_base64.is_some();
    let next = if has_more { Some(decode_field(next.unwrap_or_default(), next_base64)?) } else { None };
    Some(Page { rows: rows.into_iter().map(row).collect::<Option<_>>()?, next })
}

/// Returns the bytes of a JSON field, preferring its base64 form over its text. Returns `None` for invalid base64.
pub(super) fn decode_field(text: String, base64: Option<String>) -> Option<Bytes> {
    match base64 {
        Some(base64) => BASE64_STANDARD.decode(base64).ok().map(Bytes::from),
        None => Some(text.into()),
    }
}
