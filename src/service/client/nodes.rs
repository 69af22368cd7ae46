//! The client's list of nodes, and the order in which it tries them.
//!
//! A key request goes first to the node that [leads the key](super::leaders), if that node has responded recently.
//!
//! Invariant: a request that may modify data fails over to another node only if it was never sent (test
//! `without_retries_a_write_is_sent_once_and_the_next_one_goes_elsewhere`).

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

/// The nodes that a client sends requests to, in the order in which the application listed them.
#[derive(Clone)]
pub(super) struct Nodes<E: Env> {
    pub env: E,
    /// Timeout for connecting to one node and receiving its response.
    pub timeout: Duration,
    /// Whether the client requests route hints and follows them.
    pub follows_hints: bool,
    /// Whether concurrent key requests are combined into batches.
    pub gathers: bool,
    /// Counts key requests in order to rotate through the serving nodes. `None` unless round-robin is enabled.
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

    /// Distributes key requests round-robin over the serving nodes, instead of following route hints.
    pub fn round_robin(self) -> Self {
        Nodes { follows_hints: false, turn: Some(Arc::default()), ..self }
    }

    /// Sends `request` to one node after another until one responds, trying each at most once. A request other than a
    /// read does not fail over once it may have been sent.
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

    /// Returns the index in `nodes` of the cached leader of `key`, if that node is serving and has responded recently.
    /// Otherwise starts readiness checks to find or refresh the leader.
    fn place_of_leader(&self, key: &[u8], nodes: &[&Arc<Node>]) -> Option<usize> {
        let (leader, now) = (self.leaders().of(key)?, self.env.now());
        let answered_as_leader = |node: &Node| node.named().filter(|(name, _)| *name == leader).map(|(_, at)| at);
        // A node that has not responded recently may be paused and no longer the leader. A write sent to it would have
        // an unknown outcome, although any other node could serve it.
        let is_fresh = |node: &Node| answered_as_leader(node).is_some_and(|at| now.since(at) < SILENCE_MAX);
        let place = nodes.iter().position(|node| is_fresh(node) && node.rank(now) == Rank::Serving);
        if place.is_none() {
            // If no node is known by the leader's name, check them all: a node gets a new name with a new data
            // directory, so any of them may be the leader.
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

    /// Returns the nodes, best rank first. Starts a readiness check on each demoted node, so that it can regain its
    /// rank.
    pub fn in_order(&self) -> Vec<&Arc<Node>> {
        let now = self.env.now();
        let mut ranked: Vec<_> = self.all.iter().map(|node| (node.rank(now), node)).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        for (_, node) in ranked.iter().skip(1).filter(|(rank, _)| *rank != Rank::Serving) {
            self.check(node, now);
        }
        ranked.into_iter().map(|(_, node)| node).collect()
    }

    /// Sends a readiness check to `node` in the background, at most once per timeout period. No application request
    /// waits for it.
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
