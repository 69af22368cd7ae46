//! Client-side watches, which resume on another node when their current node fails.
//!
//! Invariant: a watch's position is right after the last event that the application has consumed. Events that were
//! received but not consumed are dropped with their connection, and are delivered again (simulator check `Watch`).

use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use matrixkv_base::{
    text::printable,
    types::{Instant, Rng},
};
use matrixkv_env::{Backoff, Env, Platform, within};

use super::{
    Failure,
    http::{Answer, RequestError, format_error_response, read_full_response},
    keys::Keys,
    kv::{Client, failure_from_response},
    node::NodeClient,
    nodes::NodePool,
    request::Request,
    response_error::ResponseError,
    retries::{BACKOFF_MAX, BACKOFF_MIN},
};
use crate::api::watch::{self as api, Code, EventWithResumeToken, Parser, Position};

/// The longest interval between two events from a healthy node. A stream counts as broken after this interval plus half
/// of the client's timeout.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Where a watch starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Delivers every change whose write is sent after [`Client::watch`] has returned.
    Now,
    /// Delivers the existing keys first, and then [`Event::Listed`]. Each later change to a key is delivered after that
    /// key's listed row.
    List,
}

/// An event of a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A key was set, its TTL changed, or it was found by the initial listing.
    Put {
        /// The key that was set or listed.
        key: Bytes,
        /// The key's value.
        value: Bytes,
        /// The version of the value.
        version: u64,
        /// The key's remaining TTL at the time of the event, if it has one.
        lifetime: Option<Duration>,
        /// True if the watch reports this key while listing the keys that already exist, and false if the key has just
        /// changed.
        is_listed: bool,
    },
    /// A client deleted this key.
    Delete(Bytes),
    /// This key's TTL expired.
    Expire(Bytes),
    /// All keys in this range were deleted.
    DeleteRange(Keys),
    /// The listing of existing keys is complete.
    Listed,
    /// Changes in this range were missed, so the application must discard what it has cached for it. A watch with
    /// [`Start::List`] lists the range again. Any other watch continues from the current state.
    ReadAgain(Keys),
    /// A keep-alive from the node. The [resume token](Watch::token) may have advanced, so an application that saves its
    /// token should do so on this event too.
    Position,
    /// No node can serve the watch, or a shard is unreachable, for the given reason. The watch resumes without a gap as
    /// soon as it can.
    Interrupted(String),
}

impl Event {
    /// Returns the event's name in the HTTP API, and its keys and values with their field names.
    #[doc(hidden)]
    pub fn name_and_fields(&self) -> (&'static str, Vec<(&'static str, &[u8])>) {
        match self {
            Event::Put { key, value, .. } => ("put", vec![("key", key), ("value", value)]),
            Event::Delete(key) => ("delete", vec![("key", key)]),
            Event::Expire(key) => ("expire", vec![("key", key)]),
            Event::DeleteRange(Keys { start, end }) => ("delete-range", vec![("start", start), ("end", end)]),
            Event::ReadAgain(Keys { start, end }) => ("read-again", vec![("start", start), ("end", end)]),
            Event::Listed => ("listed", Vec::new()),
            Event::Position | Event::Interrupted(_) => ("position", Vec::new()),
        }
    }
}

/// A stream of the changes to a range of keys. Each change is delivered once, and changes to the same key are in order.
/// The [`Stream`] ends only after a [`Failure`], which means that the cluster has rejected the watch permanently.
/// Dropping the watch closes its connection.
///
/// ```no_run
/// # mod matrixkv { pub use {matrixkv_client as client, matrixkv_env as env}; }
/// use matrixkv::client::{Client, Event, Failure, Keys, Start};
///
/// async fn mirror(client: &Client) -> Result<(), Failure> {
///     let mut watch = client.watch(Keys::prefix("jobs/"), Start::List).await?;
///     let mut jobs = std::collections::BTreeMap::new();
///     loop {
///         match watch.event().await? {
///             Event::Put { key, value, .. } => drop(jobs.insert(key, value)),
///             Event::Delete(key) | Event::Expire(key) => drop(jobs.remove(&key)),
///             Event::DeleteRange(keys) | Event::ReadAgain(keys) => jobs.retain(|key, _| !keys.contains(key)),
///             _ => {}
///         }
///     }
/// }
/// ```
pub struct Watch {
    events: BoxStream<'static, Result<Event, Failure>>,
    position: Arc<Mutex<Position>>,
}

impl<E: Env> Client<E> {
    /// Starts watching `keys`. The call can fail in the same ways as a read. Once started, the watch reconnects
    /// automatically, with no time limit.
    pub async fn watch(&self, keys: Keys, start: Start) -> Result<Watch, Failure> {
        let [start_base64, end_base64] = [keys.start, keys.end].map(|key| Some(BASE64_STANDARD.encode(key)));
        let list = Some(start == Start::List);
        self.begin_watch(api::Watch { start_base64, end_base64, list, ..api::Watch::default() }).await
    }

