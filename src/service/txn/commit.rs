//! The commit point of a transaction attempt: the command that commits it, and the query for its outcome after a lost
//! response.
//!
//! Invariant: once a commit command is sent, only its response or the primary lock's shard can determine whether the
//! keys may be released (test `connections_break_under_decisions`).

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{
    Transactions,
    settle::{End, Ends, starts_ttl},
    stalls::SHARD_TIMEOUT,
    unexpected,
};
use crate::{
    buggify::buggify,
    env::{Env, within},
    error::Error,
    invariant::invariant,
    mutex::lock,
    planted,
    probe::probe,
    types::Instant,
    wire::{LockOwner, Program, Ran, Seen, Settlements, TxnAnswer, TxnOp},
};

/// One attempt of a transaction. Dropping it releases its locks, unless it has committed.
pub(super) struct Try {
    pub owner: LockOwner,
    /// The attempt's keys, including the primary key, in sorted order. The flag is set if the attempt may have locked
    /// the key.
    pub keys: Vec<(Bytes, bool)>,
    /// A lower bound on the revision of the primary lock's shard after the commit, or zero if unknown.
    pub revision: u64,
    /// Whether a commit command was sent and its outcome is unknown.
    may_be_decided: bool,
    /// The channel to the settler, or `None` once the attempt has been handed over for cleanup.
    ends: Option<Ends>,
}

impl Try {
    /// Returns the keys that the attempt may have locked, excluding the primary key.
    fn locked(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.iter().filter(|(key, may_be_locked)| *may_be_locked && *key != self.owner.primary).map(|(key, _)| key)
    }

    fn end(&mut self, end: End) {
        let owner = LockOwner { id: self.owner.id, primary: std::mem::take(&mut self.owner.primary) };
        // Sending fails only if the node is shutting down.
        let _ = self.ends.take().map(|ends| ends.send((owner, end)));
    }
}

impl Drop for Try {
    fn drop(&mut self) {
        if self.ends.is_none() {
            return;
        }
        let keys = self.keys.drain(..).filter_map(|(key, may_be_locked)| may_be_locked.then_some(key)).collect();
        planted!(ReleaseUndecided, self.may_be_decided = false);
        self.end(if self.may_be_decided { End::Resolve(keys) } else { End::Release(keys) });
    }
}

/// The outcome of a commit command.
pub(super) enum Decision {
    Committed,
    /// Another node has aborted the attempt, or a swap did not apply.
    Aborted,
    /// The outcome is unknown: the attempt was either aborted, or committed and its shard no longer remembers that.
    Lost,
}

impl<E: Env> Transactions<E> {
    /// Starts an attempt on the sorted `keys`. The key of its primary lock sorts directly after the key at index
    /// `place`, and is at most `primary_bytes_max` bytes long.
    pub(super) fn begin_try<T>(&self, keys: &[(Bytes, T)], place: usize, primary_bytes_max: usize) -> Try {
        let store = self.router.store();
        let owner = lock(&self.active).begin(store, keys, place, primary_bytes_max);
        Try { owner, keys: Vec::new(), revision: 0, may_be_decided: false, ends: Some(self.settler.ends()) }
    }

    /// Records that a shard rejects primary locks of transactions numbered up to `fence`, so that later attempts use
    /// higher numbers.
    pub(super) fn pass_fence(&self, fence: u64) {
        lock(&self.active).pass_fence(fence);
    }

    /// Commits an attempt that has locked all its keys. `settlements` must list each of those keys except the primary
    /// key.
    pub(super) async fn send_decision(
        &self,
        mut own: Try,
        mut settlements: Settlements,
        deadline: Instant,
    ) -> Result<Decision, Error> {
        invariant!(
            own.locked().eq(settlements.iter().map(|(key, _)| key)),
            "a try decides other keys than it has locked"
        );
        own.may_be_decided = true;
        let answer = self.router.ask_shard(TxnOp::Decide(own.owner.clone(), settlements.clone()), deadline).await;
        own.may_be_decided = answer.as_ref().is_err_and(Error::is_unknown);
        match answer? {
            (TxnAnswer::Decided { settled, has_primary }, _) if settlements.get(settled.clone()).is_some() => {
                settlements.drain(settled);
                if starts_ttl(&settlements) {
                    self.await_secondaries(own, settlements, deadline).await;
                } else {
                    own.end(End::Settle(settlements, has_primary));
                }
                Ok(Decision::Committed)
            }
            (TxnAnswer::NoPrimaryLock, earlier) => {
                probe!(Transactions, earlier.may_have_happened(), "a decision that is sent again finds no anchor");
                planted!(ResentDecisionAborts, return Ok(Decision::Aborted));
                if !earlier.may_have_happened() {
                    return Ok(Decision::Aborted);
                }
                Ok(Box::pin(self.inquire(&own.owner, own.revision, deadline)).await)
            }
            _ => {
                own.may_be_decided = true;
                Err(unexpected())
            }
        }
    }

