//! Tests that a transaction does not keep its log entry in memory. `tests/stories` covers the semantics of
//! transactions.

use super::*;
use crate::{
    engine::Engine,
    env::MemoryDisk,
    types::{Epoch, KeyRange, Shard, ShardId},
    wire::{Edit, Step, ZeroCopyGuard, decode, encode},
};

#[test]
fn applied_transaction_does_not_retain_its_log_entry() {
    let engine = Engine::open(&MemoryDisk::default(), "/store.redb".as_ref()).unwrap();
    let shard = Shard { id: ShardId(1), range: KeyRange::all(), epoch: Epoch::FIRST, peers: Vec::new() };
    let mut machine = KvMachine::empty(shard);
    let mut batch = Batch::new(engine.view());
    let put = Step::Write("key".into(), Edit::Put("value".into()), Ttl::Millis(5));
    let entry = Bytes::from(encode(&TxnOp::Run(Program { then: vec![put], ..Program::default() }, None)));
    let sharing = ZeroCopyGuard::of(&entry);
    let op = decode(&entry).unwrap();
    drop(sharing);
    assert!(!entry.is_unique());

    let reply =
        machine.apply_txn(op, ProposalContext::without_time_or_size_limit(Epoch::FIRST.version), &mut batch).unwrap();
    // Clear the recorded row changes, as the raft group does after each command.
    machine.row_changes.clear();
    assert!(matches!(&reply, Reply::TxnResult(done) if done.expiries.len() == 1) && machine.watch_events.len() == 1);
    assert!(entry.is_unique());
}
