//! The tries of transactions on this node, and the watch for those that another node has abandoned. `front::gather`
//! takes the holds, and [`super::settle`] releases them.
//!
//! Invariant: once a decision is sent, only its answer or the anchor's shard says whether the keys may be released.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::join_all};

pub(crate) use super::settle::{SHARDS_AT_ONCE, unexpected};
use super::{
    Router, lock,
    settle::{End, Ends},
};
use crate::{
    client::Failure,
    env::{Channel, Env},
    planted::{Bug, planted},
    probe::probe,
    types::{ClusterVersion, Incarnation, Instant},
    wire::{Answer, Holder, LongHold, Op, Program, Ran, Request, Response, Seen, Settlements, TxnAnswer, TxnId, TxnOp},
};

/// The time for a coordinator to say that it still works.
const COORDINATOR_PATIENCE: Duration = Duration::from_millis(600);
/// Transactions of others that a node looks after at once. Its store reports the rest again.
const RESOLVING_MAX: usize = 256;
/// A hold lasts too long when a request for its key would fail.
const LONG_HOLD: Duration = Duration::from_secs(5);
/// A hold that the store has not reported for this time is over.
const REPORT_LASTS: Duration = Duration::from_secs(1);
/// Long holds that a node remembers.
const LONG_HOLDS_MAX: usize = 256;

/// The transactions of a node.
#[derive(Default)]
pub(super) struct Transactions {
    incarnation: Incarnation,
    last_number: u64,
    /// The numbers of the tries that have not ended.
    pub working: BTreeSet<u64>,
    resolving: BTreeSet<TxnId>,
    /// With the time of their last report.
    long_holds: BTreeMap<TxnId, (LongHold, Instant)>,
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

impl<E: Env> Router<E> {
    /// This is the incarnation of the node, which the ids of its transactions have.
    pub(crate) fn set_incarnation(&self, incarnation: Incarnation) {
        lock(&self.transactions).incarnation = incarnation;
    }

    /// Sends `op` until `deadline`. The flag says whether a copy before the answered one may have happened.
    pub(crate) fn ask_shard(
        &self,
        op: impl Into<Arc<TxnOp>>,
        deadline: Instant,
    ) -> impl Future<Output = Result<(TxnAnswer, bool), Failure>> {
        self.execute_within(Op::Txn(op.into()), Some(deadline)).map(|result| match result? {
            (Answer::Txn(answer), may_be_done) => Ok((answer, may_be_done)),
            _ => Err(unexpected()),
        })
    }

    /// Whether one shard has both keys, as far as the routes are known.
    pub(crate) fn is_one_shard(&self, first: &[u8], last: &[u8]) -> bool {
        lock(&self.state).cache.find_before(last).is_none_or(|route| *route.shard.range.start <= *first)
    }

    /// The places of ascending keys, in one range for each shard, as far as the routes are known.
    pub(crate) fn by_shard<T>(&self, keys: &[(Bytes, T)]) -> Vec<Range<usize>> {
        let state = lock(&self.state);
        let shard = |key: &Bytes| state.cache.find_before(key).map(|route| route.shard.id);
        let mut end = 0;
        let places = keys.chunk_by(|(a, _), (b, _)| shard(a) == shard(b)).map(|same| {
            end += same.len();
            end - same.len()..end
        });
        places.collect()
    }

    /// Begins a try on these ascending keys. Its anchor follows the first one, within `anchor_bytes_max` bytes.
    pub(crate) fn begin_try<T>(&self, keys: &[(Bytes, T)], anchor_bytes_max: usize) -> Try {
        let (store, (first, _)) = (self.store(), keys.first().expect("a transaction has a key"));
        let mut transactions = lock(&self.transactions);
        let holder = loop {
            transactions.last_number += 1;
            let id = TxnId { number: transactions.last_number, store, incarnation: transactions.incarnation };
            let name = format!("!txn.{id}");
            let kept = first.len().min(anchor_bytes_max.saturating_sub(name.len()));
            let anchor = Bytes::from([&first[..kept], name.as_bytes()].concat());
            if keys.iter().all(|(key, _)| *key != anchor) {
                break Holder { id, anchor };
            }
        };
        transactions.working.insert(holder.id.number);
        drop(transactions);
        Try { holder, keys: Vec::new(), may_be_decided: false, ends: Some(self.ends()) }
    }

