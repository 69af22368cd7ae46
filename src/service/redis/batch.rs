//! Deadlines and memory accounting for a batch of commands that arrived together.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use super::{error, pace::Pace, resp::Reply, slot::Clock};
use crate::{
    budget::{Full, Pool, Share},
    env::{Env, within},
    error::{Cause, Error},
    front::{Front, InFlight},
    probe::probe,
    threshold::{Threshold, threshold},
    types::Instant,
};

/// The time within which a command gets a reply. Many clients time out after three seconds and resend the command.
pub(super) const ANSWER_MAX: Duration = Duration::from_millis(2500);
/// The part of a command's timeout that is reserved for committing its transaction. A commit that times out has an
/// unknown outcome.
const COMMIT_TIME: Duration = Duration::from_millis(150);
/// How long the replies of a pipeline may stay buffered, not counting the command in progress. A client that receives
/// nothing within its timeout resends the whole pipeline.
const FLUSH_AFTER: Duration = Duration::from_millis(200);
/// The maximum number of pipeline lanes that a connection runs concurrently.
pub(super) const KEYS_AT_ONCE: Threshold<usize> = threshold!("redis-keys-at-once", 64);
/// The bytes of requests, and likewise of replies, that each connection may hold without reserving memory. This keeps
/// small commands working while other clients exhaust the memory.
pub(super) const FREE_BYTES: usize = 16 << 10;
/// The delay before retrying when the node has too many requests in flight, or no free memory.
const PAUSE: Duration = Duration::from_millis(5);

/// The execution context shared by the commands that arrived together on a connection.
pub(super) struct Batch<E: Env> {
    pub front: Front<E>,
    /// The number of pipeline lanes that are currently running. They share the [`FREE_BYTES`] allowance.
    pub running: usize,
    /// The connection's adaptive pipeline limits, which are carried over to its next batch.
    pub pace: Pace,
    /// When an earlier write in the pipeline failed with `UNKNOWN` or `NOTDONE`. Later writes are rejected, since they
    /// may depend on it.
    pub write_failed_at: Option<Instant>,
    /// Whether no memory could be reserved for these requests. They are small enough to run anyway, but must not be
    /// retained, as by `MULTI` or `WATCH`.
    pub is_uncounted: bool,
    /// Whether the port is closing, so that commands on keys are rejected.
    pub is_refused: bool,
    /// The number of keys that `GET` and `MGET` have found.
    pub hits: u64,
    /// The number of keys that `GET` and `MGET` have not found.
    pub misses: u64,
    /// Whether the batch is a single command whose client waits for the reply before it sends another.
    is_alone: bool,
    until: Instant,
    /// When replies were last flushed, or when the commands arrived if none have been.
    flushed_at: Instant,
    /// Whether a command has timed out.
    is_late: AtomicBool,
}

/// A reply, together with the memory reserved for it.
pub(super) struct Held {
    pub reply: Reply,
    pub memory: Share,
}

impl From<Reply> for Held {
    /// Wraps a reply without reserving memory. The reply must be small, or share its bytes with the request.
    fn from(reply: Reply) -> Held {
        Held { reply, memory: Share::default() }
    }
}

/// The reason why a command did not produce a reply.
pub(super) enum Halt {
    Failed(Error),
    /// The command had no effect, and can be retried once this many bytes of memory are free for its reply.
    Lacks(usize),
}

impl Halt {
    /// Converts this into a final error, for a command that will not be retried.
    pub fn into_failure(self) -> Error {
        match self {
            Halt::Failed(failure) => failure,
            Halt::Lacks(_) => Error::from(Full),
        }
    }
}

impl From<Error> for Halt {
    fn from(failure: Error) -> Halt {
        Halt::Failed(failure)
    }
}

impl<E: Env> Batch<E> {
    pub fn new(front: Front<E>, is_alone: bool, pace: Pace) -> Self {
        let now = front.env.now();
        Batch {
            front,
            running: 1,
            pace,
            write_failed_at: None,
            is_uncounted: false,
            is_refused: false,
            hits: 0,
            misses: 0,
            is_alone,
            until: now + ANSWER_MAX,
            flushed_at: now,
            is_late: AtomicBool::new(false),
        }
    }

    /// Renews the deadline for the next commands. After a timeout the deadline is not renewed and the remaining
    /// commands are not started, since the client may be gone.
    pub fn go_on(&mut self) {
        if !*self.is_late.get_mut() {
            self.until = self.front.env.now() + ANSWER_MAX;
        }
    }

    /// Returns how much of their timeout the current commands have used.
    pub fn waited(&self) -> Duration {
        ANSWER_MAX.saturating_sub(self.until - self.front.env.now())
    }

    /// Returns whether a command has timed out, in which case no further command is started.
    pub fn is_late(&self) -> bool {
        self.is_late.load(Ordering::Relaxed)
    }

    /// Records the failure of a command that may write. After `UNKNOWN` or `NOTDONE`, later writes in the pipeline are
    /// rejected.
    pub fn note_failed_write(&mut self, failure: &Error) {
        if failure.is_unknown() || failure.is_transient() {
            self.write_failed_at.get_or_insert(self.front.env.now());
        }
    }

    /// Returns an error if an earlier write in the pipeline has failed.
    pub fn check_write_order(&self) -> Result<(), Error> {
        if self.write_failed_at.is_some() {
            probe!(Protocols, "a write of a pipeline is refused after a failed one");
            return Err(Error::new(Cause::Unavailable, "an earlier write of this pipeline has failed"));
        }
        Ok(())
    }