    /// Resumes a watch from a token returned by [`Watch::token`]. The token also encodes the watched keys.
    pub async fn resume_watch(&self, token: &str) -> Result<Watch, Failure> {
        self.begin_watch(api::Watch { token: Some(token.to_owned()), ..api::Watch::default() }).await
    }

    async fn begin_watch(&self, request: api::Watch) -> Result<Watch, Failure> {
        let (source, position) = self.call_with_retries(|| NodeEventStream::open(&self.nodes, &request)).await?;
        let position = Arc::new(Mutex::new(position));
        let reader = WatchReader {
            rng: self.nodes.env.rng(),
            nodes: self.nodes.clone(),
            resume_position: position.clone(),
            source: Some(source),
            backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
        };
        let events = stream::unfold(Some(reader), |reader| async move {
            let mut reader = reader?;
            let event = reader.next_event().await;
            let is_ok = event.is_ok();
            Some((event, is_ok.then_some(reader)))
        });
        Ok(Watch { events: events.fuse().boxed(), position })
    }
}

impl Watch {
    /// Returns the next event. Cancel safe: if the future is dropped, as in a `select!`, no event is lost.
    pub async fn event(&mut self) -> Result<Event, Failure> {
        self.next().await.unwrap_or_else(|| Err(Failure::Invalid("the watch has already failed".into())))
    }

    /// Returns a token for the position after the last event, for use with [`Client::resume_watch`]. Its length grows
    /// with the number of shards.
    pub fn token(&self) -> String {
        lock(&self.position).token().expect("the first event has a token")
    }

    /// Returns the watch's resume token like [`Self::token`], or `None` if it spans so many key ranges, or such long
    /// keys, that encoding it after every event would be too costly.
    #[doc(hidden)]
    pub fn short_token(&self) -> Option<String> {
        lock(&self.position).decoded_token().filter(|token| token.fits_in_event_id()).map(api::Token::encode)
    }
}

impl Stream for Watch {
    type Item = Result<Event, Failure>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events.poll_next_unpin(context)
    }
}

fn lock(position: &Mutex<Position>) -> MutexGuard<'_, Position> {
    position.lock().expect("lock poisoned")
}

/// Reads a watch's events from one node at a time, and fails over when the stream breaks.
struct WatchReader {
    nodes: NodePool,
    resume_position: Arc<Mutex<Position>>,
    source: Option<NodeEventStream>,
    /// The backoff between attempts to reconnect.
    backoff: Backoff,
    rng: Rng,
}

impl WatchReader {
    async fn next_event(&mut self) -> Result<Event, Failure> {
        // If the previous call left no open stream, it has already reported the interruption to the application.
        let mut is_reported = self.source.is_none();
        loop {
            if let Some(event) = self.read().await? {
                return Ok(event);
            }
            match self.resume().await {
                Ok(()) => is_reported = false,
                Err(Failure::NotNow(_)) if is_reported => {}
                Err(Failure::NotNow(message)) => return Ok(Event::Interrupted(message)),
                Err(refusal) => return Err(refusal),
            }
        }
    }

    /// Reads the next event from the current node. Returns `None` if the watch must reconnect.
    async fn read(&mut self) -> Result<Option<Event>, Failure> {
        let Some(mut source) = self.source.take() else { return Ok(None) };
        let env = &self.nodes.env;
        let message = source.next_message(env, KEEP_ALIVE_INTERVAL + self.nodes.timeout / 2).await;
        // Reset the backoff only once a stream has lasted a while, so that streams which break immediately are not
        // reopened in a tight loop.
        if env.now().since(source.opened_at) > BACKOFF_MAX {
            self.backoff.reset();
        }
        let Some(message) = message.ok().filter(|message| lock(&self.resume_position).apply(message).is_ok()) else {
            source.node.record_failure(env.now());
            return Ok(None);
        };
        match Event::from_api(message.event) {
            Ok(event) => {
                self.source = Some(source);
                Ok(Some(event))
            }
            Err((Code::Forbidden, message)) => Err(Failure::Denied(message)),
            Err((Code::Slow, _)) => Ok(None),
            Err((code, message)) => {
                source.node.record_unavailable(env.now());
                Ok((code == Code::Unavailable).then_some(Event::Interrupted(message)))
            }
        }
    }

    async fn resume(&mut self) -> Result<(), Failure> {
        self.nodes.env.sleep(self.rng.jitter(self.backoff.next_delay())).await;
        let request = api::Watch { token: lock(&self.resume_position).token(), ..api::Watch::default() };
        let (source, position) = NodeEventStream::open(&self.nodes, &request).await?;
        *lock(&self.resume_position) = position;
        self.source = Some(source);
        Ok(())
    }
}

