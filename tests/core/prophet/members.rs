//! Prophet's group by hand: members that exchange messages, and some that are gone.

use std::{
    assert_matches,
    collections::{BTreeMap, VecDeque},
};

use matrixkv::{
    prophet::{Command, MetaMachine},
    types::ShardId,
};
use raft::eraftpb::{Message, MessageType};

use super::{garbled::take_raft, *};

const TICK: Duration = Duration::from_millis(100);

/// Members by their peer addresses. A message to any other address is lost.
struct Group {
    members: BTreeMap<String, Member>,
    answers: Vec<OutgoingMessage>,
}

impl Group {
    /// Three voters.
    fn of_three() -> Group {
        Group::of_three_with(settings())
    }

    fn of_three_with(settings: ClusterSettings) -> Group {
        Group::of_three_from(Member::found_with(settings))
    }

    fn of_three_from(founder: Member) -> Group {
        let members = BTreeMap::from([("first:1".to_owned(), founder)]);
        let mut group = Group { members, answers: Vec::new() };
        group.join(2, "second");
        group.join(3, "third");
        group.run(30);
        assert_eq!(group.voters().len(), 3);
        group
    }

    /// So many ticks pass.
    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            let mut sent = VecDeque::new();
            for member in self.members.values_mut().filter(|member| member.prophet.exit_reason().is_none()) {
                member.now = member.now + TICK;
                member.prophet.step(member.now, Input::Tick);
                sent.extend(member.turn());
            }
            self.deliver(sent);
        }
    }

    fn deliver(&mut self, mut sent: VecDeque<OutgoingMessage>) {
        while let Some(send) = sent.pop_front() {
            let (address, input) = match send {
                OutgoingMessage::Raft { address, from, message } => {
                    (address, Input::Raft { cluster: CLUSTER, from, message })
                }
                OutgoingMessage::AnnounceAddresses { address, from, is_forwarded } => {
                    (address, Input::AddressAnnouncement { from, is_forwarded })
                }
                OutgoingMessage::MemberRemovedNotice { address, id } => (address, Input::MemberRemovedNotice(id)),
                OutgoingMessage::MemberReplacedNotice { address, id } => (address, Input::MemberReplacedNotice(id)),
                answer => {
                    self.answers.push(answer);
                    continue;
                }
            };
            let Some(member) = self.members.get_mut(&address) else { continue };
            if member.prophet.exit_reason().is_none() {
                member.prophet.step(member.now, input);
                sent.extend(member.turn());
            }
        }
    }

    /// The member that considers itself the leader.
    fn leader(&mut self) -> &mut Member {
        let leads = |member: &&mut Member| member.prophet.status().leader == member.prophet.replica();
        self.members.values_mut().find(leads).expect("there is a leader")
    }

    fn members(&mut self) -> Vec<MemberInfo> {
        self.leader().prophet.status().members
    }

    fn voters(&mut self) -> Vec<ReplicaId> {
        self.members().into_iter().filter(|member| member.voter).map(|member| member.id).collect()
    }

    fn id(&mut self, name: &str) -> ReplicaId {
        self.members().into_iter().find(|member| member.name == name).expect("it is a member").id
    }

    /// The leader's answer.
    fn ask(&mut self, input: impl Fn(ReplyTicket) -> Input) -> OutgoingMessage {
        let leader = self.leader();
        leader.prophet.step(leader.now, input(ReplyTicket(0)));
        let sent = leader.turn().into();
        self.deliver(sent);
        for _ in 0..50 {
            if let Some(answer) = self.answers.pop() {
                return answer;
            }
            self.run(1);
        }
        panic!("no answer")
    }

    fn ask_to_join(&mut self, node: u64, name: &str) -> JoinReply {
        match self.ask(|ticket| Input::Join {
            ticket,
            request: JoinRequest {
                member: member(node, name),
                supported_cluster_version: ClusterVersion::NEWEST_SUPPORTED,
            },
        }) {
            OutgoingMessage::JoinReply { reply, .. } => reply,
            other => panic!("{other:?}"),
        }
    }

    /// A new data folder asks until it is taken in, and starts.
    fn join(&mut self, node: u64, name: &str) -> ReplicaId {
        for _ in 0..100 {
            match self.ask_to_join(node, name) {
                JoinReply::Joined { id, .. } => {
                    let joined = joined(id, self.leader().now);
                    self.members.insert(format!("{name}:1"), joined);
                    return id;
                }
                JoinReply::RetryLater(_) => self.run(1),
                other => panic!("{other:?}"),
            }
        }
        panic!("{name} is not taken in")
    }

    fn remove(&mut self, id: ReplicaId) -> ProphetReply {
        self.request(1, ProphetRequest::Admin(AdminRequest::RemoveMember(id)))
    }

    /// The leader's reply to a request of that node.
    fn request(&mut self, node: u64, request: ProphetRequest) -> ProphetReply {
        match self.ask(|ticket| Input::Request { ticket, node: NodeToken(node), request: request.clone() }) {
            OutgoingMessage::Reply { reply, .. } => reply,
            other => panic!("{other:?}"),
        }
    }
}

