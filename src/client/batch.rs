//! Combines concurrent key requests to one node into batches, as TiKV's client does. Each request in a batch is called
//! a part.
//!
//! Batching uses no timer. The first request that finds the queue empty spawns a task, which sends everything queued by
//! the time it runs. Batches do not wait for each other, and each caller resumes as soon as its own response line
//! arrives.
//!
//! Invariant: a part is reported as not sent only while it is still queued, or after its whole batch was rejected
//! (workload `commands`).

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use matrixkv_base::threshold::{Threshold, threshold};
use tokio::sync::oneshot;

use super::{
    http::{Answer, RESPONSE_BYTES_MAX, RequestError},
    request::{KEY_PATH, Request},
    route_hint::{RouteHint, WANT_ROUTE_HINT},
};
use crate::api::batch::{BatchOperationResponse, BorrowedJsonString, append_field};

/// Maximum number of requests in a batch. Batches are kept small, because a node starts executing a batch only after it
/// has received all of it.
const REQUESTS_PER_BATCH_MAX: Threshold<usize> = threshold!("client-batch-parts", 256);
/// Body size, in bytes, at which no more requests are added to a batch.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a batched request's key and value, in bytes. A larger write is sent on its own, since its HTTP
/// headers are cheap compared with its value.
const BATCHED_REQUEST_BYTES_MAX: usize = 16 << 10;

/// A key request, encoded as one JSON line of a batch.
pub(super) struct BatchedRequest {
    json_line: Vec<u8>,
    wants_route_hint: bool,
}

impl BatchedRequest {
    /// Returns whether `request` can be batched: it must be for `/kv/KEY`, and small enough.
    pub fn is_batchable(request: &Request<'_>) -> bool {
        let is_short = |key: &[u8]| key.len() + request.body.len() <= BATCHED_REQUEST_BYTES_MAX;
        request.path.starts_with(KEY_PATH) && request.key.is_some_and(is_short)
    }

    /// Encodes a request that [can be batched](Self::is_batchable). Its query parameter and headers become JSON fields
    /// of the same names.
    pub fn new(request: &Request<'_>) -> BatchedRequest {
        let mut json_line = Vec::with_capacity(request.body.len() + 256);
        json_line.extend_from_slice(match request.method {
            "GET" => br#"{"op":"get""#,
            "PUT" => br#"{"op":"set""#,
            "DELETE" => br#"{"op":"delete""#,
            other => unreachable!("unexpected method {other} in a key request"),
        });
        append_field(&mut json_line, "key", request.key.expect("a batchable request has a key"));
        if request.method == "PUT" {
            append_field(&mut json_line, "value", request.body);
        }
        let parameter = request.path.split_once('?').and_then(|(_, query)| query.split_once('='));
        let mut wants_route_hint = false;
        for (name, value) in request.headers.iter().copied().chain(parameter) {
            if name == WANT_ROUTE_HINT {
                wants_route_hint = true;
            } else {
                append_field(&mut json_line, name, value.as_bytes());
            }
        }
        json_line.extend_from_slice(b"}\n");
        BatchedRequest { json_line, wants_route_hint }
    }
}

/// The outcome of one request that was sent as part of a batch.
#[derive(Clone)]
pub(super) enum BatchedRequestOutcome {
    Responded(Answer, Option<RouteHint>),
    Failed(RequestError),
    /// The node or a proxy does not accept batches, and the request was not executed. The caller must send it
    /// separately.
    SendUnbatched,
}

/// A request that is queued for the next batch, with the channel to the caller that waits for it.
struct QueuedRequest {
    request: BatchedRequest,
    /// How long the caller waits for the outcome of this request.
    timeout: Duration,
    outcome_sender: oneshot::Sender<BatchedRequestOutcome>,
}

/// The requests that are waiting to be sent to one node in a batch.
#[derive(Default)]
pub(super) struct BatchQueue(Mutex<BatchQueueState>);

