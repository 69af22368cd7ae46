//! Runs a program according to its [`Strategy`], falling back to locking all keys if that fails.

use std::ops::Range;

use bytes::Bytes;

use super::{
    Prepared, Transactions,
    commit::Decision,
    gather::{Earlier, Taken, Took, Wanted},
    strategy::{Strategy, is_short},
    unexpected,
};
use crate::{
    buggify::buggify,
    env::Env,
    error::{Cause, Error},
    planted,
    probe::probe,
    types::{Attempts, Instant},
    wire::{
        Change, Effect, KeyUse, Program, Ran, Remember, Replay, Seen, Settlements, Slot, TxnAnswer, WriteId,
        encoded_bytes,
    },
};

/// The bytes allowed for a `Decide` command in addition to its settlements and its primary key.
const DECISION_BYTES: usize = 128;

/// The outcome of an attempt on the fast path, where one shard evaluates and commits the program. Only `Done` has any
/// effect.
pub(super) enum Short {
    Done(Ran),
    /// Another transaction has locked a key, or the shard has rejected the primary lock.
    Conflict,
    /// The values read from the other shards do not fit into the commit command.
    TooLong,
}

impl<E: Env> Transactions<E> {
    /// Runs a program. If it has an id, a retry of the request has no further effect and returns the same results.
    pub async fn run(&self, run: &Prepared) -> Result<Ran, Error> {
        let deadline = self.deadline();
        if run.strategy != Strategy::OneShard {
            return Box::pin(self.run_in_steps(run, None, deadline)).await;
        }
        match self.router.ask_shard(run.op.clone(), deadline).await? {
            (TxnAnswer::Ran(ran), _) => Ok(ran),
            tried => Box::pin(self.run_in_steps(run, Some(tried), deadline)).await,
        }
    }

    /// Runs a program like [`Self::run`]. If a full disk rejects the program, retries it using the disk's reserved
    /// space.
    pub async fn run_with_reserve(&self, run: &Prepared) -> Result<Ran, Error> {
        match self.run(run).await {
            Err(error) if error.is_transient() && matches!(error.cause(), Cause::DiskFull { .. }) => {
                Box::pin(self.run(&run.in_reserve())).await
            }
            result => result,
        }
    }

    /// Runs a program that needs more than one command. If the program was first sent as a single command, `tried` is
    /// the response to that.
    async fn run_in_steps(
        &self,
        run: &Prepared,
        tried: Option<(TxnAnswer, Attempts)>,
        deadline: Instant,
    ) -> Result<Ran, Error> {
        let program = run.program();
        let uses = program.keys();
        let Some(place_of_id) = Program::place_of_id(&uses) else {
            let keys: Vec<_> = uses.into_iter().map(|(key, key_use)| (key, key_use.needs_value)).collect();
            let seen = Box::pin(self.read_at_once(&keys, false)).await?;
            return Ok(self.evaluate(program, &keys, &seen)?.0);
        };
        let may_grow = !run.uses_reserve && (run.id.is_some_and(WriteId::is_kept_in_row) || !program.only_removes());
        let id = run.id.map(|id| (place_of_id, id));
        let mut wanted = Wanted { uses: &uses, id, may_grow, waits: false, deadline };
        let mut attempts = Attempts::default();
        if let Some(tried) = tried {
            let (answer @ (TxnAnswer::Conflict | TxnAnswer::Spans), earlier) = tried else { return Err(unexpected()) };
            attempts = earlier;
            wanted.waits = answer == TxnAnswer::Conflict;
        } else if let Strategy::ShardCommits(own) = &run.strategy {
            let mut tried = self.commit_in_shard(run, wanted, own, deadline).await?;
            if let Short::Conflict = tried {
                self.metrics.transaction("conflict");
                Box::pin(self.wait_for_lock_owners(wanted)).await;
                tried = self.commit_in_shard(run, wanted, own, deadline).await?;
                probe!(
                    Transactions,
                    matches!(tried, Short::Done(_)),
                    "a transaction commits after the holders of its keys"
                );
            }
            if let Short::Done(ran) = tried {
                return Ok(ran);
            }
            probe!(Transactions, "a transaction that one of its shards cannot commit holds all its keys");
            // Wait for locks from the start: the failed attempt's own locks may not have been released yet.
            wanted.waits = true;
            planted!(SecondTryNoWait, wanted.waits = false);
        }
        let result = Box::pin(self.coordinate(run, wanted, &mut attempts)).await;
        result.map_err(|error| error.after(attempts))
    }

