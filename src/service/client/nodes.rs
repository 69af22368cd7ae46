//! The nodes of a client: the connections to them, and the order in which they are asked.
//!
//! The kernel of a paused node still accepts connections and requests, so only silence shows the pause. A node counts
//! as silent while its request is still waiting. That also works for callers who drop their requests after a time-out
//! of their own.
//!
//! Invariant: a request that may change something goes to a further node only if it has not left.

use std::{
    cmp::Reverse,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use hyper::{Response, body::Incoming};

use super::http::{Answer, Connection, PATIENCE, RequestError, host_of};
use crate::{
    env::{Env, within},
    probe::probe,
    types::Instant,
};

/// Unused connections to one node that are kept.
const IDLE_MAX: usize = 64;

/// How long a connection is kept without use: less than a node does. A write on a connection that closes just then
/// would have an unknown outcome.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);

/// When a node has been asked and has answered nothing for this time, new requests prefer the other nodes.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// A request that any node can take.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub headers: &'a [(&'a str, &'a str)],
    pub body: &'a [u8],
}

impl Request<'_> {
    pub fn get(path: &str) -> Request<'_> {
        Request { method: "GET", path, headers: &[], body: &[] }
    }
}

/// The nodes, in the order in which the program has named them.
#[derive(Clone)]
pub(super) struct Nodes<E: Env> {
    pub env: E,
    /// The time for one node to take a connection and to answer.
    pub timeout: Duration,
    all: Vec<Arc<Node>>,
}

/// A node, and how it has behaved.
pub(super) struct Node {
    address: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Unused connections, with when each was used last.
    idle: Vec<(Instant, Connection)>,
    /// The node counts as silent from then on, unless it answers.
    silent_from: Option<Instant>,
    /// The time of its last answer, if that says that it cannot serve now.
    refused: Option<Instant>,
    /// It is not asked whether it is ready before this time.
    next_check: Instant,
}

/// Nodes with a lower rank are asked first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Serving,
    /// These take turns.
    Refusing(Instant),
    /// The shortest silence comes first: that node may only be waiting for an election.
    Silent(Reverse<Instant>),
}

impl<E: Env> Nodes<E> {
    pub fn new(env: E, addresses: impl Iterator<Item = String>) -> Self {
        let all = addresses.map(|address| Arc::new(Node { address, state: Mutex::default() })).collect();
        Nodes { env, timeout: PATIENCE, all }
    }

    /// Asks each node at most once, until one answers or a request other than a read has left.
    pub async fn ask(&self, request: Request<'_>) -> Result<Answer, RequestError> {
        let mut last = RequestError::NotSent("no node is given".into());
        for node in self.in_order() {
            let has_left = matches!(last, RequestError::Lost(_));
            probe!(has_left, "the Rust client repeats a read on another node");
            match node.ask(&self.env, self.timeout, request).await {
                Err(RequestError::NotSent(_)) if has_left => {}
                Err(error @ RequestError::NotSent(_)) => last = error,
                Err(error) if matches!(request.method, "GET" | "HEAD") => last = error,
                result => return result,
            }
        }
        Err(last)
    }

    /// The nodes by rank. Those that are passed over get a check, so that they can regain their places.
    pub fn in_order(&self) -> Vec<&Arc<Node>> {
        let now = self.env.now();
        let mut ranked: Vec<_> = self.all.iter().map(|node| (node.rank(now), node)).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        for (_, node) in ranked.iter().skip(1).filter(|(rank, _)| *rank != Rank::Serving) {
            self.check(node, now);
        }
        ranked.into_iter().map(|(_, node)| node).collect()
    }

    /// Asks in the background whether `node` is ready, at most once in a time-out. No request of the program waits.
    fn check(&self, node: &Arc<Node>, now: Instant) {
        let mut state = node.state();
        if now < state.next_check {
            return;
        }
        state.next_check = now + self.timeout;
        drop(state);
        let (env, timeout, node) = (self.env.clone(), self.timeout, node.clone());
        self.env.spawn("check a node", async move {
            let answer = node.ask(&env, timeout, Request::get("/ready")).await;
            probe!(answer.is_ok_and(|answer| answer.status == 200), "the Rust client finds a node ready again");
        });
    }
}

impl Node {
    fn rank(&self, now: Instant) -> Rank {
        let state = self.state();
        match state.silent_from {
            Some(from) if from <= now => Rank::Silent(Reverse(from)),
            _ => state.refused.map_or(Rank::Serving, Rank::Refusing),
        }
    }

    /// Asks once, and notes how the node has behaved.
    async fn ask<E: Env>(&self, env: &E, timeout: Duration, request: Request<'_>) -> Result<Answer, RequestError> {
        let kept = self.begin(env.now());
        let mut is_connected = false;
        let asking = async {
            let mut connection = match kept {
                Some(connection) => connection,
                None => Connection::open(env, &self.address).await?,
            };
            is_connected = true;
            let answer = connection.exchange(request.method, request.path, request.headers, request.body).await?;
            Ok((connection, Answer::from(answer)))
        };
        let result = within(env, timeout, asking).await;
        let host = self.host();
        let error = match result {
            Some(Ok((connection, answer))) => {
                self.note_answer(env.now(), answer.status, connection);
                return Ok(answer);
            }
            Some(Err(error)) => error,
            None if is_connected => RequestError::Lost(format!("{host}: no answer within {timeout:?}")),
            None => RequestError::NotSent(format!("{host}: no connection within {timeout:?}")),
        };
        self.note_failure(env.now());
        Err(error)
    }

    /// Sends a request whose answer is a stream, on a connection of its own. Gives the head of that answer.
    pub async fn open_stream<E: Env>(&self, env: &E, request: Request<'_>) -> Result<Response<Incoming>, RequestError> {
        let mut connection = Connection::open(env, &self.address).await?;
        connection.send(request.method, request.path, request.headers, request.body).await
    }

    /// Its `host:port`.
    pub fn host(&self) -> &str {
        host_of(&self.address)
    }

    /// Notes that it has refused or ended a stream.
    pub fn note_refusal(&self, now: Instant) {
        self.state().refused = Some(now);
    }

    /// Notes that a request begins. Returns a connection for it, if one is kept.
    fn begin(&self, now: Instant) -> Option<Connection> {
        let mut state = self.state();
        state.silent_from.get_or_insert(now + SILENCE_MAX);
        state.idle.retain(|(used, connection)| now.since(*used) < IDLE_TIME_MAX && !connection.is_closed());
        state.idle.pop().map(|(_, connection)| connection)
    }

    fn note_answer(&self, now: Instant, status: u16, connection: Connection) {
        let mut state = self.state();
        state.silent_from = None;
        state.refused = matches!(status, 503 | 504).then_some(now);
        state.idle.push((now, connection));
        state.idle.truncate(IDLE_MAX);
    }

    /// The other connections are dropped too: if they are just as dead, each would leave a write unknown.
    pub fn note_failure(&self, now: Instant) {
        let mut state = self.state();
        state.silent_from = Some(state.silent_from.map_or(now, |from| from.min(now)));
        state.idle.clear();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }
}
