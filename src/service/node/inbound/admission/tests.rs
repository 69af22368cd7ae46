//! Two nodes meet. An older build is played by the messages that it sends.

use super::*;
use crate::{
    types::{ClusterId, StoreId},
    watch::Issuers,
    wire::{StoreInfo, StoreState},
};

const OLD: ClusterVersion = ClusterVersion::REPLAYS;
const NEW: ClusterVersion = ClusterVersion::ADMISSION;

struct Node {
    admission: Admission,
    book: AddressBook,
    sender: Sender,
    now: Instant,
}

fn version(incarnation: u64, batch: u64) -> FolderVersion {
    FolderVersion { incarnation: Incarnation(incarnation), batch }
}

fn store(id: u64) -> StoreInfo {
    StoreInfo {
        id: StoreId(id),
        node: NodeToken(id),
        incarnation: Incarnation(1),
        name: format!("node{id}"),
        raft_address: format!("node{id}:1"),
        client_address: format!("node{id}:2"),
        build: NEW,
        folder: OLD,
        labels: Vec::new(),
        capacity: 0,
        available: 0,
        shard_count: 0,
        leader_count: 0,
        heartbeat_ms: 1000,
        state: StoreState::Up,
        heard_ms_ago: None,
    }
}

impl Node {
    /// Node 1 or 2, with the versions of its folder, and the one of the other's folder that it has on disk.
    fn new(id: u64, cluster: ClusterVersion, versions: &[FolderVersion], saved: Option<FolderVersion>) -> Node {
        let own = *versions.last().unwrap();
        let identity =
            Identity { cluster: ClusterId(1), node: NodeToken(id), store: StoreId(id), incarnation: own.incarnation };
        let last = LastVersions::new(saved.map(|it| (NodeToken(3 - id), it)).into_iter().collect(), Issuers::default());
        let stores = [1, 2].map(|id| (StoreId(id), store(id))).into();
        let book = AddressBook { stores, version: cluster, ..AddressBook::default() };
        Node {
            admission: Admission::new(identity, versions.to_vec(), 0, last, &book, AllowList::default()),
            book,
            sender: Sender { identity, seq: 1, durable: own.batch },
            now: Instant::default(),
        }
    }

    fn receive(&mut self, sender: Sender, body: Body) -> Vec<Action> {
        let message = Message { channel: Channel::Raft, sender, via: Via::Accepted(1), body };
        if self.admission.passes(&self.book, &sender, &message.body) {
            return vec![Action::Deliver(message)];
        }
        self.admission.step(self.now, &self.book, message)
    }

    fn takes(&mut self, sender: Sender) -> bool {
        self.receive(sender, alive()).iter().any(|action| matches!(action, Action::Deliver(_)))
    }

    /// The sender calls all the time, and no message passes until just after `lasts`.
    fn ignores(&mut self, sender: Sender, lasts: Duration) {
        let until = self.now + lasts;
        while self.now <= until {
            assert!(!self.takes(sender));
            self.now = self.now + CHALLENGE_EVERY;
        }
    }
}

fn alive() -> Body {
    Body::Alive { without: Vec::new() }
}

fn request(request: Request) -> Body {
    Body::Request { call: CallId(1), request }
}

#[derive(Debug, Default, PartialEq)]
struct Met {
    is_taken: bool,
    exits: Option<Refusal>,
}

/// `from` sends a message, and both nodes answer each other until nothing is left.
fn meet(from: &mut Node, to: &mut Node) -> Met {
    let (mut met, mut queue) = (Met::default(), VecDeque::from([(true, alive())]));
    while let Some((is_forth, body)) = queue.pop_front() {
        let actions = if is_forth { to.receive(from.sender, body) } else { from.receive(to.sender, body) };
        for action in actions {
            match action {
                Action::Deliver(message) => met.is_taken |= message.body == alive(),
                Action::Reply(body) => queue.push_back((!is_forth, body)),
                // Two nodes of this build need no client address.
                Action::Ask(..) => {}
                Action::Exit(refusal) => met.exits = Some(refusal),
            }
        }
    }
    met
}

const TAKEN: Met = Met { is_taken: true, exits: None };

#[test]
fn a_restart_loses_no_message_and_an_old_copy_exits() {
    for cluster in [OLD, NEW] {
        let knower = || Node::new(1, cluster, &[version(1, 0), version(2, 9)], Some(version(1, 512)));
        let returning = |batch| Node::new(2, cluster, &[version(1, 0), version(2, batch)], Some(version(1, 0)));
        assert_eq!(meet(&mut returning(512), &mut knower()), TAKEN);
        assert_eq!(meet(&mut knower(), &mut returning(512)), TAKEN);
        let refused = Met { is_taken: false, exits: Some(Refusal::OldCopy(Incarnation(1))) };
        let mut copy = returning(511);
        copy.sender.durable = 600;
        assert_eq!(meet(&mut copy, &mut knower()), refused);
    }
}

#[test]
fn a_copy_stays_one_after_it_has_written_more_than_its_original() {
    let mut knower = Node::new(1, NEW, &[version(1, 0)], Some(version(1, 512)));
    let mut copy = Node::new(2, NEW, &[version(1, 0), version(2, 100)], None);
    copy.sender.durable = 10_000;
    assert!(!meet(&mut copy, &mut knower).is_taken);
    assert!(!copy.takes(knower.sender), "it takes nothing while it exits");
}