#[derive(Default)]
struct BatchQueueState {
    /// The queued requests, keyed by arrival order.
    queued_requests: BTreeMap<u64, QueuedRequest>,
    /// The number of requests queued so far, which is also the latest request's key in `queued_requests`.
    enqueued_count: u64,
    /// Whether a task has been spawned that will send the queued requests.
    has_send_task: bool,
}

/// A caller's handle to its request in a [`BatchQueue`]. Dropping the handle removes the request from the queue if it
/// has not been sent yet.
pub(super) struct QueuedRequestHandle<'a> {
    queue: &'a BatchQueue,
    /// The request's arrival number, which identifies it in the queue. `None` once the request is known to have left
    /// the queue.
    queue_sequence_number: Option<u64>,
    outcome: oneshot::Receiver<BatchedRequestOutcome>,
}

impl BatchQueue {
    /// Queues one request to be sent in a batch. If the returned flag is `true`, no sender task is pending, and the
    /// caller must spawn one that [takes](Self::take_next_batch) the queued requests and sends them.
    pub fn push(&self, part: BatchedRequest, timeout: Duration) -> (QueuedRequestHandle<'_>, bool) {
        let (caller, outcome) = oneshot::channel();
        let mut state = self.state();
        state.enqueued_count += 1;
        let number = state.enqueued_count;
        state.queued_requests.insert(number, QueuedRequest { request: part, timeout, outcome_sender: caller });
        (
            QueuedRequestHandle { queue: self, queue_sequence_number: Some(number), outcome },
            !std::mem::replace(&mut state.has_send_task, true),
        )
    }

    /// Removes the oldest requests from the queue, as one batch. If the returned flag is `true`, requests remain and
    /// the caller must spawn another task for them.
    pub fn take_next_batch(&self) -> (OutgoingBatch, bool) {
        let mut batch = OutgoingBatch::default();
        let mut state = self.state();
        let queued_bytes: usize = state
            .queued_requests
            .values()
            .take(REQUESTS_PER_BATCH_MAX.get())
            .map(|queued| queued.request.json_line.len())
            .sum();
        batch.body.reserve(queued_bytes.min(2 * BATCH_BYTES_MAX));
        while batch.callers.len() < REQUESTS_PER_BATCH_MAX.get()
            && batch.body.len() < BATCH_BYTES_MAX
            && let Some((_, QueuedRequest { request: part, timeout, outcome_sender: caller })) =
                state.queued_requests.pop_first()
        {
            batch.body.extend_from_slice(&part.json_line);
            batch.callers.push(Some(caller));
            batch.wants_hints |= part.wants_route_hint;
            batch.timeout = batch.timeout.max(timeout);
        }
        state.has_send_task = !state.queued_requests.is_empty();
        (batch, state.has_send_task)
    }

    /// Fails all queued requests with `error`. Called when no connection to the node could be opened.
    pub fn fail_all(&self, error: &RequestError) {
        let mut state = self.state();
        state.has_send_task = false;
        for QueuedRequest { outcome_sender: caller, .. } in std::mem::take(&mut state.queued_requests).into_values() {
            let _ = caller.send(BatchedRequestOutcome::Failed(error.clone()));
        }
    }

    fn state(&self) -> MutexGuard<'_, BatchQueueState> {
        self.0.lock().expect("lock poisoned")
    }
}

impl QueuedRequestHandle<'_> {
    /// Waits for the outcome of the queued request.
    pub async fn outcome(&mut self) -> BatchedRequestOutcome {
        let outcome = (&mut self.outcome).await;
        self.queue_sequence_number = None;
        outcome.unwrap_or_else(|_| {
            BatchedRequestOutcome::Failed(RequestError::Lost("the task sending the batch has stopped".into()))
        })
    }

    /// Removes the request from the batch queue. Returns `false` if it was no longer queued, and so may have been sent.
    pub fn withdraw(&mut self) -> bool {
        self.queue_sequence_number
            .take()
            .is_some_and(|number| self.queue.state().queued_requests.remove(&number).is_some())
    }
}

