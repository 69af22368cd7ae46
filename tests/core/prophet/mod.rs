//! Prophet turned by hand: ids, registrations, heartbeats, orders, joins.

mod boundaries;
mod copies;
mod garbled;
mod members;
mod recovery;
mod removals;
mod restore;
mod users;
mod version;

use std::{assert_matches, path::Path, time::Duration};

use matrixkv::{
    config::{ClusterSettings, Config},
    engine::{Batch, Engine, Table},
    env::MemoryDisk,
    prophet::{Input, MemberExitReason, OutgoingMessage, Prophet, ProphetConfig, ReplyTicket},
    types::{
        ClusterId, ClusterVersion, Incarnation, Instant, NodeToken, Peer, PeerRole, ReplicaId, Rng, Shard, ShardRoute,
        StoreId,
    },
    wire::{
        AdminRequest, JoinReply, JoinRequest, MemberInfo, MembershipQuery, OperatorCommand, ProphetReply,
        ProphetRequest, ShardHeartbeat, ShardStep, StoreHeartbeat, StoreHeartbeatResponse, StoreInfo, StoreState,
    },
};

const CLUSTER: ClusterId = ClusterId(77);
/// Between heartbeats of a store.
const HEARTBEAT: Duration = Duration::from_secs(10);

struct Member {
    engine: Engine,
    prophet: Prophet,
    incarnation: u64,
    now: Instant,
    tickets: u64,
}

fn config() -> ProphetConfig {
    ProphetConfig {
        initial_split_keys: vec![b"m".to_vec()],
        store_heartbeat_interval: HEARTBEAT,
        shard_heartbeat_interval: Duration::from_secs(2),
        is_peer_network_trusted: true,
        ..ProphetConfig::new(&Config::default())
    }
}

fn settings() -> ClusterSettings {
    ClusterSettings { max_store_down_time: Duration::from_secs(60), ..Config::default().cluster }
}

fn member(node: u64, name: &str) -> MemberInfo {
    MemberInfo {
        id: ReplicaId(node),
        node: NodeToken(node),
        name: name.into(),
        peer_address: format!("{name}:1"),
        client_url: String::new(),
        rpc_address: format!("{name}:2"),
        voter: true,
    }
}

pub fn store(id: u64, node: u64, incarnation: u64) -> StoreInfo {
    StoreInfo {
        id: StoreId(id),
        node: NodeToken(node),
        incarnation: Incarnation(incarnation),
        name: format!("node{node}"),
        raft_address: format!("host{node}:1"),
        client_address: format!("host{node}:2"),
        supported_cluster_version: ClusterVersion::OLDEST_SUPPORTED,
        data_dir_version: ClusterVersion::OLDEST_SUPPORTED,
        labels: vec![],
        disk_capacity_bytes: 0,
        available_disk_bytes: 0,
        shard_count: 0,
        leader_count: 0,
        heartbeat_interval_ms: HEARTBEAT.as_millis() as u64,
        state: StoreState::Up,
        heartbeat_age_ms: None,
        ..StoreInfo::default()
    }
}

impl Member {
    fn found() -> Member {
        Member::found_with(settings())
    }

    fn found_with(settings: ClusterSettings) -> Member {
        Member::found_in(ClusterVersion::OLDEST_SUPPORTED, settings)
    }

    fn found_in(version: ClusterVersion, settings: ClusterSettings) -> Member {
        let engine = Engine::open(&MemoryDisk::default(), Path::new("/prophet/prophet.redb")).unwrap();
        let mut batch = Batch::new(engine.view());
        Prophet::write_bootstrap(CLUSTER, &member(1, "first"), version, settings, &mut batch).unwrap();
        engine.commit(batch).unwrap();
        let prophet = open(Instant(1), 1, &engine);
        let mut member = Member { engine, prophet, incarnation: 1, now: Instant(1), tickets: 0 };
        member.turn();
        member
    }

    fn restart(&mut self) {
        self.incarnation += 1;
        self.prophet = open(self.now, self.incarnation, &self.engine);
        self.turn();
    }

    fn turn(&mut self) -> Vec<OutgoingMessage> {
        let mut sends = Vec::new();
        while self.prophet.has_work() && self.prophet.exit_reason() != Some(MemberExitReason::ClusterRunsOlderRelease) {
            let mut batch = Batch::new(self.engine.view());
            let ready = self.prophet.ready(&mut batch).unwrap();
            self.engine.commit(batch).unwrap();
            sends.extend(ready.send_before_commit);
            sends.extend(ready.send_after_commit);
            sends.extend(self.prophet.advance());
        }
        sends
    }

    fn wait(&mut self, seconds: u64) {
        self.now = self.now + Duration::from_secs(seconds);
        self.prophet.step(self.now, Input::Tick);
        self.turn();
    }