    /// A shard refuses anchors up to this number.
    pub(crate) fn pass_fence(&self, fence: u64) {
        let mut transactions = lock(&self.transactions);
        transactions.last_number = transactions.last_number.max(fence);
    }

    /// Commits a try that holds all its keys. `settlements` has each of them but the anchor.
    pub(crate) async fn decide(
        &self,
        mut own: Try,
        mut settlements: Settlements,
        deadline: Instant,
    ) -> Result<Decision, Failure> {
        own.may_be_decided = true;
        let answer = self.ask_shard(TxnOp::Decide(own.holder.clone(), settlements.clone()), deadline).await;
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
    pub(crate) async fn commit(
        &self,
        mut own: Try,
        program: Program,
        held: Vec<(Bytes, Seen)>,
        deadline: Instant,
    ) -> Result<Option<Ran>, Failure> {
        own.may_be_decided = true;
        let answer = self.ask_shard(TxnOp::Commit(own.holder.clone(), program, held), deadline).await;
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
    pub(crate) fn works_on(&self, id: TxnId) -> bool {
        let (store, transactions) = (self.store(), lock(&self.transactions));
        (id.store, id.incarnation) == (store, transactions.incarnation) && transactions.working.contains(&id.number)
    }

    /// This node's store has had these holds for some time. Ends their transaction, unless its coordinator works on it.
    /// Gives whether it is committed, if this call has ended it.
    pub(crate) async fn look_after(&self, hold: LongHold, holder: Holder, keys: Vec<Bytes>) -> Option<bool> {
        let (id, now) = (holder.id, self.env.now());
        {
            let mut transactions = lock(&self.transactions);
            transactions.long_holds.retain(|_, (_, reported)| now.since(*reported) < REPORT_LASTS);
            if hold.age >= LONG_HOLD && transactions.long_holds.len() < LONG_HOLDS_MAX {
                transactions.long_holds.insert(id, (hold, now));
            }
            if transactions.resolving.len() >= RESOLVING_MAX || !transactions.resolving.insert(id) {
                return None;
            }
        }
        let address = lock(&self.address_book).stores.get(&id.store).map(|store| store.client_address.clone());
        let address = if planted(Bug::ResolveWorking) { None } else { address };
        let works = match address {
            Some(address) => {
                self.rpc.call(Channel::Client, &address, Request::Works(id), COORDINATOR_PATIENCE).await.ok()
            }
            None => None,
        };
        let works = works == Some(Response::Works(true));
        probe!(works, "a resolver spares a coordinator that works");
        let is_committed = if works { None } else { self.resolve(&holder, keys).await.ok() };
        lock(&self.transactions).resolving.remove(&id);
        is_committed
    }

    /// The holds that last too long in the shards that this node leads.
    pub(crate) fn own_long_holds(&self) -> Vec<LongHold> {
        let (now, transactions) = (self.env.now(), lock(&self.transactions));
        let lasting = transactions.long_holds.values().filter(|(_, reported)| now.since(*reported) < REPORT_LASTS);
        lasting.map(|(hold, _)| hold.clone()).collect()
    }

    /// The same of all nodes that answer in time.
    pub(super) async fn long_holds(&self, patience: Duration) -> Vec<LongHold> {
        let addresses = if self.knows(ClusterVersion::TRANSACTIONS) { self.store_addresses() } else { Vec::new() };
        let answers = addresses.into_iter().map(async |address| {
            match self.rpc.call(Channel::Client, &address, Request::LongHolds, patience).await {
                Ok(Response::LongHolds(holds)) => holds,
                _ => Vec::new(),
            }
        });
        join_all(answers).await.concat()
    }
}
