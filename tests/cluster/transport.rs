//! The network over real TCP, on the loopback: delivery, dropped messages and refused peers.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test runs on the real world")]

use std::{
    assert_matches,
    collections::{BTreeSet, VecDeque},
    io::{Read, Write},
    time::Duration,
};

use bytes::Bytes;
use matrixkv::env::{
    Channel, Identity, ListenAddress, NetworkEvent, NetworkLimits, NetworkSetup, ReplyPath, SharedNodeIdentity,
    Transport,
    link::{self, Hello},
    real::RealEnv,
};
use matrixkv_base::{
    types::{CallId, ClusterId, Epoch, Incarnation, NodeToken, Peer, PeerRole, ReplicaId, ShardId, StoreId},
    wire::{Body, DataRequest, Op, RaftMessage, Request, Response},
};
use tokio::{sync::mpsc, time::timeout};

use crate::{machine::free_port, support::within};

type Wire = Transport;

const PATIENCE: Duration = Duration::from_secs(10);
const FRAME_BYTES_MAX: u64 = 64 << 20;

/// A node that is nothing but a network.
struct Node {
    network: Wire,
    identity: SharedNodeIdentity,
    events: mpsc::Receiver<NetworkEvent>,
    passed: VecDeque<NetworkEvent>,
    address: String,
}

fn identity(node: u64, cluster: u64, incarnation: u64) -> Identity {
    Identity {
        cluster: ClusterId(cluster),
        node: NodeToken(node),
        store: StoreId(node),
        incarnation: Incarnation(incarnation),
    }
}

/// An address that no socket listens on at this moment.
fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

fn limits() -> NetworkLimits {
    NetworkLimits {
        queue_messages_max: 1000,
        queue_bytes_max: 4 << 20,
        frame_bytes_max: FRAME_BYTES_MAX,
        queued_events_max: 1000,
        connections_max: 100,
    }
}

impl Node {
    async fn start(identity: Identity) -> Node {
        Self::start_at(identity, free_address(), limits()).await
    }

    async fn start_at(identity: Identity, address: String, limits: NetworkLimits) -> Node {
        let identity = SharedNodeIdentity::new(identity);
        let channels = vec![Channel::Raft, Channel::Bulk, Channel::Client];
        let listen = vec![ListenAddress { address: address.clone(), channels }];
        let setup = NetworkSetup { identity: identity.clone(), listen_addresses: listen, limits };
        let (network, events) =
            Transport::start(RealEnv::new().into_platform(), setup).await.expect("the address is free");
        Node { network, identity, events, passed: VecDeque::new(), address }
    }

    /// The first event that `pick` takes; the others are kept for later calls.
    async fn find<T>(&mut self, pick: impl Fn(&NetworkEvent) -> Option<T>) -> T {
        if let Some(at) = self.passed.iter().position(|event| pick(event).is_some()) {
            return pick(&self.passed.remove(at).unwrap()).unwrap();
        }
        loop {
            let event = timeout(PATIENCE, self.events.recv()).await;
            let event = event.unwrap_or_else(|_| panic!("nothing came; before: {:?}", self.passed)).expect("it runs");
            if let Some(found) = pick(&event) {
                return found;
            }
            self.passed.push_back(event);
        }
    }

    async fn message(&mut self) -> (Identity, ReplyPath, Body) {
        self.find(|event| match event {
            NetworkEvent::Message { sender, via, body, .. } => Some((sender.identity, via.clone(), body.clone())),
            _ => None,
        })
        .await
    }

    async fn up(&mut self) -> Identity {
        self.find(|event| match event {
            NetworkEvent::PeerUp { peer, .. } => Some(*peer),
            _ => None,
        })
        .await
    }

    async fn lost(&mut self) -> String {
        self.find(|event| match event {
            NetworkEvent::PeerLost { address, .. } => Some(address.clone()),
            _ => None,
        })
        .await
    }

    async fn dropped(&mut self) -> Body {
        self.find(|event| match event {
            NetworkEvent::DroppedBeforeSending { body, .. } => Some(body.clone()),
            _ => None,
        })
        .await
    }

    async fn refused(&mut self) -> (Option<Identity>, String) {
        self.find(|event| match event {
            NetworkEvent::ConnectionRejected { peer, reason, .. } => Some((*peer, reason.clone())),
            _ => None,
        })
        .await
    }

