//! Gathers the concurrent requests for keys of one node into batches, as TiKV's client does.
//!
//! No timer runs. The first request that finds the queue empty starts a task, and that task sends all that have come
//! by the time it runs. Batches do not wait for each other, and each caller goes on when the line of its part arrives.
//!
//! Invariant: a part counts as not sent only while it is in the queue, or after its whole batch was refused
//! (workload `batches`).

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::oneshot;

use super::{
    http::{ANSWER_BYTES_MAX, Answer, RequestError},
    request::{KEY_PATH, Request},
    route_hint::{RouteHint, WANT_ROUTE_HINT},
};
use crate::{
    api::batch::{PartAnswer, Text, put_bytes},
    threshold::{Threshold, threshold},
};

/// Parts and bytes of a batch. A node works on a batch only when all of it has arrived.
const PARTS_MAX: Threshold<usize> = threshold!("client-batch-parts", 256);
const BYTES_MAX: usize = 256 << 10;
/// A longer write goes alone, since its head costs little beside its value.
const PART_BYTES_MAX: usize = 16 << 10;

/// A request as a line of a batch.
pub(super) struct Part {
    line: Vec<u8>,
    wants_hint: bool,
}

impl Part {
    /// Whether `request` can be a part: it goes to `/kv/KEY`, and is short.
    pub fn fits(request: &Request<'_>) -> bool {
        let is_short = |key: &[u8]| key.len() + request.body.len() <= PART_BYTES_MAX;
        request.path.starts_with(KEY_PATH) && request.key.is_some_and(is_short)
    }

    /// The part for a request that [fits](Self::fits). Its parameter and its headers become fields of the same names.
    pub fn new(request: &Request<'_>) -> Part {
        let mut line = Vec::with_capacity(request.body.len() + 256);
        line.extend_from_slice(match request.method {
            "GET" => br#"{"op":"get""#,
            "PUT" => br#"{"op":"set""#,
            "DELETE" => br#"{"op":"delete""#,
            other => unreachable!("the client sends no {other} for a key"),
        });
        put_bytes(&mut line, "key", request.key.expect("only requests for keys fit"));
        if request.method == "PUT" {
            put_bytes(&mut line, "value", request.body);
        }
        let parameter = request.path.split_once('?').and_then(|(_, query)| query.split_once('='));
        let mut wants_hint = false;
        for (name, value) in request.headers.iter().copied().chain(parameter) {
            if name == WANT_ROUTE_HINT {
                wants_hint = true;
            } else {
                put_bytes(&mut line, name, value.as_bytes());
            }
        }
        line.extend_from_slice(b"}\n");
        Part { line, wants_hint }
    }
}

/// The end of a part.
#[derive(Clone)]
pub(super) enum Outcome {
    Answered(Answer, Option<RouteHint>),
    Failed(RequestError),
    /// The node has refused the batch, perhaps since its build has none. The request has to go by itself.
    Alone,
}

struct Queued {
    part: Part,
    /// How long its caller waits at most.
    timeout: Duration,
    caller: oneshot::Sender<Outcome>,
}

/// The parts that wait for a connection to one node.
#[derive(Default)]
pub(super) struct Queue(Mutex<QueueState>);

#[derive(Default)]
struct QueueState {
    /// By arrival.
    parts: BTreeMap<u64, Queued>,
    arrivals: u64,
    /// Whether a task will take these parts.
    has_sender: bool,
}

/// The place of a part in its queue. If the caller stops waiting, the part is not sent any more.
pub(super) struct Ticket<'a> {
    queue: &'a Queue,
    /// `None` once the part is known to have left the queue.
    number: Option<u64>,
    outcome: oneshot::Receiver<Outcome>,
}

impl Queue {
    /// Queues `part`. With `true` the caller has to start a task that [takes](Self::take) it.
    pub fn push(&self, part: Part, timeout: Duration) -> (Ticket<'_>, bool) {
        let (caller, outcome) = oneshot::channel();
        let mut state = self.state();
        state.arrivals += 1;
        let number = state.arrivals;
        state.parts.insert(number, Queued { part, timeout, caller });
        (Ticket { queue: self, number: Some(number), outcome }, !std::mem::replace(&mut state.has_sender, true))
    }

