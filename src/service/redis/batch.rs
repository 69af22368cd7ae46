//! The time and the memory of commands that arrived together.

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

/// An answer comes within this time. Many clients give up after three seconds, and send the command again.
pub(super) const ANSWER_MAX: Duration = Duration::from_millis(2500);
/// The last part of that time is kept for the commit of a transaction, whose outcome would otherwise be unknown.
const COMMIT_TIME: Duration = Duration::from_millis(150);
/// The replies of a pipeline are held back for so long at most, and then for the command that is running. A client that
/// gets no byte within its timeout sends the whole pipeline again.
const FLUSH_AFTER: Duration = Duration::from_millis(200);
/// Keys, or lanes of a pipeline, that a connection works on at once.
pub(super) const KEYS_AT_ONCE: Threshold<usize> = threshold!("redis-keys-at-once", 64);
/// Bytes of a connection's requests, and as many of its replies, that are not counted. So short commands work while
/// other clients fill the memory.
pub(super) const FREE_BYTES: usize = 16 << 10;
/// The pause after which a node with too many requests in flight, or without memory, is asked again.
const PAUSE: Duration = Duration::from_millis(5);

/// Commands that arrived together.
pub(super) struct Batch<E: Env> {
    pub front: Front<E>,
    /// The number of lanes of a pipeline that run at once now. They share [`FREE_BYTES`].
    pub running: usize,
    /// The connection's own, which it takes back after these commands.
    pub pace: Pace,
    /// When an earlier write of the pipeline got `UNKNOWN` or `NOTDONE`. Later writes are refused, since they may
    /// rely on it.
    pub write_failed_at: Option<Instant>,
    /// Whether the requests are short ones that found no memory. They run, but must not stay.
    pub is_uncounted: bool,
    /// Whether the port closes, so that no command on keys is begun.
    pub is_refused: bool,
    /// The keys that `GET` and `MGET` have found.
    pub hits: u64,
    /// The keys that they have not.
    pub misses: u64,
    /// Whether it is one command, and the client waits for its answer before it sends another one.
    is_alone: bool,
    until: Instant,
    /// When the commands arrived, or replies were last written.
    flushed_at: Instant,
    /// Whether an answer did not come in time.
    is_late: AtomicBool,
}

/// A reply with its memory.
pub(super) struct Held {
    pub reply: Reply,
    pub memory: Share,
}

impl From<Reply> for Held {
    /// For a reply that is short, or a part of its request.
    fn from(reply: Reply) -> Held {
        Held { reply, memory: Share::default() }
    }
}

/// The reason why a command has no reply.
pub(super) enum Halt {
    Failed(Error),
    /// It did not happen, and can run again when there are so many bytes for its reply.
    Lacks(usize),
}

impl Halt {
    /// For a command that does not run again.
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

    /// The next commands have time of their own. After a command that got no answer in time the others are not begun:
    /// the client may be gone.
    pub fn go_on(&mut self) {
        if !*self.is_late.get_mut() {
            self.until = self.front.env.now() + ANSWER_MAX;
        }
    }

    /// The part of their time that the next commands have used.
    pub fn waited(&self) -> Duration {
        ANSWER_MAX.saturating_sub(self.until - self.front.env.now())
    }

    /// Whether an answer did not come in time, so that no further command is begun.
    pub fn is_late(&self) -> bool {
        self.is_late.load(Ordering::Relaxed)
    }

    /// A command that may write has failed. After `UNKNOWN` or `NOTDONE` the later writes of its pipeline are refused.
    pub fn note_failed_write(&mut self, failure: &Error) {
        if failure.is_unknown() || failure.is_transient() {
            self.write_failed_at.get_or_insert(self.front.env.now());
        }
    }

    /// Refuses a write that follows a failed one.
    pub fn check_write_order(&self) -> Result<(), Error> {
        if self.write_failed_at.is_some() {
            probe!(Protocols, "a write of a pipeline is refused after a failed one");
            return Err(Error::new(Cause::Unavailable, "an earlier write of this pipeline has failed"));
        }
        Ok(())
    }

    /// Whether the client has waited for so long that the replies so far should leave.
    pub fn is_flush_due(&self) -> bool {
        self.front.env.now().since(self.flushed_at) >= FLUSH_AFTER
    }

    /// The replies so far have been written.
    pub fn note_flush(&mut self) {
        self.flushed_at = self.front.env.now();
        // The client decides how long that takes, and its user may have been removed meanwhile.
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

    /// Whether a command on keys may begin.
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

    /// The error of a command that failed.
    pub fn error(&self, failure: &Error) -> Reply {
        error::reply(failure, self.is_alone)
    }

    /// The result of `work`, if it comes in time.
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

    /// Ends a step that changes no value while there is still time for the commit after it.
    pub async fn before_commit<T>(&self, work: impl Future<Output = Result<T, Halt>>) -> Result<T, Halt> {
        let left = (self.until - self.front.env.now()).saturating_sub(COMMIT_TIME);
        within(&self.front.env, left, work).await.unwrap_or_else(|| {
            self.is_late.store(true, Ordering::Relaxed);
            Err(Error::new(Cause::Unavailable, "no answer in time").into())
        })
    }

    /// Counts a command as in flight. If there are too many it waits.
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

    /// Whether a reply of so many bytes takes memory for answers.
    pub fn is_counted(&self, bytes: usize) -> bool {
        bytes * self.running > FREE_BYTES
    }

    /// Lets `memory` count a reply of `bytes`.
    pub fn count(&self, memory: &mut Share, bytes: usize) -> Result<(), Halt> {
        let counted = if self.is_counted(bytes) { bytes } else { 0 };
        let more = counted.saturating_sub(memory.size());
        // The reply of one lane may wait for an earlier one of another lane, which must still find memory.
        if self.running > 1 && more > 0 && !self.front.budget.answers.can_spare(more) {
            return Err(Halt::Lacks(bytes));
        }
        self.front.budget.answers.resize(memory, counted).map_err(|_| Halt::Lacks(bytes))
    }

    /// Lets `memory` count `bytes`, as soon as other commands have freed them.
    pub async fn reserve(&self, pool: &Pool, memory: &mut Share, bytes: usize) -> Result<(), Error> {
        while let Err(full) = pool.resize(memory, bytes) {
            // The wait ends before the command's time does, while a write is known not to have happened.
            if self.until - self.front.env.now() <= 2 * PAUSE {
                self.is_late.store(true, Ordering::Relaxed);
                return Err(full.into());
            }
            self.front.env.sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Repeats `work` until it has the memory for its reply. The connection must hold no other long reply.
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
