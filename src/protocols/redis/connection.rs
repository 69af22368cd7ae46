//! The connection loop: reads requests, singly or pipelined, and replies to them in order.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use matrixkv_base::{
    config::Config,
    gauge::gauge,
    log,
    probe::probe,
    threshold::{Threshold, threshold},
    types::Role,
};
use matrixkv_env::within;
use matrixkv_node::{
    access::Caller,
    budget::{PoolExhausted, Reservation},
    error::Error,
    gateway::Gateway,
    port::{Connection, Port, PortContext},
};

use super::{
    batch::{COMMAND_TIMEOUT, CommandBatch, UNCHARGED_BUFFER_BYTES_MAX},
    cursors::ScanCursors,
    draft::KeyCommand,
    group_limits::{PipelineLimits, PipelineOrder},
    info::RedisPortStats,
    parse::{Command, parse},
    pipeline::Pipeline,
    resp::{ArgsDiscardReason, ProtocolError, Reply, Request, RequestLimits, RequestParser},
    sentinel::SentinelAddresses,
    session::{ServerState, Session},
    socket::{IDLE_TIMEOUT, Socket},
};

/// The maximum number of requests processed as one batch.
const BATCH_REQUESTS_MAX: Threshold<usize> = threshold!("pipeline-requests", 1024);
/// The memory in bytes of pending requests at which a batch stops reading more from the socket.
const BATCH_BYTES_MAX: Threshold<usize> = threshold!("pipeline-bytes", 1 << 20);
/// The maximum number of arguments in one request.
const ARGS_PER_REQUEST_MAX: usize = 65_536;
/// The request limits for unauthenticated clients, which must not be able to exhaust the node's memory.
const UNAUTHENTICATED_LIMITS: RequestLimits = RequestLimits { arg_bytes_max: 16 << 10, arg_count_max: 64 };
/// How long a node that is shutting down continues to execute the commands of a pipeline.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// How long a connection may continue to read requests after its port has closed.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(2500);

