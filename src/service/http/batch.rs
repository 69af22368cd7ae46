//! `POST /batch`: independent gets, sets and deletions in one request. They run at once, as the commands of a Redis
//! pipeline do, so they share turns, raft entries and syncs.
//!
//! Invariants:
//! - each part passes [`Front::execute`] by itself, with its own rights, place in flight, deadline and metrics
//!   (test `each_part_has_its_own_condition_limits_and_outcome`);
//! - the line of a part is sent when that part ends, whatever the others do (test `a_dead_shard_delays_no_other_part`);
//! - no part waits for the client to read, since it may hold a place in a store's queue. Unread values count as memory
//!   (test `values_that_a_client_does_not_read_stay_within_the_memory_for_answers`).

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

/// Bytes of a batch's answer that are not counted, so that short batches work while other clients fill the memory.
const FREE_BYTES: usize = 16 << 10;
/// Bytes that count for each line beside its value and its hint. They are taken before any part begins, since the
/// outcome of a write must not get lost.
const LINE_BYTES: usize = 256;
/// A chunk of the answer ends with the line that passes so many bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// With these, nginx passes each line on at once.
const HEADERS: [(HeaderName, &str); 2] =
    [(header::CONTENT_TYPE, MEDIA_TYPE), (HeaderName::from_static("x-accel-buffering"), "no")];

/// Lines of the answer, and whether they are the last ones.
type Chunk = (Bytes, bool);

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
    // The channel needs no limit, since its chunks are counted.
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

/// Runs all parts, unless the client goes away. The memory of `_body` counts for their values meanwhile.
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
        // Parts that have ended together share a chunk, and so one write to the socket.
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

/// A part that has ended.
struct Ended {
    part: usize,
    /// Empty if the part has a mistake.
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

/// The next chunk of an answer, with a [`crate::api::batch::PartAnswer`] in each line.
#[derive(Default)]
struct Lines {
    json: Vec<u8>,
    /// The memory of its values and hints.
    memory: Share,
    /// The rest of [`FREE_BYTES`].
    free_bytes: usize,
    wants_hints: bool,
}

impl Lines {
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
        // After the part, which has corrected this node's route if that was stale.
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

    /// Takes memory for so many more bytes.
    fn count<E: Env>(&mut self, front: &Front<E>, bytes: usize) -> Result<(), Full> {
        if let Some(rest) = self.free_bytes.checked_sub(bytes) {
            self.free_bytes = rest;
            return Ok(());
        }
        let total = self.memory.size() + bytes;
        front.budget.answers.resize(&mut self.memory, total)
    }

    fn take(&mut self) -> Bytes {
        // The spare capacity of the vector is not counted.
        held(std::mem::take(&mut self.json).into_boxed_slice().into(), std::mem::take(&mut self.memory))
    }
}