    fn ask(&mut self, node: u64, request: ProphetRequest) -> ProphetReply {
        self.tickets += 1;
        let ticket = ReplyTicket(self.tickets);
        self.prophet.step(self.now, Input::Request { ticket, node: NodeToken(node), request });
        let replies = self.turn().into_iter().filter_map(|send| match send {
            OutgoingMessage::Reply { ticket: t, reply } if t == ticket => Some(reply),
            _ => None,
        });
        let replies: Vec<_> = replies.collect();
        assert_eq!(replies.len(), 1, "each question is answered once");
        replies.into_iter().next().unwrap()
    }

    fn register(&mut self, node: u64) -> StoreId {
        match self.ask(node, ProphetRequest::Register(Box::new(store(0, node, 1)))) {
            ProphetReply::Registered { cluster, store, .. } => {
                assert_eq!(cluster, CLUSTER);
                store
            }
            other => panic!("{other:?}"),
        }
    }

    fn heartbeat(&mut self, id: StoreId, node: u64, incarnation: u64) -> Result<StoreHeartbeatResponse, String> {
        match self.ask(
            node,
            ProphetRequest::StoreHeartbeat(Box::new(StoreHeartbeat {
                info: store(id.0, node, incarnation),
                quarantined: vec![],
                leaderless_replicas: vec![],
                missing_shards: vec![],
            })),
        ) {
            ProphetReply::StoreHeartbeat(orders) => Ok(orders),
            ProphetReply::Refused(why) | ProphetReply::RefusedWithCause(_, why) => Err(why),
            other => panic!("{other:?}"),
        }
    }

    fn shard_heartbeat(&mut self, shard: &Shard, caught_up: &[ReplicaId]) -> Vec<OperatorCommand> {
        let route = ShardRoute { leader: shard.peers.first().copied(), shard: shard.clone(), term: 6 };
        let heartbeat =
            ShardHeartbeat { route, caught_up_replicas: caught_up.to_vec(), down_replicas: vec![], size_bytes: 0 };
        let store = heartbeat.route.leader.unwrap().store;
        match self.ask(1, ProphetRequest::ShardHeartbeats { store, heartbeats: vec![heartbeat] }) {
            ProphetReply::Shards { orders, .. } => orders,
            other => panic!("{other:?}"),
        }
    }

    /// A heartbeat with a new learner, and the next request for orders. A promotion waits until the learner is saved.
    fn report_learner(&mut self, shard: &Shard, caught_up: &[ReplicaId]) -> Vec<OperatorCommand> {
        assert_eq!(self.shard_heartbeat(shard, caught_up), []);
        match self.ask(1, ProphetRequest::ShardHeartbeats { store: shard.peers[0].store, heartbeats: vec![] }) {
            ProphetReply::Shards { orders, .. } => orders.into_iter().filter(|order| order.shard == shard.id).collect(),
            other => panic!("{other:?}"),
        }
    }

    fn join(&mut self, member: MemberInfo) -> Option<JoinReply> {
        let request = JoinRequest { member, supported_cluster_version: ClusterVersion::NEWEST_SUPPORTED };
        self.prophet.step(self.now, Input::Join { ticket: ReplyTicket(0), request });
        self.turn().into_iter().find_map(|send| match send {
            OutgoingMessage::JoinReply { reply, .. } => Some(reply),
            _ => None,
        })
    }
}

fn open(now: Instant, incarnation: u64, engine: &Engine) -> Prophet {
    Prophet::open(now, Incarnation(incarnation), config(), Rng::new(1), &engine.view()).unwrap()
}

#[test]
fn a_data_folder_has_one_store_id_for_ever() {
    let mut prophet = Member::found();
    let first = prophet.register(10);
    assert_eq!(prophet.register(10), first);
    let second = prophet.register(20);
    assert_ne!(second, first);
    prophet.restart();
    assert_eq!(prophet.register(10), first);
    assert!(prophet.register(30) > second, "an id that was given is never given again");
}

#[test]
fn the_first_shards_are_created_once_and_cut_as_configured() {
    let mut prophet = Member::found();
    let first = prophet.register(10);
    let second = prophet.register(20);
    let create = prophet.heartbeat(first, 10, 1).unwrap().shards_to_create;
    assert_eq!(create.len(), 2);
    assert_eq!(create[0].range.end, b"m");
    assert!(prophet.heartbeat(second, 20, 1).unwrap().shards_to_create.is_empty());
    prophet.shard_heartbeat(&create[0], &[]);
    assert_eq!(
        prophet.heartbeat(first, 10, 1).unwrap().shards_to_create,
        create[1..],
        "a reported shard is not ordered again"
    );
}

#[test]
fn a_store_of_another_folder_or_an_earlier_incarnation_is_refused() {
    let mut prophet = Member::found();
    let id = prophet.register(10);
    prophet.heartbeat(id, 10, 3).unwrap();
    assert!(prophet.heartbeat(id, 11, 9).unwrap_err().contains("not a store of this data folder"));
    assert!(prophet.heartbeat(id, 10, 2).unwrap_err().contains("old copy"));
    prophet.restart();
    assert!(prophet.heartbeat(id, 10, 2).unwrap_err().contains("old copy"), "the incarnation is durable");
}

