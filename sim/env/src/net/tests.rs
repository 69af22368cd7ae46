use std::{assert_matches, io};

use madsim::{runtime::Handle, task::NodeId, time::timeout};
use matrixkv::{
    env::{
        Channel, Identity, ListenAddress, Listener, NetworkEvent, NetworkLimits, NetworkSetup, PeerIdentityMatch,
        Platform, PortKind, SharedNodeIdentity, Transport, failures,
    },
    types::{CallId, ClusterId, Incarnation, NodeToken},
    wire::{Body, Request, Response},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::mpsc,
};

use super::*;
use crate::{HostSetup, SimDisk, run_seed};

const SEED: u64 = 7;

#[derive(Clone)]
struct World {
    net: Net,
    machines: Arc<[NodeId]>,
}

/// A node whose network events the test consumes.
struct TestNode {
    network: Transport,
    events: mpsc::Receiver<NetworkEvent>,
}

impl World {
    fn new(nodes: usize) -> Self {
        let machine = |_| Handle::current().create_node().build().id();
        World { net: Net::new(SEED, Trace::new()), machines: (0..nodes).map(machine).collect() }
    }

    fn env(&self, node: usize) -> Platform {
        HostSetup { node, disk: SimDisk::new(SEED, node, self.net.trace()), net: self.net.clone() }.start_client(None)
    }

    async fn start(&self, node: usize, incarnation: u64) -> TestNode {
        self.start_as(node, Identity { incarnation: Incarnation(incarnation), ..identity(node) }).await
    }

    async fn start_as(&self, node: usize, identity: Identity) -> TestNode {
        let world = self.clone();
        let start = Handle::current().get_node(self.machines[node]).unwrap().spawn(async move {
            let env = world.env(node);
            let listen =
                vec![ListenAddress { address: "0.0.0.0:81".into(), channels: vec![Channel::Raft, Channel::Client] }];
            let limits = NetworkLimits {
                queue_messages_max: 10,
                queue_bytes_max: 1 << 20,
                frame_bytes_max: 1 << 20,
                queued_events_max: 100,
                connections_max: 10,
            };
            let identity = SharedNodeIdentity::new(identity);
            Transport::start(env.clone(), NetworkSetup { identity, listen_addresses: listen, limits }).await.unwrap()
        });
        let (network, events) = start.await.unwrap();
        TestNode { network, events }
    }

    async fn restart(&self, node: usize, incarnation: u64) -> TestNode {
        Handle::current().restart(self.machines[node]);
        self.start(node, incarnation).await
    }

    /// Starts nodes 0 and 1, and connects them with a first request.
    async fn start_connected(&self) -> (TestNode, TestNode) {
        let (mut a, mut b) = (self.start(0, 1).await, self.start(1, 1).await);
        a.ask(1, 1);
        b.expect(&["asked 1"]).await;
        a.expect(&["up incarnation-1", "answer 1"]).await;
        (a, b)
    }

    fn kill(&self, node: usize, kill_kind: KillKind) {
        self.net.kill_node(node, kill_kind);
        Handle::current().kill(self.machines[node]);
    }
}

fn identity(node: usize) -> Identity {
    Identity {
        cluster: ClusterId(1),
        node: NodeToken(1 + node as u64),
        incarnation: Incarnation(1),
        ..Identity::default()
    }
}

impl TestNode {
    fn ask(&self, node: usize, call: u64) {
        let request = Body::Request { call: CallId(call), request: Request::Routes };
        self.network.send(Channel::Client, &format!("node{node}:81"), request);
    }

    /// Waits for the next event, and returns a short description of it.
    async fn next(&mut self) -> String {
        match timeout(Duration::from_secs(30), self.events.recv()).await {
            Err(_) => "nothing".into(),
            Ok(None) => "the end".into(),
            Ok(Some(event)) => self.word(event),
        }
    }

    fn word(&self, event: NetworkEvent) -> String {
        match event {
            NetworkEvent::Message { via, body: Body::Request { call, .. }, .. } => {
                let response = Response::Routes { routes: vec![], stores: vec![] };
                self.network.reply(&via, Body::Response { call, response });
                format!("asked {}", call.0)
            }
            NetworkEvent::Message { body: Body::Response { call, .. }, .. } => format!("answer {}", call.0),
            NetworkEvent::PeerUp { peer, .. } => format!("up {}", peer.incarnation),
            NetworkEvent::PeerLost { .. } => "lost".into(),
            NetworkEvent::PeerGone { .. } => "gone".into(),
            NetworkEvent::DroppedBeforeSending { body: Body::Request { call, .. }, .. } => {
                format!("dropped {}", call.0)
            }
            NetworkEvent::ContactedByCluster { peer } => format!("contact {}", peer.cluster),
            NetworkEvent::ConnectionRejected { reason, .. } => format!("refused: {reason}"),
            other => format!("{other:?}"),
        }
    }

