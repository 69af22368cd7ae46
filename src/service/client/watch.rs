//! A watch that goes on at another node when its own one fails.
//!
//! Invariant: the position is that behind the last event which the program has taken. Events that were received and
//! not taken are dropped with their connection, and come again (check W).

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

use super::{
    Failure,
    http::{Answer, RequestError, complete, reason},
    keys::Keys,
    node::Node,
    nodes::Nodes,
    program::{Client, failure},
    request::Request,
    retries::{PAUSE_MAX, PAUSE_MIN},
};
use crate::{
    api::watch::{self as api, Code, Message, Parser, Position},
    env::{Backoff, Env, within},
    text::printable,
    types::{Instant, Rng},
};

/// A node sends an event at least so often. Half of the client's time-out later it counts as lost.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// The beginning of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// It has every change that is sent after [`Client::watch`] has returned.
    Now,
    /// It has the present keys first, then [`Event::Listed`], and each later change of a key behind its row.
    List,
}

/// An event of a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A key has got a value or another TTL, or the list has found it.
    Put {
        /// The key.
        key: Bytes,
        /// Its value.
        value: Bytes,
        /// The version of the value.
        version: u64,
        /// The time that the key had left then, if it has a TTL.
        lifetime: Option<Duration>,
        /// Whether it is a row of a list.
        is_listed: bool,
    },
    /// A client has deleted this key.
    Delete(Bytes),
    /// The TTL of this key is over.
    Expire(Bytes),
    /// All these keys are deleted.
    DeleteRange(Keys),
    /// The list is complete.
    Listed,
    /// Changes of these keys are lost, so the program must drop what it knows of them. A watch with [`Start::List`]
    /// lists them again, and another one goes on from now.
    ReadAgain(Keys),
    /// The node lives, and the token may have advanced. A program that keeps its token should take it now too.
    Position,
    /// No node serves the watch, or a shard cannot be reached, for this reason. The watch goes on without a gap when
    /// it can.
    Interrupted(String),
}

impl Event {
    /// The name of the event in the HTTP API, and its keys and values with the names of their fields.
    #[doc(hidden)]
    pub fn parts(&self) -> (&'static str, Vec<(&'static str, &[u8])>) {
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

/// The changes of some keys, each once and in order for its key. As a [`Stream`] it ends only behind a [`Failure`], by
/// which the cluster refuses it for good. Dropping it closes its connection.
///
/// ```no_run
/// # use matrixkv_service as matrixkv;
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
    /// Watches `keys`. This fails as a read does. From then on the watch resumes by itself, without a time limit.
    pub async fn watch(&self, keys: Keys, start: Start) -> Result<Watch, Failure> {
        let [start_base64, end_base64] = [keys.start, keys.end].map(|key| Some(BASE64_STANDARD.encode(key)));
        let list = Some(start == Start::List);
        self.begin_watch(api::Watch { start_base64, end_base64, list, ..api::Watch::default() }).await
    }

    /// Goes on with a watch behind its [`Watch::token`], which has the keys too.
    pub async fn resume_watch(&self, token: &str) -> Result<Watch, Failure> {
        self.begin_watch(api::Watch { token: Some(token.to_owned()), ..api::Watch::default() }).await
    }

    async fn begin_watch(&self, request: api::Watch) -> Result<Watch, Failure> {
        let (source, position) = self.retrying(|| Source::open(&self.nodes, &request)).await?;
        let position = Arc::new(Mutex::new(position));
        let follower = Follower {
            rng: self.nodes.env.rng(),
            nodes: self.nodes.clone(),
            position: position.clone(),
            source: Some(source),
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
        };
        let events = stream::unfold(Some(follower), |follower| async move {
            let mut follower = follower?;
            let event = follower.next_event().await;
            let goes_on = event.is_ok();
            Some((event, goes_on.then_some(follower)))
        });
        Ok(Watch { events: events.fuse().boxed(), position })
    }
}

impl Watch {
    /// The next event. If the future is dropped, as in a `select!`, no event is lost.
    pub async fn event(&mut self) -> Result<Event, Failure> {
        self.next().await.unwrap_or_else(|| Err(Failure::Invalid("the watch has failed before".into())))
    }

    /// The position behind the last event, for [`Client::resume_watch`]. Its length grows with the number of shards.
    pub fn token(&self) -> String {
        lock(&self.position).token().expect("the first event has a token")
    }

    /// As [`Self::token`], if it is short enough to be taken after each event.
    #[doc(hidden)]
    pub fn short_token(&self) -> Option<String> {
        lock(&self.position).content().filter(|token| token.is_short()).map(api::Token::encode)
    }
}

impl Stream for Watch {
    type Item = Result<Event, Failure>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events.poll_next_unpin(context)
    }
}

fn lock(position: &Mutex<Position>) -> MutexGuard<'_, Position> {
    position.lock().expect("no holder panics")
}

/// Takes the events of one node after the other.
struct Follower<E: Env> {
    nodes: Nodes<E>,
    position: Arc<Mutex<Position>>,
    source: Option<Source>,
    /// The pause before the nodes are asked again.
    backoff: Backoff,
    rng: Rng,
}