fn put(orders: &[OperatorCommand]) -> Peer {
    match orders {
        [OperatorCommand { step: ShardStep::PutPeer(peer), .. }] => *peer,
        other => panic!("{other:?}"),
    }
}

/// Two stores, and two shards on the first of them.
fn two_stores(prophet: &mut Member) -> (StoreId, StoreId, Shard, Shard) {
    let (first, second) = (prophet.register(10), prophet.register(20));
    let mut created = prophet.heartbeat(first, 10, 1).unwrap().shards_to_create;
    let right = created.pop().unwrap();
    (first, second, created.pop().unwrap(), right)
}

#[test]
fn a_shard_is_brought_to_its_replicas_one_step_at_a_time() {
    let mut prophet = Member::found();
    let (_, second, mut shard, other) = two_stores(&mut prophet);
    let own = shard.peers[0].replica;
    assert!(prophet.shard_heartbeat(&shard, &[own]).is_empty(), "not every store was heard of yet");
    prophet.heartbeat(second, 20, 1).unwrap();
    prophet.shard_heartbeat(&other, &[own]);
    let learner = put(&prophet.shard_heartbeat(&shard, &[own]));
    assert_eq!((learner.store, learner.role), (second, PeerRole::Learner));
    assert_eq!(put(&prophet.shard_heartbeat(&shard, &[own])), learner, "repeated until it shows");
    shard.peers.push(learner);
    shard.epoch.conf_ver += 1;
    let orders = prophet.report_learner(&shard, &[own]);
    assert_eq!(put(&orders), Peer { role: PeerRole::Voter, ..learner }, "its leader waits until it has caught up");
    assert_eq!(orders[0].conf_ver, shard.epoch.conf_ver);
    // A heartbeat from before the change orders nothing and is not believed.
    let old = Shard { peers: shard.peers[..1].to_vec(), epoch: matrixkv::types::Epoch::FIRST, ..shard.clone() };
    assert!(prophet.shard_heartbeat(&old, &[own]).is_empty());
}

#[test]
fn an_operator_ends_when_the_membership_changes_otherwise() {
    let mut prophet = Member::found();
    let (_, second, mut shard, other) = two_stores(&mut prophet);
    let own = shard.peers[0].replica;
    prophet.heartbeat(second, 20, 1).unwrap();
    prophet.shard_heartbeat(&other, &[own]);
    let learner = put(&prophet.shard_heartbeat(&shard, &[own]));
    // An earlier leader of Prophet has added its own learner on that store.
    let stranger = Peer { replica: ReplicaId(9999), ..learner };
    shard.peers.push(stranger);
    shard.epoch.conf_ver += 1;
    let next = put(&prophet.report_learner(&shard, &[own, stranger.replica]));
    assert_eq!(next, Peer { role: PeerRole::Voter, ..stranger }, "the learner that is there is made use of");
    let ProphetReply::Operators { recent, .. } = prophet.ask(10, ProphetRequest::Operators) else { panic!() };
    assert!(recent[0].outcome.contains("the membership changed otherwise"), "{recent:?}");
}

#[test]
fn a_new_leader_orders_nothing_before_it_heard_of_the_cluster() {
    let mut prophet = Member::found();
    let (first, second, shard, _) = two_stores(&mut prophet);
    prophet.heartbeat(second, 20, 1).unwrap();
    prophet.restart();
    let own = shard.peers[0].replica;
    prophet.heartbeat(first, 10, 1).unwrap();
    assert!(prophet.shard_heartbeat(&shard, &[own]).is_empty());
    let drain = ProphetRequest::Admin(AdminRequest::Drain(first));
    let ProphetReply::RetryLater(why) = prophet.ask(10, drain.clone()) else { panic!() };
    assert!(why.contains("new and waits for heartbeats"), "missing heartbeats only postpone a command: {why}");
    let missing = matrixkv::types::ShardId(1 << 40);
    for mistake in [AdminRequest::Undrain(StoreId(1 << 40)), AdminRequest::AddReplica(missing, first)] {
        let reply = prophet.ask(10, ProphetRequest::Admin(mistake));
        assert_matches!(&reply, ProphetReply::Refused(why) if why.contains("there is no"));
    }
    prophet.wait(31);
    let ProphetReply::Refused(why) = prophet.ask(10, drain) else { panic!() };
    assert!(why.contains("stores would be left in use"), "{why}");
    prophet.heartbeat(first, 10, 1).unwrap();
    assert!(prophet.shard_heartbeat(&shard, &[own]).is_empty(), "the only other store was not heard of: no place");
    prophet.heartbeat(second, 20, 1).unwrap();
    assert_eq!(prophet.shard_heartbeat(&shard, &[own]).len(), 1);
}

