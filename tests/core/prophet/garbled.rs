//! Prophet receives all messages that decode and are sound: also garbled ones, and those of strangers. It goes on.

use bytes::Bytes;
use matrixkv::{
    types::{CallId, Epoch, Role, ShardId},
    wire::{Body, RaftMessage, Request},
};
use proptest::prelude::*;
use protobuf::{Message as _, ProtobufEnum as _};
use raft::eraftpb::{Message, MessageType};

use super::{users::user, *};
use crate::garble::{arrives, cases, garbled};

/// Ticks in which a single member elects itself.
const ELECTION: u64 = 30;
/// No number in a message reaches this.
const NUMBER_MAX: u64 = 1 << 56;

fn request(request: ProphetRequest) -> Body {
    Body::Request { call: CallId(1), request: Request::Prophet(request) }
}

fn set_setting(key: &str, value: &str) -> Body {
    request(ProphetRequest::SetSetting { key: key.into(), value: value.into() })
}

fn heartbeat_of(shard: &Shard, size: u64) -> ShardHeartbeat {
    let route = ShardRoute { leader: shard.peers.first().copied(), shard: shard.clone(), term: 6 };
    let caught_up = shard.peers.iter().map(|peer| peer.replica).collect();
    ShardHeartbeat {
        route,
        caught_up_replicas: caught_up,
        down_replicas: vec![(ReplicaId(5), HEARTBEAT)],
        size_bytes: size,
    }
}

/// A member that has heard of two stores and two shards, and a message of each kind for it.
fn healthy() -> (Member, Vec<Body>) {
    let mut prophet = Member::found();
    let (first, second, left, right) = two_stores(&mut prophet);
    prophet.heartbeat(second, 20, 1).unwrap();
    let heartbeats = vec![heartbeat_of(&left, 1000), heartbeat_of(&right, 2000)];
    let info = store(first.0, 10, 1);
    let requests = [
        ProphetRequest::ShardHeartbeats { store: first, heartbeats },
        ProphetRequest::StoreHeartbeat(Box::new(StoreHeartbeat {
            info,
            quarantined: vec![(left.id, ReplicaId(5))],
            leaderless_replicas: vec![],
            missing_shards: vec![],
        })),
        ProphetRequest::Register(Box::new(store(0, 30, 1))),
        ProphetRequest::Cluster,
        ProphetRequest::AllocateSplitIds { shard: left.id, replicas: 3 },
        ProphetRequest::CheckShardMembership(vec![MembershipQuery {
            shard: left.id,
            replica: ReplicaId(5),
            conf_ver: 1,
        }]),
        ProphetRequest::Settings,
        ProphetRequest::Operators,
        ProphetRequest::ExplainScheduling(left.id),
        ProphetRequest::PutUser(user("root", Role::Admin)),
        ProphetRequest::Users { known: None },
        ProphetRequest::RemoveUser("root".into()),
    ];
    let commands = [
        AdminRequest::TransferLeader(left.id, second),
        AdminRequest::AddReplica(left.id, second),
        AdminRequest::RemoveReplica(left.id, first),
        AdminRequest::Drain(second),
        AdminRequest::Undrain(second),
        AdminRequest::RemoveStore(second),
        AdminRequest::RemoveMember(ReplicaId(1)),
    ];
    let others = [
        set_setting("max-replicas", "2"),
        set_setting("max-peer-down-time", "30s"),
        Body::Request {
            call: CallId(1),
            request: Request::Join(JoinRequest {
                member: member(5, "second"),
                supported_cluster_version: ClusterVersion::NEWEST_SUPPORTED,
            }),
        },
        Body::MemberAnnouncement { from: Box::new(member(5, "second")), is_forwarded: false },
        Body::MemberRemoved(ReplicaId(1)),
    ];
    let requests = requests.into_iter().chain(commands.map(ProphetRequest::Admin)).map(request);
    let sent: Vec<_> = requests.chain(others).collect();
    take(&mut prophet, sent[0].clone());
    (prophet, sent)
}

/// Passes a message on, as a node does.
fn take(member: &mut Member, body: Body) {
    let ticket = ReplyTicket(0);
    let input = match body {
        Body::Request { request: Request::Prophet(request), .. } => {
            let node = match &request {
                ProphetRequest::Register(info) => info.node,
                ProphetRequest::StoreHeartbeat(heartbeat) => heartbeat.info.node,
                _ => NodeToken(10),
            };
            Input::Request { ticket, node, request }
        }
        Body::Request { request: Request::Join(request), .. } => Input::Join { ticket, request },
        Body::MemberAnnouncement { from, is_forwarded } => Input::AddressAnnouncement { from, is_forwarded },
        Body::MemberRemoved(id) => Input::MemberRemovedNotice(id),
        // It was garbled into a message for a store.
        _ => return,
    };
    member.prophet.step(member.now, input);
    member.turn();
}

/// A raft message from another member arrives, if it is sound.
pub(super) fn take_raft(member: &mut Member, inner: &Message) {
    let peer = |id| Peer { replica: ReplicaId(id), store: StoreId::NONE, role: PeerRole::Voter };
    let message = RaftMessage {
        shard: ShardId::METADATA,
        from: peer(inner.from),
        to: peer(inner.to),
        epoch: Epoch::NONE,
        range: None,
        quiesce_index: None,
        message: inner.write_to_bytes().unwrap().into(),
    };
    if (Body::MemberRaft { from: None, message: message.clone() }).is_valid() {
        member.prophet.step(member.now, Input::Raft { cluster: CLUSTER, from: None, message });
        member.turn();
    }
}

