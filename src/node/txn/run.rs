//! Runs a program according to its [`CommitStrategy`], falling back to locking all keys if that fails.

use std::ops::Range;

use bytes::Bytes;
use matrixkv_base::{
    buggify::buggify,
    planted,
    probe::probe,
    types::{Attempts, Instant},
    wire::{
        Change, Effect, KeyUse, ObservedKey, Program, ProgramResult, Replay, RetryRecord, Settlements, Slot, TxnReply,
        WriteId, encoded_bytes,
    },
};

use super::{
    PreparedTxn, Transactions,
    commit::CommitOutcome,
    gather::{EarlierResult, LockOutcome, LockPlan, LockedAttempt},
    strategy::{CommitStrategy, fits_fast_path},
    unexpected_reply,
};
use crate::error::{Cause, Error};

/// The bytes allowed for a `Decide` command in addition to its per-key writes and its primary lock's key.
const DECIDE_OVERHEAD_BYTES: usize = 128;

/// The outcome of an attempt on the fast path, where one shard evaluates and commits the program. Only `Done` has any
/// effect.
pub(super) enum FastPathOutcome {
    Done(ProgramResult),
    /// Another transaction has locked a key, or the shard has rejected the primary lock.
    Conflict,
    /// The values read from the other shards do not fit into the commit command.
    TooLong,
}

impl Transactions {
    /// Runs a program. If it has an id, a retry of the request has no further effect and returns the same results.
    pub async fn run(&self, run: &PreparedTxn) -> Result<ProgramResult, Error> {
        let deadline = self.deadline();
        if run.strategy != CommitStrategy::OneShard {
            return Box::pin(self.run_multi_command(run, None, deadline)).await;
        }
        match self.router.send_txn_op(run.op.clone(), deadline).await? {
            (TxnReply::Evaluated(ran), _) => Ok(ran),
            tried => Box::pin(self.run_multi_command(run, Some(tried), deadline)).await,
        }
    }

    /// Runs a program like [`Self::run`]. If a full disk rejects the program, retries it using the disk's reserved
    /// space.
    pub async fn run_with_disk_reserve(&self, run: &PreparedTxn) -> Result<ProgramResult, Error> {
        match self.run(run).await {
            Err(error) if error.is_transient() && matches!(error.cause(), Cause::DiskFull { .. }) => {
                Box::pin(self.run(&run.using_disk_reserve())).await
            }
            result => result,
        }
    }

    /// Runs a program that needs more than one command. If the program was first sent as a single command, `tried` is
    /// the response to that.
    async fn run_multi_command(
        &self,
        run: &PreparedTxn,
        tried: Option<(TxnReply, Attempts)>,
        deadline: Instant,
    ) -> Result<ProgramResult, Error> {
        let program = run.program();
        let uses = program.keys();
        let Some(place_of_id) = Program::id_key_index(&uses) else {
            let keys: Vec<_> = uses.into_iter().map(|(key, key_use)| (key, key_use.needs_value)).collect();
            let seen = Box::pin(self.read_atomically(&keys, false)).await?;
            return Ok(self.evaluate(program, &keys, &seen)?.0);
        };
        let may_grow =
            !run.uses_disk_reserve && (run.id.is_some_and(WriteId::is_kept_in_row) || !program.only_removes());
        let id = run.id.map(|id| (place_of_id, id));
        let mut wanted = LockPlan { uses: &uses, id, may_grow, waits_for_locks: false, deadline };
        let mut attempts = Attempts::default();
        if let Some(tried) = tried {
            let (answer @ (TxnReply::Conflict | TxnReply::DoesNotFit), earlier) = tried else {
                return Err(unexpected_reply());
            };
            attempts = earlier;
            wanted.waits_for_locks = answer == TxnReply::Conflict;
        } else if let CommitStrategy::FastPath(own) = &run.strategy {
            let mut tried = self.run_fast_path(run, wanted, own, deadline).await?;
            if let FastPathOutcome::Conflict = tried {
                self.metrics.record_transaction_event("conflict");
                Box::pin(self.wait_for_lock_owners(wanted)).await;
                tried = self.run_fast_path(run, wanted, own, deadline).await?;
                probe!(
                    Transactions,
                    matches!(tried, FastPathOutcome::Done(_)),
                    "a transaction commits after the holders of its keys"
                );
            }
            if let FastPathOutcome::Done(ran) = tried {
                return Ok(ran);
            }
            probe!(Transactions, "a transaction that one of its shards cannot commit holds all its keys");
            // Wait for locks from the start: the failed attempt's own locks may not have been released yet.
            wanted.waits_for_locks = true;
            planted!(SecondTryNoWait, wanted.waits_for_locks = false);
        }
        let result = Box::pin(self.run_two_phase(run, wanted, &mut attempts)).await;
        result.map_err(|error| error.after_attempts(attempts))
    }

