//! A connection: requests arrive, alone or many at once, and are answered in their order.

use std::{
    io,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize},
    },
    time::Duration,
};

use bytes::BytesMut;
use futures_util::future::{Either, select};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{
    cursors::Cursors,
    execute::Batch,
    parse::{Command, parse},
    resp::{Malformed, Reader, Reply, Request},
    session::{Session, Shared},
    together::Together,
};
use crate::{
    env::{Env, within},
    front::{BodyMemory, Caller, Front, Full, Share, accept},
    planted::{Bug, planted},
    probe::probe,
    types::Role,
};

/// Requests that are taken at once.
const PIPELINE_MAX: usize = 1024;
/// Bytes that one read takes. Less does not count as memory of requests.
const READ_BYTES: usize = 16 << 10;
/// Bytes of requests that are read while an answer is written.
const READ_AHEAD_BYTES: usize = 1 << 20;
/// A client that reads no answer for so long is gone.
const WRITE_MAX: Duration = Duration::from_secs(60);

/// Serves the Redis protocol until the node stops.
pub async fn serve<E: Env>(front: Front<E>, listener: E::Listener) {
    let (env, stop) = (front.env.clone(), front.stop.clone());
    let limits = front.limits.clone();
    let cursors = Mutex::new(Cursors::new(&mut env.rng()));
    let shared = Arc::new(Shared { cursors, clients: AtomicU64::new(0), open: AtomicUsize::new(0) });
    accept(env, listener, limits, stop, |stream, from| run(shared.clone(), front.for_client(from), stream)).await;
}

/// The reason why a connection ends early.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Full(#[from] Full),
    #[error("{0}")]
    Stream(#[from] io::Error),
}

async fn run<E: Env>(shared: Arc<Shared>, front: Front<E>, mut stream: E::Stream) {
    let mut session = Session::new(shared, front.clone());
    if let Err(why) = serve_requests(&front, &mut session, &mut stream).await {
        if !matches!(why, Ended::Stream(_)) {
            let mut out = BytesMut::new();
            Reply::Error(format!("ERR {why}")).write(2, &mut out);
            let _ = within(&front.env, WRITE_MAX, stream.write_all(&out)).await;
        }
        tracing::debug!(%why, "a Redis connection ended early");
    }
    let _ = within(&front.env, WRITE_MAX, stream.shutdown()).await;
}

/// The memory of requests that have arrived and are not answered.
#[derive(Default)]
struct Held(Option<Share>);

impl Held {
    fn resize(&mut self, bytes: usize, memory: &BodyMemory) -> Result<(), Full> {
        self.0 = None;
        if bytes > READ_BYTES {
            self.0 = Some(memory.for_request(bytes)?);
        }
        Ok(())
    }
}

async fn serve_requests<E: Env>(
    front: &Front<E>,
    session: &mut Session<E>,
    stream: &mut E::Stream,
) -> Result<(), Ended> {
    let (mut reader, mut input, mut held) = (Reader::default(), BytesMut::new(), Held::default());
    let mut is_pipeline = false;
    while !session.is_over() {
        let (mut requests, mut malformed) = (Vec::new(), None);
        let own = session.front();
        probe!(
            session.has_token() && matches!(own.caller, Caller::Stranger(_)),
            "the user of an open Redis connection is removed"
        );
        // A client that is not known may not fill the memory.
        let bytes_max = own.caller.demand(Role::Client).map_or(READ_BYTES, |()| front.limits.body_bytes_max);
        while requests.len() < PIPELINE_MAX && malformed.is_none() {
            match reader.next(&mut input, bytes_max) {
                Ok(Some(request)) => requests.push(request),
                Ok(None) => break,
                Err(error) => malformed = Some(error),
            }
        }
        if requests.is_empty() && malformed.is_none() {
            probe!(reader.is_waiting(), "a Redis request arrives in parts");
            if !read(front, stream, &mut input).await? {
                return Ok(());
            }
            held.resize(input.len() + reader.bytes(), &front.memory)?;
            continue;
        }
        let is_last = input.is_empty() && !reader.is_waiting();
        let mut batch = Batch::new(own, requests.len() == 1 && is_last && !is_pipeline);
        let mut output = BytesMut::new();
        answer(session, requests, &mut batch, &mut output).await;
        let Some(written) = within(&front.env, WRITE_MAX, write(stream, &output, &mut input)).await else {
            return Ok(());
        };
        written?;
        if let Some(malformed) = malformed {
            return Err(malformed.into());
        }
        // The client did not wait for the answer.
        is_pipeline = !input.is_empty() || reader.is_waiting();
        held.resize(input.len() + reader.bytes() + session.queued_bytes(), &front.memory)?;
    }
    Ok(())
}

/// Reads more. False if the client has closed the connection, or the node stops.
async fn read<E: Env>(front: &Front<E>, stream: &mut E::Stream, input: &mut BytesMut) -> io::Result<bool> {
    if input.is_empty() && input.capacity() > 4 * READ_BYTES {
        // A long request must not stay in memory.
        *input = BytesMut::new();
    }
    input.reserve(READ_BYTES);
    match select(pin!(stream.read_buf(input)), pin!(front.stop.raised())).await {
        Either::Left((read, _)) => Ok(read? > 0),
        Either::Right(_) => Ok(false),
    }
}

/// Writes an answer. Many clients send a whole pipeline before they read, so what arrives meanwhile is read too.
async fn write(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    output: &[u8],
    input: &mut BytesMut,
) -> io::Result<()> {
    let (mut from, mut to) = tokio::io::split(stream);
    let ahead = async {
        while input.len() < READ_AHEAD_BYTES {
            input.reserve(READ_BYTES);
            if from.read_buf(input).await? == 0 {
                break;
            }
        }
        std::future::pending::<io::Result<()>>().await
    };
    let all = async {
        to.write_all(output).await?;
        // TLS keeps the end of a long answer back otherwise.
        to.flush().await
    };
    match select(pin!(ahead), pin!(all)).await {
        Either::Left((result, _)) | Either::Right((result, _)) => result,
    }
}

/// Answers requests that arrived together. Commands run at once, except for those on the key of an earlier one.
async fn answer<E: Env>(session: &mut Session<E>, requests: Vec<Request>, batch: &mut Batch<E>, output: &mut BytesMut) {
    let now = batch.front.env.unix_time().as_millis() as u64;
    let mut together = Together::default();
    for request in requests {
        let command = match request {
            Request::Args(args) => parse(&args, now),
            Request::TooLong => {
                let max = batch.front.limits.body_bytes_max;
                Err(format!("ERR the request has more than {max} bytes (limits.body-bytes-max)"))
            }
        };
        match command {
            Ok(Command::OnKeys(name, on_keys)) if !session.is_queueing() => {
                let waits = !together.may_take(&on_keys);
                if waits {
                    probe!("a pipeline has two commands on one key, and the second waits");
                    std::mem::take(&mut together).run(batch, session.protocol(), output).await;
                    batch.go_on();
                }
                together.add(name, on_keys);
                if waits && planted(Bug::OvertakeInPipeline) {
                    together.forget_keys();
                }
            }
            other => {
                std::mem::take(&mut together).run(batch, session.protocol(), output).await;
                batch.go_on();
                let reply = match other {
                    Ok(command) => session.run(command, batch).await,
                    Err(why) => session.refuse(why),
                };
                reply.write(session.protocol(), output);
                if session.is_over() {
                    return;
                }
            }
        }
    }
    together.run(batch, session.protocol(), output).await;
}