    async fn contact(&mut self) -> Identity {
        self.find(|event| match event {
            NetworkEvent::ContactedByCluster { peer } => Some(*peer),
            _ => None,
        })
        .await
    }

    /// Sends until it arrives: for a peer that comes back.
    async fn insist(&mut self, to: &mut Node, call: u64) {
        for _ in 0..200 {
            self.network.send(Channel::Client, &to.address, question(call));
            if timeout(Duration::from_millis(50), to.message()).await.is_ok() {
                return;
            }
        }
        panic!("it never arrived");
    }
}

fn question(call: u64) -> Body {
    Body::Request { call: CallId(call), request: Request::Routes }
}

fn answer(call: u64) -> Body {
    Body::Response { call: CallId(call), response: Response::Routes { routes: vec![], stores: vec![] } }
}

fn raft(bytes: usize) -> Body {
    let peer = Peer { replica: ReplicaId(1), store: StoreId(1), role: PeerRole::Voter };
    let (epoch, message) = (Default::default(), Bytes::from(vec![7; bytes]));
    Body::Raft(RaftMessage {
        shard: ShardId(1),
        from: peer,
        to: peer,
        epoch,
        range: None,
        quiesce_index: None,
        message,
    })
}

#[tokio::test]
async fn a_question_and_its_answer_travel() {
    let mut a = Node::start(identity(1, 9, 1)).await;
    let mut b = Node::start(identity(2, 9, 5)).await;
    for call in 0..100 {
        a.network.send(Channel::Client, &b.address, question(call));
    }
    assert_eq!(a.up().await, identity(2, 9, 5));
    for call in 0..100 {
        let (from, via, body) = b.message().await;
        assert_eq!((from, body), (identity(1, 9, 1), question(call)));
        assert_matches!(via, ReplyPath::InboundConnection(_));
        b.network.reply(&via, answer(call));
        let (from, via, body) = a.message().await;
        assert_eq!((from, body), (identity(2, 9, 5), answer(call)));
        assert_eq!(via, ReplyPath::OutboundConnection { channel: Channel::Client, address: b.address.clone() });
    }
}

#[tokio::test]
async fn a_node_may_dial_itself() {
    let mut a = Node::start(identity(1, 9, 1)).await;
    a.network.send(Channel::Client, &a.address.clone(), question(1));
    let (_, via, body) = a.message().await;
    assert_eq!(body, question(1));
    a.network.reply(&via, answer(1));
    assert_eq!(a.message().await.2, answer(1));
}

#[tokio::test]
async fn a_request_to_an_unreachable_address_is_dropped() {
    let mut a = Node::start(identity(1, 9, 1)).await;
    let nowhere = free_address();
    a.network.send(Channel::Client, &nowhere, question(1));
    assert_eq!(a.dropped().await, question(1));
    let causes: Vec<_> =
        a.network.link_failures().into_iter().map(|failure| (failure.address, failure.reason)).collect();
    assert_eq!(causes, [(nowhere.clone(), "connection refused".to_owned())]);
    a.network.send(Channel::Raft, &nowhere, raft(1));
    a.network.send(Channel::Client, "no.such.name.invalid:1", question(2));
    assert_eq!(a.dropped().await, question(2));
}

#[tokio::test]
async fn a_lost_peer_comes_back_in_a_new_incarnation() {
    let mut a = Node::start(identity(1, 9, 1)).await;
    let mut b = Node::start(identity(2, 9, 1)).await;
    a.network.send(Channel::Client, &b.address, question(1));
    b.message().await;
    assert_eq!(a.up().await.incarnation, Incarnation(1));
    let address = b.address.clone();
    drop(b);
    assert_eq!(a.lost().await, address);
    a.network.send(Channel::Client, &address, question(2));
    assert_eq!(a.dropped().await, question(2));
    let mut b = Node::start_at(identity(2, 9, 2), address, limits()).await;
    a.insist(&mut b, 3).await;
    assert_eq!(a.up().await.incarnation, Incarnation(2));
}

#[tokio::test]
async fn another_cluster_is_refused_on_both_sides() {
    let mut a = Node::start(identity(1, 7, 1)).await;
    let mut b = Node::start(identity(2, 9, 1)).await;
    a.network.send(Channel::Client, &b.address, question(1));
    let (peer, why) = b.refused().await;
    assert_eq!(peer, Some(identity(1, 7, 1)));
    assert!(why.contains("cluster-7 and cluster-9 do not mix"), "{why}");
    assert_eq!(a.dropped().await, question(1));
    let (_, why) = a.refused().await;
    assert!(why.contains("the other side refused: cluster-7 and cluster-9 do not mix"), "{why}");
}