    /// Runs a compare-and-swap on `key`, which was read at `revision`, and returns whether the condition held. If the
    /// response is lost, the outcome can be recovered from the shard's next leader.
    pub async fn swap(&self, key: Bytes, revision: u64, program: Program) -> Result<bool, Error> {
        match self.send_swap(key, revision, program, self.limits.key_bytes_max, self.deadline()).await? {
            CommitOutcome::Committed => Ok(true),
            CommitOutcome::Aborted => Ok(false),
            CommitOutcome::Unknown => Err(lost_commit_error()),
        }
    }

    /// Runs the fast path: locks all keys outside the index range `own`, then sends one command to the shard of the
    /// keys in `own`, which evaluates and commits the program. This saves the lock request to that shard. `deadline`
    /// applies to the commit command.
    pub(super) async fn run_fast_path(
        &self,
        run: &PreparedTxn,
        wanted: LockPlan<'_>,
        own: &Range<usize>,
        deadline: Instant,
    ) -> Result<FastPathOutcome, Error> {
        let program = run.program();
        let others = [&wanted.uses[..own.start], &wanted.uses[own.end..]].concat();
        let Some((taken, seen)) = self.lock_secondary_keys(wanted, own.start, &others).await? else {
            return Ok(FastPathOutcome::Conflict);
        };
        let found_bytes = seen.iter().map(ObservedKey::bytes).sum();
        if !fits_fast_path(program, wanted.uses, found_bytes, run.commit_bytes_max) {
            return Ok(FastPathOutcome::TooLong);
        }
        buggify!(Transactions, "txn-commit-late");
        let locked = others.into_iter().map(|(key, _)| key).zip(seen).collect();
        let mut program = program.clone();
        program.deduct_wait(self.millis_since_prepared(run));
        let ran = self.send_commit(taken.attempt, program, locked, deadline).await?;
        probe!(Transactions, ran.is_some() && own.start > 0, "the shard of a later, hot key commits a transaction");
        Ok(ran.map_or(FastPathOutcome::Conflict, FastPathOutcome::Done))
    }

    fn millis_since_prepared(&self, run: &PreparedTxn) -> u64 {
        self.router.env().now().since(run.prepared_at).as_millis() as u64
    }

    /// Runs two-phase commit: locks all of the program's keys, evaluates it on this node, and commits.
    async fn run_two_phase(
        &self,
        run: &PreparedTxn,
        wanted: LockPlan<'_>,
        attempts: &mut Attempts,
    ) -> Result<ProgramResult, Error> {
        let program = run.program();
        loop {
            let (taken, seen) = match self.lock_all(wanted).await? {
                LockOutcome::Locked(taken, seen) => (taken, seen),
                LockOutcome::AlreadyExecuted(EarlierResult { conditions_held, replay }) => {
                    return Ok(ProgramResult {
                        conditions_held,
                        results: replay.and_then(|replay| replay.results(program)),
                    });
                }
            };
            let (ran, slots) = match self.evaluate(program, wanted.uses, &seen) {
                Ok(evaluated) => evaluated,
                // The error reveals the values read, so return it only after confirming that the locks were still held.
                Err(wrong) => {
                    return Box::pin(self.commit_or_fail(taken, unlock_only(wanted.uses))).await.and(Err(wrong));
                }
            };
            let waited = self.millis_since_prepared(run);
            let settlements = slots.into_iter().enumerate().map(|(index, mut slot)| {
                if let Some(change) = &mut slot.change {
                    change.deduct_wait(waited);
                }
                // Record a session's sequence number in every written shard. A shard that missed it would still execute
                // requests with lower numbers.
                let is_wanted =
                    |(of, id): &(usize, WriteId)| *of == index || !id.is_kept_in_row() && slot.change.is_some();
                let id = wanted.id.filter(is_wanted);
                let is_changed = slot.change.is_some() || id.is_some();
                let retry_record =
                    id.map_or(RetryRecord::Nothing, |(_, id)| RetryRecord::Branch(id, ran.conditions_held));
                (
                    slot.key,
                    is_changed.then_some(Effect { version: slot.next_version, change: slot.change, retry_record }),
                )
            });
            let mut settlements: Settlements = settlements.collect();
            if let Some((index, id)) = wanted.id
                && let Some(replay) = self.replay_if_fits(&settlements, program, &ran)
                && let Some(effect) = &mut settlements[index].1
            {
                effect.retry_record = RetryRecord::Results(id, ran.conditions_held, replay);
            }
            match self.decide(taken, settlements).await? {
                CommitOutcome::Committed => return Ok(ran),
                CommitOutcome::Unknown if wanted.id.is_none() => return Err(lost_commit_error()),
                CommitOutcome::Unknown => attempts.record(true),
                CommitOutcome::Aborted => probe!(Transactions, "a transaction that was aborted begins again"),
            }
        }
    }