#[test]
fn a_silent_store_is_down_and_comes_back() {
    let mut prophet = Member::found();
    let (first, second, ..) = two_stores(&mut prophet);
    let state = |prophet: &mut Member, id: StoreId| match prophet.ask(10, ProphetRequest::Cluster) {
        ProphetReply::Cluster { stores, .. } => stores.iter().find(|store| store.id == id).unwrap().state,
        other => panic!("{other:?}"),
    };
    prophet.heartbeat(second, 20, 1).unwrap();
    for _ in 0..7 {
        prophet.wait(10);
        prophet.heartbeat(first, 10, 1).unwrap();
    }
    assert_eq!((state(&mut prophet, first), state(&mut prophet, second)), (StoreState::Up, StoreState::Down));
    let ProphetReply::Operators { decisions, .. } = prophet.ask(10, ProphetRequest::Operators) else { panic!() };
    let what = &decisions.first().expect("one was made").description;
    assert!(what.contains(&format!("({second}) is down: silent for")), "{what}");
    prophet.restart();
    assert_eq!(state(&mut prophet, second), StoreState::Down, "it is a replicated decision");
    prophet.heartbeat(second, 20, 2).unwrap();
    prophet.wait(1);
    assert_eq!(state(&mut prophet, second), StoreState::Up);
}

#[test]
fn an_election_makes_no_store_down() {
    let mut prophet = Member::found();
    let (first, second, ..) = two_stores(&mut prophet);
    prophet.heartbeat(first, 10, 1).unwrap();
    prophet.heartbeat(second, 20, 1).unwrap();
    // The whole cluster was without power for an hour.
    prophet.now = prophet.now + Duration::from_secs(3600);
    prophet.restart();
    prophet.wait(30);
    let ProphetReply::Cluster { stores, .. } = prophet.ask(10, ProphetRequest::Cluster) else { panic!() };
    assert!(stores.iter().all(|store| store.state == StoreState::Up), "{stores:?}");
}

#[test]
fn ids_of_splits_are_given_once_and_grow() {
    let mut prophet = Member::found();
    prophet.register(10);
    let mut last = 0;
    for round in 0..600 {
        let shard = matrixkv::types::ShardId(1);
        match prophet.ask(10, ProphetRequest::AllocateSplitIds { shard, replicas: 3 }) {
            ProphetReply::SplitIds { shard, replicas } => {
                assert!(shard.0 > last && replicas.iter().all(|replica| replica.0 > shard.0));
                assert_eq!(replicas.len(), 3);
                last = replicas[2].0;
            }
            other => panic!("{round}: {other:?}"),
        }
        if round % 100 == 50 {
            prophet.restart();
        }
    }
}

#[test]
fn invalid_commands_are_refused_and_change_nothing() {
    let mut prophet = Member::found();
    let (first, second, shard, other) = two_stores(&mut prophet);
    prophet.heartbeat(second, 20, 1).unwrap();
    let own = shard.peers[0].replica;
    prophet.shard_heartbeat(&shard, &[own]);
    prophet.shard_heartbeat(&other, &[own]);
    let (known, missing) = (shard.id, matrixkv::types::ShardId(777));
    for (request, why) in [
        (AdminRequest::TransferLeader(missing, first), "there is no shard-777"),
        (AdminRequest::TransferLeader(known, StoreId(777)), "there is no store-777"),
        (AdminRequest::TransferLeader(known, second), "has no replica on"),
        (AdminRequest::AddReplica(known, first), "has one"),
        (AdminRequest::RemoveReplica(known, first), "the last voter"),
        (AdminRequest::RemoveReplica(known, second), "has no replica on"),
        (AdminRequest::Drain(first), "would be left in use"),
        (AdminRequest::Drain(StoreId(777)), "there is no store-777"),
        (AdminRequest::RemoveStore(first), "holds 2 replicas; drain it first"),
    ] {
        match prophet.ask(10, ProphetRequest::Admin(request)) {
            ProphetReply::Refused(reason) => assert!(reason.contains(why), "{request:?}: {reason}"),
            other => panic!("{request:?}: {other:?}"),
        }
    }
    // The empty one may go, for good.
    assert_eq!(prophet.ask(10, ProphetRequest::Admin(AdminRequest::RemoveStore(second))), ProphetReply::Accepted);
    assert!(prophet.heartbeat(second, 20, 1).unwrap_err().contains("was removed from the cluster"));
}