    /// Hands a committed attempt to the settler, and waits for its secondary keys to be written. A TTL starts when its
    /// shard applies the write, so if the client got its response earlier, the key would live longer than the client
    /// expects.
    async fn await_secondaries(&self, mut own: Try, settlements: Settlements, deadline: Instant) {
        probe!(Transactions, "the answer to a transaction waits for a secondary key's TTL to start");
        let (waiter, written) = oneshot::channel();
        own.end(End::Awaited(settlements, waiter));
        // Bound the wait: the transaction has committed, and the client must learn that before its deadline even if a
        // secondary shard is down.
        let env = self.router.env();
        let timeout = self.router.rpc().patience(SHARD_TIMEOUT).min(deadline.since(env.now()) / 2);
        within(env, timeout, written).await;
    }

    /// Queries the outcome of an attempt whose commit response was lost. The query also prevents an uncommitted attempt
    /// from committing later.
    async fn inquire(&self, owner: &LockOwner, revision: u64, deadline: Instant) -> Decision {
        buggify!(E, Transactions, "txn-inquiry-late");
        match self.router.ask_shard(TxnOp::Inquire(owner.clone(), revision), deadline).await {
            Ok((TxnAnswer::Outcome(Some(true)), _)) => Decision::Committed,
            Ok((TxnAnswer::Outcome(Some(false)), _)) => Decision::Aborted,
            _ => Decision::Lost,
        }
    }

    /// Sends a conditional write of `key`, which was read at `revision`, as one command without taking locks first. The
    /// outcome is `Aborted` if the condition fails or the key is locked. Unlike a plain write, a swap has a transaction
    /// id, by which the next leader can look up its outcome.
    pub(super) async fn send_swap(
        &self,
        key: Bytes,
        revision: u64,
        program: Program,
        primary_bytes_max: usize,
        deadline: Instant,
    ) -> Result<Decision, Error> {
        let store = self.router.store();
        let owner = lock(&self.active).issue(store, &[(key, ())], 0, primary_bytes_max);
        match self.router.ask_shard(TxnOp::Commit(owner.clone(), program, Vec::new()), deadline).await {
            Ok((TxnAnswer::Ran(ran), _)) if ran.is_then => Ok(Decision::Committed),
            Ok((TxnAnswer::Ran(_) | TxnAnswer::Conflict | TxnAnswer::Spans, _)) => Ok(Decision::Aborted),
            Ok((TxnAnswer::Fenced(fence), _)) => {
                self.pass_fence(fence);
                Ok(Decision::Aborted)
            }
            Ok(_) => Err(unexpected()),
            // A committed swap advances the shard's revision, so that revision is at least `revision + 1`.
            Err(error) if error.is_unknown() => Ok(Box::pin(self.inquire(&owner, revision + 1, deadline)).await),
            Err(failure) => Err(failure),
        }
    }

    /// Sends a program to the primary lock's shard, which evaluates and commits it. `locked` has the state of the keys
    /// that the attempt has already locked in other shards. Returns `None` if the command had no effect and another
    /// attempt is needed.
    pub(super) async fn send_commit(
        &self,
        mut own: Try,
        program: Program,
        locked: Vec<(Bytes, Seen)>,
        deadline: Instant,
    ) -> Result<Option<Ran>, Error> {
        invariant!(own.locked().eq(locked.iter().map(|(key, _)| key)), "a try commits other keys than it has locked");
        own.may_be_decided = true;
        let commit = TxnOp::Commit(own.owner.clone(), program, locked);
        let answer = self.router.ask_shard_briefly(commit, self.router.rpc().patience(SHARD_TIMEOUT), deadline).await;
        own.may_be_decided = answer.as_ref().is_err_and(Error::is_unknown);
        probe!(Transactions, own.may_be_decided, "the answer to a commit in one command is lost");
        if answer.as_ref().is_err_and(Error::is_transient) && self.router.env().now() < deadline {
            self.stalls.note_down(&own.owner.primary);
            return Ok(None);
        }
        match answer?.0 {
            TxnAnswer::Concluded(ran, settlements) => {
                if starts_ttl(&settlements) {
                    self.await_secondaries(own, settlements, deadline).await;
                } else {
                    own.end(End::Short(settlements));
                }
                return Ok(Some(ran));
            }
            TxnAnswer::Fenced(fence) => self.pass_fence(fence),
            TxnAnswer::Conflict | TxnAnswer::Spans => {}
            _ => {
                own.may_be_decided = true;
                return Err(unexpected());
            }
        }
        Ok(None)
    }
}
