//! The commit point of a try: the one command that decides it, and the inquiry after a lost answer.
//!
//! Invariant: once a decision is sent, only its answer or the primary lock's shard says whether the keys may be
//! released (test `connections_break_under_decisions`).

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

/// One try of a transaction. Dropping it releases its keys, unless it is committed.
pub(super) struct Try {
    pub owner: LockOwner,
    /// The try's keys and its primary lock, ascending, each with whether the try may have locked it.
    pub keys: Vec<(Bytes, bool)>,
    /// The primary lock's shard has at least this revision after the commit; zero if that is not known.
    pub revision: u64,
    may_be_decided: bool,
    /// `None` once it has ended.
    ends: Option<Ends>,
}

impl Try {
    /// The keys that the try may have locked, without its primary lock.
    fn locked(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.iter().filter(|(key, may_be_locked)| *may_be_locked && *key != self.owner.primary).map(|(key, _)| key)
    }

    fn end(&mut self, end: End) {
        let owner = LockOwner { id: self.owner.id, primary: std::mem::take(&mut self.owner.primary) };
        // The receiver is gone if the node stops.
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

/// The result of a decision.
pub(super) enum Decision {
    Committed,
    /// Another node has aborted the try.
    Aborted,
    /// That, or it is committed and its shard does not remember it.
    Lost,
}

impl<E: Env> Transactions<E> {
    /// Begins a try on these ascending keys. Its primary lock follows the key at `place`, within `primary_bytes_max`
    /// bytes.
    pub(super) fn begin_try<T>(&self, keys: &[(Bytes, T)], place: usize, primary_bytes_max: usize) -> Try {
        let store = self.router.store();
        let owner = lock(&self.active).begin(store, keys, place, primary_bytes_max);
        Try { owner, keys: Vec::new(), revision: 0, may_be_decided: false, ends: Some(self.settler.ends()) }
    }

    /// Notes that a shard refuses the primary locks of transactions up to this number.
    pub(super) fn pass_fence(&self, fence: u64) {
        lock(&self.active).pass_fence(fence);
    }

    /// Commits a try that has locked all its keys. `settlements` has each of these keys but the primary lock.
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

    /// Ends a committed try, and waits for its secondary writes. A TTL starts when its shard gets the write, so with an
    /// earlier answer the key would outlive the TTL that the client counts from that answer.
    async fn await_secondaries(&self, mut own: Try, settlements: Settlements, deadline: Instant) {
        probe!(Transactions, "the answer to a transaction waits for a secondary key's TTL to start");
        let (waiter, written) = oneshot::channel();
        own.end(End::Awaited(settlements, waiter));
        // The transaction is committed, and its client must hear that in time even if the other shard is down.
        let env = self.router.env();
        let timeout = self.router.rpc().patience(SHARD_TIMEOUT).min(deadline.since(env.now()) / 2);
        within(env, timeout, written).await;
    }

    /// Asks for the outcome of a try whose answer was lost. If it has not committed, it never will.
    async fn inquire(&self, owner: &LockOwner, revision: u64, deadline: Instant) -> Decision {
        buggify!(E, Transactions, "txn-inquiry-late");
        match self.router.ask_shard(TxnOp::Inquire(owner.clone(), revision), deadline).await {
            Ok((TxnAnswer::Outcome(Some(true)), _)) => Decision::Committed,
            Ok((TxnAnswer::Outcome(Some(false)), _)) => Decision::Aborted,
            _ => Decision::Lost,
        }
    }

    /// Runs a conditional write of `key`, which was read at `revision`, in one command and without locks. It counts as
    /// aborted if the condition fails or the key is locked. Unlike a plain write it has an id, by which the next leader
    /// knows its outcome.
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
            // The command takes a revision of its own.
            Err(error) if error.is_unknown() => Ok(Box::pin(self.inquire(&owner, revision + 1, deadline)).await),
            Err(failure) => Err(failure),
        }
    }

    /// Lets the primary lock's shard evaluate and commit a program whose other keys the try has locked, and read as
    /// `locked`. `None` if nothing has happened, and another try is needed.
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