#[tokio::test]
async fn a_node_without_a_cluster_hears_of_one() {
    let mut a = Node::start(identity(1, 0, 1)).await;
    let mut b = Node::start(identity(2, 9, 1)).await;
    a.network.send(Channel::Client, &b.address, question(1));
    assert_eq!(a.contact().await, identity(2, 9, 1));
    b.message().await;
    b.network.send(Channel::Client, &a.address, question(2));
    assert_eq!(a.contact().await, identity(2, 9, 1));
    // The node announces its new cluster on the existing connection.
    a.identity.set_cluster(ClusterId(9));
    a.network.send(Channel::Client, &b.address, question(3));
    assert_eq!(b.message().await.0.cluster, ClusterId(9));
}

#[tokio::test]
async fn nodes_that_found_different_clusters_disconnect() {
    let mut a = Node::start(identity(1, 0, 1)).await;
    let mut b = Node::start(identity(2, 0, 1)).await;
    a.network.send(Channel::Client, &b.address, question(1));
    b.message().await;
    a.identity.set_cluster(ClusterId(7));
    b.identity.set_cluster(ClusterId(9));
    a.network.send(Channel::Client, &b.address, question(2));
    assert!(b.refused().await.1.contains("do not mix"));
    assert!(a.refused().await.1.contains("do not mix"));
    a.lost().await;
}

/// Otherwise admission could not tell it what it is.
#[tokio::test]
async fn an_old_copy_of_a_folder_is_heard() {
    let mut new = Node::start(identity(1, 9, 8)).await;
    let old = Node::start(identity(1, 9, 3)).await;
    let mut b = Node::start(identity(2, 9, 1)).await;
    new.network.send(Channel::Client, &b.address, question(1));
    b.message().await;
    new.up().await;
    old.network.send(Channel::Client, &b.address, question(2));
    assert_eq!(b.message().await.2, question(2));
}

#[tokio::test]
async fn a_channel_is_served_at_its_own_address() {
    let mut a = Node::start(identity(1, 9, 1)).await;
    let b = Node::start(identity(2, 9, 1)).await;
    a.network.send(Channel::Member, &b.address, question(1));
    assert!(a.refused().await.1.contains("does not serve Member"));
}

#[tokio::test]
async fn a_big_body_does_not_hold_up_small_ones() {
    let a = Node::start(identity(1, 9, 1)).await;
    let mut b = Node::start(identity(2, 9, 1)).await;
    a.network.send(Channel::Raft, &b.address, raft(0));
    b.message().await;
    a.network.send(Channel::Bulk, &b.address, raft(20 << 20));
    a.network.send(Channel::Raft, &b.address, raft(1));
    assert_eq!(b.message().await.2, raft(1));
    assert!(b.message().await.2 == raft(20 << 20));
}

#[tokio::test]
async fn a_full_queue_gives_back_and_a_slow_node_slows_its_peer() {
    let limits = NetworkLimits { queue_messages_max: 10, queued_events_max: 10, ..limits() };
    let mut a = Node::start_at(identity(1, 9, 1), free_address(), limits).await;
    let mut b = Node::start_at(identity(2, 9, 1), free_address(), limits).await;
    // One thread: nothing is written before this task waits.
    for call in 0..15 {
        a.network.send(Channel::Client, &b.address, question(call));
    }
    for call in 10..15 {
        assert_eq!(a.dropped().await, question(call));
    }
    for call in 0..10 {
        assert_eq!(b.message().await.2, question(call));
    }
    for _ in 0..100 {
        a.network.send(Channel::Client, &b.address, raft(1 << 20));
        tokio::task::yield_now().await;
    }
    assert_eq!(b.message().await.2, raft(1 << 20));
}

/// The answer of a socket to `bytes`, until it closes.
async fn talk(address: &str, bytes: Vec<u8>) -> Vec<u8> {
    let address = address.to_owned();
    let talk = tokio::task::spawn_blocking(move || {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        stream.write_all(&bytes).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let mut received = Vec::new();
        let _ = stream.read_to_end(&mut received);
        received
    });
    talk.await.unwrap()
}

fn hello(hello: Hello) -> Vec<u8> {
    let mut bytes = Vec::new();
    link::put_hello(&mut bytes, &hello);
    bytes
}