impl<E: Env> Follower<E> {
    async fn next_event(&mut self) -> Result<Event, Failure> {
        // The program has heard of the interruption if the last call has left no source.
        let mut is_reported = self.source.is_none();
        loop {
            if let Some(event) = self.read().await? {
                return Ok(event);
            }
            match self.resume().await {
                Ok(()) => is_reported = false,
                Err(Failure::NotNow(_)) if is_reported => {}
                Err(Failure::NotNow(why)) => return Ok(Event::Interrupted(why)),
                Err(refusal) => return Err(refusal),
            }
        }
    }

    /// The next event of the present node; `None` if the watch needs another one.
    async fn read(&mut self) -> Result<Option<Event>, Failure> {
        let Some(mut source) = self.source.take() else { return Ok(None) };
        let env = &self.nodes.env;
        let message = source.message(env, KEEP_ALIVE + self.nodes.timeout / 2).await;
        // Streams that break at once must not be opened again at full speed.
        if env.now().since(source.opened) > PAUSE_MAX {
            self.backoff.reset();
        }
        let Some(message) = message.ok().filter(|message| lock(&self.position).apply(message).is_ok()) else {
            source.node.note_failure(env.now());
            return Ok(None);
        };
        match Event::of(message.event) {
            Ok(event) => {
                self.source = Some(source);
                Ok(Some(event))
            }
            Err((Code::Forbidden, why)) => Err(Failure::Denied(why)),
            Err((Code::Slow, _)) => Ok(None),
            Err((code, why)) => {
                source.node.note_refusal(env.now());
                Ok((code == Code::Unavailable).then_some(Event::Interrupted(why)))
            }
        }
    }

    async fn resume(&mut self) -> Result<(), Failure> {
        self.nodes.env.sleep(self.rng.jitter(self.backoff.next_delay())).await;
        let request = api::Watch { token: lock(&self.position).token(), ..api::Watch::default() };
        let (source, position) = Source::open(&self.nodes, &request).await?;
        *lock(&self.position) = position;
        self.source = Some(source);
        Ok(())
    }
}

/// The stream of one node.
struct Source {
    node: Arc<Node>,
    body: Incoming,
    parser: Parser,
    opened: Instant,
}

impl Source {
    /// Asks each node at most once, until one sends its first position or refuses for good.
    async fn open<E: Env>(nodes: &Nodes<E>, request: &api::Watch) -> Result<(Source, Position), Failure> {
        let Nodes { env, timeout, .. } = nodes;
        let body = serde_json::to_vec(request).expect("the types of the API are JSON");
        let mut last = Failure::NotNow("no node is given".into());
        let mut has_answered = false;
        for node in nodes.in_order() {
            let opened = within(env, *timeout, Source::open_at(env, node, &body, *timeout)).await;
            let silence = || RequestError::Lost(format!("{}: no answer within {timeout:?}", node.host()));
            match opened.unwrap_or_else(|| Err(silence())) {
                Ok(Ok(opened)) => return Ok(opened),
                Ok(Err(refusal @ Failure::NotNow(_))) => {
                    node.note_refusal(env.now());
                    (last, has_answered) = (refusal, true);
                }
                Ok(Err(refusal)) => return Err(refusal),
                Err(error) => {
                    node.note_failure(env.now());
                    if !has_answered {
                        last = Failure::NotNow(error.to_string());
                    }
                }
            }
        }
        Err(last)
    }

    /// The inner error is an answer of the node.
    async fn open_at<E: Env>(
        env: &E,
        node: &Arc<Node>,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Result<(Source, Position), Failure>, RequestError> {
        let answer =
            node.open_stream(env, Request { method: "POST", path: "/watch", headers: &[], body, key: None }).await?;
        if answer.status() != 200 {
            return Ok(Err(refusal(&complete(answer).await?.into())));
        }
        let mut source =
            Source { node: node.clone(), body: answer.into_body(), parser: Parser::default(), opened: env.now() };
        let first = source.message(env, timeout).await.map_err(RequestError::Lost)?;
        let position = first.id.as_deref().and_then(|token| Position::from_token(token).ok());
        Ok(match (Event::of(first.event), position) {
            (Ok(Event::Position), Some(position)) => Ok((source, position)),
            (Err((Code::Forbidden, why)), _) => Err(Failure::Denied(why)),
            (Err((_, why)), _) => Err(Failure::NotNow(why)),
            _ => Err(Failure::NotNow("a watch has begun without its position".into())),
        })
    }

    /// The next message, unless the stream breaks or is silent for `patience`.
    async fn message<E: Env>(&mut self, env: &E, patience: Duration) -> Result<Message, String> {
        loop {
            if let Some(message) = self.parser.next_message()? {
                return Ok(message);
            }
            let frame = within(env, patience, self.body.frame()).await.ok_or("the node is silent")?;
            let frame = frame.ok_or("the stream has ended")?.map_err(|error| error.to_string())?;
            self.parser.push(&frame.into_data().unwrap_or_default());
        }
    }
}

/// A watch changes nothing, so no outcome is unknown. Another node may have a free place.
fn refusal(answer: &Answer) -> Failure {
    match answer.status {
        429 | 500.. => Failure::NotNow(reason(answer.status, &answer.body)),
        _ => failure(answer),
    }
}

impl Event {
    /// The error is the reason with which the node ends its stream.
    fn of(event: api::Event) -> Result<Event, (Code, String)> {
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
