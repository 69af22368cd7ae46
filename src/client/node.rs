//! The client's state for one node: idle connections, queued [batches](super::batch), and the node's recent health.
//!
//! The kernel of a paused node still accepts connections and requests, so a pause shows only as silence. A node is
//! therefore ranked as unresponsive while a request to it is still pending, without waiting for the timeout. This also
//! works for callers that cancel their requests after a timeout of their own.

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
use matrixkv_base::{buggify::buggify, probe::probe, types::Instant};
use matrixkv_env::{Platform, within};

use super::{
    batch::{BatchQueue, BatchedRequest, BatchedRequestOutcome, OutgoingBatch},
    faults::{injected_lost_response, injected_not_sent_error, send_request_late},
    http::{Answer, Connection, RequestError, host_of, read_full_response},
    request::Request,
    route_hint::{NodeIdHash, ROUTE_HINT, RouteHint, WANT_ROUTE_HINT},
};
use crate::api::batch::{BATCH_ENDPOINT_PATH, MEDIA_TYPE};

/// Maximum number of idle connections kept per node. Route hints may send all of a program's tasks to the same node, so
/// each node may need as many connections as there are tasks.
const IDLE_CONNECTIONS_MAX: usize = 1024;

/// How long the client keeps an idle connection. Shorter than the node's idle timeout, because a write sent just as the
/// node closes the connection would have an unknown outcome.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a node may leave all requests unanswered before new requests prefer other nodes.
pub(super) const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(1);

/// How long the client sends only single requests to a node after a batch was rejected, for example by a proxy.
const BATCHING_PAUSE_AFTER_REJECTION: Duration = Duration::from_secs(10);

/// One node as the client sees it: its address, connections and recent health.
pub(super) struct NodeClient {
    address: String,
    /// A header that every request to this node gets, also a batch.
    extra_header: Option<(&'static str, &'static str)>,
    state: Mutex<NodeClientState>,
    /// Number of batchable requests in flight to this node.
    batchable_in_flight: AtomicUsize,
    queue: BatchQueue,
}

/// Counts one in-flight request in [`NodeClient::batchable_in_flight`] until it is dropped.
struct InFlightGuard<'a>(&'a AtomicUsize);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// A response together with its route hint, if any.
type HintedResponse = (Answer, Option<RouteHint>);

#[derive(Default)]
struct NodeClientState {
    /// Idle connections with the time of their last use, oldest first.
    idle_connections: VecDeque<(Instant, Connection)>,
    /// The time from which the node counts as unresponsive, so that requests prefer other nodes. Any response clears
    /// it.
    unresponsive_from: Option<Instant>,
    /// When the node last responded, if that response reported the node as unavailable. Otherwise `None`.
    unavailable_at: Option<Instant>,
    /// The earliest time for the next readiness check.
    next_readiness_check_at: Instant,
    /// Until this time, the client sends each request to this node on its own, instead of combining requests into
    /// batches.
    batching_disabled_until: Instant,
    /// The opaque name by which the node identified itself in its latest route hint (the response header that tells
    /// which node leads a key's shard), and the time of that response.
    reported_node_id: Option<(NodeIdHash, Instant)>,
}

/// A node's priority for new requests. Nodes are tried in ascending order of this value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NodePriority {
    Serving,
    /// The node has responded that it is unavailable, at the given time. Among such nodes, the one with the oldest
    /// response is tried first, so they are tried in rotation.
    Unavailable(Instant),
    /// The node has been unresponsive since this time. Among unresponsive nodes, the one that stopped responding most
    /// recently is tried first, because it may only be waiting for an election.
    Unresponsive(Reverse<Instant>),
}

impl NodeClient {
    pub fn new(address: String) -> NodeClient {
        NodeClient {
            address,
            extra_header: None,
            state: Mutex::default(),
            batchable_in_flight: AtomicUsize::new(0),
            queue: BatchQueue::default(),
        }
    }

    /// Returns a new client of the same node, which adds `header` to every request.
    pub fn with_header(&self, header: (&'static str, &'static str)) -> NodeClient {
        NodeClient { extra_header: Some(header), ..NodeClient::new(self.address.clone()) }
    }

    async fn connect(&self, env: &Platform) -> Result<Connection, RequestError> {
        Ok(Connection::open(env, &self.address).await?.with_header(self.extra_header))
    }

    /// Returns the hashed id with which the node last identified itself, in the route hint of a response, and the time
    /// of that response.
    pub fn reported_node_id(&self) -> Option<(NodeIdHash, Instant)> {
        self.state().reported_node_id
    }

    /// Returns whether it is time to check the node's readiness. If so, schedules the next check for `now + pause`.
    pub fn begin_readiness_check(&self, now: Instant, pause: Duration) -> bool {
        let mut state = self.state();
        let is_due = now >= state.next_readiness_check_at;
        if is_due {
            state.next_readiness_check_at = now + pause;
        }
        is_due
    }

