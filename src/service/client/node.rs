//! The client's state for one node: idle connections, queued [batches](super::batch), and the node's recent health.
//!
//! The kernel of a paused node still accepts connections and requests, so a pause shows only as silence. A node is
//! therefore ranked as silent while a request to it is still pending, without waiting for the timeout. This also works
//! for callers that cancel their requests after a timeout of their own.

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
    batch::{Batch, Outcome, Part, Queue},
    faults::{lost, not_sent, postpone},
    http::{Answer, Connection, RequestError, complete, host_of},
    request::Request,
    route_hint::{NodeName, ROUTE_HINT, RouteHint, WANT_ROUTE_HINT},
};
use crate::{
    api::batch::{MEDIA_TYPE, PATH},
    buggify::buggify,
    env::{Env, within},
    probe::probe,
    types::Instant,
};

/// Maximum number of idle connections kept per node. Route hints may send all of a program's tasks to the same node, so
/// each node may need as many connections as there are tasks.
const IDLE_MAX: usize = 1024;

/// How long the client keeps an idle connection. Shorter than the node's idle timeout, because a write sent just as the
/// node closes the connection would have an unknown outcome.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a node may leave all requests unanswered before new requests prefer other nodes.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);

/// How long the client sends only single requests to a node after a batch was rejected, for example by a proxy.
const UNBATCHED_FOR: Duration = Duration::from_secs(10);

/// One node as the client sees it: its address, connections and recent health.
pub(super) struct Node {
    address: String,
    state: Mutex<State>,
    /// Number of batchable requests in flight to this node.
    open: AtomicUsize,
    queue: Queue,
}

/// Counts one in-flight request in [`Node::open`] until it is dropped.
struct Open<'a>(&'a AtomicUsize);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// A response together with its route hint, if any.
type Hinted = (Answer, Option<RouteHint>);

#[derive(Default)]
struct State {
    /// Idle connections with the time of their last use, oldest first.
    idle: VecDeque<(Instant, Connection)>,
    /// The time from which the node is ranked as silent. Any response clears it.
    silent_from: Option<Instant>,
    /// The time of the node's last response, if that response said that it is unavailable.
    refused: Option<Instant>,
    /// The earliest time for the next readiness check.
    next_check: Instant,
    /// The time before which no batches are sent to the node.
    unbatched_until: Instant,
    /// The name that the node reported in its latest route hint, and the time of that response.
    named: Option<(NodeName, Instant)>,
}

/// A node's priority for new requests. Nodes with a lower rank are tried first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Serving,
    /// The node reported at this time that it is unavailable. The oldest report sorts first, so such nodes are tried in
    /// rotation.
    Refusing(Instant),
    /// The node has been unresponsive since this time. The shortest silence sorts first, because that node may only be
    /// waiting for an election.
    Silent(Reverse<Instant>),
}

impl Node {
    pub fn new(address: String) -> Node {
        Node { address, state: Mutex::default(), open: AtomicUsize::new(0), queue: Queue::default() }
    }

    /// Returns the name that the node reported in its latest route hint, and the time of that response.
    pub fn named(&self) -> Option<(NodeName, Instant)> {
        self.state().named
    }

    /// Returns whether a readiness check is due. If so, the next one becomes due only after `pause`.
    pub fn begin_check(&self, now: Instant, pause: Duration) -> bool {
        let mut state = self.state();
        let is_due = now >= state.next_check;
        if is_due {
            state.next_check = now + pause;
        }
        is_due
    }

    pub fn rank(&self, now: Instant) -> Rank {
        let state = self.state();
        match state.silent_from {
            Some(from) if from <= now => Rank::Silent(Reverse(from)),
            _ => state.refused.map_or(Rank::Serving, Rank::Refusing),
        }
    }