#[test]
fn a_replica_is_reported_removed_only_if_a_newer_membership_lacks_it() {
    let mut prophet = Member::found();
    let (_, _, mut shard, _) = two_stores(&mut prophet);
    let (own, gone) = (shard.peers[0].replica, ReplicaId(555));
    shard.epoch.conf_ver = 4;
    prophet.shard_heartbeat(&shard, &[own]);
    let mut ask = |shard, replica, conf_ver| {
        let asks = vec![MembershipQuery { shard, replica, conf_ver }];
        match prophet.ask(10, ProphetRequest::CheckShardMembership(asks)) {
            ProphetReply::RemovedReplicas(removals) => removals.len(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(ask(shard.id, gone, 3), 1, "the membership went on without it");
    assert_eq!(ask(shard.id, gone, 4), 0, "the membership that it knows is as new");
    assert_eq!(ask(shard.id, own, 1), 0, "it is a member");
    assert_eq!(ask(matrixkv::types::ShardId(777), gone, 1), 0, "unknown to Prophet is never an order to destroy");
}

#[test]
fn members_join_as_learners_and_names_are_unique() {
    let mut prophet = Member::found();
    let joiner = member(5, "second");
    let Some(JoinReply::Joined { cluster, id }) = prophet.join(joiner.clone()) else { panic!() };
    let members = prophet.prophet.status().members;
    assert_eq!((cluster, members.len()), (CLUSTER, 2));
    assert!(!members.iter().find(|member| member.id == id).unwrap().voter);
    // Its answer was lost: nothing has reached it, so it may ask again and gets the same id.
    let Some(JoinReply::Joined { id: again, .. }) = prophet.join(joiner) else { panic!() };
    assert_eq!(again, id);
    let Some(JoinReply::RetryLater(why)) = prophet.join(member(6, "second")) else { panic!() };
    assert!(why.contains("names are unique"), "{why}");
    let neighbour = MemberInfo { peer_address: "second:1".into(), ..member(6, "third") };
    let Some(JoinReply::Refused(why)) = prophet.join(neighbour) else { panic!() };
    assert!(why.contains("addresses are unique"), "{why}");
    let Some(JoinReply::Refused(why)) = prophet.join(member(1, "first")) else { panic!() };
    assert!(why.contains("lost its data"), "{why}");
}

/// Three stores, all heard of, and both shards with voters on the first two.
fn three_stores(prophet: &mut Member) -> ([StoreId; 3], Shard, Shard) {
    let (first, second, mut left, mut right) = two_stores(prophet);
    let third = prophet.register(30);
    prophet.heartbeat(second, 20, 1).unwrap();
    prophet.heartbeat(third, 30, 1).unwrap();
    for shard in [&mut left, &mut right] {
        let replica = ReplicaId(shard.peers[0].replica.0 + 500);
        shard.peers.push(Peer { replica, store: second, role: PeerRole::Voter });
        shard.epoch.conf_ver += 1;
    }
    ([first, second, third], left, right)
}

fn explain(prophet: &mut Member, shard: &Shard) -> String {
    match prophet.ask(10, ProphetRequest::ExplainScheduling(shard.id)) {
        ProphetReply::ShardExplanation(text) => text.join("\n"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn each_kind_of_operator_has_its_limit() {
    let mut prophet = Member::found_with(ClusterSettings { repair_limit: 1, ..settings() });
    let (_, left, right) = three_stores(&mut prophet);
    prophet.shard_heartbeat(&left, &[]);
    assert_eq!(prophet.shard_heartbeat(&right, &[]).len(), 1, "both are heard of, and one is repaired");
    prophet.shard_heartbeat(&left, &[]);
    let text = explain(&mut prophet, &left);
    assert!(text.contains("2 of 3 voters; replica-schedule-limit operators are under way"), "{text}");
    let ProphetReply::Operators { running, .. } = prophet.ask(10, ProphetRequest::Operators) else { panic!() };
    assert_eq!(running.len(), 1, "{running:?}");
}

#[test]
fn a_learner_on_a_store_that_was_removed_meanwhile_gets_no_vote() {
    let mut prophet = Member::found_with(settings());
    let ([_, _, third], left, mut right) = three_stores(&mut prophet);
    prophet.shard_heartbeat(&left, &[]);
    let ShardStep::PutPeer(learner) = prophet.shard_heartbeat(&right, &[])[0].step else {
        panic!("no learner is ordered")
    };
    assert_eq!(learner.store, third);
    assert_eq!(prophet.ask(10, ProphetRequest::Admin(AdminRequest::RemoveStore(third))), ProphetReply::Accepted);
    right.peers.push(learner);
    right.epoch.conf_ver += 1;
    let all: Vec<_> = right.peers.iter().map(|peer| peer.replica).collect();
    // The first heartbeat has the learner saved, without which no promotion is ordered anyway.
    for _ in 0..2 {
        let orders = prophet.shard_heartbeat(&right, &all);
        assert!(orders.iter().all(|order| !matches!(order.step, ShardStep::PutPeer(_))), "{orders:?}");
    }
}

#[test]
fn no_leadership_and_no_replica_moves_where_its_limit_is_zero() {
    for (leader_limit, shard_limit, kinds) in [(0, 0, vec![]), (1, 0, vec!["balance-leaders"])] {
        let settings = ClusterSettings { leader_limit, shard_limit, max_replicas: 2, ..settings() };
        let mut prophet = Member::found_with(settings);
        let ([_, second, third], left, right) = three_stores(&mut prophet);
        let all: Vec<_> = left.peers.iter().chain(&right.peers).map(|peer| peer.replica).collect();
        prophet.shard_heartbeat(&left, &all);
        prophet.shard_heartbeat(&right, &all);
        prophet.wait(1);
        let ProphetReply::Operators { running, .. } = prophet.ask(10, ProphetRequest::Operators) else { panic!() };
        assert_eq!(running.iter().map(|operator| &operator.kind[..]).collect::<Vec<_>>(), kinds, "{running:?}");
        if leader_limit == 0 {
            let text = explain(&mut prophet, &left);
            assert!(text.contains("leader-schedule-limit operators are under way"), "{text}");
        }
        assert_ne!(second, third);
    }
}

#[test]
fn an_operator_ends_at_its_deadline() {
    let mut prophet = Member::found();
    let ([first, second, third], left, right) = three_stores(&mut prophet);
    prophet.shard_heartbeat(&left, &[]);
    prophet.shard_heartbeat(&right, &[]);
    let learner = put(&prophet.shard_heartbeat(&left, &[]));
    assert_eq!(learner.store, third);
    // No store carries it out, and a step that needs nothing but a quorum has ten seconds.
    prophet.wait(11);
    let ProphetReply::Operators { recent, .. } = prophet.ask(10, ProphetRequest::Operators) else { panic!() };
    assert!(recent.iter().any(|ended| ended.outcome == "cancelled: not done in time"), "{recent:?}");
    for (store, node) in [(first, 10), (second, 20), (third, 30)] {
        prophet.heartbeat(store, node, 1).unwrap();
    }
    prophet.shard_heartbeat(&left, &[]);
    assert_ne!(put(&prophet.shard_heartbeat(&left, &[])).replica, learner.replica, "a new operator starts");
}

#[test]
fn an_operator_ends_when_its_new_replica_is_silent() {
    let mut prophet = Member::found();
    let ([first, _, _], mut left, right) = three_stores(&mut prophet);
    prophet.shard_heartbeat(&left, &[]);
    prophet.shard_heartbeat(&right, &[]);
    let learner = put(&prophet.shard_heartbeat(&left, &[]));
    left.peers.push(learner);
    left.epoch.conf_ver += 1;
    assert_eq!(put(&prophet.report_learner(&left, &[])).role, PeerRole::Voter, "it is promoted when it has caught up");
    // Its store is in use, and does not answer.
    let route = ShardRoute { leader: left.peers.first().copied(), shard: left.clone(), term: 6 };
    let silent = |time| ShardHeartbeat {
        down_replicas: vec![(learner.replica, time)],
        route: route.clone(),
        caught_up_replicas: vec![],
        size_bytes: 0,
    };
    let away = settings().max_peer_down_time;
    for (time, ends) in [(away / 2, false), (away, true)] {
        prophet.ask(1, ProphetRequest::ShardHeartbeats { store: first, heartbeats: vec![silent(time)] });
        prophet.wait(1);
        let ProphetReply::Operators { recent, .. } = prophet.ask(10, ProphetRequest::Operators) else { panic!() };
        let ended = recent.iter().any(|ended| ended.outcome == "cancelled: its new replica is silent");
        assert_eq!(ended, ends, "{recent:?}");
    }
    match prophet.ask(1, ProphetRequest::ShardHeartbeats { store: first, heartbeats: vec![silent(away)] }) {
        ProphetReply::Shards { orders, .. } => assert_eq!(orders[0].step, ShardStep::Remove(learner), "{orders:?}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_operator_ends_when_the_store_of_its_learner_is_silent() {
    let mut prophet = Member::found();
    let ([first, second, third], mut left, right) = three_stores(&mut prophet);
    prophet.shard_heartbeat(&left, &[]);
    prophet.shard_heartbeat(&right, &[]);
    let learner = put(&prophet.shard_heartbeat(&left, &[]));
    assert_eq!(learner.store, third);
    left.peers.push(learner);
    left.epoch.conf_ver += 1;
    prophet.shard_heartbeat(&left, &[]);
    // It misses three heartbeats; that is far from being marked Down.
    for _ in 0..4 {
        prophet.wait(8);
        prophet.heartbeat(first, 10, 1).unwrap();
        prophet.heartbeat(second, 20, 1).unwrap();
    }
    let ProphetReply::Operators { recent, .. } = prophet.ask(10, ProphetRequest::Operators) else { panic!() };
    let is_given_up = |outcome: &str| outcome == "cancelled: the target store is silent";
    assert!(recent.iter().any(|ended| is_given_up(&ended.outcome)), "{recent:?}");
    assert_eq!(prophet.shard_heartbeat(&left, &[])[0].step, ShardStep::Remove(learner));
}

#[test]
fn an_operator_ends_when_the_disk_of_its_learner_is_full() {
    let mut prophet = Member::found();
    let ([_, _, third], mut left, right) = three_stores(&mut prophet);
    prophet.shard_heartbeat(&left, &[]);
    prophet.shard_heartbeat(&right, &[]);
    let learner = put(&prophet.shard_heartbeat(&left, &[]));
    left.peers.push(learner);
    left.epoch.conf_ver += 1;
    prophet.shard_heartbeat(&left, &[]);
    let info = StoreInfo { disk_capacity_bytes: 1 << 30, available_disk_bytes: 0, ..store(third.0, 30, 1) };
    let full = StoreHeartbeat { info, quarantined: vec![], leaderless_replicas: vec![], missing_shards: vec![] };
    prophet.ask(30, ProphetRequest::StoreHeartbeat(Box::new(full)));
    prophet.wait(1);
    let ProphetReply::Operators { recent, .. } = prophet.ask(10, ProphetRequest::Operators) else { panic!() };
    let outcome = "cancelled: the disk of the target store is full";
    assert!(recent.iter().any(|ended| ended.outcome == outcome), "{recent:?}");
    assert_eq!(prophet.shard_heartbeat(&left, &[])[0].step, ShardStep::Remove(learner));
}

#[test]
fn why_a_shard_is_not_moved_is_explained() {
    let mut prophet = Member::found();
    let (_, mut left, right) = three_stores(&mut prophet);
    prophet.shard_heartbeat(&left, &[]);
    prophet.shard_heartbeat(&right, &[]);
    let text = explain(&mut prophet, &left);
    assert!(text.contains("not moved for balance or location: it has 2 voters and 0 learners"), "{text}");
    let third = put(&prophet.shard_heartbeat(&left, &[]));
    left.peers.push(Peer { role: PeerRole::Voter, ..third });
    left.epoch.conf_ver += 2;
    let all: Vec<_> = left.peers.iter().map(|peer| peer.replica).collect();
    prophet.shard_heartbeat(&left, &all);
    let text = explain(&mut prophet, &left);
    assert!(text.contains("its leadership, as far as balance goes: store-"), "{text}");
    assert!(text.contains("leads 0 shards, and is next to lead this one unless another comes first"), "{text}");
    assert!(text.contains("its replica, as far as balance goes: it has a replica on each store in use"), "{text}");
    let mut right = right;
    right.peers.swap(0, 1);
    prophet.shard_heartbeat(&right, &[]);
    let text = explain(&mut prophet, &left);
    assert!(text.contains("leads 1 shards, store-") && text.contains("and they may differ by 1.0"), "{text}");
}

#[test]
fn a_replica_reported_as_quarantined_is_replaced_by_the_next_order() {
    let mut prophet = Member::found_with(ClusterSettings { max_replicas: 2, ..settings() });
    let ([first, second, third], left, right) = three_stores(&mut prophet);
    let all: Vec<_> = left.peers.iter().chain(&right.peers).map(|peer| peer.replica).collect();
    prophet.shard_heartbeat(&left, &all);
    prophet.shard_heartbeat(&right, &all);
    let bad = left.peers[1].replica;
    let heartbeat = StoreHeartbeat {
        info: store(second.0, 20, 1),
        quarantined: vec![(left.id, bad)],
        leaderless_replicas: vec![],
        missing_shards: vec![],
    };
    prophet.ask(20, ProphetRequest::StoreHeartbeat(Box::new(heartbeat)));
    let ProphetReply::Cluster { quarantined, .. } = prophet.ask(10, ProphetRequest::Cluster) else { panic!() };
    assert_eq!(quarantined, [bad]);
    assert_eq!(put(&prophet.shard_heartbeat(&left, &all)).store, third);
    // An administrator cannot take the last healthy one away meanwhile.
    let request = ProphetRequest::Admin(AdminRequest::RemoveReplica(left.id, first));
    let ProphetReply::Refused(why) = prophet.ask(10, request) else { panic!() };
    assert!(why.contains("too few voters"), "{why}");
}

#[test]
fn an_unreadable_replica_is_reported_removed_if_its_store_has_no_member() {
    let mut prophet = Member::found();
    let ([_, _, third], left, _) = three_stores(&mut prophet);
    prophet.shard_heartbeat(&left, &[]);
    let mut ask = |node| {
        let asks = vec![MembershipQuery { shard: left.id, replica: ReplicaId::NONE, conf_ver: 0 }];
        match prophet.ask(node, ProphetRequest::CheckShardMembership(asks)) {
            ProphetReply::RemovedReplicas(removals) => removals,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(ask(20), [], "it has one that is a member");
    let removed = ask(30);
    assert_eq!((removed.len(), removed[0].shard), (1, left.id));
    assert!(removed[0].replica.0 >= third.0, "no later id was ever given");
}

fn set(prophet: &mut Member, key: &str, value: &str) -> ProphetReply {
    prophet.ask(10, ProphetRequest::SetSetting { key: key.into(), value: value.into() })
}

fn state(prophet: &mut Member, id: StoreId) -> StoreState {
    match prophet.ask(10, ProphetRequest::Cluster) {
        ProphetReply::Cluster { stores, .. } => stores.iter().find(|store| store.id == id).unwrap().state,
        other => panic!("{other:?}"),
    }
}

#[test]
fn settings_are_the_clusters_and_outlive_their_leader() {
    let mut prophet = Member::found_with(ClusterSettings { max_replicas: 2, ..settings() });
    let (_, second, shard, other) = two_stores(&mut prophet);
    let orders = prophet.heartbeat(second, 20, 1).unwrap();
    assert_eq!(orders.settings.max_replicas, 2, "stores get the settings");
    assert_eq!(set(&mut prophet, "max-replicas", "1"), ProphetReply::Accepted);
    prophet.shard_heartbeat(&other, &[]);
    assert!(prophet.shard_heartbeat(&shard, &[]).is_empty(), "the shard has its one replica");
    // The next leader's file has the default, 3.
    prophet.restart();
    assert_eq!(
        prophet.ask(10, ProphetRequest::Settings),
        ProphetReply::Settings(Box::new(ClusterSettings { max_replicas: 1, ..settings() }))
    );
    let ProphetReply::Refused(why) = set(&mut prophet, "max-replicas", "0") else { panic!() };
    assert!(why.contains("expected a number from 1 to 9"), "{why}");
}

#[test]
fn a_new_leader_makes_no_down_time_shorter_before_it_heard_of_every_store() {
    let mut prophet = Member::found();
    let (first, second, ..) = two_stores(&mut prophet);
    prophet.restart();
    prophet.heartbeat(first, 10, 1).unwrap();
    let ProphetReply::RetryLater(why) = set(&mut prophet, "max-container-down-time", "1s") else { panic!() };
    assert!(why.contains(&format!("a heartbeat of {second}")), "{why}");
    assert_eq!(set(&mut prophet, "max-container-down-time", "1h"), ProphetReply::Accepted);
    prophet.heartbeat(second, 20, 1).unwrap();
    assert_eq!(set(&mut prophet, "max-container-down-time", "1s"), ProphetReply::Accepted);
}

#[test]
fn a_shorter_down_time_counts_once_a_store_reports_often_enough() {
    let mut prophet = Member::found();
    let (first, second, ..) = two_stores(&mut prophet);
    prophet.heartbeat(second, 20, 1).unwrap();
    assert_eq!(set(&mut prophet, "max-container-down-time", "2s"), ProphetReply::Accepted);
    // Both stores promised their next heartbeat within ten seconds, and neither has heard of the change yet.
    prophet.wait(9);
    assert_eq!([first, second].map(|id| state(&mut prophet, id)), [StoreState::Up; 2]);
    // The first store learns of the change, and promises more frequent heartbeats.
    let soon = prophet.heartbeat(first, 10, 1).unwrap().settings.heartbeat_interval(HEARTBEAT);
    assert_eq!(soon, Duration::from_millis(400));
    let info = StoreInfo { heartbeat_interval_ms: soon.as_millis() as u64, ..store(first.0, 10, 1) };
    prophet.ask(
        10,
        ProphetRequest::StoreHeartbeat(Box::new(StoreHeartbeat {
            info,
            quarantined: vec![],
            leaderless_replicas: vec![],
            missing_shards: vec![],
        })),
    );
    prophet.wait(3);
    assert_eq!([first, second].map(|id| state(&mut prophet, id)), [StoreState::Down, StoreState::Up]);
    // The next leader knows of the promise, and counts from its own election.
    prophet.restart();
    prophet.wait(40);
    assert_eq!(state(&mut prophet, second), StoreState::Up);
    prophet.wait(11);
    assert_eq!(state(&mut prophet, second), StoreState::Down, "it missed five heartbeats");
}

/// A store that misses a few heartbeats is still in use, so the command is not refused for good.
#[test]
fn a_drain_waits_for_stores_that_are_silent_for_a_moment() {
    let mut prophet = Member::found();
    let wanted = settings().max_replicas as u64;
    let stores: Vec<_> = (0..=wanted).map(|node| (prophet.register(10 + node), 10 + node)).collect();
    let created = prophet.heartbeat(stores[0].0, 10, 1).unwrap().shards_to_create;
    created.iter().for_each(|shard| drop(prophet.shard_heartbeat(shard, &[])));
    let hear = |prophet: &mut Member, stores: &[(StoreId, u64)]| {
        stores.iter().for_each(|(store, node)| drop(prophet.heartbeat(*store, *node, 1)));
    };
    hear(&mut prophet, &stores);
    let drain = ProphetRequest::Admin(AdminRequest::Drain(stores[0].0));
    prophet.wait(4 * HEARTBEAT.as_secs());
    hear(&mut prophet, &stores[..wanted as usize]);
    assert_matches!(prophet.ask(1, drain.clone()), ProphetReply::RetryLater(why) if why.contains("do not answer"));
    hear(&mut prophet, &stores);
    assert_eq!(prophet.ask(1, drain), ProphetReply::Accepted);
}

/// A crash between the commit and the note in the node's identity makes the founder begin again.
#[test]
fn a_second_founding_leaves_the_rows_of_a_single_one() {
    let rows_after = |foundings| {
        let engine = Engine::open(&MemoryDisk::default(), Path::new("/prophet/prophet.redb")).unwrap();
        for _ in 0..foundings {
            let mut batch = Batch::new(engine.view());
            let founder = member(1, "first");
            Prophet::write_bootstrap(CLUSTER, &founder, ClusterVersion::NEWEST_SUPPORTED, settings(), &mut batch)
                .unwrap();
            engine.commit(batch).unwrap();
        }
        let view = engine.view();
        view.scan(Table::Group, &[], &[]).unwrap().map(Result::unwrap).collect::<Vec<_>>()
    };
    assert_eq!(rows_after(2), rows_after(1));
}
