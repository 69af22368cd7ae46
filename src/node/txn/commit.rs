//! The commit point of a transaction attempt: the command that commits it, and the query for its outcome after a lost
//! response.
//!
//! Invariant: once a commit command is sent, the locked keys are released only after the outcome is known, either from
//! the command's response or from the shard that holds the primary lock (test `connections_break_under_decisions`).

use bytes::Bytes;
use matrixkv_base::{
    buggify::buggify,
    invariant::invariant,
    mutex::lock,
    planted,
    probe::probe,
    types::Instant,
    wire::{KeysToUnlock, LockOwner, ObservedKey, Program, ProgramResult, TxnOp, TxnReply},
};
use matrixkv_env::within;
use tokio::sync::oneshot;

use super::{
    Transactions,
    settle::{AttemptCleanup, CleanupSender, any_write_sets_ttl},
    stalls::SHARD_DOWN_TIMEOUT,
    unexpected_reply,
};
use crate::error::Error;

/// One attempt of a transaction. Dropping it releases its locks, unless it has committed.
pub(super) struct TxnAttempt {
    pub owner: LockOwner,
    /// The attempt's keys, including the primary key, in sorted order. The flag is set if the attempt may have locked
    /// the key.
    pub keys_with_lock_flags: Vec<(Bytes, bool)>,
    /// The shard that holds the transaction's primary lock had at least this revision after the commit. Zero if
    /// unknown.
    pub revision: u64,
    /// Whether a commit command was sent and its outcome is unknown.
    may_have_committed: bool,
    /// The channel to the background task that releases the attempt's locks, or `None` once the attempt has been handed
    /// over to it.
    cleanup_sender: Option<CleanupSender>,
}

impl TxnAttempt {
    /// Returns the keys that the attempt may have locked, excluding the primary key.
    fn locked_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys_with_lock_flags
            .iter()
            .filter(|(key, may_be_locked)| *may_be_locked && *key != self.owner.primary)
            .map(|(key, _)| key)
    }

    fn submit_cleanup(&mut self, cleanup: AttemptCleanup) {
        let owner = LockOwner { id: self.owner.id, primary: std::mem::take(&mut self.owner.primary) };
        // Sending fails only if the node is shutting down.
        let _ = self.cleanup_sender.take().map(|sender| sender.send((owner, cleanup)));
    }
}

impl Drop for TxnAttempt {
    fn drop(&mut self) {
        if self.cleanup_sender.is_none() {
            return;
        }
        let keys = self
            .keys_with_lock_flags
            .drain(..)
            .filter_map(|(key, may_be_locked)| may_be_locked.then_some(key))
            .collect();
        self.submit_cleanup(if self.may_have_committed {
            AttemptCleanup::ResolveUnknownOutcome(keys)
        } else {
            AttemptCleanup::Release(keys)
        });
    }
}

/// The outcome of sending a shard the command that commits one attempt of a transaction.
pub(super) enum CommitOutcome {
    Committed,
    /// The transaction attempt did not commit: another node has aborted it, or it was a compare-and-swap that did not
    /// apply.
    Aborted,
    /// The commit's response was lost, and the shard no longer remembers the outcome or did not respond to the query
    /// for it.
    Unknown,
}

impl Transactions {
    /// Starts an attempt to run a transaction on `keys`, which must be sorted. The attempt's primary lock is stored
    /// under a new key that sorts directly after `keys[index]`, and is at most `primary_bytes_max` bytes long.
    pub(super) fn begin_attempt<T>(&self, keys: &[(Bytes, T)], index: usize, primary_bytes_max: usize) -> TxnAttempt {
        let store = self.router.own_store_id();
        let owner = lock(&self.active_attempts).begin(store, keys, index, primary_bytes_max);
        TxnAttempt {
            owner,
            keys_with_lock_flags: Vec::new(),
            revision: 0,
            may_have_committed: false,
            cleanup_sender: Some(self.cleanup_worker.cleanup_sender()),
        }
    }

    /// Ensures that later transaction attempts get numbers above `fence`. A shard has reported that it rejects this
    /// node's primary locks with numbers up to `fence`.
    pub(super) fn skip_attempt_numbers_through(&self, fence: u64) {
        lock(&self.active_attempts).skip_attempt_numbers_through(fence);
    }

    /// Commits a transaction attempt that has locked all its keys. `settlements` must list each locked key, with its
    /// write if it has one, but not the key of the primary lock.
    pub(super) async fn send_decision(
        &self,
        mut attempt: TxnAttempt,
        mut settlements: KeysToUnlock,
        deadline: Instant,
    ) -> Result<CommitOutcome, Error> {
        invariant!(
            attempt.locked_keys().eq(settlements.iter().map(|(key, _)| key)),
            "the keys in CommitPrimary differ from those that the attempt locked"
        );
        attempt.may_have_committed = true;
        let response =
            self.router.send_txn_op(TxnOp::CommitPrimary(attempt.owner.clone(), settlements.clone()), deadline).await;
        attempt.may_have_committed = response.as_ref().is_err_and(Error::is_outcome_unknown);
        match response? {
            (TxnReply::CommitDecided { settled, has_primary }, _) if settlements.get(settled.clone()).is_some() => {
                settlements.drain(settled);
                if any_write_sets_ttl(&settlements) {
                    self.await_secondaries(attempt, settlements, deadline).await;
                } else {
                    attempt.submit_cleanup(AttemptCleanup::SettleCommitted(settlements, has_primary));
                }
                Ok(CommitOutcome::Committed)
            }
            (TxnReply::NoPrimaryLock, earlier) => {
                probe!(Transactions, earlier.may_have_happened(), "a decision that is sent again finds no anchor");
                planted!(RetriedCommitReportsAbort, return Ok(CommitOutcome::Aborted));
                if !earlier.may_have_happened() {
                    return Ok(CommitOutcome::Aborted);
                }
                Ok(Box::pin(self.query_outcome(&attempt.owner, attempt.revision, deadline)).await)
            }
            _ => {
                attempt.may_have_committed = true;
                Err(unexpected_reply())
            }
        }
    }