    /// Sends `request` once, without batching, and updates the node's health from the result.
    pub async fn ask<E: Env>(&self, env: &E, timeout: Duration, request: Request<'_>) -> Result<Hinted, RequestError> {
        let kept = self.begin(env.now());
        let mut is_connected = false;
        let asking = async {
            buggify!(E, Client, "client-request-refused", return Err(not_sent()));
            let mut connection = match kept {
                Some(connection) => connection,
                None => Connection::open(env, &self.address).await?,
            };
            is_connected = true;
            buggify!(E, Client, "client-request-postponed", |pause| return Err(postpone(
                env, pause, connection, request
            )));
            let answer = connection.exchange(request.method, request.path, request.headers, request.body).await?;
            buggify!(E, Client, "client-answer-lost", return Err(lost()));
            buggify!(E, Client, "client-answer-late", answer);
            let hint = hint_of(&answer);
            Ok((connection, Answer::from(answer), hint))
        };
        let result = within(env, timeout, asking).await;
        let error = match result {
            Some(Ok((connection, answer, hint))) => {
                let (now, mut state) = (env.now(), self.state());
                state.note_answer(now, answer.status, hint.as_ref());
                state.keep(now, connection);
                return Ok((answer, hint));
            }
            Some(Err(error)) => error,
            None => self.timed_out(timeout, is_connected),
        };
        self.note_failure(env.now());
        Err(error)
    }

    fn timed_out(&self, timeout: Duration, has_left: bool) -> RequestError {
        let host = self.host();
        match has_left {
            true => RequestError::Lost(format!("{host}: no answer within {timeout:?}")),
            false => RequestError::NotSent(format!("{host}: no connection within {timeout:?}")),
        }
    }

    /// Sends a request that [can be batched](Part::fits). The request joins a batch only if others are in flight, so a
    /// single caller pays nothing for batching.
    pub async fn ask_for_key<E: Env>(
        self: &Arc<Self>,
        env: &E,
        mut timeout: Duration,
        request: Request<'_>,
    ) -> Result<Hinted, RequestError> {
        let has_company = self.open.fetch_add(1, Relaxed) > 0;
        let _open = Open(&self.open);
        if has_company {
            let began = env.now();
            match self.ask_in_batch(env, began, timeout, request).await {
                Outcome::Answered(answer, hint) => {
                    self.state().note_answer(env.now(), answer.status, hint.as_ref());
                    return Ok((answer, hint));
                }
                Outcome::Failed(error) => {
                    self.note_failure(env.now());
                    return Err(error);
                }
                Outcome::Alone => timeout = timeout.saturating_sub(env.now().since(began)),
            }
        }
        // Box this future to keep the enclosing one small. Under load, most requests are batched and never get here.
        Box::pin(self.ask(env, timeout, request)).await
    }

    async fn ask_in_batch<E: Env>(
        self: &Arc<Self>,
        env: &E,
        now: Instant,
        timeout: Duration,
        request: Request<'_>,
    ) -> Outcome {
        {
            let mut state = self.state();
            if now < state.unbatched_until {
                return Outcome::Alone;
            }
            state.silent_from.get_or_insert(now + SILENCE_MAX);
        }
        let (mut ticket, needs_sender) = self.queue.push(Part::new(&request), timeout);
        if needs_sender {
            self.clone().start_sender(env, timeout);
        }
        let outcome = within(env, timeout, ticket.outcome()).await;
        outcome.unwrap_or_else(|| Outcome::Failed(self.timed_out(timeout, !ticket.withdraw())))
    }

    /// Spawns a task that sends the next batch. No caller can send it, because any of them may be cancelled.
    fn start_sender<E: Env>(self: Arc<Self>, env: &E, connect_timeout: Duration) {
        let own_env = env.clone();
        env.spawn("send a batch", async move { self.send_batch(&own_env, connect_timeout).await });
    }

    async fn send_batch<E: Env>(self: Arc<Self>, env: &E, connect_timeout: Duration) {
        // Yield first, so that the callers woken by the previous response can add their next requests to this batch.
        env.let_others_run().await;
        let kept = self.state().take_idle(env.now());
        let opened = match kept {
            Some(connection) => Some(Ok(connection)),
            None => within(env, connect_timeout, Connection::open(env, &self.address)).await,
        };
        let mut connection = match opened.unwrap_or_else(|| Err(self.timed_out(connect_timeout, false))) {
            Ok(connection) => connection,
            Err(error) => return self.queue.refuse_all(&error),
        };
        buggify!(E, Client, "client-batch-late");
        let (mut batch, has_more) = self.queue.take();
        if has_more {
            self.clone().start_sender(env, connect_timeout);
        }
        probe!(Client, batch.len() > 1, "the Rust client gathers calls into a batch");
        if batch.len() > 0 {
            let exchanged = within(env, batch.timeout, self.exchange(env, &mut connection, &mut batch)).await;
            if let Err(error) = exchanged.unwrap_or_else(|| Err(self.timed_out(batch.timeout, true))) {
                return batch.end(&Outcome::Failed(error));
            }
        }
        self.state().keep(env.now(), connection);
    }

