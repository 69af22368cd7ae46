//! The tries of transactions on this node, and the ends of transactions: its own, and those that another node has
//! abandoned. `front::gather` takes the holds.
//!
//! Invariants:
//! - the anchor of a committed transaction is released after all its writes, since a hold without an anchor counts as
//!   aborted;
//! - once a decision is sent, only its answer or the anchor's shard says whether the keys may be released;
//! - each try ends in a task of its own, so that it ends although its client has gone.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream};
use tokio::sync::oneshot;

use super::{Router, lock};
use crate::{
    client::Failure,
    env::{Channel, Env},
    planted::{Bug, planted},
    probe::probe,
    types::{ClusterVersion, Incarnation, Instant},
    wire::{
        Answer, Holder, KEYS_MAX, LongHold, Op, Program, Ran, Request, Response, Seen, Settlements, TxnAnswer, TxnId,
        TxnOp,
    },
};

/// Shards that a transaction asks at once.
pub(crate) const SHARDS_AT_ONCE: usize = 64;
/// The time for a coordinator to say that it still works.
const COORDINATOR_PATIENCE: Duration = Duration::from_millis(600);
/// Transactions of others that a node looks after at once. Its store reports the rest again.
const RESOLVING_MAX: usize = 256;
/// The anchors of finished transactions gather for this time, and share a command. No request waits for them.
const FORGET_AFTER: Duration = Duration::from_millis(20);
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
    working: BTreeSet<u64>,
    /// The anchors of those that are settled, until they are released together.
    finished: Vec<(Bytes, TxnId)>,
    resolving: BTreeSet<TxnId>,
    /// With the time of their last report.
    long_holds: BTreeMap<TxnId, (LongHold, Instant)>,
}

/// The work that is left of a try.
enum End {
    /// It was not decided, and never will be.
    Release(Vec<Bytes>),
    /// Only its anchor knows whether it is committed.
    Resolve(Vec<Bytes>),
    /// It is committed. The flag says whether its anchor is left.
    Settle(Settlements, bool),
}

/// One try of a transaction. Dropping it releases its keys, unless it is committed.
pub(crate) struct Try {
    pub holder: Holder,
    /// Its keys and its anchor, ascending, each with whether it may hold it.
    pub keys: Vec<(Bytes, bool)>,
    may_be_decided: bool,
    end: Option<oneshot::Sender<End>>,
}