/// Starts a member again at another address, where it calls `join`.
fn moved(mut member: Member, address: &str, join: &[&str]) -> (String, Member) {
    member.incarnation += 1;
    let addresses = Some([address, "url", "rpc"].map(String::from));
    let config = ProphetConfig {
        own_addresses: addresses,
        join_addresses: join.iter().map(|join| (*join).to_owned()).collect(),
        ..config()
    };
    let view = member.engine.view();
    let rng = Rng::new(member.prophet.replica().0 << 8 | member.incarnation);
    member.prophet = Prophet::open(member.now, Incarnation(member.incarnation), config, rng, &view).unwrap();
    (address.to_owned(), member)
}

/// A member that waits for its snapshot.
fn joined(id: ReplicaId, now: Instant) -> Member {
    let engine = Engine::open(&MemoryDisk::default(), Path::new("/prophet/prophet.redb")).unwrap();
    let mut batch = Batch::new(engine.view());
    Prophet::write_new_member_state(id, &mut batch);
    engine.commit(batch).unwrap();
    let prophet = Prophet::open(now, Incarnation(1), config(), Rng::new(id.0), &engine.view()).unwrap();
    Member { engine, prophet, incarnation: 1, now, tickets: 0 }
}

/// Seen to fail when Prophet refuses a new folder under a known name, and when it does not wait until the old one is
/// silent.
#[test]
fn a_lost_member_is_removed_before_its_successor_votes() {
    let mut group = Group::of_three();
    let (first, second, third) = (group.id("first"), group.id("second"), group.id("third"));
    for _ in 0..10 {
        let JoinReply::RetryLater(why) = group.ask_to_join(33, "third") else { panic!("a living member is replaced") };
        assert!(why.contains("answered lately"), "{why}");
        group.run(10);
    }
    group.members.remove("third:1");
    let successor = group.join(33, "third");
    assert!(successor > third, "an id is never used again");
    assert_eq!(group.voters(), [first, second], "the lost one went first, and a learner has no vote");
    group.run(30);
    assert_eq!(group.voters(), [first, second, successor]);
    // The next failure ends nothing.
    group.members.remove("second:1");
    group.run(40);
    assert_eq!(group.remove(second), ProphetReply::Accepted);
}

