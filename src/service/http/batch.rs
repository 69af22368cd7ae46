//! `POST /batch`: independent gets, sets and deletes in one request. Each operation is called a part. The parts run
//! concurrently, like the commands of a Redis pipeline, so they share turns, raft entries and disk syncs.
//!
//! Invariants:
//! - each part goes through [`Front::execute`] separately, with its own permission check, in-flight permit, deadline
//!   and metrics (test `each_part_has_its_own_condition_limits_and_outcome`);
//! - a part's response line is sent as soon as that part completes, regardless of the others (test
//!   `a_dead_shard_delays_no_other_part`);
//! - no part waits for the client to read, because it may hold a slot in a store's queue. Unread values are charged to
//!   the memory budget instead (test `values_that_a_client_does_not_read_stay_within_the_memory_for_answers`).

use std::{convert::Infallible, io::Write as _, pin::pin};

use axum::{
    body::Body,
    http::{HeaderName, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt,
    future::{Either, select},
    stream::{self, FuturesUnordered},
};
use tokio::sync::mpsc;

use super::{
    answers::{add_hint, unmet, wants_hint},
    bodies::{Received, held, read_body},
    error::ApiError,
    request::batch::Reader,
};
use crate::{
    api::batch::{MEDIA_TYPE, field_bytes_max, put_bytes},
    budget::{Full, Share},
    env::Env,
    error::{Cause, Error},
    front::Front,
    planted,
    probe::probe,
    wire::{Answer, Found, Judged, Op, ReadDetail},
};

/// Bytes of each batch response that are not charged to the budget, so that small batches still work while other
/// clients have exhausted it.
const FREE_BYTES: usize = 16 << 10;
/// Bytes charged for each response line, excluding its value and route hint. They are reserved before any part starts,
/// so that lack of memory cannot lose the outcome of a write.
const LINE_BYTES: usize = 256;
/// Target size of a response chunk, in bytes. A chunk ends with the first line that reaches this size.
const CHUNK_BYTES: usize = 64 << 10;

/// Headers of a batch response. `x-accel-buffering` makes nginx forward each line immediately.
const HEADERS: [(HeaderName, &str); 2] =
    [(header::CONTENT_TYPE, MEDIA_TYPE), (HeaderName::from_static("x-accel-buffering"), "no")];

/// One or more response lines, and whether they are the last ones of the batch.
type Chunk = (Bytes, bool);

/// Handles `POST /batch`. The response is streamed unless all parts complete within the first chunk.
pub(super) async fn batch<E: Env>(front: Front<E>, head: &Parts, body: Body) -> Result<Response, ApiError> {
    let body = read_body(&front, body).await?;
    let detail = ReadDetail::Ttl;
    let (limits, caller, unix_time) = (&front.limits, front.caller(), front.env.unix_time());
    let parts = Reader { body: &body.bytes, limits, caller, unix_time, detail }.parts()?;
    let mut line_memory = Share::default();
    let line_bytes = parts.len() * LINE_BYTES;
    let counted = front.budget.answers.resize(&mut line_memory, line_bytes.saturating_sub(FREE_BYTES));
    counted.map_err(|full| ApiError::of("", full))?;
    let wants_hints = wants_hint(&head.headers);
    let lines = Lines { wants_hints, free_bytes: FREE_BYTES.saturating_sub(line_bytes), ..Lines::default() };
    // The channel can be unbounded, because its chunks are charged to the memory budget.
    let (sender, mut chunks) = mpsc::unbounded_channel();
    front.env.spawn("batch", run(front.clone(), parts, body, lines, sender));
    let lost = || Error::new(Cause::Stopping, "the node stops").may_have_happened();
    let (first, is_all) = chunks.recv().await.ok_or_else(lost)?;
    probe!(Protocols, !is_all, "a batch answers some parts before the others");
    let body = if is_all {
        Body::from(held(first, line_memory))
    } else {
        let rest = stream::poll_fn(move |context| {
            let _counted_until_the_end = &line_memory;
            chunks.poll_recv(context).map(|chunk| chunk.map(|(bytes, _)| bytes))
        });
        Body::from_stream(stream::iter([first]).chain(rest).map(Ok::<_, Infallible>))
    };
    let mut answer = (HEADERS, body).into_response();
    if wants_hints {
        add_hint(&mut answer, front.route_hint(None));
    }
    Ok(answer)
}

/// Runs all parts concurrently and sends their response lines to `chunks`. Stops early if the client disconnects.
/// `_body` is kept so that its reservation covers the parts' values.
async fn run<E: Env>(
    front: Front<E>,
    parts: Vec<Result<Op, ApiError>>,
    _body: Received,
    mut lines: Lines,
    chunks: mpsc::UnboundedSender<Chunk>,
) {
    planted!(NumberPartsByEnd, keep count = parts.len());
    let mut running: FuturesUnordered<_> = (0..).zip(parts).map(|(part, op)| execute(&front, part, op)).collect();
    let mut client_gone = pin!(chunks.closed());
    while let Either::Left((Some(first), _)) = select(running.next(), client_gone.as_mut()).await {
        let mut next = Some(first);
        // Parts that complete together share a chunk, and thus a single socket write.
        while let Some(ended) = next.take() {
            planted!(NumberPartsByEnd, let ended = Ended { part: count - running.len() - 1, ..ended });
            lines.add(&front, ended);
            if lines.json.len() < CHUNK_BYTES {
                next = running.next().now_or_never().flatten();
            }
        }
        let _ = chunks.send((lines.take(), running.is_empty()));
    }
}

/// The result of one part of a batch.
struct Ended {
    /// The part's index in the batch.
    part: usize,
    /// The part's key. Empty if the part is invalid.
    key: Bytes,
    result: Result<Answer, ApiError>,
}

async fn execute<E: Env>(front: &Front<E>, part: usize, op: Result<Op, ApiError>) -> Ended {
    let key = match &op {
        Ok(Op::Read(read)) => read.key.clone(),
        Ok(Op::Write(write)) => write.key.clone(),
        _ => Bytes::new(),
    };
    let result = async {
        let op = op?;
        let _in_flight = front.admit(op.name()).map_err(|full| ApiError::of("", full))?;
        Ok(front.execute(op).await?)
    };
    Ended { part, result: result.await, key }
}

/// Builds the chunks of a batch response, with one [`crate::api::batch::PartAnswer`] per line.
#[derive(Default)]
struct Lines {
    json: Vec<u8>,
    /// The memory reserved for the values and route hints in the current chunk.
    memory: Share,
    /// How much of the uncharged allowance, [`FREE_BYTES`], is left.
    free_bytes: usize,
    wants_hints: bool,
}

impl Lines {
    /// Appends the response line for a completed part.
    fn add<E: Env>(&mut self, front: &Front<E>, Ended { part, key, result }: Ended) {
        self.formatted(format_args!(r#"{{"part":{part}"#));
        match result {
            Ok(Answer::Found(Some(found), _)) => match self.count(front, field_bytes_max("value", &found.value)) {
                Ok(()) => self.found(&found),
                Err(full) => self.failed(&ApiError::of("", full)),
            },
            Ok(Answer::Found(None, _)) => self.failed(&ApiError::new(StatusCode::NOT_FOUND, "", "the key is missing")),
            Ok(Answer::Written(written)) => self.written(written.judged),
            Ok(_) => self.failed(&Error::unexpected_reply("a part").may_have_happened().into()),
            Err(error) => self.failed(&error),
        }
        // Look up the hint only after the part has run, because running it refreshes a stale entry in the route cache.
        if self.wants_hints
            && let Some(hint) = front.route_hint(Some(&key)).filter(|hint| hint.elsewhere.is_some())
            && let hint = hint.to_string()
            && self.count(front, hint.len()).is_ok()
        {
            put_bytes(&mut self.json, "route-hint", hint.as_bytes());
        }
        self.json.extend_from_slice(b"}\n");
    }

    fn found(&mut self, Found { value, version, millis_left }: &Found) {
        self.json.reserve(value.len() + LINE_BYTES);
        self.formatted(format_args!(r#","status":200,"version":"{version}""#));
        if let Some(millis) = millis_left {
            self.formatted(format_args!(r#","ttl":"{millis}ms""#));
        }
        put_bytes(&mut self.json, "value", value);
    }

    fn written(&mut self, Judged { is_done, version }: Judged) {
        if is_done {
            self.json.extend_from_slice(br#","status":200"#);
        } else {
            let why = format!("nothing was changed, since {}", unmet(version));
            self.failed(&ApiError::new(StatusCode::PRECONDITION_FAILED, "", why));
        }
        if let Some(version) = version {
            self.formatted(format_args!(r#","version":"{version}""#));
        }
    }

    fn failed(&mut self, ApiError { status, code, error, next_number, .. }: &ApiError) {
        self.formatted(format_args!(r#","status":{}"#, status.as_u16()));
        put_bytes(&mut self.json, "error", error.as_bytes());
        put_bytes(&mut self.json, "code", <&str>::from(code).as_bytes());
        if let Some(next) = next_number {
            self.formatted(format_args!(r#","next-number":{next}"#));
        }
    }

    fn formatted(&mut self, json: std::fmt::Arguments<'_>) {
        self.json.write_fmt(json).expect("a vector takes all bytes");
    }

    /// Reserves memory for `bytes` more bytes of the response, from the uncharged allowance if they fit into it.
    fn count<E: Env>(&mut self, front: &Front<E>, bytes: usize) -> Result<(), Full> {
        if let Some(rest) = self.free_bytes.checked_sub(bytes) {
            self.free_bytes = rest;
            return Ok(());
        }
        let total = self.memory.size() + bytes;
        front.budget.answers.resize(&mut self.memory, total)
    }

    /// Takes the current chunk, with its memory reservation attached.
    fn take(&mut self) -> Bytes {
        // Shrink the buffer to fit, because its spare capacity is not charged to the budget.
        held(std::mem::take(&mut self.json).into_boxed_slice().into(), std::mem::take(&mut self.memory))
    }
}
