//! Runs a program according to its [`CommitStrategy`], falling back to locking all keys if that fails.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use matrixkv_base::{
    buggify::buggify,
    probe::probe,
    types::{Instant, WriteAttemptHistory},
    wire::{
        Change, CommittedKeyChange, KeyEvaluationState, KeyUse, KeysToUnlock, ObservedKey, Program, ProgramResult,
        StoredTxnResults, TxnDedupRecord, TxnReply, WriteId, encoded_size_bytes,
    },
};

use super::{
    PreparedTxn, Transactions,
    commit::CommitOutcome,
    gather::{AttemptHoldingLocks, LockOutcome, LockPlan, StoredTxnOutcome},
    strategy::{CommitStrategy, fits_fast_path},
    unexpected_reply,
};
use crate::error::{Cause, Error};

/// An allowance in bytes for the fixed overhead of a transaction's commit command (`CommitPrimary`), which is
/// everything except the writes and the key of the primary lock.
const COMMIT_COMMAND_OVERHEAD_BYTES: usize = 128;

/// The outcome of an attempt on the fast path, where one shard evaluates and commits the program. Unless it is `Done`,
/// the attempt wrote nothing.
pub(super) enum FastPathOutcome {
    Done(ProgramResult),
    /// Another transaction has locked a key, or the shard has rejected the primary lock.
    Conflict,
    /// The values read from the other shards do not fit into the commit command.
    CommitTooLarge,
}

impl Transactions {
    /// Runs a program. If it has an id, a retry of the request has no further effect and returns the same results.
    pub fn run<'a>(&'a self, txn: &'a PreparedTxn) -> BoxFuture<'a, Result<ProgramResult, Error>> {
        Box::pin(async move {
            let deadline = self.deadline();
            if txn.strategy != CommitStrategy::OneShard {
                return Box::pin(self.run_slow_path(txn, None, deadline)).await;
            }
            match self.router.send_txn_op(txn.op.clone(), deadline).await? {
                (TxnReply::ProgramEvaluated(result), _) => Ok(result),
                first_response => Box::pin(self.run_slow_path(txn, Some(first_response), deadline)).await,
            }
        })
    }

    /// Runs a program like [`Self::run`]. If a full disk rejects the program, retries it using the disk's reserved
    /// space.
    pub async fn run_with_disk_reserve(&self, txn: &PreparedTxn) -> Result<ProgramResult, Error> {
        match self.run(txn).await {
            Err(error) if error.is_transient() && matches!(error.cause(), Cause::DiskFull { .. }) => {
                self.run(&txn.with_disk_reserve_allowed()).await
            }
            result => result,
        }
    }

