//! The tries of transactions on this node, and the watch for those that another node has abandoned. `front::gather`
//! takes the holds, and [`settle`] releases them.
//!
//! Invariant: once a decision is sent, only its answer or the anchor's shard says whether the keys may be released.

mod active;
mod overdue;
mod settle;
mod stalls;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use active::ActiveTries;
use bytes::Bytes;
use overdue::{OverdueLocks, Target};
pub(crate) use settle::SHARDS_AT_ONCE;
use settle::{End, Ends, Settler, starts_ttl};
use stalls::{SHARD_TIMEOUT, Stalls};
use tokio::sync::oneshot;

use crate::{
    client::Failure,
    env::{Channel, Env, within},
    planted::{Bug, planted},
    probe::probe,
    router::{Router, lock, txn::unexpected},
    types::{ClusterVersion, Incarnation, Instant},
    wire::{Holder, LongHold, Program, Ran, Request, Response, Seen, Settlements, TxnAnswer, TxnId, TxnOp},
};

/// The time for a coordinator to say that it still works.
const COORDINATOR_PATIENCE: Duration = Duration::from_millis(600);

/// The transactions of a node. A node has exactly one, since it issues their ids.
pub(crate) struct TxnCoordinator<E: Env> {
    router: Router<E>,
    /// Shared with the settler, which ends the tries.
    active: Arc<Mutex<ActiveTries>>,
    settler: Arc<Settler<E>>,
    overdue: Mutex<OverdueLocks>,
    pub stalls: Stalls<E>,
}

/// One try of a transaction. Dropping it releases its keys, unless it is committed.
pub(crate) struct Try {
    pub holder: Holder,
    /// Its keys and its anchor, ascending, each with whether it may hold it.
    pub keys: Vec<(Bytes, bool)>,
    /// The anchor's shard has at least this revision after the commit; zero if that is not known.
    pub revision: u64,
    may_be_decided: bool,
    /// `None` once it has ended.
    ends: Option<Ends>,
}

impl Try {
    fn end(&mut self, end: End) {
        let holder = Holder { id: self.holder.id, anchor: std::mem::take(&mut self.holder.anchor) };
        // The receiver is gone if the node stops.
        let _ = self.ends.take().map(|ends| ends.send((holder, end)));
    }
}

impl Drop for Try {
    fn drop(&mut self) {
        if self.ends.is_none() {
            return;
        }
        let keys = self.keys.drain(..).filter_map(|(key, may_be_held)| may_be_held.then_some(key)).collect();
        if planted(Bug::ReleaseUndecided) {
            self.may_be_decided = false;
        }
        self.end(if self.may_be_decided { End::Resolve(keys) } else { End::Release(keys) });
    }
}

/// The result of a decision.
pub(crate) enum Decision {
    Committed,
    /// Another node has aborted the try.
    Aborted,
    /// That, or it is committed and its shard does not remember it.
    Lost,
}

impl<E: Env> TxnCoordinator<E> {
    pub fn new(router: Router<E>) -> TxnCoordinator<E> {
        let active = Arc::<Mutex<ActiveTries>>::default();
        let settler = Arc::new(Settler::new(router.clone(), active.clone()));
        TxnCoordinator { stalls: Stalls::new(router.clone()), router, active, settler, overdue: Mutex::default() }
    }

    /// This is the incarnation of the node, which the ids of its transactions have.
    pub fn set_incarnation(&self, incarnation: Incarnation) {
        lock(&self.active).incarnation = incarnation;
    }

    /// Begins a try on these ascending keys. Its anchor follows the first one, within `anchor_bytes_max` bytes.
    pub fn begin_try<T>(&self, keys: &[(Bytes, T)], anchor_bytes_max: usize) -> Try {
        let store = self.router.store();
        let holder = lock(&self.active).begin(store, keys, anchor_bytes_max);
        Try { holder, keys: Vec::new(), revision: 0, may_be_decided: false, ends: Some(self.settler.ends()) }
    }

    /// A shard refuses anchors up to this number.
    pub fn pass_fence(&self, fence: u64) {
        lock(&self.active).pass_fence(fence);
    }