/// A new store registers and is heard of.
fn assert_serves(prophet: &mut Member) {
    assert_eq!(prophet.prophet.exit_reason(), None);
    let id = prophet.register(999);
    prophet.heartbeat(id, 999, 1).unwrap();
}

/// raft messages with any numbers. Those of a leader are missing: a member believes its leader, and one that lacks what
/// the leader has committed must end.
fn any_raft_message() -> impl Strategy<Value = Message> {
    let is_of_a_leader = |kind: &MessageType| {
        matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot)
    };
    let kinds: Vec<_> = MessageType::values().iter().copied().filter(|kind| !is_of_a_leader(kind)).collect();
    let numbers = vec![0, 1, 2, 5, 6, 7, 8, 99, 1 << 31, u64::MAX];
    let numbers = prop::array::uniform7(prop::sample::select(numbers));
    let message = (prop::sample::select(kinds), numbers, any::<bool>(), any::<bool>());
    message.prop_map(|(msg_type, numbers, reject, is_transfer)| {
        let [from, term, log_term, index, commit, commit_term, reject_hint] = numbers;
        // With this raft-rs votes although it hears its leader.
        let context = if is_transfer { Bytes::from_static(b"CampaignTransfer") } else { Bytes::new() };
        Message {
            msg_type,
            to: 1,
            from,
            term,
            log_term,
            index,
            commit,
            commit_term,
            reject,
            reject_hint,
            context,
            ..Message::default()
        }
    })
}

proptest! {
    #![proptest_config(cases(64))]

    #[test]
    fn garbled_messages_do_not_end_prophet(messages in garbled(24)) {
        let (mut prophet, sent) = healthy();
        for body in messages.iter().filter_map(|message| arrives(&sent, message)) {
            take(&mut prophet, body);
            prophet.wait(1);
        }
        assert_serves(&mut prophet);
    }

    #[test]
    fn raft_messages_of_strangers_do_not_end_prophet(messages in prop::collection::vec(any_raft_message(), 1..12)) {
        let mut prophet = Member::found();
        messages.iter().for_each(|message| take_raft(&mut prophet, message));
        // It may have stepped down.
        (0..ELECTION).for_each(|_| prophet.wait(1));
        assert_serves(&mut prophet);
    }
}

/// Each of these messages ended Prophet once, or made it useless.
#[test]
fn one_message_does_not_end_prophet() {
    let mut prophet = Member::found();
    let (first, second, left, _) = two_stores(&mut prophet);
    let never_given = Shard { id: ShardId(1 << 40), ..left.clone() };
    let huge = |id| {
        let peer = |(store, replica)| Peer { replica: ReplicaId(replica), store, role: PeerRole::Voter };
        let peers = [(first, 1), (second, 2)].map(peer).to_vec();
        heartbeat_of(&Shard { id: ShardId(id), peers, ..left.clone() }, NUMBER_MAX - 1)
    };
    let heartbeats = |heartbeats| request(ProphetRequest::ShardHeartbeats { store: first, heartbeats });
    for body in [
        heartbeats(vec![heartbeat_of(&never_given, 0)]),
        heartbeats((100..300).map(huge).collect()),
        request(ProphetRequest::ExplainScheduling(ShardId(100))),
        set_setting("max-peer-down-time", "18446744073709551615s 1000ms"),
        Body::MemberRemoved(ReplicaId(1)),
    ] {
        assert!(body.is_valid(), "{body:?}");
        take(&mut prophet, body);
        prophet.wait(1);
        assert_serves(&mut prophet);
    }
    let ProphetReply::Cluster { routes, .. } = prophet.ask(10, ProphetRequest::Cluster) else { panic!() };
    assert!(routes.iter().all(|route| route.shard.id != never_given.id));
}

#[test]
fn names_members_and_stores_are_limited() {
    let long = StoreInfo { name: "x".repeat(1 << 20), ..store(0, 30, 1) };
    assert!(!request(ProphetRequest::Register(Box::new(long))).is_valid());
    let unnamed = MemberInfo { id: ReplicaId::NONE, ..member(5, "second") };
    assert!(!Body::MemberAnnouncement { from: Box::new(unnamed), is_forwarded: false }.is_valid());

    let mut prophet = Member::found();
    let refused = (2..).find_map(|node| match prophet.join(member(node, &format!("node{node}"))) {
        Some(JoinReply::Joined { .. }) => None,
        other => Some((node, other)),
    });
    let Some((65, Some(JoinReply::Refused(why)))) = &refused else { panic!("{refused:?}") };
    assert!(why.contains("has 64 members"), "{why}");

    let mut prophet = Member::found();
    let refused =
        (100..).find_map(|node| match prophet.ask(node, ProphetRequest::Register(Box::new(store(0, node, 1)))) {
            ProphetReply::Registered { .. } => None,
            other => Some((node, other)),
        });
    let Some((1124, ProphetReply::Refused(why))) = &refused else { panic!("{refused:?}") };
    assert!(why.contains("has 1024 stores"), "{why}");
}
