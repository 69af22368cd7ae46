//! Deadlines and memory accounting for a batch of commands that arrived together.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use matrixkv_base::{
    probe::probe,
    threshold::{Threshold, threshold},
    types::Instant,
};
use matrixkv_env::within;
use matrixkv_node::{
    budget::{PermitPool, PoolExhausted, Reservation},
    error::{Cause, Error},
    gateway::{Gateway, InFlightRequestGuard},
};

use super::{error, group_limits::PipelineLimits, resp::Reply, slot::WallClockReading};

/// The maximum time until the server replies to a Redis command. It is below three seconds, because many clients time
/// out then and resend the command.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_millis(2500);
/// The part of a command's timeout that is reserved for committing its transaction. A commit that times out has an
/// unknown outcome.
const COMMIT_TIME_RESERVE: Duration = Duration::from_millis(150);
/// How long the replies of a pipeline may stay buffered, not counting the command in progress. A client that receives
/// nothing within its timeout resends the whole pipeline.
const REPLY_FLUSH_DELAY_MAX: Duration = Duration::from_millis(200);
/// The maximum number of *lanes*, the independent command sequences of a pipeline, that a connection runs concurrently.
pub(super) const PARALLEL_LANES_MAX: Threshold<usize> = threshold!("redis-keys-at-once", 64);
/// The bytes of requests, and likewise of replies, that each connection may hold without reserving memory. This keeps
/// small commands working while other clients exhaust the memory.
pub(super) const UNCHARGED_BUFFER_BYTES_MAX: usize = 16 << 10;
/// The delay before retrying when the node has too many requests in flight, or no free memory.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The execution context shared by the commands that arrived together on a connection.
pub(super) struct CommandBatch {
    pub gateway: Gateway,
    /// The number of lanes (independent command sequences of the pipeline) that are running concurrently. Together they
    /// may hold only [`UNCHARGED_BUFFER_BYTES_MAX`] bytes without reserving memory, since that limit applies to the
    /// whole connection.
    pub parallel_lane_count: usize,
    /// The connection's adaptive pipeline limits, which are carried over to its next batch.
    pub pipeline_limits: PipelineLimits,
    /// The time at which an earlier write in the pipeline failed with `UNKNOWN` or `NOTDONE`, if one did. Later writes
    /// are rejected, since they may depend on it.
    pub write_failed_at: Option<Instant>,
    /// Whether the node could not reserve memory for this batch's requests. They are small enough to run anyway, but
    /// `MULTI` and `WATCH` must not keep them in memory afterwards.
    pub lacks_memory_reservation: bool,
    /// Whether the port is closing, so that commands on keys are rejected.
    pub is_port_closing: bool,
    /// The number of keys that `GET` and `MGET` have found.
    pub keyspace_hits: u64,
    /// The number of keys that `GET` and `MGET` have not found.
    pub keyspace_misses: u64,
    /// Whether the batch is a single command whose client waits for the reply before it sends another.
    is_unpipelined: bool,
    deadline: Instant,
    /// When replies were last flushed, or when the commands arrived if none have been.
    replies_flushed_at: Instant,
    /// Whether a command has timed out.
    has_timed_out: AtomicBool,
}

/// A reply, together with the memory reserved for it.
pub(super) struct ReplyWithReservation {
    pub reply: Reply,
    pub memory: Reservation,
}

impl From<Reply> for ReplyWithReservation {
    /// Wraps a reply without reserving memory. The reply must be small, or share its bytes with the request.
    fn from(reply: Reply) -> ReplyWithReservation {
        ReplyWithReservation { reply, memory: Reservation::default() }
    }
}

/// The reason why a command did not produce a reply.
pub(super) enum CommandError {
    Failed(Error),
    /// The command had no effect, and can be retried once this many bytes of memory are free for its reply.
    NeedsMemory(usize),
}

impl CommandError {
    /// Converts the command's error into the one to report to the client, when the command will not be retried. A
    /// request for more memory becomes an out-of-memory error.
    pub fn into_failure(self) -> Error {
        match self {
            CommandError::Failed(failure) => failure,
            CommandError::NeedsMemory(_) => Error::from(PoolExhausted),
        }
    }
}

impl From<Error> for CommandError {
    fn from(failure: Error) -> CommandError {
        CommandError::Failed(failure)
    }
}

