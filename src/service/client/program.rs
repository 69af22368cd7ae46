//! The client for programs in Rust. It runs inside of a tokio runtime, and speaks the HTTP API:
//!
//! ```no_run
//! # use matrixkv_service as matrixkv;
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
//! Invariant: a write is sent again only if it has not left, or if it has an id for retries. Reads are repeated
//! (workload `commands`).

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{
    Failure,
    http::{Answer, RequestError, reason},
    keys::Keys,
    nodes::Nodes,
    request::{Request, key_path},
    retries::Retries,
};
use crate::{
    api::keys::{Row, Scanned},
    env::{Env, real::RealEnv},
    wire::{Versioned, When},
};

/// A client of a cluster. It keeps its connections, and any number of tasks may use it at once. Clones share
/// its connections and sessions.
#[derive(Clone)]
pub struct Client<E: Env = RealEnv> {
    pub(super) nodes: Nodes<E>,
    pub(super) retries: Option<Arc<Retries>>,
}

/// Rows of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Keys with their values, ascending by key; descending from [`Client::scan_reverse`].
    pub rows: Vec<(Bytes, Bytes)>,
    /// The start of the next page, or its end in a reverse scan; `None` after the last key.
    pub next: Option<Bytes>,
}

impl Client {
    /// A client of the cluster to which these nodes belong (`host:port` or `http://host:port` of their HTTP
    /// addresses). It asks the first one that serves, and leaves a node that has not answered for a second. Under load
    /// it sends the requests for a key to the node that leads it, see [`Self::without_hints`].
    pub fn new<N: Into<String>>(nodes: impl IntoIterator<Item = N>) -> Client {
        Client::with_env(RealEnv::new(), nodes)
    }
}

impl<E: Env> Client<E> {
    /// As [`Client::new`], in another world.
    pub fn with_env<N: Into<String>>(env: E, nodes: impl IntoIterator<Item = N>) -> Client<E> {
        let bare = |node: String| node.trim_start_matches("http://").trim_end_matches('/').to_owned();
        Client { nodes: Nodes::new(env, nodes.into_iter().map(Into::into).map(bare)), retries: None }
    }