    /// Sends `batch` and delivers each part's outcome. On error, the caller must fail the remaining parts.
    async fn exchange<E: Env>(
        &self,
        env: &E,
        connection: &mut Connection,
        batch: &mut Batch,
    ) -> Result<(), RequestError> {
        let headers = [("content-type", MEDIA_TYPE), (WANT_ROUTE_HINT, if batch.wants_hints { "1" } else { "0" })];
        let answer = connection.send_owned("POST", PATH, &headers, std::mem::take(&mut batch.body).into()).await?;
        buggify!(E, Client, "client-batch-answer-lost", return Err(lost()));
        match answer.status().as_u16() {
            200 => {
                let own_hint = hint_of(&answer);
                return batch.deliver(answer.into_body(), own_hint).await;
            }
            // A proxy may block the route or a body of this size. No part was executed, so each can be resent on its
            // own.
            status @ 300..500 if !matches!(status, 401 | 408 | 429) => {
                self.state().unbatched_until = env.now() + UNBATCHED_FOR;
                batch.end(&Outcome::Alone);
                complete(answer).await?;
            }
            _ => batch.end(&Outcome::Answered(complete(answer).await?.into(), None)),
        }
        Ok(())
    }

    /// Sends a request with a streaming response on a new connection, and returns once the response headers arrive.
    pub async fn open_stream<E: Env>(&self, env: &E, request: Request<'_>) -> Result<Response<Incoming>, RequestError> {
        let mut connection = Connection::open(env, &self.address).await?;
        connection.send(request.method, request.path, request.headers, request.body).await
    }

    /// Returns the node's `host:port`.
    pub fn host(&self) -> &str {
        host_of(&self.address)
    }

    /// Records that the node rejected or ended a watch stream, which lowers its rank.
    pub fn note_refusal(&self, now: Instant) {
        self.state().refused = Some(now);
    }

    /// Records the start of a request, and returns an idle connection for it if there is one.
    fn begin(&self, now: Instant) -> Option<Connection> {
        let mut state = self.state();
        state.silent_from.get_or_insert(now + SILENCE_MAX);
        state.take_idle(now)
    }

    /// Records a failed request, and ranks the node as silent. Also drops the idle connections: if they are dead too,
    /// each would leave another write with an unknown outcome.
    pub fn note_failure(&self, now: Instant) {
        let mut state = self.state();
        state.silent_from = Some(state.silent_from.map_or(now, |from| from.min(now)));
        state.idle.clear();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }
}

impl State {
    /// Takes the most recently used idle connection that is still open, and drops expired ones.
    fn take_idle(&mut self, now: Instant) -> Option<Connection> {
        while self.idle.pop_front_if(|(used, _)| now.since(*used) >= IDLE_TIME_MAX).is_some() {}
        std::iter::from_fn(|| self.idle.pop_back()).map(|(_, connection)| connection).find(|kept| !kept.is_closed())
    }

    /// Returns `connection` to the idle pool, and evicts the oldest one if the pool is full.
    fn keep(&mut self, now: Instant, connection: Connection) {
        if self.idle.len() == IDLE_MAX {
            self.idle.pop_front();
        }
        self.idle.push_back((now, connection));
    }

    fn note_answer(&mut self, now: Instant, status: u16, hint: Option<&RouteHint>) {
        self.named = hint.map(|hint| (hint.node, now)).or(self.named);
        self.silent_from = None;
        self.refused = matches!(status, 503 | 504).then_some(now);
    }
}

fn hint_of<T>(answer: &Response<T>) -> Option<RouteHint> {
    RouteHint::parse(answer.headers().get(ROUTE_HINT)?.to_str().ok()?)
}