impl CommandBatch {
    pub fn new(gateway: Gateway, is_unpipelined: bool, pipeline_limits: PipelineLimits) -> Self {
        let now = gateway.env.now();
        CommandBatch {
            gateway,
            parallel_lane_count: 1,
            pipeline_limits,
            write_failed_at: None,
            lacks_memory_reservation: false,
            is_port_closing: false,
            keyspace_hits: 0,
            keyspace_misses: 0,
            is_unpipelined,
            deadline: now + COMMAND_TIMEOUT,
            replies_flushed_at: now,
            has_timed_out: AtomicBool::new(false),
        }
    }

    /// Gives the next commands of the pipeline a fresh timeout. Does nothing once a command has timed out: the client
    /// may be gone by then, so the remaining commands are not started.
    pub fn renew_deadline(&mut self) {
        if !*self.has_timed_out.get_mut() {
            self.deadline = self.gateway.env.now() + COMMAND_TIMEOUT;
        }
    }

    /// Returns how much of `COMMAND_TIMEOUT` has elapsed since the deadline was last set.
    pub fn elapsed(&self) -> Duration {
        COMMAND_TIMEOUT.saturating_sub(self.deadline - self.gateway.env.now())
    }

    /// Returns whether a command has timed out, in which case no further command is started.
    pub fn has_timed_out(&self) -> bool {
        self.has_timed_out.load(Ordering::Relaxed)
    }

    /// Records that a command which may write has failed. If its outcome is unknown or the failure is transient (the
    /// Redis errors `UNKNOWN` and `NOTDONE`), all later writes of the pipeline are rejected.
    pub fn record_failed_write(&mut self, failure: &Error) {
        if failure.is_outcome_unknown() || failure.is_transient() {
            self.write_failed_at.get_or_insert(self.gateway.env.now());
        }
    }

    /// Returns an error if an earlier write in the pipeline has failed.
    pub fn ensure_no_failed_write(&self) -> Result<(), Error> {
        if self.write_failed_at.is_some() {
            probe!(Protocols, "a write of a pipeline is refused after a failed one");
            return Err(Error::new(Cause::Unavailable, "an earlier write of this pipeline has failed"));
        }
        Ok(())
    }

    /// Returns whether the buffered replies should be flushed, because `REPLY_FLUSH_DELAY_MAX` has passed since the
    /// last flush.
    pub fn is_flush_due(&self) -> bool {
        self.gateway.env.now().since(self.replies_flushed_at) >= REPLY_FLUSH_DELAY_MAX
    }

    /// Records that the buffered replies have been flushed.
    pub fn record_reply_flush(&mut self) {
        self.replies_flushed_at = self.gateway.env.now();
        // Authenticate again. A client that reads its replies slowly can prolong the flush, and its user may have been
        // removed meanwhile.
        self.gateway = self.gateway.reauthenticate();
    }

    /// Counts the hits and misses in the reply to `GET` or `MGET`.
    pub fn record_hits_and_misses(&mut self, reply: &Reply) {
        match reply {
            Reply::BulkString(_) => self.keyspace_hits += 1,
            Reply::Nil => self.keyspace_misses += 1,
            Reply::List(replies) => replies.iter().for_each(|reply| self.record_hits_and_misses(reply)),
            _ => {}
        }
    }

    /// Returns an error if the port is closing, in which case no command on keys may start.
    pub fn ensure_port_open(&self) -> Result<(), Error> {
        if self.is_port_closing {
            let cause = if self.gateway.status.is_stopping() { Cause::Stopping } else { Cause::Unavailable };
            return Err(Error::new(cause, "this node is closing its Redis port; connect to another node"));
        }
        Ok(())
    }

    pub fn clock(&self) -> WallClockReading {
        WallClockReading { unix_millis: self.gateway.env.unix_time().as_millis() as u64 }
    }

    /// Returns the error reply for a failed command.
    pub fn error_reply(&self, failure: &Error) -> Reply {
        error::to_error_reply(failure, self.is_unpipelined)
    }

    /// Runs `work` with the batch's deadline. A timeout has an unknown outcome, unless `is_read` is set.
    pub async fn with_deadline<T, F>(
        &self,
        is_read: bool,
        work: impl Future<Output = Result<T, F>>,
    ) -> Result<T, CommandError>
    where
        CommandError: From<F>,
    {
        let remaining = self.deadline - self.gateway.env.now();
        if remaining.is_zero() || self.has_timed_out() {
            probe!(Protocols, "the rest of a pipeline is not begun after a late command");
            return Err(CommandError::Failed(Error::new(Cause::Unavailable, "the commands before it took too long")));
        }
        let timed_out = || {
            self.has_timed_out.store(true, Ordering::Relaxed);
            let reason = "no answer in time";
            if is_read {
                Error::new(Cause::Unavailable, reason)
            } else {
                Error::unknown_outcome(Cause::Unavailable, reason)
            }
        };
        match within(&self.gateway.env, remaining, work).await {
            Some(result) => Ok(result?),
            None => Err(CommandError::Failed(timed_out())),
        }
    }