    /// Runs a compare-and-swap on `key`, which was read at `revision`, and returns whether the condition held. If the
    /// response is lost, the outcome can be recovered from the shard's next leader.
    pub async fn swap(&self, key: Bytes, revision: u64, program: Program) -> Result<bool, Error> {
        match self.send_swap(key, revision, program, self.limits.key_bytes_max, self.deadline()).await? {
            Decision::Committed => Ok(true),
            Decision::Aborted => Ok(false),
            Decision::Lost => Err(lost()),
        }
    }

    /// Runs the fast path: locks all keys outside the index range `own`, then sends one command to the shard of the
    /// keys in `own`, which evaluates and commits the program. This saves the lock request to that shard. `deadline`
    /// applies to the commit command.
    pub(super) async fn commit_in_shard(
        &self,
        run: &Prepared,
        wanted: Wanted<'_>,
        own: &Range<usize>,
        deadline: Instant,
    ) -> Result<Short, Error> {
        let program = run.program();
        let others = [&wanted.uses[..own.start], &wanted.uses[own.end..]].concat();
        let Some((taken, seen)) = self.take_others(wanted, own.start, &others).await? else {
            return Ok(Short::Conflict);
        };
        let found_bytes = seen.iter().map(Seen::bytes).sum();
        if !is_short(program, wanted.uses, found_bytes, run.commit_bytes_max) {
            return Ok(Short::TooLong);
        }
        buggify!(E, Transactions, "txn-commit-late");
        let locked = others.into_iter().map(|(key, _)| key).zip(seen).collect();
        let mut program = program.clone();
        program.count_wait(self.millis_waited(run));
        let ran = self.send_commit(taken.own, program, locked, deadline).await?;
        probe!(Transactions, ran.is_some() && own.start > 0, "the shard of a later, hot key commits a transaction");
        Ok(ran.map_or(Short::Conflict, Short::Done))
    }

    fn millis_waited(&self, run: &Prepared) -> u64 {
        self.router.env().now().since(run.prepared_at).as_millis() as u64
    }

    /// Runs two-phase commit: locks all of the program's keys, evaluates it on this node, and commits.
    async fn coordinate(&self, run: &Prepared, wanted: Wanted<'_>, attempts: &mut Attempts) -> Result<Ran, Error> {
        let program = run.program();
        loop {
            let (taken, seen) = match self.take(wanted).await? {
                Took::Locks(taken, seen) => (taken, seen),
                Took::Retry(Earlier { is_then, replay }) => {
                    return Ok(Ran { is_then, results: replay.and_then(|replay| replay.results(program)) });
                }
            };
            let (ran, slots) = match self.evaluate(program, wanted.uses, &seen) {
                Ok(evaluated) => evaluated,
                // The error reveals the values read, so return it only after confirming that the locks were still held.
                Err(wrong) => return Box::pin(self.end(taken, released(wanted.uses))).await.and(Err(wrong)),
            };
            let waited = self.millis_waited(run);
            let settlements = slots.into_iter().enumerate().map(|(place, mut slot)| {
                if let Some(change) = &mut slot.change {
                    change.count_wait(waited);
                }
                // Record a session's sequence number in every written shard. A shard that missed it would still execute
                // requests with lower numbers.
                let is_wanted =
                    |(of, id): &(usize, WriteId)| *of == place || !id.is_kept_in_row() && slot.change.is_some();
                let id = wanted.id.filter(is_wanted);
                let is_changed = slot.change.is_some() || id.is_some();
                let remember = id.map_or(Remember::Nothing, |(_, id)| Remember::Branch(id, ran.is_then));
                (slot.key, is_changed.then_some(Effect { version: slot.next_version, change: slot.change, remember }))
            });
            let mut settlements: Settlements = settlements.collect();
            if let Some((place, id)) = wanted.id
                && let Some(replay) = self.replay_beside(&settlements, program, &ran)
                && let Some(effect) = &mut settlements[place].1
            {
                effect.remember = Remember::Results(id, ran.is_then, replay);
            }
            match self.decide(taken, settlements).await? {
                Decision::Committed => return Ok(ran),
                Decision::Lost if wanted.id.is_none() => return Err(lost()),
                Decision::Lost => attempts.note(true),
                Decision::Aborted => probe!(Transactions, "a transaction that was aborted begins again"),
            }
        }
    }