/// A volume is mounted late, so that an empty folder has taken the member's place.
#[test]
fn a_replaced_member_joins_again_unless_an_administrator_removes_its_node() {
    for is_removed in [false, true] {
        let mut group = Group::of_three();
        let original = group.members.remove("third:1").unwrap();
        let successor = group.join(33, "third");
        group.run(30);
        if is_removed {
            assert_eq!(group.remove(successor), ProphetReply::Accepted);
        }
        group.members.insert("third:1".into(), original);
        group.run(40);
        let ended = group.members["third:1"].prophet.exit_reason();
        if is_removed {
            assert_eq!(ended, Some(MemberExitReason::Removed));
            assert_eq!(group.ask_to_join(3, "third"), JoinReply::removed());
            continue;
        }
        assert_eq!(ended, Some(MemberExitReason::Replaced));
        let id = group.join(3, "third");
        group.run(30);
        assert!(id > successor && group.voters()[2..] == [id]);
    }
}

/// Seen to fail when the leader does not count the remaining members.
#[test]
pub(super) fn a_member_is_removed_only_where_the_others_are_a_quorum() {
    let mut group = Group::of_three();
    let (first, second, third) = (group.id("first"), group.id("second"), group.id("third"));
    group.members.remove("second:1");
    group.run(40);
    let ProphetReply::Refused(why) = group.remove(third) else { panic!("the quorum is lost") };
    assert!(why.contains("lose its quorum"), "{why}");
    assert_eq!(group.remove(second), ProphetReply::Accepted);
    let ProphetReply::Refused(why) = group.remove(second) else { panic!("it is no member") };
    assert!(why.contains("has no member"), "{why}");
    assert_eq!(group.remove(third), ProphetReply::Accepted);
    group.run(1);
    assert_eq!(
        group.members["third:1"].prophet.exit_reason(),
        Some(MemberExitReason::Removed),
        "a live member is notified"
    );
    let ProphetReply::Refused(_) = group.remove(first) else { panic!("the last member was removed") };
}

/// A node exits when its store is removed, and its member stays a voter.
#[test]
pub(super) fn a_store_stays_while_prophet_needs_the_member_on_its_node() {
    let mut group = Group::of_three();
    let [first, second, third] =
        [1, 2, 3].map(|node| match group.request(node, ProphetRequest::Register(Box::new(store(0, node, 1)))) {
            ProphetReply::Registered { store, .. } => store,
            other => panic!("{other:?}"),
        });
    group.members.remove("second:1");
    group.run(40);
    let leader = group.leader();
    let shards = leader.heartbeat(first, 1, 1).unwrap().shards_to_create;
    for (store, node) in [(second, 2), (third, 3)] {
        leader.heartbeat(store, node, 1).unwrap();
    }
    shards.iter().for_each(|shard| drop(leader.shard_heartbeat(shard, &[])));
    let reply = group.request(1, ProphetRequest::Admin(AdminRequest::RemoveStore(third)));
    assert_matches!(&reply, ProphetReply::Refused(why) if why.contains("needs its member third"));
    let reply = group.request(1, ProphetRequest::Admin(AdminRequest::RemoveStore(second)));
    assert_eq!(reply, ProphetReply::Accepted, "the member on that node is dead already");
}

#[test]
fn a_leader_hands_over_before_it_is_removed() {
    let mut group = Group::of_three();
    let leader = group.leader().prophet.replica();
    let ProphetReply::RetryLater(why) = group.remove(leader) else { panic!("a leader does not remove itself") };
    assert!(why.contains("hands its leadership over first"), "{why}");
    group.run(5);
    assert_ne!(group.leader().prophet.replica(), leader);
    assert_eq!(group.remove(leader), ProphetReply::Accepted);
    assert_eq!(group.voters().len(), 2);
}

/// Else the leadership goes round in a circle, and the removal never happens.
#[test]
pub(super) fn an_avoided_leader_does_not_hand_back_before_a_removal() {
    let avoid_leaders = vec!["node2".into(), "node3".into()];
    let mut group = Group::of_three_with(ClusterSettings { avoid_leaders, ..settings() });
    let first = group.id("first");
    for node in 1..=3 {
        group.request(node, ProphetRequest::Register(Box::new(store(0, node, 1))));
    }
    assert_matches!(group.remove(first), ProphetReply::RetryLater(_), "it hands over first");
    group.run(30);
    assert_eq!(group.remove(first), ProphetReply::Accepted);
}

