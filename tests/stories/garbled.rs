//! A store receives anything that decodes: messages of strangers, and damaged ones. Each message to a store is repeated
//! in copies in which some bytes are changed. Garbled requests come alone.

use matrixkv::{
    config::Config,
    shard::KvMachine,
    store::Input,
    types::{CallId, Epoch, Incarnation, KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId},
    wire::{
        Body, DataRequest, Op, PinnedViewId, RaftMessage, ReplicaRemovalNotice, Request, SnapshotChunk, SnapshotId,
        StoreHeartbeatResponse, encode,
    },
};
use matrixkv_story::story::Cluster;
use proptest::prelude::*;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType, Snapshot};

use crate::garble::{arrives, cases, garbled};

/// A replica may be quarantined for it; its store goes on.
#[test]
fn garbled_messages_end_no_store() {
    for seed in 0..200 {
        let mut cluster = Cluster::default();
        let garble = format!("garble {seed}");
        let story = [
            "stores 4",
            "hush",
            "shard 1 2 3",
            "tick 30 1",
            "deliver",
            &garble,
            "set 1 a b",
            "deliver",
            "split 1 b",
            "deliver",
            "tick 3 1 2 3",
            "deliver",
            "compact 1 12",
            "tick 30 1 2 3 4",
            "deliver",
            "get 1 a",
            "deliver",
        ];
        story.iter().for_each(|line| cluster.command(line));
    }
}

/// A cluster after these commands.
fn cluster(commands: &[&str]) -> Cluster {
    let mut cluster = Cluster::with_output();
    ["hush"].iter().chain(commands).for_each(|line| cluster.command(line));
    cluster
}

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange { start: start.into(), end: end.into() }
}

fn request(cluster: &mut Cluster, op: Op) -> DataRequest {
    match cluster.new_request(1, op) {
        Input::Request { request, .. } => request,
        other => panic!("{other:?}"),
    }
}

/// Store 1 takes a request. Returns the output.
fn ask(cluster: &mut Cluster, asked: DataRequest) -> String {
    let mut input = cluster.new_request(1, asked.op.clone());
    if let Input::Request { request, .. } = &mut input {
        *request = asked;
    }
    cluster.take_output();
    cluster.input(1, input);
    cluster.command("deliver");
    cluster.take_output()
}

/// Store 1 writes the second key of each of its shards, if the shard has one.
fn assert_serves(cluster: &mut Cluster) {
    let routes = cluster.store(1).status().routes;
    assert!(!routes.is_empty());
    for Shard { id: shard, range, epoch, .. } in routes.into_iter().map(|route| route.shard) {
        let key = [&range.start[..], b"\0"].concat();
        if range.contains(&key) {
            let write = request(cluster, Op::set(key.into(), "1".into()));
            let output = ask(cluster, DataRequest { shard, epoch, ..write });
            assert!(output.contains("is written"), "{shard} {range:?}: {output}");
        }
    }
}

/// A request of each kind for both halves of the keys, and strange scans.
fn requests(cluster: &mut Cluster) -> Vec<Body> {
    let held = PinnedViewId { store: StoreId(1), incarnation: Incarnation(1), number: 1 };
    let export = |key: &str, view| Op::Export { from: key.to_owned().into(), view, bytes_max: 1, wants_ttls: false };
    let scan = Op::scan;
    let ops = ["a", "x"].into_iter().flat_map(|key| {
        [
            Op::get(key.into()),
            Op::set(key.into(), "1".into()),
            Op::delete(key.into()),
            Op::Split { key: format!("{key}0").into(), pins_boundary: true },
            scan(range(key, ""), u32::MAX, u32::MAX),
            export(key, None),
            export(key, Some(held)),
        ]
    });
    let scans = [scan(range("a", "c"), 10, 100), scan(range("", ""), 0, 0), scan(range("b", "b"), 1, 0)];
    let requests = ops.chain(scans).map(|op| Request::Data(request(cluster, op)));
    requests.map(|request| Body::Request { call: CallId(1), request }).collect()
}