    /// Returns the results to store with `settlements` for retries, or `None` if there are none or they would make the
    /// `Decide` command too large for a raft entry.
    fn replay_beside(&self, settlements: &Settlements, program: &Program, ran: &Ran) -> Option<Replay> {
        let replay = Replay::new(program, ran)?;
        let bytes = encoded_bytes(settlements) + replay.bytes() + self.limits.key_bytes_max + DECISION_BYTES;
        (bytes as u64 <= self.router.entry_bytes_max()).then_some(replay)
    }

    fn evaluate<T>(&self, program: &Program, keys: &[(Bytes, T)], seen: &[Seen]) -> Result<(Ran, Vec<Slot>), Error> {
        let mut slots: Vec<_> = keys.iter().zip(seen).map(|((key, _), seen)| seen.slot(key)).collect();
        let ran = program.evaluate(&mut slots, self.limits.value_bytes_max as u64).map_err(Error::invalid)?;
        Ok((ran, slots))
    }

    /// Reads sorted keys atomically. Falls back to locking them if they change during the lock-free read. `wants_time`
    /// requests [`Seen::unix_time`].
    pub async fn read_at_once(&self, keys: &[(Bytes, bool)], wants_time: bool) -> Result<Vec<Seen>, Error> {
        let deadline = self.deadline();
        if let Some(seen) = self.read_unchanged(keys, wants_time, deadline).await? {
            return Ok(seen);
        }
        probe!(Transactions, "a transaction that only reads takes holds");
        let read =
            |(key, needs_value): &(Bytes, bool)| (key.clone(), KeyUse { may_write: false, needs_value: *needs_value });
        let uses: Vec<_> = keys.iter().map(read).collect();
        loop {
            let wanted = Wanted { uses: &uses, id: None, may_grow: false, waits: false, deadline };
            let (taken, seen) = Box::pin(self.take_once(wanted)).await?;
            if let Decision::Committed = self.decide(taken, released(keys)).await.map_err(Error::without_effect)? {
                return Ok(seen);
            }
        }
    }

    /// Checks the sizes of the writes, and commits an attempt that has locked all its keys.
    async fn decide(&self, taken: Taken, settlements: Settlements) -> Result<Decision, Error> {
        let mut bytes = 0;
        for (key, effect) in &settlements {
            self.check_value(effect.as_ref().and_then(|effect| effect.change.as_ref()).map_or(0, Change::bytes))?;
            bytes += key.len() + effect.as_ref().map_or(0, Effect::bytes);
        }
        self.check_writes(bytes)?;
        buggify!(E, Transactions, "txn-decision-late");
        self.send_decision(taken.own, settlements, taken.deadline).await
    }

    /// Commits like [`Self::decide`], but reports an abort as an error. Used for transactions that are not retried.
    pub(super) async fn end(&self, taken: Taken, settlements: Settlements) -> Result<(), Error> {
        let is_read = settlements.iter().all(|(_, effect)| effect.is_none());
        let result = self.decide(taken, settlements).await.and_then(|decision| match decision {
            Decision::Committed => Ok(()),
            Decision::Aborted => Err(Error::new(Cause::Contended, "the transaction took too long, and was aborted")),
            Decision::Lost => Err(lost()),
        });
        result.map_err(|failure| if is_read { failure.without_effect() } else { failure })
    }
}

/// Returns settlements that unlock `keys` without writing them.
fn released<T>(keys: &[(Bytes, T)]) -> Settlements {
    keys.iter().map(|(key, _)| (key.clone(), None)).collect()
}

fn lost() -> Error {
    Error::new(Cause::Unavailable, "the answer to the commit was lost").may_have_happened()
}