#[tokio::test]
async fn strangers_and_cut_frames_do_no_harm() {
    let mut b = Node::start(identity(2, 9, 1)).await;
    let received = talk(&b.address, b"GET /status HTTP/1.1\r\nHost: b\r\n\r\n".to_vec()).await;
    assert!(String::from_utf8_lossy(&received).contains("not a MatrixKV peer"));
    assert!(b.refused().await.1.contains("not a MatrixKV peer"));

    let ours = identity(1, 9, 1);
    let mut frames = hello(Hello::new(ours, Channel::Client));
    let start = frames.len();
    link::put_envelope(
        &mut frames,
        &link::EnvelopeSequencer::default().wrap_in_envelope(&ours, 0, Incarnation(1), question(1)),
    );
    for cut in [0, 1, start - 1, start + 1, frames.len() - 1] {
        talk(&b.address, frames[..cut].to_vec()).await;
    }
    let last = frames.len() - 1;
    frames[last] ^= 1;
    talk(&b.address, frames).await;
    assert!(b.refused().await.1.contains("checksum mismatch"));

    let mut a = Node::start(identity(3, 9, 1)).await;
    a.network.send(Channel::Client, &b.address, question(2));
    assert_eq!(b.message().await.2, question(2));
    assert!(!b.passed.iter().any(|event| matches!(event, NetworkEvent::Message { .. })));
    a.up().await;
}

#[tokio::test]
async fn another_protocol_version_is_refused_with_the_reason() {
    let mut b = Node::start(identity(2, 9, 1)).await;
    let other = Hello { protocol: link::DEFAULT_PROTOCOL_NUMBER + 1, ..Hello::new(identity(1, 9, 1), Channel::Client) };
    let received = talk(&b.address, hello(other)).await;
    assert!(String::from_utf8_lossy(&received).contains("different releases"));
    assert!(b.refused().await.1.contains("different releases"));
}

#[tokio::test]
async fn too_long_a_frame_is_refused_unread() {
    let mut b = Node::start(identity(2, 9, 1)).await;
    let mut bytes = hello(Hello::new(identity(1, 9, 1), Channel::Client));
    bytes.extend((FRAME_BYTES_MAX as u32 + 1).to_le_bytes());
    bytes.extend([0; 100]);
    let received = talk(&b.address, bytes).await;
    assert!(String::from_utf8_lossy(&received).contains("at most 67108864 are taken"));
    assert!(b.refused().await.1.contains("a frame of 67108865 bytes"));
}

#[tokio::test]
async fn a_body_too_large_for_a_frame_is_dropped() {
    let small = NetworkLimits { frame_bytes_max: 100, ..limits() };
    let mut a = Node::start_at(identity(1, 9, 1), free_address(), small).await;
    let key = Bytes::from(vec![0; 100]);
    let request = Request::Data(matrixkv_base::wire::DataRequest::new(
        ShardId(1),
        Default::default(),
        Default::default(),
        matrixkv_base::wire::Op::get(key),
    ));
    let body = Body::Request { call: CallId(1), request };
    a.network.send(Channel::Client, &free_address(), body.clone());
    assert_eq!(a.dropped().await, body);
}

#[tokio::test]
async fn a_peer_that_accepts_and_stays_silent_times_out() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut a = Node::start(identity(1, 9, 1)).await;
    a.network.send(Channel::Client, &silent.local_addr().unwrap().to_string(), question(1));
    assert_eq!(a.dropped().await, question(1));
}

/// Carries bytes from a socket to `to`, and cuts both ways after some of them.
async fn cutting_proxy(listener: tokio::net::TcpListener, to: String) {
    for cut in (0u64..).map(|turn| turn * 7919 % 4000) {
        let (mut from, _) = listener.accept().await.unwrap();
        let mut onward = tokio::net::TcpStream::connect(&to).await.unwrap();
        let ((from_read, mut from_write), (mut to_read, mut to_write)) = (from.split(), onward.split());
        let mut until_cut = tokio::io::AsyncReadExt::take(from_read, cut);
        tokio::select! {
            _ = tokio::io::copy(&mut until_cut, &mut to_write) => {}
            _ = tokio::io::copy(&mut to_read, &mut from_write) => {}
        }
    }
}