impl Drop for QueuedRequestHandle<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

/// Requests that were taken from the queue to be sent in one `POST /batch`.
#[derive(Default)]
pub(super) struct OutgoingBatch {
    pub body: Vec<u8>,
    pub wants_hints: bool,
    /// The longest timeout of any caller in the batch.
    pub timeout: Duration,
    /// For each request in the batch, the channel to its caller. `None` once the outcome has been delivered.
    callers: Vec<Option<oneshot::Sender<BatchedRequestOutcome>>>,
}

impl OutgoingBatch {
    pub fn len(&self) -> usize {
        self.callers.len()
    }

    /// Reads the body of the batch response, and delivers each line to the caller that sent the corresponding request.
    /// `own_hint` is the route hint for keys whose shard the responding node leads itself.
    pub async fn deliver_response(
        &mut self,
        mut body: Incoming,
        own_hint: Option<RouteHint>,
    ) -> Result<(), RequestError> {
        let mut partial_line = Vec::new();
        while let Some(frame) = body.frame().await {
            let Ok(chunk) = frame.map_err(|error| RequestError::Lost(error.to_string()))?.into_data() else { continue };
            // Parse only complete lines. A chunk may end in the middle of a line, and even of a UTF-8 character.
            let (lines, rest) = chunk.split_at(chunk.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
            if partial_line.is_empty() {
                self.deliver_lines(lines, own_hint.as_ref())?;
            } else if !lines.is_empty() {
                partial_line.extend_from_slice(lines);
                self.deliver_lines(&std::mem::take(&mut partial_line), own_hint.as_ref())?;
            }
            partial_line.extend_from_slice(rest);
            if partial_line.len() > RESPONSE_BYTES_MAX {
                return Err(malformed_response_error());
            }
        }
        if self.callers.iter().any(Option::is_some) { Err(malformed_response_error()) } else { Ok(()) }
    }

    fn deliver_lines(&mut self, lines: &[u8], own_hint: Option<&RouteHint>) -> Result<(), RequestError> {
        for line in str::from_utf8(lines).map_err(|_| malformed_response_error())?.lines() {
            let BatchOperationResponse { part, status, version, value, value_base64, route_hint } =
                serde_json::from_str(line).map_err(|_| malformed_response_error())?;
            // Rebuild the body that `/kv/KEY` would have returned: the value, or JSON with an `error` field.
            let body = match (value, value_base64) {
                (Some(BorrowedJsonString(text)), _) => text.into_owned().into(),
                (None, Some(BorrowedJsonString(base64))) => {
                    BASE64_STANDARD.decode(&*base64).map_err(|_| malformed_response_error())?.into()
                }
                (None, None) if status == 200 => Bytes::new(),
                (None, None) => Bytes::copy_from_slice(line.as_bytes()),
            };
            let response =
                Answer { status, tag: version.map(|BorrowedJsonString(version)| format!("\"{version}\"")), body };
            let hint =
                route_hint.and_then(|BorrowedJsonString(hint)| RouteHint::parse(&hint)).or_else(|| own_hint.cloned());
            let caller = self.callers.get_mut(part).and_then(Option::take).ok_or_else(malformed_response_error)?;
            let _ = caller.send(BatchedRequestOutcome::Responded(response, hint));
        }
        Ok(())
    }

    /// Delivers `outcome` to every request of the batch that has no outcome yet.
    pub fn complete_remaining(&mut self, outcome: &BatchedRequestOutcome) {
        for caller in self.callers.iter_mut().filter_map(Option::take) {
            let _ = caller.send(outcome.clone());
        }
    }
}

fn malformed_response_error() -> RequestError {
    RequestError::Lost("the batch response is incomplete or malformed".into())
}
