//! The commands `transact`, `step`, `rescue` and `abandon`. They run transactions whose next request follows from the
//! responses so far, as in a real node. Unlike the requests of `txn`, these commands are valid in any order, and with
//! any of them left out.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use matrixkv::{
    store::OverdueTxnKeys,
    types::StoreId,
    wire::{
        Change, CommittedKeyChange, DataReply, KeyUse, KeysToUnlock, LockOwner, ObservedKey, Op, OpResult, Ttl, TxnId,
        TxnOp, TxnReply,
    },
};

use super::{Cluster, commands::Words, txn};
use crate::check::online::keys::PRIMARY_LOCK_MARK;

/// Who drives a transaction: its coordinator, or a rescuer on another node that may resolve it concurrently.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Coordinator,
    Rescuer,
}

/// The state of a coordinator or a rescuer.
struct Coordinator {
    owner: LockOwner,
    /// The new value of each key; empty for a deletion.
    values: BTreeMap<Bytes, Bytes>,
    /// The effects on the keys that the transaction has locked.
    effects: KeysToUnlock,
    /// The remaining requests. The first one is resent until an attempt succeeds.
    requests: VecDeque<TxnOp>,
    /// The tickets of the attempts of the first request.
    tickets: Vec<u64>,
}

impl Coordinator {
    fn new(owner: LockOwner, values: BTreeMap<Bytes, Bytes>, waits: bool) -> Coordinator {
        let keys = values.keys().map(|key| (key.clone(), KeyUse::UPDATE));
        let lock = |key| txn::lock(owner.clone(), vec![key], waits);
        let requests = std::iter::once((owner.primary.clone(), KeyUse::default())).chain(keys).map(lock).collect();
        Coordinator { owner, values, effects: Vec::new(), requests, tickets: Vec::new() }
    }

    fn rescuer(owner: LockOwner, keys: impl Iterator<Item = Bytes>) -> Coordinator {
        let values = keys.filter(|key| *key != owner.primary).map(|key| (key, Bytes::new())).collect();
        let requests = [TxnOp::Resolve(owner.clone())].into();
        Coordinator { owner, values, effects: Vec::new(), requests, tickets: Vec::new() }
    }

    /// Handles the response to the first request, and queues the requests that follow from it.
    fn take_response(&mut self, answer: &TxnReply) {
        self.tickets.clear();
        match (self.requests.pop_front().expect("it has sent this request"), answer) {
            (TxnOp::Lock(take), TxnReply::ObservedKeys(seen)) => self.note_lock(&take.keys[0].0, &seen[0]),
            (TxnOp::Lock(_), _) => self.requests = [TxnOp::Resolve(self.owner.clone())].into(),
            (_, TxnReply::CommitDecided { settled, has_primary }) => {
                let mut rest = self.effects.clone();
                rest.drain(settled.clone());
                self.settle(rest, *has_primary);
            }
            (_, TxnReply::Committed(effects)) => {
                let all: BTreeMap<_, _> = self.released().into_iter().chain(effects.clone()).collect();
                self.settle(all.into_iter().collect(), true);
            }
            (_, TxnReply::NoPrimaryLock) => self.settle(self.released(), false),
            (_, TxnReply::KeysSettled(1)) => {}
            (op, _) => panic!("{op:?} is answered with {answer:?}"),
        }
    }

    fn note_lock(&mut self, key: &Bytes, seen: &ObservedKey) {
        let Some(value) = self.values.get(key) else { return };
        let change = match value.is_empty() {
            true => seen.found_value.as_ref().map(|_| Change::Remove),
            false => Some(Change::Put(value.clone(), Ttl::Forever)),
        };
        let effect = change.map(|change| CommittedKeyChange::from_change(seen.revision, change));
        self.effects.push((key.clone(), effect));
        if self.requests.is_empty() {
            self.requests.push_back(TxnOp::CommitPrimary(self.owner.clone(), self.effects.clone()));
        }
    }

    fn released(&self) -> KeysToUnlock {
        self.values.keys().map(|key| (key.clone(), None)).collect()
    }

    /// Queues the requests that unlock `keys`. The primary lock is removed last, since it is the only record of the
    /// commit.
    fn settle(&mut self, keys: KeysToUnlock, has_primary: bool) {
        let LockOwner { id, primary } = self.owner.clone();
        self.requests = keys.into_iter().map(|key| TxnOp::ApplyAndUnlock(id, vec![key])).collect();
        self.requests.extend(has_primary.then(|| TxnOp::RemovePrimaryLocks(vec![(primary, id)])));
    }
}

/// The coordinators, by the key of their primary lock. That key is the transaction's name, followed by the mark by
/// which the checks recognise primary locks.
#[derive(Default)]
pub(super) struct Coordinators(BTreeMap<(Bytes, Role), Coordinator>);