/// An open stream of watch events from one node.
struct NodeEventStream {
    node: Arc<NodeClient>,
    body: Incoming,
    parser: Parser,
    opened_at: Instant,
}

impl NodeEventStream {
    /// Opens a watch stream, trying each node at most once. Stops at the first node that sends a starting position or
    /// rejects the watch permanently.
    async fn open(nodes: &NodePool, request: &api::Watch) -> Result<(NodeEventStream, Position), Failure> {
        let NodePool { env, timeout, .. } = nodes;
        let body = serde_json::to_vec(request).expect("API types serialize to JSON");
        let mut last_error = Failure::NotNow("no node address was given".into());
        let mut has_response = false;
        for node in nodes.in_priority_order() {
            let opened = within(env, *timeout, NodeEventStream::open_at(env, node, &body, *timeout)).await;
            let timeout_error = || RequestError::Lost(format!("{}: no answer within {timeout:?}", node.host()));
            match opened.unwrap_or_else(|| Err(timeout_error())) {
                Ok(Ok(opened)) => return Ok(opened),
                Ok(Err(refusal @ Failure::NotNow(_))) => {
                    node.record_unavailable(env.now());
                    (last_error, has_response) = (refusal, true);
                }
                Ok(Err(refusal)) => return Err(refusal),
                Err(error) => {
                    node.record_failure(env.now());
                    if !has_response {
                        last_error = Failure::NotNow(error.to_string());
                    }
                }
            }
        }
        Err(last_error)
    }

    /// Opens a watch stream on `node`. The outer error is a transport failure, and the inner one is a rejection by the
    /// node.
    async fn open_at(
        env: &Platform,
        node: &Arc<NodeClient>,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Result<(NodeEventStream, Position), Failure>, RequestError> {
        let response =
            node.open_stream(env, Request { method: "POST", path: "/watch", headers: &[], body, key: None }).await?;
        if response.status() != 200 {
            return Ok(Err(watch_failure(&read_full_response(response).await?.into())));
        }
        let mut source = NodeEventStream {
            node: node.clone(),
            body: response.into_body(),
            parser: Parser::default(),
            opened_at: env.now(),
        };
        let first = source.next_message(env, timeout).await.map_err(|error| RequestError::Lost(error.to_string()))?;
        let position = first.id.as_deref().and_then(|token| Position::from_token(token).ok());
        Ok(match (Event::from_api(first.event), position) {
            (Ok(Event::Position), Some(position)) => Ok((source, position)),
            (Err((Code::Forbidden, message)), _) => Err(Failure::Denied(message)),
            (Err((_, message)), _) => Err(Failure::NotNow(message)),
            _ => Err(Failure::NotNow("the watch stream did not start with a position event".into())),
        })
    }

    /// Returns the next message. Fails if the stream breaks, or if no data arrives for `timeout`.
    async fn next_message(&mut self, env: &Platform, timeout: Duration) -> Result<EventWithResumeToken, ResponseError> {
        loop {
            if let Some(message) = self.parser.next_message()? {
                return Ok(message);
            }
            let frame = within(env, timeout, self.body.frame()).await;
            let frame = frame.ok_or_else(|| ResponseError::new("timed out waiting for the node"))?;
            let frame = frame.ok_or_else(|| ResponseError::new("the stream has ended"))?.map_err(ResponseError::new)?;
            self.parser.push(&frame.into_data().unwrap_or_default());
        }
    }
}

/// Converts the error response to a watch request. 429 and 5xx are retryable: a watch changes nothing, so its outcome
/// is never unknown, and another node may have capacity.
fn watch_failure(response: &Answer) -> Failure {
    match response.status {
        429 | 500.. => Failure::NotNow(format_error_response(response.status, &response.body)),
        _ => failure_from_response(response),
    }
}

impl Event {
    /// Converts an event of the HTTP API. An `error` event, with which the node ends the stream, becomes `Err` with its
    /// code and message.
    fn from_api(event: api::Event) -> Result<Event, (Code, String)> {
        Ok(match event {
            api::Event::Put { key, value, version, ttl_ms, listed } => {
                Event::Put { key, value, version, lifetime: ttl_ms.map(Duration::from_millis), is_listed: listed }
            }
            api::Event::Delete { key } => Event::Delete(key),
            api::Event::Expire { key } => Event::Expire(key),
            api::Event::DeleteRange { start, end } => Event::DeleteRange(Keys { start, end }),
            api::Event::ReadAgain { start, end } => Event::ReadAgain(Keys { start, end }),
            api::Event::Listed => Event::Listed,
            api::Event::Position => Event::Position,
            api::Event::Error { code, error } => return Err((code, printable(&error))),
        })
    }
}