impl Drop for Try {
    fn drop(&mut self) {
        let Some(task) = self.end.take() else { return };
        let keys = self.keys.drain(..).filter_map(|(key, may_be_held)| may_be_held.then_some(key)).collect();
        let may_be_decided = self.may_be_decided && !planted(Bug::ReleaseUndecided);
        let end = if may_be_decided { End::Resolve(keys) } else { End::Release(keys) };
        // The task is gone if the node stops.
        let _ = task.send(end);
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
    pub(crate) async fn ask_shard(&self, op: TxnOp, deadline: Instant) -> Result<(TxnAnswer, bool), Failure> {
        match self.execute_within(Op::Txn(Box::new(op)), Some(deadline)).await? {
            (Answer::Txn(answer), may_be_done) => Ok((answer, may_be_done)),
            _ => Err(unexpected()),
        }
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
        let ((end, ended), router, own) = (oneshot::channel(), self.clone(), holder.clone());
        self.env.spawn("end of a transaction", async move {
            // The task waits as long as the try, so it has the memory for its work only afterwards.
            if let Ok(end) = ended.await {
                let _ = Box::pin(router.end_try(&own, end)).await;
            }
            lock(&router.transactions).working.remove(&own.id.number);
        });
        Try { holder, keys: Vec::new(), may_be_decided: false, end: Some(end) }
    }

    /// After a failure, the nodes that lead its keys end the transaction.
    async fn end_try(&self, holder: &Holder, end: End) -> Result<(), Failure> {
        match end {
            End::Release(keys) => self.settle(holder.id, released(keys)).await,
            End::Resolve(keys) => Box::pin(self.resolve(holder, keys)).await.map(drop),
            End::Settle(settlements, has_anchor) => self.finish(holder, settlements, has_anchor).await,
        }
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
                let _ = own.end.take().map(|task| task.send(End::Settle(settlements, has_anchor)));
                Ok(Decision::Committed)
            }
            (TxnAnswer::NoAnchor, may_be_done) => {
                probe!(may_be_done, "a decision that is sent again finds no anchor");
                Ok(if may_be_done && !planted(Bug::ResentDecisionAborts) { Decision::Lost } else { Decision::Aborted })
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
                let has_anchor = settlements.iter().any(|(_, effect)| effect.is_some());
                let _ = own.end.take().map(|task| task.send(End::Settle(settlements, has_anchor)));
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

    /// Writes and releases keys, in all their shards.
    async fn settle(&self, id: TxnId, settlements: Settlements) -> Result<(), Failure> {
        self.release(&settlements, |settlements| TxnOp::Settle(id, settlements)).await
    }

    /// Sends `op` for ascending keys, until their shards have released them all.
    async fn release<T: Clone>(
        &self,
        keys: &[(Bytes, T)],
        op: impl Fn(Vec<(Bytes, T)>) -> TxnOp,
    ) -> Result<(), Failure> {
        let (deadline, op) = (self.env.now() + self.deadline, &op);
        let release = |mut part: Range<usize>| async move {
            while !part.is_empty() {
                let some = keys[part.clone()].iter().take(KEYS_MAX).cloned().collect();
                match self.ask_shard(op(some), deadline).await? {
                    (TxnAnswer::Settled(count), _) if (1..=part.len()).contains(&count) => part.start += count,
                    _ => return Err(unexpected()),
                }
            }
            Ok(())
        };
        let parts = self.by_shard(keys);
        if let [only] = &parts[..] {
            return release(only.clone()).await;
        }
        // A shard that fails keeps no other one from its keys.
        stream::iter(parts)
            .map(release)
            .buffer_unordered(SHARDS_AT_ONCE)
            .collect::<Vec<_>>()
            .await
            .into_iter()
            .collect()
    }

    /// Settles the keys of a committed transaction, and then its anchor.
    async fn finish(&self, holder: &Holder, settlements: Settlements, has_anchor: bool) -> Result<(), Failure> {
        if has_anchor && planted(Bug::AnchorFirst) {
            self.settle(holder.id, released([holder.anchor.clone()])).await?;
        }
        self.settle(holder.id, settlements).await?;
        let is_first = has_anchor && {
            let finished = &mut lock(&self.transactions).finished;
            finished.push((holder.anchor.clone(), holder.id));
            finished.len() == 1
        };
        if !is_first {
            return Ok(());
        }
        self.env.sleep(FORGET_AFTER).await;
        let mut anchors = std::mem::take(&mut lock(&self.transactions).finished);
        anchors.sort_unstable();
        anchors.dedup_by(|(a, _), (b, _)| a == b);
        self.release(&anchors, TxnOp::Forget).await
    }

    /// Ends a transaction that holds these keys, and perhaps others. True if it is committed.
    async fn resolve(&self, holder: &Holder, mut keys: Vec<Bytes>) -> Result<bool, Failure> {
        keys.retain(|key| *key != holder.anchor);
        match self.ask_shard(TxnOp::Resolve(holder.clone()), self.env.now() + self.deadline).await?.0 {
            TxnAnswer::NoAnchor => self.settle(holder.id, released(keys)).await.map(|()| false),
            TxnAnswer::Committed(effects) => {
                let all: BTreeMap<_, _> = released(keys).into_iter().chain(effects).collect();
                self.finish(holder, all.into_iter().collect(), true).await.map(|()| true)
            }
            _ => Err(unexpected()),
        }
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
        let works = match address.filter(|_| !planted(Bug::ResolveWorking)) {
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

fn released(keys: impl IntoIterator<Item = Bytes>) -> Settlements {
    keys.into_iter().map(|key| (key, None)).collect()
}

/// The failure of a request whose reply does not fit it.
pub(crate) fn unexpected() -> Failure {
    Failure::Unknown("a transaction got a reply of an unexpected type".into())
}