    /// Takes the first parts. With `true` some are left, and the caller has to start another task for those.
    pub fn take(&self) -> (Batch, bool) {
        let (mut batch, mut state) = (Batch::default(), self.state());
        let queued_bytes: usize = state.parts.values().take(PARTS_MAX.get()).map(|queued| queued.part.line.len()).sum();
        batch.body.reserve(queued_bytes.min(2 * BYTES_MAX));
        while batch.callers.len() < PARTS_MAX.get()
            && batch.body.len() < BYTES_MAX
            && let Some((_, Queued { part, timeout, caller })) = state.parts.pop_first()
        {
            batch.body.extend_from_slice(&part.line);
            batch.callers.push(Some(caller));
            batch.wants_hints |= part.wants_hint;
            batch.timeout = batch.timeout.max(timeout);
        }
        state.has_sender = !state.parts.is_empty();
        (batch, state.has_sender)
    }

    /// Ends all parts, since there is no connection for them.
    pub fn refuse_all(&self, error: &RequestError) {
        let mut state = self.state();
        state.has_sender = false;
        for Queued { caller, .. } in std::mem::take(&mut state.parts).into_values() {
            let _ = caller.send(Outcome::Failed(error.clone()));
        }
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.0.lock().expect("no holder panics")
    }
}

impl Ticket<'_> {
    /// Waits for the end of the part.
    pub async fn outcome(&mut self) -> Outcome {
        let outcome = (&mut self.outcome).await;
        self.number = None;
        outcome.unwrap_or_else(|_| Outcome::Failed(RequestError::Lost("the task of its batch has ended".into())))
    }

    /// Takes the part out of the queue. False if it has left already.
    pub fn withdraw(&mut self) -> bool {
        self.number.take().is_some_and(|number| self.queue.state().parts.remove(&number).is_some())
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

/// Parts that have left their queue.
#[derive(Default)]
pub(super) struct Batch {
    pub body: Vec<u8>,
    pub wants_hints: bool,
    /// No caller waits for longer.
    pub timeout: Duration,
    /// By part, until that has its outcome.
    callers: Vec<Option<oneshot::Sender<Outcome>>>,
}

impl Batch {
    pub fn len(&self) -> usize {
        self.callers.len()
    }

    /// Gives each caller the line of its part. `own_hint` is the hint for keys that the node leads itself.
    pub async fn deliver(&mut self, mut body: Incoming, own_hint: Option<RouteHint>) -> Result<(), RequestError> {
        let mut begun = Vec::new();
        while let Some(frame) = body.frame().await {
            let Ok(chunk) = frame.map_err(|error| RequestError::Lost(error.to_string()))?.into_data() else { continue };
            // A chunk may end within a line, and so within a character.
            let (lines, rest) = chunk.split_at(chunk.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
            if begun.is_empty() {
                self.deliver_lines(lines, own_hint.as_ref())?;
            } else if !lines.is_empty() {
                begun.extend_from_slice(lines);
                self.deliver_lines(&std::mem::take(&mut begun), own_hint.as_ref())?;
            }
            begun.extend_from_slice(rest);
            if begun.len() > ANSWER_BYTES_MAX {
                return Err(malformed());
            }
        }
        if self.callers.iter().any(Option::is_some) { Err(malformed()) } else { Ok(()) }
    }

    fn deliver_lines(&mut self, lines: &[u8], own_hint: Option<&RouteHint>) -> Result<(), RequestError> {
        for line in str::from_utf8(lines).map_err(|_| malformed())?.lines() {
            let PartAnswer { part, status, version, value, value_base64, route_hint } =
                serde_json::from_str(line).map_err(|_| malformed())?;
            // The body of `/kv/KEY` is the value, or JSON with the field `error`.
            let body = match (value, value_base64) {
                (Some(Text(text)), _) => text.into_owned().into(),
                (None, Some(Text(base64))) => BASE64_STANDARD.decode(&*base64).map_err(|_| malformed())?.into(),
                (None, None) if status == 200 => Bytes::new(),
                (None, None) => Bytes::copy_from_slice(line.as_bytes()),
            };
            let answer = Answer { status, tag: version.map(|Text(version)| format!("\"{version}\"")), body };
            let hint = route_hint.and_then(|Text(hint)| RouteHint::parse(&hint)).or_else(|| own_hint.cloned());
            let caller = self.callers.get_mut(part).and_then(Option::take).ok_or_else(malformed)?;
            let _ = caller.send(Outcome::Answered(answer, hint));
        }
        Ok(())
    }

    /// Ends the parts that have no outcome yet.
    pub fn end(&mut self, outcome: &Outcome) {
        for caller in self.callers.iter_mut().filter_map(Option::take) {
            let _ = caller.send(outcome.clone());
        }
    }
}

fn malformed() -> RequestError {
    RequestError::Lost("the answer to a batch is incomplete or malformed".into())
}
