//! A command of format 6 that is applied after a migration has the result that it would have had before it.

use std::path::Path;

use bytes::Bytes;
use matrixkv::{
    config::Config,
    engine::{Batch, Engine, EngineError, Table},
    prophet::{MetaMachine, Prophet},
    raft::{ApplyState, Machine},
    shard::{ApplySideEffect, Command, KvMachine, ProposalContext, Row, ShardStats},
    types::{ClusterId, ClusterVersion, Epoch, KeyRange, NodeToken, ReplicaId, Shard, ShardId},
    wire::{Edit, MemberInfo, StoreState, Write, encode},
};

use super::{FILE, MemoryDisk};

/// The encoding of format 6.
fn old(command: &impl serde::Serialize) -> Vec<u8> {
    [&[5], &encode(command)[1..]].concat()
}

#[test]
fn an_old_split_counts_both_halves_and_old_writes_keep_the_first_version() {
    let engine = Engine::open(&MemoryDisk::default(), Path::new(FILE)).unwrap();
    let (epoch, epoch_version, new) = (Epoch::FIRST, Epoch::FIRST.version, ShardId(2));
    let mut left = KvMachine::empty(Shard { id: ShardId(1), range: KeyRange::all(), epoch, peers: Vec::new() });
    let write = |key: &'static str| Write::unconditional(key.into(), Edit::Put("value".into()));
    let set = |key| Command::Write(write(key), ProposalContext::without_time_or_size_limit(epoch_version));
    let commands = [
        set("a"),
        set("z"),
        Command::PrepareSplit { epoch_version, key: "m".into(), shard: new },
        set("b"),
        Command::Split {
            epoch,
            shard: new,
            replicas: Vec::new(),
            left: ShardStats { bytes: 6, checksum: 12345 },
            is_pinned: false,
        },
    ];
    let mut batch = Batch::new(engine.view());
    for command in commands {
        left.apply_format6(&old(&command), &mut batch).unwrap();
    }
    engine.commit(batch).unwrap();
    let (view, events) = (engine.view(), left.take_events());
    let [ApplySideEffect::Split { right, .. }] = &events[..] else { panic!("{events:?}") };
    assert!(left.verify_stats(&view).unwrap() && right.verify_stats(&view).unwrap());
    let version = |row: Result<(_, Bytes), EngineError>| Row::decode(&row.unwrap().1).unwrap().content.unwrap().version;
    assert_eq!(view.scan(Table::Data, &[], &[]).unwrap().map(version).collect::<Vec<_>>(), [1, 1, 1]);
}

#[test]
fn an_old_drain_takes_no_id() {
    let engine = Engine::open(&MemoryDisk::default(), Path::new(FILE)).unwrap();
    let founder = MemberInfo {
        id: ReplicaId(1),
        node: NodeToken(1),
        name: String::new(),
        peer_address: String::new(),
        client_url: String::new(),
        rpc_address: String::new(),
        voter: true,
    };
    let mut batch = Batch::new(engine.view());
    let settings = Config::default().cluster;
    Prophet::write_bootstrap(ClusterId(1), &founder, ClusterVersion(7), settings, &mut batch).unwrap();
    engine.commit(batch).unwrap();
    let row = ApplyState::read(&engine.view(), ShardId::METADATA).unwrap().unwrap();
    let mut meta = MetaMachine::open(&row.machine_metadata, &engine.view()).unwrap();
    let mut batch = Batch::new(engine.view());
    // `Register` with a store that has no labels, then `SetStoreState` with `Draining`, then `TakeIds`.
    let store = (0u64, 7u64, 1u64, "raft:1", "client:1", 0u8, [0u64; 4], 0u8, None::<u64>);
    meta.apply_format6(&old(&(0u8, store, Vec::<Vec<u8>>::new())), &mut batch).unwrap();
    let (id, next_id) = (meta.store_of(NodeToken(7)).unwrap().id, meta.next_id());
    meta.apply_format6(&old(&(3u8, id, 2u8)), &mut batch).unwrap();
    meta.apply_format6(&old(&(4u8, 10u64)), &mut batch).unwrap();
    assert_eq!((meta.stores()[&id].state, meta.next_id()), (StoreState::Draining, next_id + 10));
}
