//! The command `txn`: the story acts as the coordinator of a transaction, and spells out each request.
//!
//! A transaction has a name such as `p1`. That word is the key of its primary lock, and its digits are its number.

use bytes::Bytes;
use matrixkv::{
    types::{Incarnation, StoreId},
    wire::{
        Change, CommittedKeyChange, DataReply, Edit, KeyUse, KeysToUnlock, LockOwner, LockRequest, Op, OpResult,
        Program, Step, Ttl, TxnId, TxnOp, TxnReply,
    },
};

use super::{answers::Request, commands::Words};

pub(super) fn bytes(word: &str) -> Bytes {
    Bytes::copy_from_slice(word.as_bytes())
}

pub(super) fn owner(name: &str) -> LockOwner {
    let number = name.trim_start_matches(char::is_alphabetic).parse();
    let number = number.unwrap_or_else(|_| panic!("the end of the transaction's name {name} is no number"));
    LockOwner { id: TxnId { number, store: StoreId(1), incarnation: Incarnation(1) }, primary: bytes(name) }
}

pub(super) fn lock(owner: LockOwner, keys: Vec<(Bytes, KeyUse)>, waits_on_conflict: bool) -> TxnOp {
    TxnOp::Lock(LockRequest { owner, keys, waits_on_conflict, key_and_write_id: None, may_use_more_disk: true })
}

/// Parses the request of `txn STORE KIND ...`. The `earlier` requests supply the versions that its locks reserved.
pub(super) fn op(words: &Words, earlier: &[Request]) -> Op {
    let from = |first| (first..).map_while(|place| words.get(place));
    let named = || owner(words.word(3));
    let settlements = || settlements(&named(), from(4), earlier);
    let op = match words.word(2) {
        "run" => TxnOp::Run(Program { then: from(3).map(step).collect(), ..Program::default() }, None),
        "look" => TxnOp::Read(from(3).map(|key| (bytes(key), true)).collect()),
        kind @ ("hold" | "await") => {
            lock(named(), from(4).map(|word| key_use(word, words.word(3))).collect(), kind == "await")
        }
        "decide" => TxnOp::CommitPrimary(named(), settlements()),
        "settle" => TxnOp::ApplyAndUnlock(named().id, settlements()),
        "swap" => TxnOp::Commit(named(), Program { then: vec![step(words.word(4))], ..Program::default() }, Vec::new()),
        "inquire" => TxnOp::QueryOutcomeOrAbort(named(), words.number(4)),
        "resolve" => TxnOp::Resolve(named()),
        other => panic!("no such request of a transaction: {other}"),
    };
    Op::Txn(op.into())
}

/// Parses a step of a program: `KEY=VALUE` writes, `KEY=` removes, and `KEY` reads.
fn step(word: &str) -> Step {
    match word.split_once('=') {
        Some((key, "")) => Step::Write(bytes(key), Edit::Remove, Ttl::Forever),
        Some((key, value)) => Step::Write(bytes(key), Edit::Put(bytes(value)), Ttl::Forever),
        None => Step::Get(bytes(word)),
    }
}

/// Parses a key to lock. `KEY?` is locked only for reading.
fn key_use(word: &str, primary: &str) -> (Bytes, KeyUse) {
    match word.strip_suffix('?') {
        _ if word == primary => (bytes(word), KeyUse::default()),
        Some(key) => (bytes(key), KeyUse::READ),
        None => (bytes(word), KeyUse::UPDATE),
    }
}

/// Parses the keys to unlock: `KEY=VALUE` writes, `KEY=` removes, and `KEY` is only released.
fn settlements<'a>(owner: &LockOwner, words: impl Iterator<Item = &'a str>, earlier: &[Request]) -> KeysToUnlock {
    let settlement = |word: &str| {
        let Some((key, value)) = word.split_once('=') else { return (bytes(word), None) };
        let version = earlier.iter().find_map(|request| reserved(request, owner, key));
        let version = version.unwrap_or_else(|| panic!("the answer to a hold of {key} is missing"));
        let change = if value.is_empty() { Change::Remove } else { Change::Put(bytes(value), Ttl::Forever) };
        (bytes(key), Some(CommittedKeyChange::from_change(version, change)))
    };
    words.map(settlement).collect()
}

/// Returns the version that `request` reserved for the transaction's write of `key`.
fn reserved(request: &Request, owner: &LockOwner, key: &str) -> Option<u64> {
    let (Op::Txn(op), Some((_, DataReply::Done(OpResult::Txn(TxnReply::ObservedKeys(seen)))))) =
        (&request.op, &request.answer)
    else {
        return None;
    };
    let TxnOp::Lock(take) = &**op else { return None };
    let place = take.keys.iter().position(|(locked, _)| locked == key).filter(|_| take.owner == *owner)?;
    Some(seen.get(place)?.revision)
}