#[test]
fn admission_needs_no_memory_and_no_address() {
    let returning = || Node::new(2, NEW, &[version(1, 0), version(2, 600)], None);
    assert_eq!(meet(&mut returning(), &mut Node::new(1, NEW, &[version(1, 0)], None)), TAKEN);
    let (mut knower, mut returning) = (Node::new(1, NEW, &[version(1, 0)], Some(version(1, 512))), returning());
    knower.book.stores.clear();
    returning.book.stores.clear();
    assert_eq!(meet(&mut returning, &mut knower), TAKEN);
}

#[test]
fn an_administrator_vouches_for_a_folder() {
    let mut knower = Node::new(1, NEW, &[version(1, 0)], Some(version(7 << 32 | 2, 512)));
    let mut original = Node::new(2, NEW, &[version(1, 0), version(3, 100)], None);
    original.admission.disowned = 2;
    assert_eq!(meet(&mut original, &mut knower), TAKEN);
}

#[test]
fn a_store_that_is_gone_is_told_so_and_ends_no_other() {
    let (mut survivor, mut lost) =
        (Node::new(1, NEW, &[version(1, 0)], None), Node::new(2, NEW, &[version(1, 0)], None));
    survivor.book.stores.get_mut(&StoreId(2)).unwrap().state = StoreState::Lost;
    let actions = survivor.receive(lost.sender, Body::Response { call: CallId(1), response: Response::GivenUp });
    assert!(actions.iter().all(|action| matches!(action, Action::Reply(_))), "{actions:?}");
    survivor.now = survivor.now + CHALLENGE_EVERY;
    assert_eq!(meet(&mut lost, &mut survivor), Met { is_taken: false, exits: Some(Refusal::GivenUp) });
}

#[test]
fn a_node_without_a_cluster_ends_no_other() {
    let mut node = Node::new(1, NEW, &[version(1, 0)], None);
    let mut stranger = Node::new(2, NEW, &[version(1, 0)], None).sender;
    stranger.identity.cluster = ClusterId::NONE;
    for response in [Response::GivenUp, Response::LastVersion(Some(version(9, 9)))] {
        assert!(node.receive(stranger, Body::Response { call: CallId(1), response }).is_empty());
    }
}

#[test]
fn a_refusal_does_not_strike_a_new_folder_at_the_same_address() {
    let mut successor = Node::new(1, NEW, &[version(1, 0)], None);
    let peer = Node::new(2, NEW, &[version(1, 0)], None).sender;
    for response in [Response::GivenUp, Response::LastVersion(Some(version(9, 9)))] {
        assert!(successor.receive(peer, Body::Response { call: challenge_of(NodeToken(77)), response }).is_empty());
    }
}

#[test]
fn an_older_build_is_admitted_when_it_has_asked() {
    let sender = |incarnation, batch| Node::new(2, OLD, &[version(incarnation, batch)], None).sender;
    let mut knower = Node::new(1, OLD, &[version(1, 0)], None);
    assert!(knower.takes(sender(1, 512)));
    assert!(!knower.takes(sender(2, 600)));
    knower.receive(sender(2, 600), request(Request::NewVersion));
    assert!(knower.takes(sender(2, 600)));
    knower.receive(sender(258, 9000), request(Request::NewVersion));
    assert!(!knower.takes(sender(258, 9000)), "its list has lost the version that it would have to compare");
}

#[test]
fn an_older_build_that_does_not_ask_again_passes_if_its_numbers_fit() {
    let sender = |incarnation, batch| Node::new(2, OLD, &[version(incarnation, batch)], None).sender;
    for (follows_older_build, patience) in [(true, PROOF_TIMEOUT), (false, OLD_BUILD_ASKS_WITHIN)] {
        for (sender, passes) in [(sender(2, 600), true), (sender(2, 511), false), (sender(200, 600), false)] {
            let mut knower = Node::new(1, OLD, &[version(1, 0)], Some(version(1, 512)));
            knower.admission.follows_older_build = follows_older_build;
            knower.ignores(sender, patience);
            assert_eq!(knower.takes(sender), passes);
            assert_eq!(knower.admission.last.of(NodeToken(2)).unwrap().version, version(1, 512));
        }
    }
}

#[test]
fn a_node_asks_an_older_build_before_it_listens_to_it() {
    let older = Node::new(1, OLD, &[version(1, 0)], None).sender;
    let restarted = || Node::new(2, OLD, &[version(1, 0), version(2, 100)], Some(version(1, 0)));
    let mut node = restarted();
    let actions = node.receive(older, alive());
    assert!(matches!(actions.last(), Some(Action::Ask(address, _)) if address == "node1:2"), "{actions:?}");
    node.ignores(older, 2 * OLD_BUILD_ASKS_WITHIN);
    node.receive(
        older,
        Body::Response { call: challenge_of(NodeToken(2)), response: Response::LastVersion(Some(version(1, 100))) },
    );
    assert!(node.takes(older));

    let mut moved = restarted();
    moved.admission.allowed.set(Some(BTreeSet::new()));
    moved.ignores(older, VERDICT_TIMEOUT);
    assert!(moved.takes(older), "only talking brings the new addresses");
}

#[test]
fn held_messages_are_limited() {
    let mut knower = Node::new(1, NEW, &[version(1, 0)], Some(version(1, 0)));
    let silent = Node::new(2, NEW, &[version(2, 0)], None).sender;
    (0..2 * HELD_MAX).for_each(|_| assert!(!knower.takes(silent)));
    assert_eq!(knower.admission.held.len(), HELD_MAX);
    knower.now = knower.now + HELD_FOR + CHALLENGE_EVERY;
    let actions = knower.receive(silent, request(Request::NewVersion));
    assert_eq!((actions.len(), knower.admission.held_bytes), (1, 0), "late messages are dropped");
}