impl Coordinators {
    pub fn take_response(&mut self, ticket: u64, reply: &DataReply) {
        let DataReply::Done(OpResult::Txn(answer)) = reply else { return };
        if let Some(sender) = self.0.values_mut().find(|sender| sender.tickets.contains(&ticket)) {
            sender.take_response(answer);
        }
    }

    /// Starts a rescuer for keys that a store reports as locked for too long, as the store's node would.
    pub fn take_overdue(&mut self, OverdueTxnKeys { owner, keys, .. }: OverdueTxnKeys) {
        if self.0.contains_key(&(owner.primary.clone(), Role::Coordinator)) {
            self.rescue(owner, keys);
        }
    }

    fn rescue(&mut self, owner: LockOwner, keys: Vec<Bytes>) {
        let name = (owner.primary.clone(), Role::Rescuer);
        if self.0.get(&name).is_none_or(|rescuer| rescuer.requests.is_empty()) {
            self.0.insert(name, Coordinator::rescuer(owner, keys.into_iter()));
        }
    }
}

impl Cluster {
    /// Executes a command of this module. Returns false for any other.
    pub(super) fn coordinate(&mut self, words: &Words) -> bool {
        let primary = || [words.word(1).as_bytes(), PRIMARY_LOCK_MARK].concat().into();
        // The name's first letter stands for the coordinator's store, so that `f1` and `g1` are different transactions.
        let id = || TxnId { store: StoreId(words.word(1).as_bytes()[0].into()), ..txn::owner(words.word(1)).id };
        let owner = || LockOwner { id: id(), primary: primary() };
        let all = &mut self.requests.coordinators;
        match words.word(0) {
            "transact" => {
                let pair = |place| words.get(place)?.split_once('=').filter(|(key, _)| !key.is_empty());
                let pairs: Vec<_> = (2..).map_while(pair).collect();
                assert!(!pairs.is_empty(), "the first change of the transaction is missing");
                words.allow(2 + pairs.len(), &["wait"]);
                let values = pairs.into_iter().map(|(key, value)| (txn::bytes(key), txn::bytes(value))).collect();
                let coordinator = Coordinator::new(owner(), values, words.after("wait").is_some());
                all.0.entry((owner().primary, Role::Coordinator)).or_insert(coordinator);
            }
            "step" => self.send_next(&(owner().primary, Role::Coordinator), words.last_number(2)),
            "rescue" => {
                let Some(first) = all.0.get(&(owner().primary, Role::Coordinator)) else { return true };
                all.rescue(owner(), first.values.keys().cloned().collect());
                self.send_next(&(owner().primary, Role::Rescuer), words.last_number(2));
            }
            "abandon" => {
                words.allow(2, &[]);
                if let Some(coordinator) = all.0.get_mut(&(owner().primary, Role::Coordinator)) {
                    (coordinator.requests, coordinator.tickets) = Default::default();
                }
            }
            _ => return false,
        }
        true
    }

    /// Sends the next request to `store`, or else to the newest leader of its key.
    fn send_next(&mut self, name: &(Bytes, Role), store: Option<u64>) {
        let Some(op) = self.requests.coordinators.0.get(name).and_then(|sender| sender.requests.front()) else {
            return;
        };
        let op = Op::Txn(op.clone().into());
        let Some(store) = store.or_else(|| self.leaders(op.key()).pop()) else { return };
        let ticket = self.requests.next_ticket();
        self.requests.coordinators.0.entry(name.clone()).and_modify(|sender| sender.tickets.push(ticket));
        self.send_request(store, op);
    }

    /// Returns the names of the transactions whose coordinators have more requests to send.
    pub fn unfinished_transactions(&self) -> Vec<String> {
        let all = self.requests.coordinators.0.iter();
        let open = all.filter(|((_, role), sender)| *role == Role::Coordinator && !sender.requests.is_empty());
        open.map(|((name, _), _)| name[..name.len() - PRIMARY_LOCK_MARK.len()].escape_ascii().to_string()).collect()
    }

    /// Sends each request that is due, and describes an unfinished transaction, if any.
    pub(super) fn go_on_with_transactions(&mut self) -> Option<String> {
        let open = self.requests.coordinators.0.iter().filter(|(_, sender)| !sender.requests.is_empty());
        let open: Vec<_> =
            open.map(|(name, sender)| (name.clone(), self.requests.is_any_open(&sender.tickets))).collect();
        open.iter().filter(|(_, waits)| !waits).for_each(|(name, _)| self.send_next(name, None));
        open.first().map(|((name, _), _)| format!("transaction {} is not over", name.escape_ascii()))
    }
}