    /// Runs the read or lock phase of a transaction, with a timeout that leaves time for the commit that follows.
    pub async fn with_precommit_deadline<T>(
        &self,
        work: impl Future<Output = Result<T, CommandError>>,
    ) -> Result<T, CommandError> {
        let remaining = (self.deadline - self.gateway.env.now()).saturating_sub(COMMIT_TIME_RESERVE);
        within(&self.gateway.env, remaining, work).await.unwrap_or_else(|| {
            self.has_timed_out.store(true, Ordering::Relaxed);
            Err(Error::new(Cause::Unavailable, "no answer in time").into())
        })
    }

    /// Counts a command as in flight. If the node has too many requests in flight, waits for a free slot until the
    /// deadline.
    pub async fn acquire_request_slot(&self, is_read: bool) -> Result<InFlightRequestGuard<'_>, Error> {
        self.ensure_port_open()?;
        if !is_read {
            self.ensure_no_failed_write()?;
        }
        while self.gateway.env.now() < self.deadline {
            match self.gateway.try_admit() {
                Ok(in_flight) => return Ok(in_flight),
                Err(_) => self.gateway.env.sleep(OVERLOAD_RETRY_DELAY).await,
            }
        }
        self.gateway.admit(if is_read { "get" } else { "set" }).map_err(Error::from)
    }

    /// Returns whether a reply of `bytes` bytes needs a memory reservation. A connection may hold
    /// [`UNCHARGED_BUFFER_BYTES_MAX`] without one, divided equally among the lanes of its pipeline that run
    /// concurrently.
    pub fn needs_memory_reservation(&self, bytes: usize) -> bool {
        bytes * self.parallel_lane_count > UNCHARGED_BUFFER_BYTES_MAX
    }

    /// Resizes `memory` to cover a reply of `bytes` bytes, without waiting.
    pub fn try_reserve_reply(&self, memory: &mut Reservation, bytes: usize) -> Result<(), CommandError> {
        let charged_bytes = if self.needs_memory_reservation(bytes) { bytes } else { 0 };
        let more = charged_bytes.saturating_sub(memory.reserved_units());
        // Leave half of the memory pool free while several lanes of a pipeline run concurrently. Replies are sent in
        // order, so this reply keeps its memory until all earlier commands have replied. If it took the last memory, an
        // earlier command in another lane could never get any.
        if self.parallel_lane_count > 1
            && more > 0
            && !self.gateway.resource_pools.response_bytes.would_stay_half_free(more)
        {
            return Err(CommandError::NeedsMemory(bytes));
        }
        self.gateway
            .resource_pools
            .response_bytes
            .resize(memory, charged_bytes)
            .map_err(|_| CommandError::NeedsMemory(bytes))
    }

    /// Resizes `memory` to `bytes` in `pool`, waiting for other commands to free memory if necessary.
    pub async fn wait_to_reserve_memory(
        &self,
        pool: &PermitPool,
        memory: &mut Reservation,
        bytes: usize,
    ) -> Result<(), Error> {
        while let Err(full) = pool.resize(memory, bytes) {
            // Give up just before the deadline, so that a write fails as not executed rather than with an unknown
            // outcome.
            if self.deadline - self.gateway.env.now() <= 2 * OVERLOAD_RETRY_DELAY {
                self.has_timed_out.store(true, Ordering::Relaxed);
                return Err(full.into());
            }
            self.gateway.env.sleep(OVERLOAD_RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Runs `work`, and retries it whenever it lacks the memory for its reply. The connection must not hold another
    /// large reply meanwhile.
    pub async fn retry_on_memory_shortage<F>(&self, work: impl Fn() -> F) -> Result<ReplyWithReservation, Error>
    where
        F: Future<Output = Result<ReplyWithReservation, CommandError>>,
    {
        loop {
            match work().await {
                Ok(reply) => return Ok(reply),
                Err(CommandError::Failed(failure)) => return Err(failure),
                Err(CommandError::NeedsMemory(_)) if self.deadline <= self.gateway.env.now() => {
                    return Err(Error::from(PoolExhausted));
                }
                Err(CommandError::NeedsMemory(bytes)) => {
                    self.wait_to_reserve_memory(
                        &self.gateway.resource_pools.response_bytes,
                        &mut Reservation::default(),
                        bytes,
                    )
                    .await?
                }
            }
        }
    }
}
