//! A client without a cluster reaches the ports of a node. It may join and register, and can break nothing.

use std::{
    assert_matches,
    io::{Read, Write},
    time::Duration,
};

use bytes::BytesMut;
use matrixkv::env::{
    Channel, Identity,
    link::{
        Hello,
        frame::{Frame, take_first_frame, take_frame},
        put_envelope, put_hello,
    },
};
use matrixkv_base::{
    types::{
        CallId, ClusterId, Epoch, Incarnation, KeyRange, NodeToken, Peer, PeerRole, ReplicaId, Role, Shard, ShardId,
        ShardRoute, StoreId, User,
    },
    wire::{
        Body, DataReply, DataRequest, Envelope, Op, ProphetReply, ProphetRequest, Refusal, RefusalCause, Request,
        Response, ShardHeartbeat,
    },
};

use crate::{
    support::{Folder, Line, asked, done, single},
    users::add,
};

/// A peer that has completed the handshake and nothing else.
struct Stranger {
    line: Line,
    input: BytesMut,
    own: Identity,
    host: Identity,
}

impl Stranger {
    fn knock(address: &str, channel: Channel, cluster: ClusterId) -> Stranger {
        let own = Identity { cluster, node: NodeToken(77), store: StoreId::NONE, incarnation: Incarnation(1) };
        Stranger::knock_as(own, address, channel)
    }

    fn knock_as(own: Identity, address: &str, channel: Channel) -> Stranger {
        let (mut line, mut words) = (Line::open(address), Vec::new());
        put_hello(&mut words, &Hello::new(own, channel));
        line.send(&words);
        let mut input = BytesMut::new();
        let host = loop {
            match take_first_frame(&mut input).unwrap() {
                Some(Frame::Hello(hello)) => break hello.identity,
                Some(other) => panic!("not a hello: {other:?}"),
                None => read(&mut line, &mut input),
            }
        };
        Stranger { line, input, own, host }
    }

    fn ask(&mut self, seq: u64, request: Request) -> Response {
        let Identity { node: from, store: from_store, incarnation: from_incarnation, .. } = self.own;
        let body = Body::Request { call: CallId(seq), request };
        let mut words = Vec::new();
        put_envelope(
            &mut words,
            &Envelope {
                from,
                from_store,
                from_incarnation,
                to_incarnation: self.host.incarnation,
                seq,
                sender_last_durable_batch: 0,
                body,
            },
        );
        self.line.0.write_all(&words).unwrap();
        loop {
            match take_frame(&mut self.input, 1 << 20).unwrap() {
                Some(Frame::Envelope(Envelope { body: Body::Response { response, .. }, .. })) => return response,
                Some(Frame::Hello(_)) => {}
                Some(other) => panic!("not an answer: {other:?}"),
                None => read(&mut self.line, &mut self.input),
            }
        }
    }
}

fn read(line: &mut Line, input: &mut BytesMut) {
    let mut bytes = [0; 4096];
    let read = line.0.read(&mut bytes).unwrap();
    assert!(read > 0, "the connection was closed");
    input.extend_from_slice(&bytes[..read]);
}

/// Seen to fail when a node without a cluster may ask everything: the reversed scan ends the store.
#[test]
fn a_stranger_ends_neither_store_nor_prophet() {
    let folder = Folder::new();
    let node = single(&folder, "");
    assert!(node.writes("k", "v"));
    let shard = ShardId(asked(&node, "/shards")["shards"][0]["shard-id"].as_u64().unwrap());
    let range = KeyRange { start: b"z".to_vec(), end: b"a".to_vec() };
    let op = Op::scan(range, 10, 1000);
    let reversed = Request::Data(DataRequest::new(shard, Epoch::FIRST, Duration::from_secs(1), op));
    let mut client = Stranger::knock(&node.plan.address_at(20002), Channel::Client, ClusterId::NONE);
    let answer = client.ask(1, reversed);
    assert_matches!(answer, Response::Data(DataReply::Refused(Refusal { cause: RefusalCause::Unavailable, .. })));

    let peer = Peer { replica: ReplicaId(u64::MAX), store: StoreId(u64::MAX), role: PeerRole::Voter };
    let (range, epoch) = (KeyRange::all(), Epoch { conf_ver: u64::MAX, version: u64::MAX });
    let route =
        ShardRoute { shard: Shard { id: shard, range, epoch, peers: vec![peer] }, leader: Some(peer), term: u64::MAX };
    let heartbeat = ShardHeartbeat { route, caught_up_replicas: vec![], down_replicas: vec![], size_bytes: u64::MAX };
    let heartbeats = ProphetRequest::ShardHeartbeats { store: StoreId(1), heartbeats: vec![heartbeat] };
    let mut store = Stranger::knock(&node.plan.address_at(10001), Channel::Prophet, ClusterId::NONE);
    let answer = store.ask(1, Request::Prophet(heartbeats));
    assert_matches!(answer, Response::Prophet(ProphetReply::RetryLater(_)));

    assert!(node.reads("k", "v") && node.writes("k", "w") && node.reads("k", "w"));
    assert_eq!(asked(&node, "/shards")["shards"].as_array().unwrap().len(), 1);
    node.stop();
}

