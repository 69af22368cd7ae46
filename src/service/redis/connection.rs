//! The connection loop: reads requests, singly or pipelined, and replies to them in order.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{
    batch::{ANSWER_MAX, Batch, FREE_BYTES},
    cursors::Cursors,
    draft::KeyCommand,
    info::Stats,
    pace::{Order, Pace},
    parse::{Command, parse},
    pipeline::Pipeline,
    resp::{Allowed, Malformed, Reader, Reply, Request, Skip},
    sentinel::Addresses,
    session::{Session, Shared},
    socket::{SILENCE_MAX, Socket},
};
use crate::{
    access::Caller,
    budget::{Full, Share},
    config::Config,
    env::{Env, within},
    error::Error,
    front::Front,
    gauge::gauge,
    log,
    port::{Connection, Port, PortOwner},
    probe::probe,
    threshold::{Threshold, threshold},
    types::Role,
};

/// The maximum number of requests processed as one batch.
const PIPELINE_MAX: Threshold<usize> = threshold!("pipeline-requests", 1024);
/// The memory in bytes of pending requests at which a batch stops reading more from the socket.
const PIPELINE_BYTES: Threshold<usize> = threshold!("pipeline-bytes", 1 << 20);
/// The maximum number of arguments in one request.
const ARGS_MAX: usize = 65_536;
/// The request limits for unauthenticated clients, which must not be able to exhaust the node's memory.
const STRANGER: Allowed = Allowed { bytes: 16 << 10, args: 64 };
/// How long a node that is shutting down continues to execute the commands of a pipeline.
const SHUTDOWN_SERVICE: Duration = Duration::from_secs(2);
/// How long a connection may continue to read requests after its port has closed.
const CLOSING_MAX: Duration = Duration::from_millis(2500);

/// The reason why a connection is closed abnormally.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("a long request or transaction was not continued for {SILENCE_MAX:?}")]
    Silent,
    #[error("{0}")]
    Stream(#[from] io::Error),
}

/// Serves the Redis protocol until the node stops.
pub(crate) async fn serve<E: Env>(
    front: Front<E>,
    port: Port<E>,
    owner: &PortOwner,
    config: &Config,
    cursors: Arc<Cursors>,
) {
    let addresses =
        Addresses::new(port.address(), &config.addr_advertise_client, config.redis_advertise_addr.as_deref());
    let stats = Stats { began: front.env.now(), port: addresses.direct.port, ..Stats::default() };
    let (scripts, connections) = Default::default();
    let shared = Arc::new(Shared { cursors, scripts, addresses, stats, connections, order: Order::of(config) });
    gauge("listed Redis sessions", &shared, |shared| shared.connections.count());
    gauge("Redis sessions", &shared, |shared| shared.stats.open.load(std::sync::atomic::Ordering::Relaxed) as usize);
    port.serve(owner, |connection| run(shared.clone(), front.for_client(&connection.client), connection)).await;
}

/// Serves a connection until the client disconnects or the port closes.
async fn run<E: Env>(shared: Arc<Shared>, front: Front<E>, connection: Connection<E>) {
    let mut session = Session::new(shared, front.clone());
    let mut socket = Socket::new(front, connection);
    if let Err(why) = serve_requests(&mut session, &mut socket).await {
        if !matches!(why, Ended::Stream(_)) {
            socket.put(Reply::Error(format!("ERR {why}")).into(), 2);
            let _ = socket.flush().await;
        }
        log::debug!(%why, "a Redis connection ended early");
    }
    // Free the session's memory and its `CLIENT LIST` entry now, since closing may wait for the client.
    drop(session);
    socket.close().await;
}

/// The requests that have been received and have no reply yet.
#[derive(Default)]
struct Arrived {
    reader: Reader,
    requests: Vec<Request>,
    /// The memory in bytes used by `requests`, and by the commands and watched keys waiting for `EXEC`.
    bytes: usize,
    /// The reservation that covers `bytes` and the reader's partial request, apart from the free allowance.
    memory: Share,
}

impl Arrived {
    /// Resizes the reservation to cover all pending requests, and returns whether enough memory was available.
    fn count<E: Env>(&mut self, front: &Front<E>) -> bool {
        let bytes = (self.bytes + self.reader.memory()).saturating_sub(FREE_BYTES);
        front.budget.requests.resize(&mut self.memory, bytes.next_multiple_of(FREE_BYTES)).is_ok()
    }

    /// Parses the requests that have already arrived, up to the limits of one batch.
    fn take<E: Env>(&mut self, front: &Front<E>, socket: &mut Socket<E>) -> Result<(), Malformed> {
        let is_known = front.caller().demand(Role::Client).is_ok();
        let allowed = if is_known { Allowed { bytes: front.limits.body_bytes_max, args: ARGS_MAX } } else { STRANGER };
        // Parse one request at a time until the client is authenticated, so that the request after `AUTH` gets the
        // user's limits.
        let requests_max = if is_known { PIPELINE_MAX.get() } else { 1 };
        while self.requests.len() < requests_max {
            let request = self.reader.next(&mut socket.input, allowed)?;
            let bytes = request.as_ref().map_or(0, Request::memory);
            self.bytes += bytes;
            let fits = self.count(front);
            match request {
                Some(request) if !fits && bytes > FREE_BYTES => self.requests.push(request.skip(Skip::NoMemory)),
                Some(request) => self.requests.push(request),
                None if self.requests.is_empty() => {
                    if !fits && self.reader.memory() > FREE_BYTES {
                        self.reader.skip(Skip::NoMemory);
                        self.count(front);
                    }
                    break;
                }
                None => {
                    let is_short = self.bytes + self.reader.memory() < PIPELINE_BYTES.get();
                    if !(fits && is_short && front.budget.requests.can_spare(0) && socket.read_now()) {
                        break;
                    }
                }
            }
            if !fits {
                break;
            }
        }
        Ok(())
    }
}