    /// Runs a transaction that cannot be executed by a single raft command in one shard. If it was first tried as such
    /// a command, `first_response` is the shard's response to that attempt.
    async fn run_slow_path(
        &self,
        txn: &PreparedTxn,
        first_response: Option<(TxnReply, WriteAttemptHistory)>,
        deadline: Instant,
    ) -> Result<ProgramResult, Error> {
        let program = txn.program();
        let key_uses = program.keys();
        let Some(id_index) = Program::write_id_key_index(&key_uses) else {
            let keys: Vec<_> = key_uses.into_iter().map(|(key, key_use)| (key, key_use.needs_value)).collect();
            let observed = self.read_atomically(&keys, false).await?;
            return Ok(self.evaluate(program, &keys, &observed)?.0);
        };
        let may_use_more_disk = !txn.uses_disk_reserve
            && (txn.write_id.is_some_and(WriteId::is_stored_in_key_row) || !program.only_deletes_keys());
        let id = txn.write_id.map(|id| (id_index, id));
        let mut plan = LockPlan {
            key_uses: &key_uses,
            key_index_and_write_id: id,
            may_use_more_disk,
            waits_for_locks: false,
            deadline,
        };
        let mut attempts = WriteAttemptHistory::default();
        if let Some(first_response) = first_response {
            let (reply @ (TxnReply::Conflict | TxnReply::NeedsMultipleRaftCommands), earlier) = first_response else {
                return Err(unexpected_reply());
            };
            attempts = earlier;
            plan.waits_for_locks = reply == TxnReply::Conflict;
        } else if let CommitStrategy::MultiShardFastPath(commit_range) = &txn.strategy {
            let mut outcome = self.run_fast_path(txn, plan, commit_range, deadline).await?;
            if let FastPathOutcome::Conflict = outcome {
                self.metrics.record_transaction_event("conflict");
                Box::pin(self.wait_for_lock_owners(plan)).await;
                outcome = self.run_fast_path(txn, plan, commit_range, deadline).await?;
                probe!(
                    Transactions,
                    matches!(outcome, FastPathOutcome::Done(_)),
                    "a transaction commits after the holders of its keys"
                );
            }
            if let FastPathOutcome::Done(result) = outcome {
                return Ok(result);
            }
            probe!(Transactions, "a transaction that one of its shards cannot commit holds all its keys");
            // Make the next attempt wait for conflicting locks from its first request on, because the failed attempt's
            // own locks may not have been released yet.
            plan.waits_for_locks = true;
        }
        let result = Box::pin(self.run_two_phase(txn, plan, &mut attempts)).await;
        result.map_err(|error| error.with_earlier_attempts(attempts))
    }