proptest! {
    #![proptest_config(cases(64))]

    #[test]
    fn garbled_requests_end_no_store(messages in garbled(24)) {
        let mut cluster = cluster(&["stores 1", "halves 1", "set 1 a 1", "set 1 x 1"]);
        let sent = requests(&mut cluster);
        for body in messages.iter().filter_map(|message| arrives(&sent, message)) {
            if let Body::Request { request: Request::Data(request), .. } = body {
                ask(&mut cluster, request);
            }
        }
        assert_serves(&mut cluster);
    }
}

/// The store cannot read which replica it has, so a removal says which one it was.
#[test]
fn a_removal_of_an_impossible_replica_ends_no_store() {
    let mut cluster = cluster(&["stores 1", "shard 1", "damage 1 row", "restart 1"]);
    for replica in [ReplicaId::NONE, ReplicaId(u64::MAX)] {
        let removal = ReplicaRemovalNotice { shard: ShardId(7), replica, epoch: Epoch { conf_ver: 9, version: 9 } };
        if Body::ReplicaRemoved(removal).is_valid() {
            cluster.input(1, Input::RemovedByPeer(removal));
        }
    }
    assert_eq!(cluster.store(1).status().quarantine_reasons.len(), 1);
}

/// Prophet orders the first replicas of these shards from store 1.
fn create(cluster: &mut Cluster, shards: &[(u64, KeyRange)]) {
    let create = shards.iter().map(|(id, range)| {
        let peer = Peer { replica: ReplicaId(id * 10), store: StoreId(1), role: PeerRole::Voter };
        Shard { id: ShardId(*id), range: range.clone(), epoch: Epoch::FIRST, peers: vec![peer] }
    });
    let (create, settings) = (create.collect(), Box::new(Config::default().cluster));
    let (version, data_dir_version) = Default::default();
    let (stores, members, recover, lost_quorum_shards) = Default::default();
    let orders = StoreHeartbeatResponse {
        stores,
        members,
        shards_to_create: create,
        recoveries_to_run: recover,
        lost_quorum_shards,
        version,
        target_data_dir_version: data_dir_version,
        settings,
    };
    cluster.input(1, Input::StoreHeartbeatResponse(orders));
}

#[test]
fn of_two_ordered_shards_with_the_same_keys_one_is_created() {
    let mut cluster = cluster(&["stores 1"]);
    create(&mut cluster, &[(8, range("", "")), (9, range("m", ""))]);
    assert_eq!(cluster.store(1).status().routes.len(), 1);
    assert_serves(&mut cluster);
}

/// The message names keys that are free here, and the row in it has all keys.
#[test]
fn a_snapshot_of_other_keys_than_it_names_is_refused() {
    let mut cluster = cluster(&["stores 1"]);
    create(&mut cluster, &[(8, range("m", ""))]);
    let peer = |store| Peer { replica: ReplicaId(100 + store), store: StoreId(store), role: PeerRole::Voter };
    let (id, epoch, peers) = (ShardId(9), Epoch::FIRST, vec![peer(1), peer(2)]);
    let row = encode(&KvMachine::empty(Shard { id, range: range("", ""), epoch, peers }));
    let mut snapshot = Snapshot { data: encode(&(0_u64, row)).into(), ..Snapshot::default() };
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (9, 6);
    metadata.mut_conf_state().voters = vec![101, 102];
    let mut inner = Message { msg_type: MessageType::MsgSnapshot, from: 102, to: 101, term: 6, ..Message::default() };
    inner.set_snapshot(snapshot);
    let (message, named) = (inner.write_to_bytes().unwrap().into(), Some(range("", "a")));
    let head = RaftMessage { shard: id, from: peer(2), to: peer(1), epoch, range: named, quiesce_index: None, message };
    let snapshot = SnapshotId { sender_incarnation: Incarnation(1), number: 1 };
    let chunk = Box::new(SnapshotChunk::new(snapshot, 0, true, head, &[]));
    // The first one creates the replica.
    (0..2).for_each(|_| cluster.input(1, Input::SnapshotChunk(chunk.clone())));
    let output = cluster.take_output();
    assert!(output.contains("snapshot Refused"), "{output}");
    assert_serves(&mut cluster);
}