/// A dropped message never arrives, none arrives twice, and a message that did neither was on a connection that was
/// lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_is_delivered_or_dropped_at_most_once() {
    const QUESTIONS: u64 = 2000;
    let mut a = Node::start(identity(1, 9, 1)).await;
    let mut b = Node::start(identity(2, 9, 1)).await;
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = proxy.local_addr().unwrap().to_string();
    let proxy = tokio::spawn(cutting_proxy(proxy, b.address.clone()));
    let (mut arrived, mut dropped, mut lost) = (BTreeSet::new(), BTreeSet::new(), 0);
    for question_no in 0..=QUESTIONS {
        a.network.send(Channel::Client, &address, question(question_no));
        let pause = Duration::from_millis(if question_no == QUESTIONS { 500 } else { 2 * (question_no % 50 / 49) });
        loop {
            tokio::select! {
                biased;
                Some(event) = b.events.recv() => if let NetworkEvent::Message { body, .. } = event {
                    assert!(arrived.insert(call(&body)), "twice: {body:?}");
                },
                Some(event) = a.events.recv() => match event {
                    NetworkEvent::DroppedBeforeSending { body, .. } => assert!(dropped.insert(call(&body)), "twice: {body:?}"),
                    NetworkEvent::PeerLost { .. } => lost += 1,
                    _ => {}
                },
                () = tokio::time::sleep(pause) => break,
            }
        }
    }
    proxy.abort();
    assert!(arrived.is_disjoint(&dropped), "dropped, and arrived nevertheless");
    assert!(lost > 5 && arrived.len() > 200, "{lost} lost, {} arrived, {} dropped", arrived.len(), dropped.len());
}

fn call(body: &Body) -> CallId {
    match body {
        Body::Request { call, .. } | Body::Response { call, .. } => *call,
        other => panic!("{other:?} was not sent"),
    }
}

#[tokio::test]
async fn an_address_that_cannot_be_bound_is_named() {
    let a = Node::start(identity(1, 9, 1)).await;
    let listen = vec![ListenAddress { address: a.address.clone(), channels: vec![Channel::Raft] }];
    let setup = NetworkSetup {
        identity: SharedNodeIdentity::new(identity(2, 9, 1)),
        listen_addresses: listen,
        limits: limits(),
    };
    let error =
        Transport::start(RealEnv::new().into_platform(), setup).await.err().expect("the address is taken").to_string();
    assert!(error.contains(&format!("cannot listen on {}", a.address)), "{error}");
}

#[tokio::test]
async fn the_tasks_end_with_the_last_handle() {
    let a = Node::start(identity(1, 9, 1)).await;
    let Node { network, mut events, address, .. } = a;
    network.send(Channel::Client, &address, question(1));
    while !matches!(events.recv().await, Some(NetworkEvent::Message { .. })) {}
    let other = network.clone();
    drop(network);
    other.send(Channel::Client, &address, question(2));
    while !matches!(events.recv().await, Some(NetworkEvent::Message { .. })) {}
    drop(other);
    timeout(PATIENCE, async { while events.recv().await.is_some() {} }).await.expect("all tasks end");
    // A child that another test starts has a copy of each socket until its `exec`. The wait blocks the runtime, so
    // a task that is still there cannot close the listener meanwhile.
    within("the listener is closed", || std::net::TcpStream::connect(&address).is_err());
}

/// On a busy machine the last write of a node that stops may take seconds.
#[tokio::test]
async fn a_node_that_leaves_answers_pings_until_its_last_write_is_answered() {
    let (mut caller, mut leaver) = (Node::start(identity(1, 7, 1)).await, Node::start(identity(2, 7, 1)).await);
    let ask = |call, request| Body::Request { call: CallId(call), request };
    let (op, timeout) = (Op::set("k".into(), "v".into()), PATIENCE);
    let write = ask(1, Request::Data(DataRequest::new(ShardId(1), Epoch::FIRST, timeout, op)));
    caller.network.send(Channel::Client, &leaver.address, write);
    let (_, via, _) = leaver.message().await;
    let network = leaver.network.clone();
    let slow_write = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        caller.network.send(Channel::Client, &leaver.address, ask(2, Request::Ping));
        assert_eq!(leaver.message().await.2, ask(2, Request::Ping));
        let answer = Body::Response { call: CallId(1), response: Response::DataDirVersion(None) };
        leaver.network.reply(&via, answer.clone());
        assert_eq!(caller.message().await.2, answer);
    };
    tokio::join!(network.stop_accepting_requests(), slow_write);
}