/// A node exits when its store is refused.
#[test]
pub(super) fn a_deposed_leader_refuses_no_store() {
    let mut group = Group::of_three();
    let mut paused = group.members.remove("first:1").unwrap();
    group.run(40);
    let reply = group.request(10, ProphetRequest::Register(Box::new(store(0, 10, 1))));
    let ProphetReply::Registered { store: id, .. } = reply else { panic!("{reply:?}") };

    let heartbeat = StoreHeartbeat {
        info: store(id.0, 10, 1),
        quarantined: vec![],
        leaderless_replicas: vec![],
        missing_shards: vec![],
    };
    let request = ProphetRequest::StoreHeartbeat(Box::new(heartbeat));
    paused.prophet.step(paused.now, Input::Request { ticket: ReplyTicket(0), node: NodeToken(10), request });
    let sent = paused.turn().into();
    group.members.insert("first:1".into(), paused);
    group.deliver(sent);
    group.run(30);
    let answers = &group.answers[..];
    assert_matches!(answers, [OutgoingMessage::Reply { reply: ProphetReply::NotLeader(_), .. }]);
}

/// Only the leader's own messages tell the member where that leader is.
#[test]
pub(super) fn a_member_without_data_answers_a_leader_that_joined_after_it() {
    let members = BTreeMap::from([("first:1".to_owned(), Member::found())]);
    let mut group = Group { members, answers: Vec::new() };
    let second = group.join(2, "second");
    let away = group.members.remove("second:1").unwrap();
    let third = group.join(3, "third");
    group.run(40);
    let first = group.id("first");
    assert_matches!(group.remove(first), ProphetReply::RetryLater(_), "it hands over first");
    group.run(5);
    assert_eq!(group.leader().prophet.replica(), third);
    group.members.insert("second:1".into(), away);
    group.run(60);
    assert_eq!(group.voters(), [first, second, third]);
}

/// The member was cut off when it was removed, and finds out when it asks for votes. Seen to fail when the other
/// members ignore its request.
#[test]
fn a_removed_member_that_returns_is_notified() {
    let mut group = Group::of_three();
    let third = group.id("third");
    let away = group.members.remove("third:1").unwrap();
    group.run(40);
    assert_eq!(group.remove(third), ProphetReply::Accepted);
    group.members.insert("third:1".into(), away);
    group.run(1);
    assert_eq!(group.members["third:1"].prophet.exit_reason(), None, "it has not been notified yet");
    group.run(40);
    assert_eq!(group.members["third:1"].prophet.exit_reason(), Some(MemberExitReason::Removed));
}

/// Seen to fail when a founder never ends, and when it ends although its cluster is established.
#[test]
fn a_founder_that_another_cluster_calls_ends_unless_it_has_three_stores() {
    let (own, other) = (1, 10);
    let mut founder = Member::found();
    founder.register(own);
    for cluster in [ClusterId::NONE, CLUSTER] {
        founder.prophet.step(founder.now, Input::MessageFromForeignCluster(cluster));
        assert_eq!(founder.prophet.exit_reason(), None, "{cluster} is no other one");
    }
    founder.prophet.step(founder.now, Input::MessageFromForeignCluster(ClusterId(5)));
    assert_eq!(founder.prophet.exit_reason(), Some(MemberExitReason::BootstrappedSecondCluster(ClusterId(5))));
    for (nodes, ends) in [(&[own, other][..], true), (&[own, other, other + 1], false)] {
        let mut founder = Member::found();
        nodes.iter().for_each(|node| _ = founder.register(*node));
        founder.prophet.step(founder.now, Input::MessageFromForeignCluster(ClusterId(5)));
        assert_eq!(founder.prophet.exit_reason().is_some(), ends, "{nodes:?}");
    }
}