    async fn expect(&mut self, words: &[&str]) {
        for word in words {
            assert_eq!(self.next().await, *word, "of {words:?}");
        }
    }
}

/// Runs a story twice: with faults applied to streams, and with faults applied to envelopes.
fn story<F: Future<Output = ()>>(nodes: usize, report: impl Fn(World) -> F + Send + Copy + 'static) {
    for harms_envelopes in [false, true] {
        run_seed(SEED, move || async move {
            let world = World::new(nodes);
            if harms_envelopes {
                world.net.degrade_envelopes();
            }
            report(world).await
        });
    }
}

/// Runs a test of byte streams between the environments of nodes 0 and 1. Node 1 listens on port 80.
fn stream_test(test: impl AsyncFnOnce(Net, Platform, Box<dyn Listener>) + Send + 'static) {
    run_seed(SEED, || async {
        let world = World::new(2);
        let (here, there) = (world.env(0), world.env(1));
        test(world.net, here, there.listen("node1:80", PortKind::Http).await.unwrap()).await;
    });
}

#[test]
fn a_request_is_answered_by_another_node_and_by_itself() {
    story(2, |world| async move {
        let (mut a, _b) = world.start_connected().await;
        a.ask(0, 6);
        a.expect(&["up incarnation-1", "asked 6", "answer 6"]).await;
    });
}

#[test]
fn a_failure_is_listed_with_its_cause_until_the_link_works() {
    story(2, |world| async move {
        let mut a = world.start(0, 1).await;
        let mut fails_with = async |cause: &str| {
            a.ask(1, 1);
            a.expect(&["dropped 1"]).await;
            let failures = a.network.link_failures();
            assert_matches!(&failures[..], [only] if only.address == "node1:81" && only.reason == cause, "{failures:?}");
            world.net.mend_all();
            sleep(Duration::from_secs(70)).await;
            assert_eq!(a.network.link_failures(), [], "nothing was sent since");
        };
        fails_with("connection refused").await;
        world.net.degrade_names(0, NameTrouble::Fail, vec![0]);
        fails_with("the name does not resolve: no name server answers (its container may be stopped)").await;
        world.net.degrade_names(0, NameTrouble::Slow, vec![0]);
        fails_with(failures::DNS_TIMED_OUT).await;
        world.net.degrade_names(0, NameTrouble::Lag, vec![1]);
        fails_with("timed out").await;

        a.ask(1, 2);
        a.expect(&["dropped 2"]).await;
        let _b = world.start(1, 1).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(a.network.link_failures().len(), 1);
        a.ask(1, 3);
        a.expect(&["up incarnation-1"]).await;
        assert_eq!(a.network.link_failures(), []);
    });
}

#[test]
fn a_connection_to_the_wrong_node_is_closed_and_its_name_resolved_again() {
    story(3, |world| async move {
        let (mut a, mut b, mut c) = (world.start(0, 1).await, world.start(1, 1).await, world.start(2, 1).await);
        world.net.degrade_names(0, NameTrouble::Swap, vec![1, 2]);
        a.ask(1, 1);
        c.expect(&["asked 1"]).await;
        a.expect(&["up incarnation-1", "answer 1"]).await;
        world.net.mend_names(0);
        a.network.record_peer_identity_match(
            Channel::Client,
            "node1:81",
            identity(2).node,
            PeerIdentityMatch::UnexpectedNode { reason: "node2".into(), has_new_data_dir: false },
        );
        assert_eq!(a.network.link_failures()[0].reason, "node2");
        a.expect(&["lost", "nothing"]).await;
        a.ask(1, 2);
        b.expect(&["asked 2"]).await;
    });
}

