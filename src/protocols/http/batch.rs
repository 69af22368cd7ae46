//! `POST /batch`: independent gets, sets and deletes in one request. Each operation is called a part. The parts run
//! concurrently, like the commands of a Redis pipeline, so they share iterations of the store's event loop, raft
//! entries and disk syncs.
//!
//! Invariants:
//! - each part goes through [`Gateway::execute`] separately, with its own permission check, in-flight permit, deadline
//!   and metrics (test `each_part_has_its_own_condition_limits_and_outcome`);
//! - a part's response line is sent as soon as that part completes, regardless of the others (test
//!   `a_dead_shard_delays_no_other_part`);
//! - no part waits for the client to read, because it may hold a slot in a store's queue. Unread values are charged to
//!   the memory budget instead (test `values_that_a_client_does_not_read_stay_within_the_memory_for_answers`).

use std::{convert::Infallible, io::Write as _, pin::pin};

use axum_core::{
    body::Body,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt,
    future::{Either, select},
    stream::{self, FuturesUnordered},
};
use http::{HeaderName, StatusCode, header, request::Parts};
use matrixkv_base::{
    planted,
    probe::probe,
    wire::{ConditionalWriteResult, FoundValue, Op, OpResult, ReadDetail},
};
use matrixkv_client::api::batch::{MEDIA_TYPE, append_field, encoded_field_bytes_max};
use matrixkv_node::{
    budget::{PoolExhausted, Reservation},
    error::{Cause, Error},
    gateway::Gateway,
};
use tokio::sync::mpsc;

use super::{
    bodies::{RequestBody, attach_reservation, read_body},
    error::ApiError,
    request::batch::BatchParser,
    responses::{add_route_hint, condition_failed_message, wants_route_hint},
};

/// Bytes of each batch response that are not charged to the node's memory budget, so that small batches still work
/// while other clients have exhausted it.
const UNCHARGED_RESPONSE_BYTES_MAX: usize = 16 << 10;
/// Bytes charged for each response line, excluding its value and route hint. They are reserved before any operation of
/// the batch starts, so that lack of memory cannot lose the outcome of a write.
const LINE_OVERHEAD_BYTES: usize = 256;
/// Target size of a response chunk, in bytes. A chunk ends with the first line that reaches this size.
const RESPONSE_CHUNK_BYTES: usize = 64 << 10;

/// Headers of a batch response. `x-accel-buffering` makes nginx forward each line immediately.
const BATCH_RESPONSE_HEADERS: [(HeaderName, &str); 2] =
    [(header::CONTENT_TYPE, MEDIA_TYPE), (HeaderName::from_static("x-accel-buffering"), "no")];

/// One or more lines of a batch response, and whether they are the last lines of that response.
type ResponseChunk = (Bytes, bool);

/// Handles `POST /batch`. The response is streamed, unless its first chunk already holds the results of all operations.
pub(super) async fn batch(gateway: Gateway, head: &Parts, body: Body) -> Result<Response, ApiError> {
    let body = read_body(&gateway, body).await?;
    let read_detail = ReadDetail::VersionAndTtl;
    let limits = &gateway.limits;
    let caller = gateway.caller();
    let unix_time = gateway.env.unix_time();
    let parts = BatchParser { body: &body.bytes, limits, caller, unix_time, read_detail }.parse_parts()?;
    let mut line_memory = Reservation::default();
    let line_bytes = parts.len() * LINE_OVERHEAD_BYTES;
    let reserved = gateway
        .resource_pools
        .response_bytes
        .resize(&mut line_memory, line_bytes.saturating_sub(UNCHARGED_RESPONSE_BYTES_MAX));
    reserved.map_err(|full| ApiError::for_key("", full))?;
    let wants_route_hints = wants_route_hint(&head.headers);
    let writer = BatchResponseWriter {
        wants_route_hints,
        uncharged_bytes_left: UNCHARGED_RESPONSE_BYTES_MAX.saturating_sub(line_bytes),
        ..BatchResponseWriter::default()
    };
    // The channel can be unbounded, because each chunk is charged to the node's memory budget.
    let (sender, mut chunks) = mpsc::unbounded_channel();
    gateway.env.spawn("batch", run_parts(gateway.clone(), parts, body, writer, sender));
    let shutdown_error = || Error::new(Cause::Stopping, "the node is shutting down").with_unknown_outcome();
    let (first, is_last) = chunks.recv().await.ok_or_else(shutdown_error)?;
    probe!(Protocols, !is_last, "a batch answers some parts before the others");
    let body = if is_last {
        Body::from(attach_reservation(first, line_memory))
    } else {
        let rest = stream::poll_fn(move |context| {
            let _keep_reservation = &line_memory;
            chunks.poll_recv(context).map(|chunk| chunk.map(|(bytes, _)| bytes))
        });
        Body::from_stream(stream::iter([first]).chain(rest).map(Ok::<_, Infallible>))
    };
    let mut response = (BATCH_RESPONSE_HEADERS, body).into_response();
    if wants_route_hints {
        add_route_hint(&mut response, gateway.route_hint(None));
    }
    Ok(response)
}