    /// Hands a committed attempt to the background cleanup task, and waits until the writes to its remaining
    /// (secondary) keys are applied. This matters for keys with a TTL, which starts only when its shard applies the
    /// write. If the client got its response before that, the key would live longer than the client expects.
    async fn await_secondaries(&self, mut attempt: TxnAttempt, settlements: KeysToUnlock, deadline: Instant) {
        probe!(Transactions, "the answer to a transaction waits for a secondary key's TTL to start");
        let (waiter, written) = oneshot::channel();
        attempt.submit_cleanup(AttemptCleanup::ApplyAndUnlockThenNotify(settlements, waiter));
        // Bound the wait: the transaction has committed, and the client must learn that before its deadline even if a
        // secondary shard is down.
        let env = self.router.env();
        let timeout = self.router.rpc().add_round_trip_margin(SHARD_DOWN_TIMEOUT).min(deadline.since(env.now()) / 2);
        within(env, timeout, written).await;
    }

    /// Queries the outcome of an attempt whose commit response was lost. The query also prevents an uncommitted attempt
    /// from committing later.
    async fn query_outcome(&self, owner: &LockOwner, revision: u64, deadline: Instant) -> CommitOutcome {
        buggify!(Transactions, "txn-inquiry-late");
        match self.router.send_txn_op(TxnOp::QueryOutcomeOrAbort(owner.clone(), revision), deadline).await {
            Ok((TxnReply::CommitStatus(Some(true)), _)) => CommitOutcome::Committed,
            Ok((TxnReply::CommitStatus(Some(false)), _)) => CommitOutcome::Aborted,
            _ => CommitOutcome::Unknown,
        }
    }

    /// Sends a compare-and-swap of `key`, which was read at `revision`, as one command without taking locks first. The
    /// outcome is `Aborted` if the condition fails or the key is locked. Unlike a plain write, this command has a
    /// transaction id, by which a new leader can look up its outcome after a failover.
    pub(super) async fn send_compare_and_swap(
        &self,
        key: Bytes,
        revision: u64,
        program: Program,
        primary_bytes_max: usize,
        deadline: Instant,
    ) -> Result<CommitOutcome, Error> {
        let store = self.router.own_store_id();
        let owner = lock(&self.active_attempts).issue_lock_owner(store, &[(key, ())], 0, primary_bytes_max);
        match self.router.send_txn_op(TxnOp::Commit(owner.clone(), program, Vec::new()), deadline).await {
            Ok((TxnReply::ProgramEvaluated(result), _)) if result.conditions_held => Ok(CommitOutcome::Committed),
            Ok((TxnReply::ProgramEvaluated(_) | TxnReply::Conflict | TxnReply::NeedsMultipleRaftCommands, _)) => {
                Ok(CommitOutcome::Aborted)
            }
            Ok((TxnReply::TxnNumberTooLow(fence), _)) => {
                self.skip_attempt_numbers_through(fence);
                Ok(CommitOutcome::Aborted)
            }
            Ok(_) => Err(unexpected_reply()),
            // Ask the shard whether the write committed. The key was read at `revision`, and a commit raises the
            // shard's revision, so this write can only have committed at `revision + 1` or later.
            Err(error) if error.is_outcome_unknown() => {
                Ok(Box::pin(self.query_outcome(&owner, revision + 1, deadline)).await)
            }
            Err(error) => Err(error),
        }
    }

    /// Sends the transaction `program` to the shard of its primary lock, which evaluates and commits it. `locked` has
    /// the state of the keys that the attempt has already locked in other shards. Returns `None` if the commit had no
    /// effect and another attempt is needed.
    pub(super) async fn send_commit(
        &self,
        mut attempt: TxnAttempt,
        program: Program,
        locked: Vec<(Bytes, ObservedKey)>,
        deadline: Instant,
    ) -> Result<Option<ProgramResult>, Error> {
        invariant!(
            attempt.locked_keys().eq(locked.iter().map(|(key, _)| key)),
            "the keys in Commit differ from those that the attempt locked"
        );
        attempt.may_have_committed = true;
        let commit = TxnOp::Commit(attempt.owner.clone(), program, locked);
        let response = self
            .router
            .send_txn_op_within(commit, self.router.rpc().add_round_trip_margin(SHARD_DOWN_TIMEOUT), deadline)
            .await;
        attempt.may_have_committed = response.as_ref().is_err_and(Error::is_outcome_unknown);
        probe!(Transactions, attempt.may_have_committed, "the answer to a commit in one command is lost");
        if response.as_ref().is_err_and(Error::is_transient) && self.router.env().now() < deadline {
            self.stall_detector.mark_shard_down(&attempt.owner.primary);
            return Ok(None);
        }
        match response?.0 {
            TxnReply::EvaluatedAndCommitted(result, settlements) => {
                if any_write_sets_ttl(&settlements) {
                    self.await_secondaries(attempt, settlements, deadline).await;
                } else {
                    attempt.submit_cleanup(AttemptCleanup::ApplyAndUnlockInBatch(settlements));
                }
                return Ok(Some(result));
            }
            TxnReply::TxnNumberTooLow(fence) => self.skip_attempt_numbers_through(fence),
            TxnReply::Conflict | TxnReply::NeedsMultipleRaftCommands => {}
            _ => {
                attempt.may_have_committed = true;
                return Err(unexpected_reply());
            }
        }
        Ok(None)
    }
}
