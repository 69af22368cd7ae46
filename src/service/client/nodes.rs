//! The nodes of a client, and the order in which they are asked.
//!
//! A request for a key goes first to the node that [leads it](super::leaders), if that node has just answered.
//!
//! Invariant: a request that may change something goes to a further node only if it has not left
//! (test `without_retries_a_write_is_sent_once_and_the_next_one_goes_elsewhere`).

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{
    batch::Part,
    http::{Answer, PATIENCE, RequestError},
    leaders::Leaders,
    node::{Node, Rank, SILENCE_MAX},
    request::Request,
    route_hint::WANT_ROUTE_HINT,
};
use crate::{env::Env, probe::probe, types::Instant};

/// The nodes, in the order in which the program has named them.
#[derive(Clone)]
pub(super) struct Nodes<E: Env> {
    pub env: E,
    /// The time for one node to take a connection and to answer.
    pub timeout: Duration,
    /// Whether it asks for hints, and follows them.
    pub follows_hints: bool,
    /// Whether concurrent requests for keys share batches.
    pub gathers: bool,
    /// The number of requests for keys so far, if the serving nodes take those in turn.
    turn: Option<Arc<AtomicUsize>>,
    all: Vec<Arc<Node>>,
    leaders: Arc<Mutex<Leaders>>,
}

impl<E: Env> Nodes<E> {
    pub fn new(env: E, addresses: impl Iterator<Item = String>) -> Self {
        let all: Vec<_> = addresses.map(|address| Arc::new(Node::new(address))).collect();
        Nodes {
            env,
            timeout: PATIENCE,
            follows_hints: all.len() > 1,
            gathers: true,
            turn: None,
            all,
            leaders: Arc::default(),
        }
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
            probe!(Client, place > 0, "the Rust client follows a hint");
            nodes[..=place].rotate_right(1);
        }
        let may_gather = self.gathers && Part::fits(&request);
        for node in nodes {
            let has_left = matches!(last, RequestError::Lost(_));
            probe!(Client, has_left, "the Rust client repeats a read on another node");
            let answer = match may_gather {
                true => node.ask_for_key(&self.env, self.timeout, request).await,
                false => node.ask(&self.env, self.timeout, request).await,
            };
            match answer {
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
        let answered_as_leader = |node: &Node| node.named().filter(|(name, _)| *name == leader).map(|(_, at)| at);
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
        if !node.begin_check(now, self.timeout) {
            return;
        }
        let (env, timeout, node) = (self.env.clone(), self.timeout, node.clone());
        self.env.spawn("check a node", async move {
            let request = Request { headers: &[(WANT_ROUTE_HINT, "1")], ..Request::get("/ready") };
            let was_serving = node.rank(env.now()) == Rank::Serving;
            let is_ready = node.ask(&env, timeout, request).await.is_ok_and(|(answer, _)| answer.status == 200);
            probe!(Client, is_ready && !was_serving, "the Rust client finds a node ready again");
        });
    }
}