    /// Commits a try that holds all its keys. `settlements` has each of them but the anchor.
    pub async fn decide(
        &self,
        mut own: Try,
        mut settlements: Settlements,
        deadline: Instant,
    ) -> Result<Decision, Failure> {
        own.may_be_decided = true;
        let answer = self.router.ask_shard(TxnOp::Decide(own.holder.clone(), settlements.clone()), deadline).await;
        own.may_be_decided = matches!(answer, Err(Failure::Unknown(_)));
        match answer? {
            (TxnAnswer::Decided { settled, has_anchor }, _) if settlements.get(settled.clone()).is_some() => {
                settlements.drain(settled);
                if starts_ttl(&settlements) {
                    self.await_secondaries(own, settlements, deadline).await;
                } else {
                    own.end(End::Settle(settlements, has_anchor));
                }
                Ok(Decision::Committed)
            }
            (TxnAnswer::NoAnchor, may_be_done) => {
                probe!(Transactions, may_be_done, "a decision that is sent again finds no anchor");
                if planted(Bug::ResentDecisionAborts) {
                    return Ok(Decision::Aborted);
                }
                if !may_be_done {
                    return Ok(Decision::Aborted);
                }
                Ok(Box::pin(self.inquire(&own.holder, own.revision, deadline)).await)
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
    async fn inquire(&self, holder: &Holder, revision: u64, deadline: Instant) -> Decision {
        if !self.router.knows(ClusterVersion::SESSIONS) {
            return Decision::Lost;
        }
        match self.router.ask_shard(TxnOp::Inquire(holder.clone(), revision), deadline).await {
            Ok((TxnAnswer::Outcome(Some(true)), _)) => Decision::Committed,
            Ok((TxnAnswer::Outcome(Some(false)), _)) => Decision::Aborted,
            _ => Decision::Lost,
        }
    }

    /// Runs a conditional write of `key`, which was read at `revision`, in one command and without locks. It counts as
    /// aborted if the condition fails or the key is locked. Unlike a plain write it has an id, by which the next leader
    /// knows its outcome.
    pub async fn swap(
        &self,
        key: Bytes,
        revision: u64,
        program: Program,
        anchor_bytes_max: usize,
        deadline: Instant,
    ) -> Result<Decision, Failure> {
        let store = self.router.store();
        let holder = lock(&self.active).issue(store, &[(key, ())], anchor_bytes_max);
        match self.router.ask_shard(TxnOp::Commit(holder.clone(), program, Vec::new()), deadline).await {
            Ok((TxnAnswer::Ran(ran), _)) if ran.is_then => Ok(Decision::Committed),
            Ok((TxnAnswer::Ran(_) | TxnAnswer::Conflict | TxnAnswer::Spans, _)) => Ok(Decision::Aborted),
            Ok((TxnAnswer::Fenced(fence), _)) => {
                self.pass_fence(fence);
                Ok(Decision::Aborted)
            }
            Ok(_) => Err(unexpected()),
            // The command takes a revision of its own.
            Err(Failure::Unknown(_)) => Ok(Box::pin(self.inquire(&holder, revision + 1, deadline)).await),
            Err(failure) => Err(failure),
        }
    }

    /// Lets the anchor's shard evaluate and commit a program whose other keys the try has found as `held`. `None` if
    /// nothing has happened, and another try is needed.
    pub async fn commit(
        &self,
        mut own: Try,
        program: Program,
        held: Vec<(Bytes, Seen)>,
        deadline: Instant,
    ) -> Result<Option<Ran>, Failure> {
        own.may_be_decided = true;
        let commit = TxnOp::Commit(own.holder.clone(), program, held);
        let answer = self.router.ask_shard_briefly(commit, self.router.rpc().patience(SHARD_TIMEOUT), deadline).await;
        own.may_be_decided = matches!(answer, Err(Failure::Unknown(_)));
        probe!(Transactions, own.may_be_decided, "the answer to a commit in one command is lost");
        if matches!(answer, Err(Failure::NotNow(_))) && self.router.env().now() < deadline {
            self.stalls.note_down(&own.holder.anchor);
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

    /// Whether this node still works on the try.
    pub fn works_on(&self, id: TxnId) -> bool {
        let store = self.router.store();
        lock(&self.active).contains(store, id)
    }

    /// This node's store has had these holds for some time. Ends their transaction, unless its coordinator works on it.
    /// Gives whether it is committed, if this call has ended it.
    pub async fn look_after(&self, hold: LongHold, holder: Holder, keys: Vec<Bytes>) -> Option<bool> {
        let id = holder.id;
        lock(&self.overdue).report(id, hold, self.router.env().now());
        if !lock(&self.overdue).begin_resolving(id, keys) {
            return None;
        }
        let works = self.is_worked_on(id).await;
        probe!(Transactions, works, "a resolver spares a coordinator that works");
        let is_committed = if works { None } else { self.resolve(&holder).await };
        lock(&self.overdue).end_resolving(id);
        is_committed
    }

    /// Asks the coordinator of a try. One timeout counts for all questions in the queue, of which a paused coordinator
    /// leaves thousands.
    async fn is_worked_on(&self, id: TxnId) -> bool {
        let address = self.router.address_book().stores.get(&id.store).map(|store| store.client_address.clone());
        let address = if planted(Bug::ResolveWorking) { None } else { address };
        let Some(address) = address else { return false };
        let queued = self.router.env().now();
        let queue = lock(&self.overdue).queue(Target::Coordinator(id.store));
        let _permit = queue.acquire().await;
        if lock(&self.overdue).is_silent_since(id.store, queued) {
            return false;
        }
        // Boxed here and below, so that a task in a queue is small.
        let question = self.router.rpc().call(
            Channel::Client,
            &address,
            Request::Works(id),
            self.router.rpc().patience(COORDINATOR_PATIENCE),
        );
        let answer = Box::pin(question).await;
        lock(&self.overdue).note_question(id.store, answer.is_ok(), self.router.env().now());
        answer == Ok(Response::Works(true))
    }

    /// Ends a claimed transaction, and gives whether it is committed.
    async fn resolve(&self, holder: &Holder) -> Option<bool> {
        let target = Target::Anchor(self.router.shard_of(&holder.anchor));
        let queue = lock(&self.overdue).queue(target);
        let _permit = queue.acquire().await;
        let keys = lock(&self.overdue).keys_of(holder.id);
        Box::pin(self.settler.resolve(holder, keys)).await.ok()
    }

    /// The holds that last too long in the shards that this node leads.
    pub fn own_long_holds(&self) -> Vec<LongHold> {
        lock(&self.overdue).long_holds(self.router.env().now())
    }
}