#[test]
fn a_killed_process_is_noticed_at_once_and_restarts_as_a_new_incarnation() {
    story(2, |world| async move {
        let (mut a, _b) = world.start_connected().await;
        let killed = Instant::now();
        world.kill(1, KillKind::Process);
        a.expect(&["lost"]).await;
        assert!(killed.elapsed() < Duration::from_millis(5), "{:?}", killed.elapsed());
        a.expect(&["gone"]).await;
        assert!(killed.elapsed() < Duration::from_millis(40), "{:?}", killed.elapsed());
        sleep(Duration::from_millis(30)).await;
        a.ask(1, 2);
        a.expect(&["dropped 2"]).await;
        let mut b = world.restart(1, 2).await;
        sleep(Duration::from_millis(30)).await;
        a.ask(1, 3);
        b.expect(&["asked 3"]).await;
        a.expect(&["up incarnation-2", "answer 3"]).await;
    });
}

#[test]
fn a_power_cut_is_noticed_after_a_while_or_by_the_next_incarnation() {
    story(2, |world| async move {
        let (mut a, _b) = world.start_connected().await;
        let killed = Instant::now();
        world.kill(1, KillKind::Power);
        a.ask(1, 2);
        a.expect(&["lost"]).await;
        assert!((6..8).contains(&killed.elapsed().as_secs()), "{:?}", killed.elapsed());
        let lost = Instant::now();
        a.expect(&["gone"]).await;
        assert!((2000..2040).contains(&lost.elapsed().as_millis()), "{:?}", lost.elapsed());

        let mut b = world.restart(1, 2).await;
        sleep(Duration::from_millis(30)).await;
        a.ask(1, 3);
        b.expect(&["asked 3"]).await;
        a.expect(&["up incarnation-2", "answer 3"]).await;
        world.kill(1, KillKind::Power);
        let _b = world.restart(1, 3).await;
        let killed = Instant::now();
        a.ask(1, 4);
        a.expect(&["lost"]).await;
        assert!(killed.elapsed() < Duration::from_millis(100), "{:?}", killed.elapsed());
        a.expect(&["up incarnation-3", "nothing"]).await;
    });
}

#[test]
fn dialling_over_a_cut_link_times_out() {
    story(2, |world| async move {
        let (mut a, mut b) = (world.start(0, 1).await, world.start(1, 1).await);
        world.net.cut(1, 0);
        a.ask(1, 1);
        let began = Instant::now();
        a.expect(&["dropped 1"]).await;
        assert!(began.elapsed() >= Duration::from_secs(2));
        world.net.mend(1, 0);
        sleep(Duration::from_secs(1)).await;
        a.ask(1, 2);
        b.expect(&["asked 2"]).await;
        a.expect(&["up incarnation-1", "answer 2"]).await;
    });
}