/// Runs all operations of a batch concurrently, and sends their response lines to `chunks`. Stops early if the client
/// disconnects. `_body` is kept alive so that its memory reservation covers the operations' values.
async fn run_parts(
    gateway: Gateway,
    parts: Vec<Result<Op, ApiError>>,
    _body: RequestBody,
    mut writer: BatchResponseWriter,
    chunks: mpsc::UnboundedSender<ResponseChunk>,
) {
    planted!(NumberResponsesByCompletion, keep count = parts.len());
    let mut running: FuturesUnordered<_> =
        (0..).zip(parts).map(|(part_index, op)| execute(&gateway, part_index, op)).collect();
    let mut client_gone = pin!(chunks.closed());
    while let Either::Left((Some(first), _)) = select(running.next(), client_gone.as_mut()).await {
        let mut next = Some(first);
        // Operations that complete together share a response chunk, and thus a single socket write.
        while let Some(completed) = next.take() {
            planted!(NumberResponsesByCompletion, let completed = CompletedBatchOp { part_index: count - running.len() - 1, ..completed });
            writer.write_part(&gateway, completed);
            if writer.json.len() < RESPONSE_CHUNK_BYTES {
                next = running.next().now_or_never().flatten();
            }
        }
        let _ = chunks.send((writer.take_chunk(), running.is_empty()));
    }
}

/// The result of one get, set or delete of a batch.
struct CompletedBatchOp {
    part_index: usize,
    /// The key of the operation. Empty if the operation failed validation.
    key: Bytes,
    result: Result<OpResult, ApiError>,
}

async fn execute(gateway: &Gateway, part_index: usize, op: Result<Op, ApiError>) -> CompletedBatchOp {
    let key = match &op {
        Ok(Op::Read(read)) => read.key.clone(),
        Ok(Op::Write(write)) => write.key.clone(),
        _ => Bytes::new(),
    };
    let result = async {
        let op = op?;
        let _in_flight = gateway.admit(op.name()).map_err(|full| ApiError::for_key("", full))?;
        Ok(gateway.execute(op).await?)
    };
    CompletedBatchOp { part_index, result: result.await, key }
}

/// Builds the chunks of a batch response, with one [`matrixkv_client::api::batch::BatchOperationResponse`] per line.
#[derive(Default)]
struct BatchResponseWriter {
    json: Vec<u8>,
    /// The memory reserved for the values and route hints in the current chunk.
    reservation: Reservation,
    /// How many more bytes this response may use without charging them to the node's memory budget. Starts at
    /// [`UNCHARGED_RESPONSE_BYTES_MAX`].
    uncharged_bytes_left: usize,
    wants_route_hints: bool,
}