    /// Waits this long for one node, instead of 8 seconds. It should be above the nodes' `[limits] request-deadline`,
    /// or a write that a node would have refused ends as [`Failure::Unknown`].
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.nodes.timeout = timeout;
        self
    }

    /// Sends each write in a client session, and repeats reads and writes that end as [`Failure::NotNow`] or
    /// [`Failure::Unknown`]. No try begins later than `period` after the first, so it should be several time-outs. A
    /// period above five minutes counts as five minutes, since a shard remembers a write for ten.
    ///
    /// A write fails with [`Failure::Invalid`] if the cluster is older than release 0.1.7.
    #[must_use]
    pub fn with_retries(mut self, period: Duration) -> Self {
        self.retries = Some(Arc::new(Retries::new(period, self.nodes.env.rng())));
        self
    }

    /// Asks the nodes only in the order of their list, for example to stay within one zone. By default the client
    /// learns from answers which of its nodes leads a key, and saves a hop by asking that one.
    #[must_use]
    pub fn without_hints(mut self) -> Self {
        self.nodes.follows_hints = false;
        self
    }

    /// Sends each call as a request of its own, for example so that a proxy sees its key. By default concurrent gets,
    /// sets and deletions for one node share a `POST /batch`.
    #[must_use]
    pub fn without_batches(mut self) -> Self {
        self.nodes.gathers = false;
        self
    }

    /// The value of `key` with its version; `None` if the key is missing.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, Failure> {
        let path = key_path(key.as_ref());
        let answer = self.read(Request { key: Some(key.as_ref()), ..Request::get(&path) }).await?;
        match (answer.status, answer.version()) {
            (200, Some(version)) => Ok(Some(Versioned { version, value: answer.body })),
            (404, _) => Ok(None),
            _ => Err(failure(&answer)),
        }
    }

    /// Writes `value`, and removes the TTL that the key may have had.
    pub async fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Failure> {
        self.write("PUT", key.as_ref(), "", When::Always, value.as_ref()).await.map(drop)
    }

    /// Writes `value` for a limited time.
    pub async fn set_for(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<(), Failure> {
        let query = format!("?ttl={}ms", ttl.as_millis());
        self.write("PUT", key.as_ref(), &query, When::Always, value.as_ref()).await.map(drop)
    }

    /// Writes `value` if the condition holds. Whether it held.
    pub async fn set_if(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, when: When) -> Result<bool, Failure> {
        self.write("PUT", key.as_ref(), "", when, value.as_ref()).await
    }

    /// Removes `key`.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), Failure> {
        self.write("DELETE", key.as_ref(), "", When::Always, &[]).await.map(drop)
    }

    /// Removes `key` if the condition holds. Whether it held.
    pub async fn delete_if(&self, key: impl AsRef<[u8]>, when: When) -> Result<bool, Failure> {
        self.write("DELETE", key.as_ref(), "", when, &[]).await
    }

    /// Removes all `keys`, with one command for each of their shards. That is not atomic: after [`Failure::Unknown`]
    /// some of them may be gone. Such a request is not repeated even [with retries](Self::with_retries), since a copy
    /// would remove a key that was written after its removal. The program may call this again if it wants that.
    pub async fn delete_range(&self, keys: Keys) -> Result<(), Failure> {
        let body = keys.deletion();
        let request = Request { method: "POST", path: "/delete-range", headers: &[], body: &body, key: None };
        let try_once = || async {
            match is_written(self.nodes.ask(request).await) {
                Err(refusal @ Failure::NotNow(_)) => Err(refusal),
                last => Ok(last.map(drop)),
            }
        };
        self.retrying(try_once).await?
    }

    /// As [`Self::delete_range`], for the keys that begin with `prefix`. An empty one is refused.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<(), Failure> {
        if prefix.as_ref().is_empty() {
            return Err(Failure::Invalid("an empty prefix would delete all keys; that takes Keys::all()".into()));
        }
        self.delete_range(Keys::prefix(prefix)).await
    }

    /// Up to `rows_max` rows from the key `start` on. They show one moment, and the next page may show a later one.
    pub async fn scan(&self, start: impl AsRef<[u8]>, rows_max: usize) -> Result<Page, Failure> {
        self.scan_page(start.as_ref(), b"", rows_max).await
    }

    /// Up to `rows_max` rows of a range or a prefix, from its last key backwards. For the next page, `next` replaces the
    /// end of `keys`. A page shows one moment.
    ///
    /// ```no_run
    /// # use matrixkv_service as matrixkv;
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

    /// As [`Self::scan`], before `end` unless that is empty.
    pub(super) async fn scan_page(&self, start: &[u8], end: &[u8], rows_max: usize) -> Result<Page, Failure> {
        let [start, end] = [start, end].map(|key| BASE64_STANDARD.encode(key));
        let [start, end] = [&start, &end].map(|key| utf8_percent_encode(key, NON_ALPHANUMERIC));
        self.read_page(&format!("/scan?start-base64={start}&end-base64={end}&limit={rows_max}")).await
    }

    async fn read_page(&self, path: &str) -> Result<Page, Failure> {
        let answer = self.read(Request::get(path)).await?;
        if answer.status != 200 {
            return Err(failure(&answer));
        }
        page(&answer.body).ok_or_else(|| Failure::NotNow("a scan got a reply of an unexpected type".into()))
    }

    /// Sends a request to the first node that can be reached: for paths that have no function here. A `GET` or `HEAD`
    /// without an answer goes on to the next node. [`Self::with_retries`] has no effect on it.
    pub async fn request(
        &self,
        method: &str,
        path: &str,
        header: Option<(&str, &str)>,
        body: &[u8],
    ) -> Result<Answer, RequestError> {
        self.nodes.ask(Request { method, path, headers: header.as_slice(), body, key: None }).await
    }

    async fn read(&self, request: Request<'_>) -> Result<Answer, Failure> {
        self.retrying(|| self.try_to_read(request)).await
    }

    /// A read whose connection broke is repeated once, since there may be no other node.
    async fn try_to_read(&self, request: Request<'_>) -> Result<Answer, Failure> {
        let timed_out = self.nodes.env.now() + self.nodes.timeout;
        let answer = match self.nodes.ask(request).await {
            Err(RequestError::Lost(_)) if self.nodes.env.now() < timed_out => self.nodes.ask(request).await,
            answer => answer,
        };
        match answer {
            Ok(answer @ Answer { status: 200 | 404, .. }) => Ok(answer),
            Ok(answer) => Err(failure(&answer)),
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
        self.send_write(request, is_written).await
    }

    /// Sends a write, with retries if they are on. `judge` reads the end of each try.
    pub(super) async fn send_write<T>(
        &self,
        request: Request<'_>,
        judge: fn(Result<Answer, RequestError>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        match &self.retries {
            Some(retries) => Box::pin(retries.write(&self.nodes, request, judge)).await,
            None => judge(self.nodes.ask(request).await),
        }
    }

    pub(super) async fn retrying<T, F>(&self, try_once: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        match &self.retries {
            Some(retries) => retries.run(&self.nodes.env, try_once).await,
            None => try_once().await,
        }
    }
}

/// Whether the condition of a write held.
fn is_written(answer: Result<Answer, RequestError>) -> Result<bool, Failure> {
    match answer {
        Ok(Answer { status: 200, .. }) => Ok(true),
        Ok(Answer { status: 412, .. }) => Ok(false),
        Ok(answer) => Err(failure(&answer)),
        Err(error @ RequestError::NotSent(_)) => Err(Failure::NotNow(error.to_string())),
        Err(error @ RequestError::Lost(_)) => Err(Failure::Unknown(error.to_string())),
    }
}

/// An answer that says why a request was not done, or may not have been.
pub(crate) fn failure(answer: &Answer) -> Failure {
    let why = reason(answer.status, &answer.body);
    match answer.status {
        401 => Failure::Unauthenticated(why),
        403 => Failure::Denied(why),
        400..=499 if answer.status != 408 => Failure::Invalid(why),
        408 | 503 => Failure::NotNow(why),
        _ => Failure::Unknown(why),
    }
}

/// The page in an answer to `GET /scan`.
#[doc(hidden)]
pub fn page(body: &[u8]) -> Option<Page> {
    let Scanned { rows, next, next_base64, .. } = serde_json::from_slice(body).ok()?;
    let row = |row: Row| Some((exact(row.key, row.key_base64)?, exact(row.value, row.value_base64)?));
    let has_more = next.is_some() || next_base64.is_some();
    let next = if has_more { Some(exact(next.unwrap_or_default(), next_base64)?) } else { None };
    Some(Page { rows: rows.into_iter().map(row).collect::<Option<_>>()?, next })
}

/// The bytes of a field that may come in base64.
pub(super) fn exact(text: String, base64: Option<String>) -> Option<Bytes> {
    match base64 {
        Some(base64) => BASE64_STANDARD.decode(base64).ok().map(Bytes::from),
        None => Some(text.into()),
    }
}
