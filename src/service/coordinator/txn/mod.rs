//! The tries of transactions on this node, and the watch for those that another node has abandoned. `front::gather`
//! takes the holds, and [`settle`] releases them.
//!
//! Invariant: once a decision is sent, only its answer or the anchor's shard says whether the keys may be released.

mod active;
mod overdue;
mod settle;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use active::ActiveTries;
use bytes::Bytes;
use overdue::OverdueLocks;
pub(crate) use settle::SHARDS_AT_ONCE;
use settle::{End, Ends, Settler};

use crate::{
    client::Failure,
    env::{Channel, Env},
    planted::{Bug, planted},
    probe::probe,
    router::{Router, lock, txn::unexpected},
    types::{Incarnation, Instant},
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
}

/// One try of a transaction. Dropping it releases its keys, unless it is committed.
pub(crate) struct Try {
    pub holder: Holder,
    /// Its keys and its anchor, ascending, each with whether it may hold it.
    pub keys: Vec<(Bytes, bool)>,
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
    /// That, or another node has finished its commit.
    Lost,
}

impl<E: Env> TxnCoordinator<E> {
    pub fn new(router: Router<E>) -> TxnCoordinator<E> {
        let active = Arc::<Mutex<ActiveTries>>::default();
        let settler = Arc::new(Settler::new(router.clone(), active.clone()));
        TxnCoordinator { router, active, settler, overdue: Mutex::default() }
    }

    /// This is the incarnation of the node, which the ids of its transactions have.
    pub fn set_incarnation(&self, incarnation: Incarnation) {
        lock(&self.active).incarnation = incarnation;
    }

    /// Begins a try on these ascending keys. Its anchor follows the first one, within `anchor_bytes_max` bytes.
    pub fn begin_try<T>(&self, keys: &[(Bytes, T)], anchor_bytes_max: usize) -> Try {
        let store = self.router.store();
        let holder = lock(&self.active).begin(store, keys, anchor_bytes_max);
        Try { holder, keys: Vec::new(), may_be_decided: false, ends: Some(self.settler.ends()) }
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
                own.end(End::Settle(settlements, has_anchor));
                Ok(Decision::Committed)
            }
            (TxnAnswer::NoAnchor, may_be_done) => {
                probe!(may_be_done, "a decision that is sent again finds no anchor");
                if planted(Bug::ResentDecisionAborts) {
                    return Ok(Decision::Aborted);
                }
                Ok(if may_be_done { Decision::Lost } else { Decision::Aborted })
            }
            _ => {
                own.may_be_decided = true;
                Err(unexpected())
            }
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
        let answer = self.router.ask_shard(TxnOp::Commit(own.holder.clone(), program, held), deadline).await;
        own.may_be_decided = matches!(answer, Err(Failure::Unknown(_)));
        probe!(own.may_be_decided, "the answer to a commit in one command is lost");
        match answer?.0 {
            TxnAnswer::Concluded(ran, settlements) => {
                own.end(End::Short(settlements));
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
        if !lock(&self.overdue).begin_resolving(id) {
            return None;
        }
        let address = self.router.address_book().stores.get(&id.store).map(|store| store.client_address.clone());
        let address = if planted(Bug::ResolveWorking) { None } else { address };
        let works = match address {
            Some(address) => {
                self.router.rpc().call(Channel::Client, &address, Request::Works(id), COORDINATOR_PATIENCE).await.ok()
            }
            None => None,
        };
        let works = works == Some(Response::Works(true));
        probe!(works, "a resolver spares a coordinator that works");
        let is_committed = if works { None } else { self.settler.resolve(&holder, keys).await.ok() };
        lock(&self.overdue).end_resolving(id);
        is_committed
    }

    /// The holds that last too long in the shards that this node leads.
    pub fn own_long_holds(&self) -> Vec<LongHold> {
        lock(&self.overdue).long_holds(self.router.env().now())
    }
}