/// The reason why a connection is closed abnormally.
#[derive(Debug, thiserror::Error)]
enum DisconnectReason {
    #[error(transparent)]
    Malformed(#[from] ProtocolError),
    #[error("a long request or transaction was not continued for {IDLE_TIMEOUT:?}")]
    IdleTimeout,
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Serves the Redis protocol until the node stops.
pub(crate) async fn serve(
    gateway: Gateway,
    port: Port,
    owner: &PortContext,
    config: &Config,
    cursors: Arc<ScanCursors>,
) {
    let addresses =
        SentinelAddresses::new(port.address(), &config.addr_advertise_client, config.redis_advertise_addr.as_deref());
    let stats =
        RedisPortStats { started_at: gateway.env.now(), port: addresses.listening.port, ..RedisPortStats::default() };
    let (scripts, connections) = Default::default();
    let shared = Arc::new(ServerState {
        cursors,
        scripts,
        addresses,
        stats,
        connections,
        pipeline_order: PipelineOrder::from_config(config),
    });
    gauge("listed Redis sessions", &shared, |shared| shared.connections.count());
    gauge("Redis sessions", &shared, |shared| {
        shared.stats.open_connections.load(std::sync::atomic::Ordering::Relaxed) as usize
    });
    port.serve(owner, |connection| run(shared.clone(), gateway.for_client(&connection.client_host), connection)).await;
}

/// Serves a connection until the client disconnects or the port closes.
async fn run(shared: Arc<ServerState>, gateway: Gateway, connection: Connection) {
    let mut session = Session::new(shared, gateway.clone());
    let mut socket = Socket::new(gateway, connection);
    if let Err(reason) = serve_requests(&mut session, &mut socket).await {
        if !matches!(reason, DisconnectReason::Io(_)) {
            socket.push_reply(Reply::Error(format!("ERR {reason}")).into(), 2);
            let _ = socket.flush().await;
        }
        log::debug!(%reason, "Redis connection closed with an error");
    }
    // Free the session's memory and its `CLIENT LIST` entry now, since closing may wait for the client.
    drop(session);
    socket.close().await;
}

/// The requests that have been received and have no reply yet.
#[derive(Default)]
struct UnansweredRequests {
    parser: RequestParser,
    requests: Vec<Request>,
    /// The memory in bytes used by `requests`, and by the commands and watched keys waiting for `EXEC`.
    buffered_request_bytes: usize,
    /// The memory reservation for `buffered_request_bytes` and for the request that the parser has partly received. It
    /// excludes the first [`UNCHARGED_BUFFER_BYTES_MAX`] bytes, which a connection may buffer without a reservation.
    memory: Reservation,
}

impl UnansweredRequests {
    /// Resizes the reservation to cover all pending requests, and returns whether enough memory was available.
    fn reserve_memory(&mut self, gateway: &Gateway) -> bool {
        let bytes = (self.buffered_request_bytes + self.parser.partial_request_bytes())
            .saturating_sub(UNCHARGED_BUFFER_BYTES_MAX);
        gateway
            .resource_pools
            .request_body_bytes
            .resize(&mut self.memory, bytes.next_multiple_of(UNCHARGED_BUFFER_BYTES_MAX))
            .is_ok()
    }

    /// Parses the requests that have already arrived, up to the limits of one batch.
    fn read_batch(&mut self, gateway: &Gateway, socket: &mut Socket) -> Result<(), ProtocolError> {
        let is_authenticated = gateway.caller().require_role(Role::Client).is_ok();
        let allowed = if is_authenticated {
            RequestLimits { arg_bytes_max: gateway.limits.body_bytes_max, arg_count_max: ARGS_PER_REQUEST_MAX }
        } else {
            UNAUTHENTICATED_LIMITS
        };
        // Parse one request at a time until the client is authenticated, so that the request after `AUTH` gets the
        // user's limits.
        let requests_max = if is_authenticated { BATCH_REQUESTS_MAX.get() } else { 1 };
        while self.requests.len() < requests_max {
            let request = self.parser.next(&mut socket.input, allowed)?;
            let bytes = request.as_ref().map_or(0, Request::estimated_memory_bytes);
            self.buffered_request_bytes += bytes;
            let fits = self.reserve_memory(gateway);
            match request {
                Some(request) if !fits && bytes > UNCHARGED_BUFFER_BYTES_MAX => {
                    self.requests.push(request.skip(ArgsDiscardReason::NoMemory))
                }
                Some(request) => self.requests.push(request),
                None if self.requests.is_empty() => {
                    if !fits && self.parser.partial_request_bytes() > UNCHARGED_BUFFER_BYTES_MAX {
                        self.parser.skip(ArgsDiscardReason::NoMemory);
                        self.reserve_memory(gateway);
                    }
                    break;
                }
                None => {
                    let is_short =
                        self.buffered_request_bytes + self.parser.partial_request_bytes() < BATCH_BYTES_MAX.get();
                    if !(fits
                        && is_short
                        && gateway.resource_pools.request_body_bytes.would_stay_half_free(0)
                        && socket.try_read())
                    {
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

async fn serve_requests(session: &mut Session, socket: &mut Socket) -> Result<(), DisconnectReason> {
    let mut pending = UnansweredRequests::default();
    let mut is_pipeline = false;
    let mut closing_since = None;
    let mut pipeline_limits = PipelineLimits::new(session.pipeline_order());
    let mut write_failed_at = None;
    while !session.should_close() {
        let gateway = session.gateway();
        let closing_for = socket.is_closing().then(|| {
            let now = gateway.env.now();
            now.since(*closing_since.get_or_insert(now))
        });
        // Once the port is closing, serve this connection only for a limited time. Waiting until it is idle would not
        // work, because a client that pipelines continuously always has a request in progress.
        if closing_for > Some(DRAIN_TIMEOUT) {
            break;
        }
        probe!(
            Protocols,
            session.has_token() && matches!(gateway.caller(), Caller::Unauthenticated(_)),
            "the user of an open Redis connection is removed"
        );
        pending.buffered_request_bytes = session.queued_memory();
        let parse_result = pending.read_batch(&gateway, socket);
        let requests = std::mem::take(&mut pending.requests);
        if requests.is_empty() && parse_result.is_ok() {
            probe!(Protocols, pending.parser.has_partial_request(), "a Redis request arrives in parts");
            socket.mark_waiting_for_request(pending.parser.has_partial_request());
            let is_open = match pending.memory.reserved_units() {
                0 => socket.read().await?,
                _ => within(&gateway.env, IDLE_TIMEOUT, socket.read()).await.ok_or(DisconnectReason::IdleTimeout)??,
            };
            // After a script with an unknown outcome, keep the connection open briefly. The django-redis client
            // increments with a Lua script, and on an error repeats the increment with plain commands, which could
            // count twice. `Session::reject_exists_after_uncertain_script` can reject these commands only if they
            // arrive on this connection.
            let expects_more = is_pipeline || session.is_script_outcome_unknown();
            if !(is_open || expects_more && socket.read_with_short_timeout().await) {
                return Ok(());
            }
            continue;
        }
        socket.begin_request();
        let is_last = !socket.has_input() && !pending.parser.has_partial_request();
        let mut batch = CommandBatch::new(gateway, requests.len() == 1 && is_last && !is_pipeline, pipeline_limits);
        // After a write fails, the later writes of its pipeline are rejected, but only for `COMMAND_TIMEOUT`. A client
        // shared by many callers may pipeline without ever pausing, and would otherwise be rejected forever.
        batch.write_failed_at =
            write_failed_at.filter(|at| is_pipeline && batch.gateway.env.now().since(*at) < COMMAND_TIMEOUT);
        batch.lacks_memory_reservation = !pending.reserve_memory(&batch.gateway);
        // While closing, reply to the rest of a pipeline with errors. Without replies, the client would resend the
        // whole pipeline, including the commands already executed.
        batch.is_port_closing =
            closing_for.is_some_and(|time| !batch.gateway.stop_signal.is_raised() || time > SHUTDOWN_GRACE_PERIOD);
        let count = requests.len() as u64;
        session.stats().processed_commands.fetch_add(count, Ordering::Relaxed);
        execute_batch(session, requests, &mut batch, socket).await?;
        pipeline_limits = batch.pipeline_limits;
        write_failed_at = batch.write_failed_at;
        session.update_client_entry(&batch.gateway, count);
        session.stats().keyspace_hits.fetch_add(batch.keyspace_hits, Ordering::Relaxed);
        session.stats().keyspace_misses.fetch_add(batch.keyspace_misses, Ordering::Relaxed);
        socket.flush().await?;
        parse_result?;
        // If more input has already arrived, the client sent it without waiting for the replies, so it is pipelining.
        is_pipeline = socket.has_input() || pending.parser.has_partial_request();
    }
    Ok(())
}

/// Executes a batch of requests and buffers their replies. Consecutive commands on keys are combined into shared
/// requests to the shards.
async fn execute_batch(
    session: &mut Session,
    requests: Vec<Request>,
    batch: &mut CommandBatch,
    socket: &mut Socket,
) -> io::Result<()> {
    let mut pipeline = Pipeline::default();
    for request in requests {
        if matches!(request, Request::ArgsDiscarded(_, ArgsDiscardReason::NoMemory)) {
            // This request was skipped for lack of memory, and may have been a write. Record it as a failed write,
            // which makes the pipeline's later writes fail too. The commands queued before it must not be affected, so
            // run them first.
            std::mem::take(&mut pipeline).run(batch, session.resp_version(), socket).await?;
            batch.record_failed_write(&Error::from(PoolExhausted));
        }
        let command = parse_request(request, session, batch).inspect(|command| session.record_command(command));
        match command.and_then(|command| session.reject_exists_after_uncertain_script(command)) {
            Ok(Command::OnKeys(name, KeyCommand::PerKey(on_keys))) if !session.is_queueing() => {
                pipeline.add(name, on_keys);
            }
            other => {
                std::mem::take(&mut pipeline).run(batch, session.resp_version(), socket).await?;
                let reply = match other {
                    Ok(command) => session.run(command, batch).await,
                    Err(error) => session.reject_command(error).into(),
                };
                socket.push_reply(reply, session.resp_version());
                if session.should_close() {
                    return Ok(());
                }
                socket.flush_if_due(batch).await?;
            }
        }
    }
    pipeline.run(batch, session.resp_version(), socket).await
}

/// Parses a request into a command, or returns its error reply.
fn parse_request(request: Request, session: &mut Session, batch: &CommandBatch) -> Result<Command, Reply> {
    let max = batch.gateway.limits.body_bytes_max;
    let (name, reason) = match request {
        Request::Args(args) => {
            let command = parse(&args, batch.gateway.env.unix_time().as_millis() as u64)?;
            session.check_selected_database(&command, batch)?;
            return Ok(command);
        }
        Request::ArgsDiscarded(name, reason) => (name, reason),
    };
    let failure = match reason {
        ArgsDiscardReason::TooLong => Error::invalid(format!(
            "the request has more than {max} bytes (limits.body-bytes-max) or {ARGS_PER_REQUEST_MAX} arguments"
        )),
        ArgsDiscardReason::NoMemory => Error::from(PoolExhausted),
    };
    session.record_failure(name, &failure);
    Err(batch.error_reply(&batch.gateway.caller().require_role(Role::Client).err().unwrap_or(failure)))
}
