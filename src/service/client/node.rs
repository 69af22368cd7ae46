//! One node of a client: the connections to it, its [batches](super::batch), and how it has behaved.
//!
//! The kernel of a paused node still accepts connections and requests, so only silence shows the pause. A node counts
//! as silent while its request is still waiting. That also works for callers who drop their requests after a time-out
//! of their own.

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

/// Unused connections to one node that are kept. Hints send all tasks of a program to any node, so each node may need
/// as many connections as there are tasks.
const IDLE_MAX: usize = 1024;

/// How long a connection is kept without use: less than a node does. A write on a connection that closes just then
/// would have an unknown outcome.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);

/// When a node has been asked and has answered nothing for this time, new requests prefer the other nodes.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);

/// After a node has refused a batch, it gets single requests for this time. It may be upgraded meanwhile.
const UNBATCHED_FOR: Duration = Duration::from_secs(10);

/// A node, and how it has behaved.
pub(super) struct Node {
    address: String,
    state: Mutex<State>,
    /// The requests in flight that could be parts of batches.
    open: AtomicUsize,
    queue: Queue,
}

/// A request among [`Node::open`], until it is dropped.
struct Open<'a>(&'a AtomicUsize);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// An answer, and the hint in it.
type Hinted = (Answer, Option<RouteHint>);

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
    /// It gets no batch before this time.
    unbatched_until: Instant,
    /// Its name in the last answer with a hint, and the time of that answer.
    named: Option<(NodeName, Instant)>,
}

/// Nodes with a lower rank are asked first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Serving,
    /// These take turns.
    Refusing(Instant),
    /// The shortest silence comes first: that node may only be waiting for an election.
    Silent(Reverse<Instant>),
}

impl Node {
    pub fn new(address: String) -> Node {
        Node { address, state: Mutex::default(), open: AtomicUsize::new(0), queue: Queue::default() }
    }

    /// Its name in the last answer with a hint, and the time of that answer.
    pub fn named(&self) -> Option<(NodeName, Instant)> {
        self.state().named
    }

    /// Whether it may be asked now if it is ready. It may not again within `pause`.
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

    /// Asks once, and notes how the node has behaved.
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

    /// As [`Self::ask`], for a request that [fits](Part::fits) into a batch. Without others in flight it goes alone,
    /// so a single caller pays nothing for batches.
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
        // Most requests under load never get here, and need no space for this future.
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

    /// Sends the next batch in a task of its own, since any of its callers may stop waiting.
    fn start_sender<E: Env>(self: Arc<Self>, env: &E, connect_timeout: Duration) {
        let own_env = env.clone();
        env.spawn("send a batch", async move { self.send_batch(&own_env, connect_timeout).await });
    }

    async fn send_batch<E: Env>(self: Arc<Self>, env: &E, connect_timeout: Duration) {
        // The callers that one answer has woken are ready to run, and their next requests join this batch.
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

    /// Sends `batch`, and gives each part its outcome, unless it fails.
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
            // A proxy may not pass the route, or not so long a body. Nothing has happened.
            status @ 300..500 if !matches!(status, 401 | 408 | 429) => {
                self.state().unbatched_until = env.now() + UNBATCHED_FOR;
                batch.end(&Outcome::Alone);
                complete(answer).await?;
            }
            _ => batch.end(&Outcome::Answered(complete(answer).await?.into(), None)),
        }
        Ok(())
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
        state.take_idle(now)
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

impl State {
    /// A connection that is kept, and still good.
    fn take_idle(&mut self, now: Instant) -> Option<Connection> {
        while self.idle.pop_front_if(|(used, _)| now.since(*used) >= IDLE_TIME_MAX).is_some() {}
        std::iter::from_fn(|| self.idle.pop_back()).map(|(_, connection)| connection).find(|kept| !kept.is_closed())
    }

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