    /// Runs a compare-and-swap on `key`, which was read at `revision`, and returns whether the condition held. If the
    /// response is lost, the outcome can be recovered from the shard's next leader.
    pub fn compare_and_swap(&self, key: Bytes, revision: u64, program: Program) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async move {
            match self.send_compare_and_swap(key, revision, program, self.limits.key_bytes_max, self.deadline()).await?
            {
                CommitOutcome::Committed => Ok(true),
                CommitOutcome::Aborted => Ok(false),
                CommitOutcome::Unknown => Err(lost_commit_response_error()),
            }
        })
    }

    /// Commits a multi-shard transaction on the fast path: locks all keys outside the index range `commit_range`, then
    /// sends one command to the shard of the keys in `commit_range`, which evaluates and commits the program. This
    /// saves the lock request to that shard. `deadline` applies to the commit command.
    pub(super) async fn run_fast_path(
        &self,
        txn: &PreparedTxn,
        plan: LockPlan<'_>,
        commit_range: &Range<usize>,
        deadline: Instant,
    ) -> Result<FastPathOutcome, Error> {
        let program = txn.program();
        let others = [&plan.key_uses[..commit_range.start], &plan.key_uses[commit_range.end..]].concat();
        let Some((secondary, observed)) = self.lock_secondary_keys(plan, commit_range.start, &others).await? else {
            return Ok(FastPathOutcome::Conflict);
        };
        let found_bytes = observed.iter().map(ObservedKey::value_bytes).sum();
        if !fits_fast_path(program, plan.key_uses, found_bytes, txn.commit_command_bytes_max) {
            return Ok(FastPathOutcome::CommitTooLarge);
        }
        buggify!(Transactions, "txn-commit-late");
        let locked = others.into_iter().map(|(key, _)| key).zip(observed).collect();
        let mut program = program.clone();
        program.deduct_elapsed_millis(self.millis_since_prepared(txn));
        let result = self.send_commit(secondary.attempt, program, locked, deadline).await?;
        probe!(
            Transactions,
            result.is_some() && commit_range.start > 0,
            "the shard of a later, hot key commits a transaction"
        );
        Ok(result.map_or(FastPathOutcome::Conflict, FastPathOutcome::Done))
    }

    fn millis_since_prepared(&self, txn: &PreparedTxn) -> u64 {
        self.router.env().now().since(txn.prepared_at).as_millis() as u64
    }

    /// Runs two-phase commit: locks all of the program's keys, evaluates it on this node, and commits.
    async fn run_two_phase(
        &self,
        txn: &PreparedTxn,
        plan: LockPlan<'_>,
        attempts: &mut WriteAttemptHistory,
    ) -> Result<ProgramResult, Error> {
        let program = txn.program();
        loop {
            let (locked, observed) = match self.lock_all(plan).await? {
                LockOutcome::Locked(locked, observed) => (locked, observed),
                LockOutcome::AlreadyExecuted(StoredTxnOutcome { conditions_held, stored_results }) => {
                    return Ok(ProgramResult {
                        conditions_held,
                        results: stored_results.and_then(|stored_results| stored_results.results(program)),
                    });
                }
            };
            let (result, slots) = match self.evaluate(program, plan.key_uses, &observed) {
                Ok(evaluated) => evaluated,
                // An evaluation error depends on the values that were read, and those are consistent only if the locks
                // were held throughout. Confirm that with a commit that writes nothing, before returning the error.
                Err(error) => {
                    return Box::pin(self.commit_or_fail(locked, keys_to_unlock_without_writes(plan.key_uses)))
                        .await
                        .and(Err(error));
                }
            };
            let waited = self.millis_since_prepared(txn);
            let settlements = slots.into_iter().enumerate().map(|(index, mut slot)| {
                if let Some(change) = &mut slot.change {
                    change.deduct_elapsed_from_ttl(waited);
                }
                // If the write id is a sequence number of a client session, record it in every shard that the
                // transaction writes. A shard that has not seen this number would still execute delayed requests of the
                // same session that have lower numbers.
                let is_wanted =
                    |(of, id): &(usize, WriteId)| *of == index || !id.is_stored_in_key_row() && slot.change.is_some();
                let id = plan.key_index_and_write_id.filter(is_wanted);
                let is_changed = slot.change.is_some() || id.is_some();
                let retry_record = id.map_or(TxnDedupRecord::NoRecord, |(_, id)| {
                    TxnDedupRecord::ConditionOutcome(id, result.conditions_held)
                });
                (
                    slot.key,
                    is_changed.then_some(CommittedKeyChange {
                        reserved_version: slot.next_version,
                        change: slot.change,
                        retry_record,
                    }),
                )
            });
            let mut settlements: KeysToUnlock = settlements.collect();
            if let Some((index, id)) = plan.key_index_and_write_id
                && let Some(stored_results) = self.results_to_store(&settlements, program, &result)
                && let Some(effect) = &mut settlements[index].1
            {
                effect.retry_record = TxnDedupRecord::OutcomeAndStepResults(id, result.conditions_held, stored_results);
            }
            match self.commit_locked_attempt(locked, settlements).await? {
                CommitOutcome::Committed => return Ok(result),
                CommitOutcome::Unknown if plan.key_index_and_write_id.is_none() => {
                    return Err(lost_commit_response_error());
                }
                CommitOutcome::Unknown => attempts.record_attempt(true),
                CommitOutcome::Aborted => probe!(Transactions, "a transaction that was aborted begins again"),
            }
        }
    }

    /// Returns the transaction's results in the form that is stored with its writes, so that a retry can return them
    /// again. Returns `None` if there are none, or if they would make the commit command too large for a raft entry.
    fn results_to_store(
        &self,
        settlements: &KeysToUnlock,
        program: &Program,
        result: &ProgramResult,
    ) -> Option<StoredTxnResults> {
        let stored_results = StoredTxnResults::new(program, result)?;
        let bytes = encoded_size_bytes(settlements)
            + stored_results.encoded_len()
            + self.limits.key_bytes_max
            + COMMIT_COMMAND_OVERHEAD_BYTES;
        (bytes as u64 <= self.router.entry_bytes_max()).then_some(stored_results)
    }

    fn evaluate<T>(
        &self,
        program: &Program,
        keys: &[(Bytes, T)],
        observed: &[ObservedKey],
    ) -> Result<(ProgramResult, Vec<KeyEvaluationState>), Error> {
        let mut slots: Vec<_> =
            keys.iter().zip(observed).map(|((key, _), observed)| observed.to_evaluation_state(key)).collect();
        let result = program.evaluate(&mut slots, self.limits.value_bytes_max as u64).map_err(Error::invalid)?;
        Ok((result, slots))
    }

    /// Reads `keys` atomically. They must be sorted, and each has a flag that says whether its value is needed. Tries
    /// without locks first, and locks the keys if they change during that read. If `wants_time` is set, the results
    /// include [`ObservedKey::unix_time_millis`].
    pub fn read_atomically<'a>(
        &'a self,
        keys: &'a [(Bytes, bool)],
        wants_time: bool,
    ) -> BoxFuture<'a, Result<Vec<ObservedKey>, Error>> {
        Box::pin(async move {
            let deadline = self.deadline();
            if let Some(observed) = self.read_optimistically(keys, wants_time, deadline).await? {
                return Ok(observed);
            }
            probe!(Transactions, "a transaction that only reads takes holds");
            let read = |(key, needs_value): &(Bytes, bool)| {
                (key.clone(), KeyUse { may_write: false, needs_value: *needs_value })
            };
            let key_uses: Vec<_> = keys.iter().map(read).collect();
            loop {
                let plan = LockPlan {
                    key_uses: &key_uses,
                    key_index_and_write_id: None,
                    may_use_more_disk: false,
                    waits_for_locks: false,
                    deadline,
                };
                let (locked, observed) = Box::pin(self.lock_all_without_write_id(plan)).await?;
                if let CommitOutcome::Committed = self
                    .commit_locked_attempt(locked, keys_to_unlock_without_writes(keys))
                    .await
                    .map_err(Error::mark_not_done)?
                {
                    return Ok(observed);
                }
            }
        })
    }

    /// Checks the sizes of the writes, and commits an attempt that has locked all its keys.
    async fn commit_locked_attempt(
        &self,
        locked: AttemptHoldingLocks,
        settlements: KeysToUnlock,
    ) -> Result<CommitOutcome, Error> {
        let mut bytes = 0;
        for (key, effect) in &settlements {
            self.check_value_size(
                effect.as_ref().and_then(|effect| effect.change.as_ref()).map_or(0, Change::written_value_bytes),
            )?;
            bytes += key.len() + effect.as_ref().map_or(0, CommittedKeyChange::bytes);
        }
        self.check_write_size(bytes)?;
        buggify!(Transactions, "txn-decision-late");
        self.send_decision(locked.attempt, settlements, locked.deadline).await
    }

    /// Commits the transaction that holds the locks in `locked`, like [`Self::commit_locked_attempt`], but returns an
    /// error if it turns out to have been aborted. Used for transactions that are not retried after an abort.
    pub(super) async fn commit_or_fail(
        &self,
        locked: AttemptHoldingLocks,
        settlements: KeysToUnlock,
    ) -> Result<(), Error> {
        let is_read = settlements.iter().all(|(_, effect)| effect.is_none());
        let result = self.commit_locked_attempt(locked, settlements).await.and_then(|decision| match decision {
            CommitOutcome::Committed => Ok(()),
            CommitOutcome::Aborted => {
                Err(Error::new(Cause::KeyContended, "the transaction took too long, and was aborted"))
            }
            CommitOutcome::Unknown => Err(lost_commit_response_error()),
        });
        result.map_err(|error| if is_read { error.mark_not_done() } else { error })
    }
}

/// Pairs each of `keys` with no change, so that the transaction unlocks them without writing to them.
fn keys_to_unlock_without_writes<T>(keys: &[(Bytes, T)]) -> KeysToUnlock {
    keys.iter().map(|(key, _)| (key.clone(), None)).collect()
}

fn lost_commit_response_error() -> Error {
    Error::new(Cause::Unavailable, "the response to the commit was lost").with_unknown_outcome()
}