    pub fn selection_priority(&self, now: Instant) -> NodePriority {
        let state = self.state();
        match state.unresponsive_from {
            Some(from) if from <= now => NodePriority::Unresponsive(Reverse(from)),
            _ => state.unavailable_at.map_or(NodePriority::Serving, NodePriority::Unavailable),
        }
    }

    /// Sends `request` once, without batching, and updates the node's health from the result.
    pub async fn send(
        &self,
        env: &Platform,
        timeout: Duration,
        request: Request<'_>,
    ) -> Result<HintedResponse, RequestError> {
        let idle_connection = self.begin_request(env.now());
        let mut is_connected = false;
        let exchange = async {
            buggify!(Client, "client-request-refused", return Err(injected_not_sent_error()));
            let mut connection = match idle_connection {
                Some(connection) => connection,
                None => self.connect(env).await?,
            };
            is_connected = true;
            buggify!(Client, "client-request-postponed", |pause| return Err(send_request_late(
                env, pause, connection, request
            )));
            let response = connection.exchange(request.method, request.path, request.headers, request.body).await?;
            buggify!(Client, "client-answer-lost", return Err(injected_lost_response()));
            buggify!(Client, "client-answer-late", response);
            let hint = parse_route_hint(&response);
            Ok((connection, Answer::from(response), hint))
        };
        let result = within(env, timeout, exchange).await;
        let error = match result {
            Some(Ok((connection, response, hint))) => {
                let now = env.now();
                let mut state = self.state();
                state.record_response(now, response.status, hint.as_ref());
                state.put_idle(now, connection);
                return Ok((response, hint));
            }
            Some(Err(error)) => error,
            None => self.timeout_error(timeout, is_connected),
        };
        self.record_failure(env.now());
        Err(error)
    }

    fn timeout_error(&self, timeout: Duration, was_sent: bool) -> RequestError {
        let host = self.host();
        match was_sent {
            true => RequestError::Lost(format!("{host}: no answer within {timeout:?}")),
            false => RequestError::NotSent(format!("{host}: no connection within {timeout:?}")),
        }
    }

    /// Sends a request that [can be batched](BatchedRequest::is_batchable). The request joins a batch only if others
    /// are in flight, so a single caller pays nothing for batching.
    pub async fn send_batchable(
        self: &Arc<Self>,
        env: &Platform,
        mut timeout: Duration,
        request: Request<'_>,
    ) -> Result<HintedResponse, RequestError> {
        let has_others_in_flight = self.batchable_in_flight.fetch_add(1, Relaxed) > 0;
        let _in_flight = InFlightGuard(&self.batchable_in_flight);
        if has_others_in_flight {
            let began = env.now();
            match self.send_in_batch(env, began, timeout, request).await {
                BatchedRequestOutcome::Responded(response, hint) => {
                    self.state().record_response(env.now(), response.status, hint.as_ref());
                    return Ok((response, hint));
                }
                BatchedRequestOutcome::Failed(error) => {
                    self.record_failure(env.now());
                    return Err(error);
                }
                BatchedRequestOutcome::SendUnbatched => timeout = timeout.saturating_sub(env.now().since(began)),
            }
        }
        // Box this future to keep the enclosing one small. Under load, most requests are batched and never get here.
        Box::pin(self.send(env, timeout, request)).await
    }

    async fn send_in_batch(
        self: &Arc<Self>,
        env: &Platform,
        now: Instant,
        timeout: Duration,
        request: Request<'_>,
    ) -> BatchedRequestOutcome {
        {
            let mut state = self.state();
            if now < state.batching_disabled_until {
                return BatchedRequestOutcome::SendUnbatched;
            }
            state.unresponsive_from.get_or_insert(now + UNRESPONSIVE_AFTER);
        }
        let (mut handle, needs_sender) = self.queue.push(BatchedRequest::new(&request), timeout);
        if needs_sender {
            self.clone().start_sender(env, timeout);
        }
        let outcome = within(env, timeout, handle.outcome()).await;
        outcome.unwrap_or_else(|| BatchedRequestOutcome::Failed(self.timeout_error(timeout, !handle.withdraw())))
    }

    /// Spawns a task that sends the next batch. The batch is not sent from the future of one of its requests, because
    /// that future may be cancelled, which would abort the other requests too.
    fn start_sender(self: Arc<Self>, env: &Platform, connect_timeout: Duration) {
        let own_env = env.clone();
        env.spawn("send a batch", async move { self.send_batch(&own_env, connect_timeout).await });
    }