/// raft-rs would accept the second of these messages, and panic on the others.
#[test]
fn members_drop_messages_that_none_can_have_sent() {
    let (mut group, far) = (Group::of_three(), 1 << 40);
    let (leader, members) = (group.leader().prophet.replica(), group.voters());
    let harmful = [
        Message { msg_type: MessageType::MsgTransferLeader, ..Message::default() },
        Message { msg_type: MessageType::MsgAppendResponse, index: far, ..Message::default() },
        Message { msg_type: MessageType::MsgAppend, index: far, commit: far, ..Message::default() },
    ];
    for member in group.members.values_mut() {
        let to = member.prophet.replica();
        for from in members.iter().filter(|from| **from != to) {
            // The term of the group is among these.
            for (term, message) in (1..9).flat_map(|term| harmful.iter().map(move |message| (term, message))) {
                take_raft(member, &Message { from: from.0, to: to.0, term, ..message.clone() });
            }
        }
    }
    assert_eq!(group.leader().prophet.replica(), leader);
    group.join(4, "fourth");
    group.run(30);
    assert_eq!(group.voters().len(), 4);
}

/// Seen to fail when no member calls the addresses of `join`, and when the leader does not persist the new addresses.
#[test]
fn members_that_moved_are_found() {
    let mut group = Group::of_three();
    let third = group.members.remove("third:1").unwrap();
    group.members.extend([moved(third, "third:2", &[])]);
    group.run(30);
    let addresses =
        |group: &mut Group| group.members().into_iter().map(|member| member.peer_address).collect::<Vec<_>>();
    assert_eq!(addresses(&mut group), ["first:1", "second:1", "third:2"], "it knows where the others are");

    // All members move at once, so only `join` has a valid address. The member there need not become the leader.
    for (place, called) in ["first", "second", "third"].into_iter().cycle().take(12).enumerate() {
        let at = |name: &str| format!("{name}:{}", place + 3);
        let before = std::mem::take(&mut group.members).into_values();
        let names = ["first", "second", "third"].into_iter();
        let after = before.zip(names).map(|(member, name)| match name == called {
            true => moved(member, &at(name), &[]),
            false => moved(member, &at(name), &[&at(called)]),
        });
        group.members = after.collect();
        group.run(100);
        assert_eq!(addresses(&mut group), ["first", "second", "third"].map(at));
    }
}

/// As a voter that exits, it would cost the older release's group its majority.
#[test]
fn a_new_member_of_an_old_cluster_ends_before_it_acknowledges_anything() {
    let mut founder = Member::found_in(ClusterVersion(16), settings());
    let learner = MemberInfo { id: ReplicaId(5000), voter: false, ..member(2, "second") };
    // This build takes no member into such a group, so the test commits the command as that release does.
    let view = founder.engine.view();
    let mut log = matrixkv::raft::Group::<MetaMachine>::open(
        ShardId::METADATA,
        Incarnation(2),
        config().raft_group,
        Rng::new(1),
        0,
        &view,
    )
    .unwrap();
    log.campaign_if_sole_voter();
    for command in [None, Some(Command::PutMember(learner.clone()))] {
        command.inspect(|command| log.propose(1, command).unwrap());
        while log.has_work() {
            let mut batch = Batch::new(founder.engine.view());
            log.ready(&mut batch).unwrap();
            founder.engine.commit(batch).unwrap();
            log.advance();
        }
    }
    founder.incarnation = 2;
    founder.restart();
    let second = joined(learner.id, founder.now);
    let members = BTreeMap::from([("first:1".into(), founder), ("second:1".into(), second)]);
    let mut group = Group { members, answers: Vec::new() };
    for _ in 0..2 {
        group.run(60);
        let second = group.members.get_mut("second:1").unwrap();
        assert_eq!(second.prophet.exit_reason(), Some(MemberExitReason::ClusterRunsOlderRelease));
        second.restart();
        assert_eq!(second.prophet.status().members, [], "it has kept no metadata");
    }
}
