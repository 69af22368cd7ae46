//! The nodes of a client: the connections to them, and the order in which they are asked.
//!
//! The kernel of a paused node still accepts connections and requests, so only silence shows the pause. A node counts
//! as silent while its request is still waiting. That also works for callers who drop their requests after a time-out
//! of their own.
//!
//! A request for a key goes first to the node that [leads it](super::leaders), if that node has just answered.
//!
//! Invariant: a request that may change something goes to a further node only if it has not left.

use std::{
    cmp::Reverse,
    collections::VecDeque,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use hyper::{Response, body::Incoming};

use super::{
    http::{Answer, Connection, PATIENCE, RequestError, host_of},
    leaders::Leaders,
    route_hint::{NodeName, ROUTE_HINT, RouteHint, WANT_ROUTE_HINT},
};
use crate::{
    env::{Env, within},
    probe::probe,
    types::Instant,
};

/// Unused connections to one node that are kept. Hints send all tasks of a program to any node, so each node may need
/// as many connections as there are tasks.
const IDLE_MAX: usize = 1024;

/// How long a connection is kept without use: less than a node does. A write on a connection that closes just then
/// would have an unknown outcome.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);

/// When a node has been asked and has answered nothing for this time, new requests prefer the other nodes.
const SILENCE_MAX: Duration = Duration::from_secs(1);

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

/// The nodes, in the order in which the program has named them.
#[derive(Clone)]
pub(super) struct Nodes<E: Env> {
    pub env: E,
    /// The time for one node to take a connection and to answer.
    pub timeout: Duration,
    /// Whether it asks for hints, and follows them.
    pub follows_hints: bool,
    /// The number of requests for keys so far, if the serving nodes take those in turn.
    turn: Option<Arc<AtomicUsize>>,
    all: Vec<Arc<Node>>,
    leaders: Arc<Mutex<Leaders>>,
}

/// A node, and how it has behaved.
pub(super) struct Node {
    address: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Unused connections, with when each was used last. The oldest comes first.
    idle: VecDeque<(Instant, Connection)>,
    /// The node counts as silent from then on, unless it answers.
    silent_from: Option<Instant>,
    /// The time of its last answer, if that says that it cannot serve now.
    refused: Option<Instant>,
    /// It is not asked whether it is ready before this time.
    next_check: Instant,
    /// Its name in the last answer with a hint, and the time of that answer.
    named: Option<(NodeName, Instant)>,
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
        let all: Vec<_> = addresses.map(|address| Arc::new(Node { address, state: Mutex::default() })).collect();
        Nodes { env, timeout: PATIENCE, follows_hints: all.len() > 1, turn: None, all, leaders: Arc::default() }
    }

    /// The same nodes, which take the requests for keys in turn, instead of following hints.
    pub fn round_robin(self) -> Self {
        Nodes { follows_hints: false, turn: Some(Arc::default()), ..self }
    }

    /// Asks each node at most once, until one answers or a request other than a read has left.
    pub async fn ask(&self, request: Request<'_>) -> Result<Answer, RequestError> {
        let mut last = RequestError::NotSent("no node is given".into());
        let mut nodes = self.in_order();
        if let (Some(turn), Some(_)) = (&self.turn, request.key) {
            let now = self.env.now();
            let serving = nodes.iter().take_while(|node| node.rank(now) == Rank::Serving).count();
            nodes[..serving].rotate_left(turn.fetch_add(1, Relaxed) % serving.max(1));
        }
        let key = request.key.filter(|_| self.follows_hints);
        let headers = key.map(|_| [request.headers, &[(WANT_ROUTE_HINT, "1")]].concat());
        let request = Request { headers: headers.as_deref().unwrap_or(request.headers), ..request };
        if let Some(place) = key.and_then(|key| self.place_of_leader(key, &nodes)) {
            probe!(place > 0, "the Rust client follows a hint");
            nodes[..=place].rotate_right(1);
        }
        for node in nodes {
            let has_left = matches!(last, RequestError::Lost(_));
            probe!(has_left, "the Rust client repeats a read on another node");
            match node.ask(&self.env, self.timeout, request).await {
                Err(RequestError::NotSent(_)) if has_left => {}
                Err(error @ RequestError::NotSent(_)) => last = error,
                Err(error) if matches!(request.method, "GET" | "HEAD") => last = error,
                Err(error) => return Err(error),
                Ok((answer, hint)) => {
                    if let Some((key, hint)) = key.zip(hint) {
                        self.leaders().take_hint(key, hint);
                    }
                    return Ok(answer);
                }
            }
        }
        Err(last)
    }

    /// The place among `nodes` of the leader of `key`, if a request may go there.
    fn place_of_leader(&self, key: &[u8], nodes: &[&Arc<Node>]) -> Option<usize> {
        let (leader, now) = (self.leaders().of(key)?, self.env.now());
        let answered_as_leader = |node: &Node| node.state().named.filter(|(name, _)| *name == leader).map(|(_, at)| at);
        // A node that has been unheard for longer may be paused and replaced. A write sent there would end as unknown,
        // although any other node would serve it.
        let is_fresh = |node: &Node| answered_as_leader(node).is_some_and(|at| now.since(at) < SILENCE_MAX);
        let place = nodes.iter().position(|node| is_fresh(node) && node.rank(now) == Rank::Serving);
        if place.is_none() {
            // A node with a new data folder has a new name, so any of them may be the leader.
            let is_known = nodes.iter().any(|node| answered_as_leader(node).is_some());
            for node in nodes.iter().skip(1).filter(|node| !is_known || answered_as_leader(node).is_some()) {
                self.check(node, now);
            }
        }
        place
    }

    fn leaders(&self) -> MutexGuard<'_, Leaders> {
        self.leaders.lock().expect("no holder panics")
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
            let request = Request { headers: &[(WANT_ROUTE_HINT, "1")], ..Request::get("/ready") };
            let was_serving = node.rank(env.now()) == Rank::Serving;
            let is_ready = node.ask(&env, timeout, request).await.is_ok_and(|(answer, _)| answer.status == 200);
            probe!(is_ready && !was_serving, "the Rust client finds a node ready again");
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
    pub async fn ask<E: Env>(
        &self,
        env: &E,
        timeout: Duration,
        request: Request<'_>,
    ) -> Result<(Answer, Option<RouteHint>), RequestError> {
        let kept = self.begin(env.now());
        let mut is_connected = false;
        let asking = async {
            let mut connection = match kept {
                Some(connection) => connection,
                None => Connection::open(env, &self.address).await?,
            };
            is_connected = true;
            let answer = connection.exchange(request.method, request.path, request.headers, request.body).await?;
            let hint = answer.headers().get(ROUTE_HINT).and_then(|hint| RouteHint::parse(hint.to_str().ok()?));
            Ok((connection, Answer::from(answer), hint))
        };
        let result = within(env, timeout, asking).await;
        let host = self.host();
        let error = match result {
            Some(Ok((connection, answer, hint))) => {
                self.note_answer(env.now(), answer.status, hint.as_ref().map(|hint| hint.node), connection);
                return Ok((answer, hint));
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
        while state.idle.pop_front_if(|(used, _)| now.since(*used) >= IDLE_TIME_MAX).is_some() {}
        std::iter::from_fn(|| state.idle.pop_back()).map(|(_, connection)| connection).find(|kept| !kept.is_closed())
    }

    fn note_answer(&self, now: Instant, status: u16, name: Option<NodeName>, connection: Connection) {
        let mut state = self.state();
        state.named = name.map(|name| (name, now)).or(state.named);
        state.silent_from = None;
        state.refused = matches!(status, 503 | 504).then_some(now);
        if state.idle.len() == IDLE_MAX {
            state.idle.pop_front();
        }
        state.idle.push_back((now, connection));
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