    async fn send_batch(self: Arc<Self>, env: &Platform, connect_timeout: Duration) {
        // Yield first, so that the callers woken by the previous response can add their next requests to this batch.
        env.yield_now().await;
        let idle_connection = self.state().take_idle(env.now());
        let opened = match idle_connection {
            Some(connection) => Some(Ok(connection)),
            None => within(env, connect_timeout, self.connect(env)).await,
        };
        let mut connection = match opened.unwrap_or_else(|| Err(self.timeout_error(connect_timeout, false))) {
            Ok(connection) => connection,
            Err(error) => return self.queue.fail_all(&error),
        };
        buggify!(Client, "client-batch-late");
        let (mut batch, has_more) = self.queue.take_next_batch();
        if has_more {
            self.clone().start_sender(env, connect_timeout);
        }
        probe!(Client, batch.len() > 1, "the Rust client gathers calls into a batch");
        if batch.len() > 0 {
            let exchanged = within(env, batch.timeout, self.exchange(env, &mut connection, &mut batch)).await;
            if let Err(error) = exchanged.unwrap_or_else(|| Err(self.timeout_error(batch.timeout, true))) {
                return batch.complete_remaining(&BatchedRequestOutcome::Failed(error));
            }
        }
        self.state().put_idle(env.now(), connection);
    }

    /// Sends `batch`, and delivers the outcome of each of its requests. On error, the caller must fail the requests
    /// that have no outcome yet.
    async fn exchange(
        &self,
        env: &Platform,
        connection: &mut Connection,
        batch: &mut OutgoingBatch,
    ) -> Result<(), RequestError> {
        let headers = [("content-type", MEDIA_TYPE), (WANT_ROUTE_HINT, if batch.wants_hints { "1" } else { "0" })];
        let response = connection
            .send_owned("POST", BATCH_ENDPOINT_PATH, &headers, std::mem::take(&mut batch.body).into())
            .await?;
        buggify!(Client, "client-batch-answer-lost", return Err(injected_lost_response()));
        match response.status().as_u16() {
            200 => {
                let own_hint = parse_route_hint(&response);
                return batch.deliver_response(response.into_body(), own_hint).await;
            }
            // A proxy may block `/batch`, or a body of this size. None of the batched requests was executed, so each
            // can be resent on its own.
            status @ 300..500 if !matches!(status, 401 | 408 | 429) => {
                self.state().batching_disabled_until = env.now() + BATCHING_PAUSE_AFTER_REJECTION;
                batch.complete_remaining(&BatchedRequestOutcome::SendUnbatched);
                read_full_response(response).await?;
            }
            _ => batch.complete_remaining(&BatchedRequestOutcome::Responded(
                read_full_response(response).await?.into(),
                None,
            )),
        }
        Ok(())
    }

    /// Sends a request with a streaming response on a new connection, and returns once the response headers arrive.
    pub async fn open_stream(&self, env: &Platform, request: Request<'_>) -> Result<Response<Incoming>, RequestError> {
        let mut connection = self.connect(env).await?;
        connection.send(request.method, request.path, request.headers, request.body).await
    }

    /// Returns the node's `host:port`.
    pub fn host(&self) -> &str {
        host_of(&self.address)
    }

    /// Records that the node rejected or ended a watch stream, so that the client prefers other nodes.
    pub fn record_unavailable(&self, now: Instant) {
        self.state().unavailable_at = Some(now);
    }

    /// Records the start of a request, and returns an idle connection for it if there is one.
    fn begin_request(&self, now: Instant) -> Option<Connection> {
        let mut state = self.state();
        state.unresponsive_from.get_or_insert(now + UNRESPONSIVE_AFTER);
        state.take_idle(now)
    }

    /// Records a failed request, and marks the node as unresponsive so that requests prefer other nodes. Also drops the
    /// idle connections: if they are dead too, each would leave another write with an unknown outcome.
    pub fn record_failure(&self, now: Instant) {
        let mut state = self.state();
        state.unresponsive_from = Some(state.unresponsive_from.map_or(now, |from| from.min(now)));
        state.idle_connections.clear();
    }

    fn state(&self) -> MutexGuard<'_, NodeClientState> {
        self.state.lock().expect("lock poisoned")
    }
}

impl NodeClientState {
    /// Takes the most recently used idle connection that is still open, and drops expired ones.
    fn take_idle(&mut self, now: Instant) -> Option<Connection> {
        while self.idle_connections.pop_front_if(|(used, _)| now.since(*used) >= IDLE_TIMEOUT).is_some() {}
        std::iter::from_fn(|| self.idle_connections.pop_back())
            .map(|(_, connection)| connection)
            .find(|idle_connection| !idle_connection.is_closed())
    }

    /// Returns `connection` to the idle pool, and evicts the oldest one if the pool is full.
    fn put_idle(&mut self, now: Instant, connection: Connection) {
        if self.idle_connections.len() == IDLE_CONNECTIONS_MAX {
            self.idle_connections.pop_front();
        }
        self.idle_connections.push_back((now, connection));
    }

    fn record_response(&mut self, now: Instant, status: u16, hint: Option<&RouteHint>) {
        self.reported_node_id = hint.map(|hint| (hint.node, now)).or(self.reported_node_id);
        self.unresponsive_from = None;
        self.unavailable_at = matches!(status, 503 | 504).then_some(now);
    }
}

fn parse_route_hint<T>(response: &Response<T>) -> Option<RouteHint> {
    RouteHint::parse(response.headers().get(ROUTE_HINT)?.to_str().ok()?)
}