#[test]
fn a_link_that_is_cut_for_long_is_given_up() {
    story(2, |world| async move {
        let (mut a, mut b) = world.start_connected().await;
        world.net.cut(0, 1);
        a.ask(1, 2);
        let began = Instant::now();
        a.expect(&["lost"]).await;
        assert!((6..8).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
        a.expect(&["gone", "nothing"]).await;
        b.expect(&["nothing"]).await;
    });
}

#[test]
fn a_peer_that_outlives_its_connection_is_not_gone() {
    story(2, |world| async move {
        let (mut a, _b) = world.start_connected().await;
        world.net.reset(0, 1);
        a.expect(&["lost", "up incarnation-1", "nothing"]).await;
    });
}

#[test]
fn a_bad_link_loses_duplicates_and_delays_envelopes() {
    run_seed(SEED, || async {
        let world = World::new(2);
        world.net.degrade_envelopes();
        let (a, _b) = world.start_connected().await;
        world.net.set_default_policy(Policy { loss: 0.3, duplicate: 0.5, late: 0.5, ..Policy::GOOD });
        for call in 2..62 {
            a.ask(1, call);
            sleep(Duration::from_millis(5)).await;
        }
        let counters = world.net.counters();
        assert!(counters.lost > 5 && counters.duplicated > 5 && counters.late > 5, "{counters:?}");
    });
}

#[test]
fn old_envelopes_pass_a_cut_but_reach_no_later_incarnation() {
    story(2, |world| async move {
        world.net.keep_old_envelopes();
        let (a, mut b) = (world.start(0, 1).await, world.start(1, 1).await);
        a.ask(1, 1);
        b.expect(&["asked 1"]).await;
        world.net.hold(1, 1.0);
        a.ask(1, 2);
        b.expect(&["nothing"]).await;
        world.net.cut(0, 1);
        b.expect(&["nothing"]).await;
        world.net.deliver_old(1, 1.0);
        b.expect(&["asked 1", "asked 2", "nothing"]).await;
        world.net.deliver_old(1, 1.0);
        b.expect(&["asked 1", "nothing"]).await;
        world.kill(1, KillKind::Process);
        let mut b = world.restart(1, 2).await;
        world.net.deliver_old(1, 1.0);
        b.expect(&["nothing"]).await;
    });
}

#[test]
fn strangers_and_old_copies_are_refused_by_name() {
    story(3, |world| async move {
        let mut a = world.start(0, 5).await;
        let mut b = world.start_as(1, Identity { cluster: ClusterId(2), ..identity(1) }).await;
        b.ask(0, 1);
        let refused = a.next().await;
        assert!(refused.starts_with("refused: cluster-2 and cluster-1 do not mix"), "{refused}");
        let words = [b.next().await, b.next().await];
        assert!(words.iter().any(|word| word == "dropped 1"), "{words:?}");
        assert!(words.iter().any(|word| word.starts_with("refused: the other side refused: cluster-2")), "{words:?}");

        let mut newcomer = world.start_as(2, Identity { cluster: ClusterId::NONE, ..identity(2) }).await;
        newcomer.ask(0, 2);
        a.expect(&["asked 2"]).await;
        newcomer.expect(&["up incarnation-5", "contact cluster-1", "answer 2"]).await;
    });
}

#[test]
fn an_address_is_bound_once_and_only_on_its_own_node() {
    run_seed(SEED, || async {
        let world = World::new(2);
        let env = world.env(0);
        let listener = env.listen("0.0.0.0:80", PortKind::Http).await.unwrap();
        let error = env.listen("node0:80", PortKind::Http).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        assert!(error.to_string().starts_with("cannot listen on node0:80: "), "{error}");
        assert_eq!(env.listen("node1:80", PortKind::Http).await.err().unwrap().kind(), io::ErrorKind::AddrNotAvailable);
        drop(listener);
        env.listen("node0:80", PortKind::Http).await.unwrap();
        assert_eq!(env.connect("node1:80").await.err().unwrap().kind(), io::ErrorKind::ConnectionRefused);
    });
}

#[test]
fn a_stream_carries_bytes_in_order_through_bad_links_and_cuts() {
    stream_test(async |net, here, mut listener| {
        let late_by = Duration::from_millis(300);
        net.set_default_policy(Policy { loss: 0.1, duplicate: 0.2, late: 0.2, late_by, ..Policy::GOOD });
        let sent: Vec<u8> = (0..3_000_000u32).map(|n| (n % 251) as u8).collect();
        let expected = sent.clone();
        let writer = madsim::task::spawn(async move {
            let mut stream = here.connect("node1:80").await.unwrap();
            for piece in sent.chunks(70_000) {
                stream.write_all(piece).await.unwrap();
            }
            stream.shutdown().await.unwrap();
            assert!(stream.write_all(b"more").await.is_err());
            stream.read_to_end(&mut Vec::new()).await.unwrap();
        });
        let (mut stream, from) = listener.accept().await.unwrap();
        assert_eq!(from, "node0");
        madsim::task::spawn(async move {
            for _ in 0..5 {
                sleep(Duration::from_millis(700)).await;
                net.cut(0, 1);
                sleep(Duration::from_secs(2)).await;
                net.mend(0, 1);
            }
        });
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.unwrap();
        assert!(received == expected, "the {} bytes received differ from those sent", received.len());
        drop(stream);
        writer.await.unwrap();
    });
}

#[test]
fn a_writer_blocks_while_the_peer_does_not_read() {
    stream_test(async |_, here, mut listener| {
        let mut stream = here.connect("node1:80").await.unwrap();
        let much = vec![1; 3 << 20];
        assert!(timeout(Duration::from_secs(5), stream.write_all(&much)).await.is_err());
        let (other, _) = listener.accept().await.unwrap();
        // Closing a stream with unread bytes sends a reset.
        drop(other);
        sleep(Duration::from_millis(5)).await;
        assert_eq!(stream.write_all(&much).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    });
}

#[test]
fn a_reset_comes_in_the_midst_of_what_was_written() {
    stream_test(async |net, here, mut listener| {
        let mut parts = 0;
        for _ in 0..20 {
            let mut stream = here.connect("node1:80").await.unwrap();
            let (mut other, _) = listener.accept().await.unwrap();
            stream.write_all(&[1; 1000]).await.unwrap();
            net.reset(0, 1);
            let mut received = Vec::new();
            let error = other.read_to_end(&mut received).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
            assert!(stream.write_all(&[1]).await.is_err());
            parts += usize::from((1..1000).contains(&received.len()));
        }
        assert!(parts > 10);
    });
}