async fn serve_requests<E: Env>(session: &mut Session<E>, socket: &mut Socket<E>) -> Result<(), Ended> {
    let mut arrived = Arrived::default();
    let mut is_pipeline = false;
    let mut closing_since = None;
    let mut pace = Pace::new(session.order());
    let mut write_failed_at = None;
    while !session.is_over() {
        let front = session.front();
        let closing_for = socket.is_closing().then(|| {
            let now = front.env.now();
            now.since(*closing_since.get_or_insert(now))
        });
        // Enforce a time limit: a client that pipelines continuously always has a request in progress.
        if closing_for > Some(CLOSING_MAX) {
            break;
        }
        probe!(
            Protocols,
            session.has_token() && matches!(front.caller(), Caller::Stranger(_)),
            "the user of an open Redis connection is removed"
        );
        arrived.bytes = session.queued_memory();
        let taken = arrived.take(&front, socket);
        let requests = std::mem::take(&mut arrived.requests);
        if requests.is_empty() && taken.is_ok() {
            probe!(Protocols, arrived.reader.is_waiting(), "a Redis request arrives in parts");
            socket.await_request(arrived.reader.is_waiting());
            let is_open = match arrived.memory.size() {
                0 => socket.read().await?,
                _ => within(&front.env, SILENCE_MAX, socket.read()).await.ok_or(Ended::Silent)??,
            };
            // After a script with an unknown outcome, keep the connection open briefly: the fallback of django-redis
            // can only be rejected if it arrives here.
            let expects_more = is_pipeline || session.is_script_in_doubt();
            if !(is_open || expects_more && socket.read_soon().await) {
                return Ok(());
            }
            continue;
        }
        socket.begin_request();
        let is_last = !socket.has_input() && !arrived.reader.is_waiting();
        let mut batch = Batch::new(front, requests.len() == 1 && is_last && !is_pipeline, pace);
        // Reject writes after a failed one only for a limited time. A client shared by many callers may pipeline
        // without ever pausing, and would be rejected forever.
        batch.write_failed_at =
            write_failed_at.filter(|at| is_pipeline && batch.front.env.now().since(*at) < ANSWER_MAX);
        batch.is_uncounted = !arrived.count(&batch.front);
        // While closing, reply to the rest of a pipeline with errors. Without replies, the client would resend the
        // whole pipeline, including the commands already executed.
        batch.is_refused = closing_for.is_some_and(|time| !batch.front.stop.is_raised() || time > SHUTDOWN_SERVICE);
        let count = requests.len() as u64;
        session.stats().commands.fetch_add(count, Ordering::Relaxed);
        answer(session, requests, &mut batch, socket).await?;
        pace = batch.pace;
        write_failed_at = batch.write_failed_at;
        session.publish(&batch.front, count);
        session.stats().hits.fetch_add(batch.hits, Ordering::Relaxed);
        session.stats().misses.fetch_add(batch.misses, Ordering::Relaxed);
        socket.flush().await?;
        taken?;
        // Further input means that the client did not wait for the reply, so it is pipelining.
        is_pipeline = socket.has_input() || arrived.reader.is_waiting();
    }
    Ok(())
}

/// Executes a batch of requests and buffers their replies. Consecutive commands on keys are combined into shared
/// requests to the shards.
async fn answer<E: Env>(
    session: &mut Session<E>,
    requests: Vec<Request>,
    batch: &mut Batch<E>,
    socket: &mut Socket<E>,
) -> io::Result<()> {
    let mut pipeline = Pipeline::default();
    for request in requests {
        if matches!(request, Request::Skipped(_, Skip::NoMemory)) {
            // The skipped request may have been a write. Run the earlier commands first, so that its failure rejects
            // only later writes.
            std::mem::take(&mut pipeline).run(batch, session.protocol(), socket).await?;
            batch.note_failed_write(&Error::from(Full));
        }
        let command = command_of(request, session, batch).inspect(|command| session.note_command(command));
        match command.and_then(|command| session.stop_fallback(command)) {
            Ok(Command::OnKeys(name, KeyCommand::Each(on_keys))) if !session.is_queueing() => {
                pipeline.add(name, on_keys);
            }
            other => {
                std::mem::take(&mut pipeline).run(batch, session.protocol(), socket).await?;
                let held = match other {
                    Ok(command) => session.run(command, batch).await,
                    Err(error) => session.refuse(error).into(),
                };
                socket.put(held, session.protocol());
                if session.is_over() {
                    return Ok(());
                }
                socket.go_on(batch).await?;
            }
        }
    }
    pipeline.run(batch, session.protocol(), socket).await
}

/// Parses a request into a command, or returns its error reply.
fn command_of<E: Env>(request: Request, session: &mut Session<E>, batch: &Batch<E>) -> Result<Command, Reply> {
    let max = batch.front.limits.body_bytes_max;
    let (name, why) = match request {
        Request::Args(args) => {
            let command = parse(&args, batch.front.env.unix_time().as_millis() as u64).map_err(Reply::Error)?;
            session.check_database(&command, batch)?;
            return Ok(command);
        }
        Request::Skipped(name, why) => (name, why),
    };
    let failure = match why {
        Skip::TooLong => Error::invalid(format!(
            "the request has more than {max} bytes (limits.body-bytes-max) or {ARGS_MAX} arguments"
        )),
        Skip::NoMemory => Error::from(Full),
    };
    session.note_failure(name, &failure);
    Err(batch.error(&batch.front.caller().demand(Role::Client).err().unwrap_or(failure)))
}