    /// Returns the results to store with `settlements` for retries, or `None` if there are none or they would make the
    /// `Decide` command too large for a raft entry.
    fn replay_if_fits(&self, settlements: &Settlements, program: &Program, ran: &ProgramResult) -> Option<Replay> {
        let replay = Replay::new(program, ran)?;
        let bytes = encoded_bytes(settlements) + replay.bytes() + self.limits.key_bytes_max + DECIDE_OVERHEAD_BYTES;
        (bytes as u64 <= self.router.entry_bytes_max()).then_some(replay)
    }

    fn evaluate<T>(
        &self,
        program: &Program,
        keys: &[(Bytes, T)],
        seen: &[ObservedKey],
    ) -> Result<(ProgramResult, Vec<Slot>), Error> {
        let mut slots: Vec<_> = keys.iter().zip(seen).map(|((key, _), seen)| seen.slot(key)).collect();
        let ran = program.evaluate(&mut slots, self.limits.value_bytes_max as u64).map_err(Error::invalid)?;
        Ok((ran, slots))
    }

    /// Reads sorted keys atomically. Falls back to locking them if they change during the lock-free read. `wants_time`
    /// requests [`ObservedKey::unix_time`].
    pub async fn read_atomically(&self, keys: &[(Bytes, bool)], wants_time: bool) -> Result<Vec<ObservedKey>, Error> {
        let deadline = self.deadline();
        if let Some(seen) = self.read_optimistically(keys, wants_time, deadline).await? {
            return Ok(seen);
        }
        probe!(Transactions, "a transaction that only reads takes holds");
        let read =
            |(key, needs_value): &(Bytes, bool)| (key.clone(), KeyUse { may_write: false, needs_value: *needs_value });
        let uses: Vec<_> = keys.iter().map(read).collect();
        loop {
            let wanted = LockPlan { uses: &uses, id: None, may_grow: false, waits_for_locks: false, deadline };
            let (taken, seen) = Box::pin(self.lock_all_without_id(wanted)).await?;
            if let CommitOutcome::Committed =
                self.decide(taken, unlock_only(keys)).await.map_err(Error::mark_not_done)?
            {
                return Ok(seen);
            }
        }
    }

    /// Checks the sizes of the writes, and commits an attempt that has locked all its keys.
    async fn decide(&self, taken: LockedAttempt, settlements: Settlements) -> Result<CommitOutcome, Error> {
        let mut bytes = 0;
        for (key, effect) in &settlements {
            self.check_value_size(effect.as_ref().and_then(|effect| effect.change.as_ref()).map_or(0, Change::bytes))?;
            bytes += key.len() + effect.as_ref().map_or(0, Effect::bytes);
        }
        self.check_write_size(bytes)?;
        buggify!(Transactions, "txn-decision-late");
        self.send_decision(taken.attempt, settlements, taken.deadline).await
    }

    /// Commits like [`Self::decide`], but reports an abort as an error. Used for transactions that are not retried.
    pub(super) async fn commit_or_fail(&self, taken: LockedAttempt, settlements: Settlements) -> Result<(), Error> {
        let is_read = settlements.iter().all(|(_, effect)| effect.is_none());
        let result = self.decide(taken, settlements).await.and_then(|decision| match decision {
            CommitOutcome::Committed => Ok(()),
            CommitOutcome::Aborted => {
                Err(Error::new(Cause::Contended, "the transaction took too long, and was aborted"))
            }
            CommitOutcome::Unknown => Err(lost_commit_error()),
        });
        result.map_err(|failure| if is_read { failure.mark_not_done() } else { failure })
    }
}

/// Returns settlements that unlock `keys` without writing them.
fn unlock_only<T>(keys: &[(Bytes, T)]) -> Settlements {
    keys.iter().map(|(key, _)| (key.clone(), None)).collect()
}

fn lost_commit_error() -> Error {
    Error::new(Cause::Unavailable, "the answer to the commit was lost").may_have_happened()
}