impl BatchResponseWriter {
    /// Appends the response line for a completed operation of the batch.
    fn write_part(&mut self, gateway: &Gateway, CompletedBatchOp { part_index, key, result }: CompletedBatchOp) {
        self.write_formatted(format_args!(r#"{{"part":{part_index}"#));
        match result {
            Ok(OpResult::Found(Some(found), _)) => {
                match self.reserve(gateway, encoded_field_bytes_max("value", &found.value)) {
                    Ok(()) => self.write_value(&found),
                    Err(full) => self.write_error(&ApiError::for_key("", full)),
                }
            }
            Ok(OpResult::Found(None, _)) => {
                self.write_error(&ApiError::new(StatusCode::NOT_FOUND, "", "the key is missing"))
            }
            Ok(OpResult::Written(written)) => self.write_condition_result(written.condition_result),
            Ok(_) => self.write_error(&Error::unexpected_reply("a part").with_unknown_outcome().into()),
            Err(error) => self.write_error(&error),
        }
        // Look up the route hint only after the operation has run, because running it refreshes a stale entry in the
        // route cache.
        if self.wants_route_hints
            && let Some(hint) = gateway.route_hint(Some(&key)).filter(|hint| hint.remote_leader.is_some())
            && let hint = hint.to_string()
            && self.reserve(gateway, hint.len()).is_ok()
        {
            append_field(&mut self.json, "route-hint", hint.as_bytes());
        }
        self.json.extend_from_slice(b"}\n");
    }

    fn write_value(&mut self, FoundValue { value, version, remaining_ttl_millis: millis_left }: &FoundValue) {
        self.json.reserve(value.len() + LINE_OVERHEAD_BYTES);
        self.write_formatted(format_args!(r#","status":200,"version":"{version}""#));
        if let Some(millis) = millis_left {
            self.write_formatted(format_args!(r#","ttl":"{millis}ms""#));
        }
        append_field(&mut self.json, "value", value);
    }

    fn write_condition_result(&mut self, ConditionalWriteResult { is_applied, version }: ConditionalWriteResult) {
        if is_applied {
            self.json.extend_from_slice(br#","status":200"#);
        } else {
            let reason = format!("nothing was changed, since {}", condition_failed_message(version));
            self.write_error(&ApiError::new(StatusCode::PRECONDITION_FAILED, "", reason));
        }
        if let Some(version) = version {
            self.write_formatted(format_args!(r#","version":"{version}""#));
        }
    }

    fn write_error(&mut self, ApiError { status, code, message: error, next_sequence_number, .. }: &ApiError) {
        self.write_formatted(format_args!(r#","status":{}"#, status.as_u16()));
        append_field(&mut self.json, "error", error.as_bytes());
        append_field(&mut self.json, "code", <&str>::from(code).as_bytes());
        if let Some(next) = next_sequence_number {
            self.write_formatted(format_args!(r#","next-number":{next}"#));
        }
    }

    fn write_formatted(&mut self, json: std::fmt::Arguments<'_>) {
        self.json.write_fmt(json).expect("writing to a Vec cannot fail");
    }

    /// Accounts for `bytes` more bytes of the response. The first [`UNCHARGED_RESPONSE_BYTES_MAX`] of a response need
    /// no reservation. Bytes that do not fit into what is left of that allowance are reserved from the memory pool for
    /// responses.
    fn reserve(&mut self, gateway: &Gateway, bytes: usize) -> Result<(), PoolExhausted> {
        if let Some(rest) = self.uncharged_bytes_left.checked_sub(bytes) {
            self.uncharged_bytes_left = rest;
            return Ok(());
        }
        let total = self.reservation.reserved_units() + bytes;
        gateway.resource_pools.response_bytes.resize(&mut self.reservation, total)
    }

    /// Removes and returns the JSON that has been buffered for the response so far. Its memory stays reserved until the
    /// returned bytes are dropped.
    fn take_chunk(&mut self) -> Bytes {
        // Release the buffer's spare capacity, because the memory reservation covers only the bytes that are in use.
        attach_reservation(
            std::mem::take(&mut self.json).into_boxed_slice().into(),
            std::mem::take(&mut self.reservation),
        )
    }
}
