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

use matrixkv_base::{probe::probe, types::Instant};
use matrixkv_env::Platform;

use super::{
    batch::BatchedRequest,
    http::{Answer, DEFAULT_TIMEOUT, RequestError},
    leaders::LeaderCache,
    node::{NodeClient, NodePriority, UNRESPONSIVE_AFTER},
    request::Request,
    route_hint::WANT_ROUTE_HINT,
};

/// The nodes that a client sends requests to, in the order in which the application listed them.
#[derive(Clone)]
pub(super) struct NodePool {
    pub env: Platform,
    /// Timeout for connecting to one node and receiving its response.
    pub timeout: Duration,
    /// Whether the client requests route hints and follows them.
    pub follows_route_hints: bool,
    /// Whether concurrent key requests are combined into batches.
    pub is_batching_enabled: bool,
    /// Counts key requests in order to rotate through the serving nodes. `None` unless round-robin is enabled.
    round_robin_counter: Option<Arc<AtomicUsize>>,
    all: Vec<Arc<NodeClient>>,
    leaders: Arc<Mutex<LeaderCache>>,
}

impl NodePool {
    pub fn new(env: Platform, addresses: impl Iterator<Item = String>) -> Self {
        let all: Vec<_> = addresses.map(|address| Arc::new(NodeClient::new(address))).collect();
        NodePool {
            env,
            timeout: DEFAULT_TIMEOUT,
            follows_route_hints: all.len() > 1,
            is_batching_enabled: true,
            round_robin_counter: None,
            all,
            leaders: Arc::default(),
        }
    }

    /// Distributes key requests round-robin over the serving nodes, instead of following route hints.
    pub fn round_robin(self) -> Self {
        NodePool { follows_route_hints: false, round_robin_counter: Some(Arc::default()), ..self }
    }

    /// Adds `header` to every request.
    pub fn with_header(self, header: (&'static str, &'static str)) -> Self {
        NodePool { all: self.all.iter().map(|node| Arc::new(node.with_header(header))).collect(), ..self }
    }

    /// Sends `request` to one node after another until one responds, trying each at most once. A request other than a
    /// read does not fail over once it may have been sent.
    pub async fn send(&self, request: Request<'_>) -> Result<Answer, RequestError> {
        let mut last_error = RequestError::NotSent("no node address was given".into());
        let mut nodes = self.in_priority_order();
        if let (Some(counter), Some(_)) = (&self.round_robin_counter, request.key) {
            let now = self.env.now();
            let serving = nodes.iter().take_while(|node| node.selection_priority(now) == NodePriority::Serving).count();
            nodes[..serving].rotate_left(counter.fetch_add(1, Relaxed) % serving.max(1));
        }
        let key = request.key.filter(|_| self.follows_route_hints);
        let headers = key.map(|_| [request.headers, &[(WANT_ROUTE_HINT, "1")]].concat());
        let request = Request { headers: headers.as_deref().unwrap_or(request.headers), ..request };
        if let Some(index) = key.and_then(|key| self.leader_index(key, &nodes)) {
            probe!(Client, index > 0, "the Rust client follows a hint");
            nodes[..=index].rotate_right(1);
        }
        let may_batch = self.is_batching_enabled && BatchedRequest::is_batchable(&request);
        for node in nodes {
            let was_sent = matches!(last_error, RequestError::Lost(_));
            probe!(Client, was_sent, "the Rust client repeats a read on another node");
            let response = match may_batch {
                true => node.send_batchable(&self.env, self.timeout, request).await,
                false => node.send(&self.env, self.timeout, request).await,
            };
            match response {
                Err(RequestError::NotSent(_)) if was_sent => {}
                Err(error @ RequestError::NotSent(_)) => last_error = error,
                Err(error) if matches!(request.method, "GET" | "HEAD") => last_error = error,
                Err(error) => return Err(error),
                Ok((response, hint)) => {
                    if let Some((key, hint)) = key.zip(hint) {
                        self.lock_leader_cache().apply_hint(key, hint);
                    }
                    return Ok(response);
                }
            }
        }
        Err(last_error)
    }

    /// Returns the index in `nodes` of the cached leader of `key`, if that node is serving and has responded recently.
    /// Otherwise starts readiness checks to find or refresh the leader.
    fn leader_index(&self, key: &[u8], nodes: &[&Arc<NodeClient>]) -> Option<usize> {
        let leader = self.lock_leader_cache().leader_of(key)?;
        let now = self.env.now();
        let last_response_as_leader =
            |node: &NodeClient| node.reported_node_id().filter(|(name, _)| *name == leader).map(|(_, at)| at);
        // Send a request directly to the cached leader only if that node has responded recently. Otherwise it may be
        // paused and no longer the leader, and a write sent to it would have an unknown outcome, although any other
        // node could have served it.
        let is_fresh =
            |node: &NodeClient| last_response_as_leader(node).is_some_and(|at| now.since(at) < UNRESPONSIVE_AFTER);
        let index =
            nodes.iter().position(|node| is_fresh(node) && node.selection_priority(now) == NodePriority::Serving);
        if index.is_none() {
            // Route hints identify the leader by an opaque name, which changes when a node gets a new data directory.
            // If no node has reported that name yet, any of them may be the leader, so check them all.
            let is_known = nodes.iter().any(|node| last_response_as_leader(node).is_some());
            for node in nodes.iter().skip(1).filter(|node| !is_known || last_response_as_leader(node).is_some()) {
                self.spawn_readiness_check(node, now);
            }
        }
        index
    }

    fn lock_leader_cache(&self) -> MutexGuard<'_, LeaderCache> {
        self.leaders.lock().expect("lock poisoned")
    }

    /// Returns the nodes in the order in which to try them: serving ones first, then unavailable and unresponsive ones.
    /// Starts readiness checks on the nodes that are not serving, so that they can be preferred again once they
    /// recover.
    pub fn in_priority_order(&self) -> Vec<&Arc<NodeClient>> {
        let now = self.env.now();
        let mut ranked: Vec<_> = self.all.iter().map(|node| (node.selection_priority(now), node)).collect();
        ranked.sort_by_key(|(priority, _)| *priority);
        for (_, node) in ranked.iter().skip(1).filter(|(priority, _)| *priority != NodePriority::Serving) {
            self.spawn_readiness_check(node, now);
        }
        ranked.into_iter().map(|(_, node)| node).collect()
    }

    /// Sends a readiness check to `node` in the background, at most once per timeout period. No application request
    /// waits for it.
    fn spawn_readiness_check(&self, node: &Arc<NodeClient>, now: Instant) {
        if !node.begin_readiness_check(now, self.timeout) {
            return;
        }
        let env = self.env.clone();
        let timeout = self.timeout;
        let node = node.clone();
        self.env.spawn("check a node", async move {
            let request = Request { headers: &[(WANT_ROUTE_HINT, "1")], ..Request::get("/ready") };
            let was_serving = node.selection_priority(env.now()) == NodePriority::Serving;
            let is_ready = node.send(&env, timeout, request).await.is_ok_and(|(response, _)| response.status == 200);
            probe!(Client, is_ready && !was_serving, "the Rust client finds a node ready again");
        });
    }
}