    /// Returns whether the client has waited so long that the buffered replies should be flushed.
    pub fn is_flush_due(&self) -> bool {
        self.front.env.now().since(self.flushed_at) >= FLUSH_AFTER
    }

    /// Records that the buffered replies have been flushed.
    pub fn note_flush(&mut self) {
        self.flushed_at = self.front.env.now();
        // Authenticate again: the client controls how long a flush takes, and its user may have been removed meanwhile.
        self.front = self.front.again();
    }

    /// Counts the hits and misses in the reply to `GET` or `MGET`.
    pub fn note_read(&mut self, reply: &Reply) {
        match reply {
            Reply::Text(_) => self.hits += 1,
            Reply::Nil => self.misses += 1,
            Reply::List(replies) => replies.iter().for_each(|reply| self.note_read(reply)),
            _ => {}
        }
    }

    /// Returns an error if the port is closing, in which case no command on keys may start.
    pub fn check_open(&self) -> Result<(), Error> {
        if self.is_refused {
            let cause = if self.front.status.is_stopping() { Cause::Stopping } else { Cause::Unavailable };
            return Err(Error::new(cause, "this node closes its Redis port; connect to another node"));
        }
        Ok(())
    }

    pub fn clock(&self) -> Clock {
        Clock { unix: self.front.env.unix_time().as_millis() as u64 }
    }

    /// Returns the error reply for a failed command.
    pub fn error(&self, failure: &Error) -> Reply {
        error::reply(failure, self.is_alone)
    }

    /// Runs `work` with the batch's deadline. A timeout has an unknown outcome, unless `is_read` is set.
    pub async fn in_time<T, F>(&self, is_read: bool, work: impl Future<Output = Result<T, F>>) -> Result<T, Halt>
    where
        Halt: From<F>,
    {
        let left = self.until - self.front.env.now();
        if left.is_zero() || self.is_late() {
            probe!(Protocols, "the rest of a pipeline is not begun after a late command");
            return Err(Halt::Failed(Error::new(Cause::Unavailable, "the commands before it took too long")));
        }
        let late = || {
            self.is_late.store(true, Ordering::Relaxed);
            let why = "no answer in time";
            if is_read { Error::new(Cause::Unavailable, why) } else { Error::unknown(Cause::Unavailable, why) }
        };
        match within(&self.front.env, left, work).await {
            Some(result) => Ok(result?),
            None => Err(Halt::Failed(late())),
        }
    }

    /// Runs a step that writes no values, with a timeout that leaves time for the commit that follows.
    pub async fn before_commit<T>(&self, work: impl Future<Output = Result<T, Halt>>) -> Result<T, Halt> {
        let left = (self.until - self.front.env.now()).saturating_sub(COMMIT_TIME);
        within(&self.front.env, left, work).await.unwrap_or_else(|| {
            self.is_late.store(true, Ordering::Relaxed);
            Err(Error::new(Cause::Unavailable, "no answer in time").into())
        })
    }

    /// Counts a command as in flight. If the node has too many requests in flight, waits for a free slot until the
    /// deadline.
    pub async fn admit(&self, is_read: bool) -> Result<InFlight<'_>, Error> {
        self.check_open()?;
        if !is_read {
            self.check_write_order()?;
        }
        while self.front.env.now() < self.until {
            match self.front.try_admit() {
                Ok(in_flight) => return Ok(in_flight),
                Err(_) => self.front.env.sleep(PAUSE).await,
            }
        }
        self.front.admit(if is_read { "get" } else { "set" }).map_err(Error::from)
    }

    /// Returns whether a reply of `bytes` bytes exceeds the free allowance, and so needs a memory reservation.
    pub fn is_counted(&self, bytes: usize) -> bool {
        bytes * self.running > FREE_BYTES
    }

    /// Resizes `memory` to cover a reply of `bytes` bytes, without waiting.
    pub fn count(&self, memory: &mut Share, bytes: usize) -> Result<(), Halt> {
        let counted = if self.is_counted(bytes) { bytes } else { 0 };
        let more = counted.saturating_sub(memory.size());
        // Leave room in the pool while lanes run concurrently. This reply may have to wait for an earlier one from
        // another lane, which still needs memory.
        if self.running > 1 && more > 0 && !self.front.budget.answers.can_spare(more) {
            return Err(Halt::Lacks(bytes));
        }
        self.front.budget.answers.resize(memory, counted).map_err(|_| Halt::Lacks(bytes))
    }

    /// Resizes `memory` to `bytes` in `pool`, waiting for other commands to free memory if necessary.
    pub async fn reserve(&self, pool: &Pool, memory: &mut Share, bytes: usize) -> Result<(), Error> {
        while let Err(full) = pool.resize(memory, bytes) {
            // Give up just before the deadline, so that a write fails as not executed rather than with an unknown
            // outcome.
            if self.until - self.front.env.now() <= 2 * PAUSE {
                self.is_late.store(true, Ordering::Relaxed);
                return Err(full.into());
            }
            self.front.env.sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Runs `work`, and retries it whenever it lacks the memory for its reply. The connection must not hold another
    /// large reply meanwhile.
    pub async fn with_memory<F>(&self, work: impl Fn() -> F) -> Result<Held, Error>
    where
        F: Future<Output = Result<Held, Halt>>,
    {
        loop {
            match work().await {
                Ok(held) => return Ok(held),
                Err(Halt::Failed(failure)) => return Err(failure),
                Err(Halt::Lacks(_)) if self.until <= self.front.env.now() => {
                    return Err(Error::from(Full));
                }
                Err(Halt::Lacks(bytes)) => {
                    self.reserve(&self.front.budget.answers, &mut Share::default(), bytes).await?
                }
            }
        }
    }
}