/// A node tells its identity in its hello, so a stranger can claim to be of its cluster, or to be the node itself.
#[test]
fn a_single_node_with_users_serves_no_imitation_of_a_node() {
    let folder = Folder::new();
    let node = single(&folder, "");
    assert!(node.writes("k", "private"));
    let shard = ShardId(asked(&node, "/shards")["shards"][0]["shard-id"].as_u64().unwrap());
    let scan =
        Request::Data(DataRequest::new(shard, Epoch::FIRST, Duration::from_secs(5), Op::scan(KeyRange::all(), 9, 999)));
    let own = Stranger::knock(&node.plan.address_at(20002), Channel::Client, ClusterId::NONE).host;
    let other = Identity { node: NodeToken(77), store: StoreId(77), ..own };
    let ask = |identity, port, channel, seq, request: &Request| {
        Stranger::knock_as(identity, &node.plan.address_at(port), channel).ask(seq, request.clone())
    };
    let control = ask(other, 20002, Channel::Client, 1, &scan);
    assert!(format!("{control:?}").contains("private"), "without users the key is served: {control:?}");

    let admin = add(None, &node, &["root", "--role", "admin"]);
    let put = Request::Prophet(ProphetRequest::PutUser(User::new("other".into(), [1; 32], Role::Admin, Vec::new())));
    for identity in [other, own] {
        assert_matches!(ask(identity, 20002, Channel::Client, 1 << 40, &scan), Response::Data(DataReply::Refused(_)));
        let answer = ask(identity, 10001, Channel::Prophet, 1 << 41, &put);
        assert_matches!(answer, Response::Prophet(ProphetReply::RetryLater(why)) if why.contains("trusted-networks"));
    }

    // The node still reaches its own Prophet, also after a restart.
    let mut node = node.stop().start();
    node.wait_until_ready();
    assert!(!done(&node, &["--token", &admin, "user", "list"]).contains("other"));
    done(&node, &["--token", &admin, "split", "m"]);
    assert_eq!(done(&node, &["--token", &admin, "get", "k"]).trim(), "private");
}

/// Each of its connections comes from another port, and the log folds only equal lines.
#[test]
fn a_refused_node_makes_few_lines() {
    let folder = Folder::new();
    let mut node = single(&folder, "");
    let own = Identity { cluster: ClusterId(77), node: NodeToken(77), store: StoreId(77), incarnation: Incarnation(1) };
    let mut hello = Vec::new();
    put_hello(&mut hello, &Hello::new(own, Channel::Raft));
    for _ in 0..50 {
        let mut line = Line::open(&node.plan.address_at(20001));
        line.send(&hello);
        let mut answer = Vec::new();
        line.0.read_to_end(&mut answer).unwrap();
        assert!(String::from_utf8_lossy(&answer).contains("do not mix"));
    }
    node.wait_for_log("a connection was refused");
    // The log writes the number of repetitions at the latest when the node ends.
    node.ask_to_stop();
    let log = node.ends_with(0);
    let refusals = log.lines().filter(|line| line.contains("a connection was refused")).count();
    assert!(refusals < 5, "{log}");
}
