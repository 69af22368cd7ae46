//! No voter and no store is removed that a shard needs for a live majority, and a drain outlasts its store.

use std::{assert_matches, collections::BTreeSet};

use matrixkv::{
    planted::{Bug, CAN_PLANT_BUGS, plant},
    types::{Epoch, KeyRange},
};
use matrixkv_story::bugs::{Finder, finders};

use super::{
    members::{
        a_deposed_leader_refuses_no_store, a_member_is_removed_only_where_the_others_are_a_quorum,
        a_member_without_data_answers_a_leader_that_joined_after_it,
        a_store_stays_while_prophet_needs_the_member_on_its_node,
        an_avoided_leader_does_not_hand_back_before_a_removal,
    },
    *,
};

/// Stores, and one shard that begins with voters on the first three. The first store leads it.
struct Cluster {
    prophet: Member,
    stores: Vec<StoreId>,
    shard: Shard,
    /// The other shard, on the same three stores. It carries out no order, and reports only while it is here.
    other: Option<Shard>,
    /// The places of the stores that send nothing.
    dead: BTreeSet<usize>,
    /// The places of the stores whose replicas have not caught up.
    lagging: BTreeSet<usize>,
}

fn node(place: usize) -> u64 {
    10 * (place as u64 + 1)
}

impl Cluster {
    fn new(stores: usize) -> Cluster {
        let mut prophet = Member::found_with(ClusterSettings { leader_limit: 0, shard_limit: 0, ..settings() });
        let stores: Vec<_> = (0..stores).map(|place| prophet.register(node(place))).collect();
        let created = prophet.heartbeat(stores[0], node(0), 1).unwrap().shards_to_create;
        let mut shards = created.into_iter().map(|shard| {
            let replica = |store: &StoreId| ReplicaId(shard.id.0 * 100_000 + store.0);
            let peers =
                stores[..3].iter().map(|store| Peer { replica: replica(store), store: *store, role: PeerRole::Voter });
            Shard { peers: peers.collect(), epoch: Epoch { conf_ver: 5, ..shard.epoch }, ..shard }
        });
        let (shard, other) = (shards.next().unwrap(), shards.next());
        let mut cluster = Cluster { prophet, stores, shard, other, dead: BTreeSet::new(), lagging: BTreeSet::new() };
        cluster.pass(1);
        cluster
    }

    fn place(&self, store: StoreId) -> usize {
        self.stores.iter().position(|known| *known == store).unwrap()
    }

    /// The places of the stores with a voter.
    fn voters(&self) -> Vec<usize> {
        self.shard.voters().map(|peer| self.place(peer.store)).collect()
    }

    fn admin(&mut self, request: AdminRequest) -> ProphetReply {
        self.prophet.ask(1, ProphetRequest::Admin(request))
    }

    fn drain(&mut self, place: usize) {
        assert_eq!(self.admin(AdminRequest::Drain(self.stores[place])), ProphetReply::Accepted);
    }

    fn set(&mut self, key: &str, value: &str) {
        assert_eq!(set(&mut self.prophet, key, value), ProphetReply::Accepted);
    }

    fn state(&mut self, place: usize) -> StoreState {
        state(&mut self.prophet, self.stores[place])
    }

    /// The shard's leader reports. Gives its order.
    fn report(&mut self) -> Option<ShardStep> {
        let (dead, live): (Vec<&Peer>, Vec<_>) =
            self.shard.peers.iter().partition(|peer| self.dead.contains(&self.place(peer.store)));
        let caught_up = live.iter().filter(|peer| !self.lagging.contains(&self.place(peer.store)));
        let heartbeat = ShardHeartbeat {
            route: ShardRoute { leader: Some(self.shard.peers[0]), shard: self.shard.clone(), term: 6 },
            caught_up_replicas: caught_up.map(|peer| peer.replica).collect(),
            down_replicas: dead.iter().map(|peer| (peer.replica, Duration::from_secs(2))).collect(),
            size_bytes: 0,
        };
        let request = ProphetRequest::ShardHeartbeats { store: self.stores[0], heartbeats: vec![heartbeat] };
        let ProphetReply::Shards { orders, .. } = self.prophet.ask(1, request) else { panic!() };
        orders.iter().find(|order| order.shard == self.shard.id).map(|order| order.step)
    }

    fn hear_stores(&mut self) {
        for place in (0..self.stores.len()).filter(|place| !self.dead.contains(place)) {
            self.prophet.heartbeat(self.stores[place], node(place), 1).unwrap();
        }
    }

    /// Time passes, and all that lives reports. No order is carried out.
    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.prophet.wait(1);
            self.hear_stores();
            if let Some(other) = &self.other {
                self.prophet.shard_heartbeat(other, &other.peers.iter().map(|peer| peer.replica).collect::<Vec<_>>());
            }
            self.report();
        }
    }

    fn obey(&mut self, step: ShardStep) {
        let (ShardStep::PutPeer(peer) | ShardStep::Remove(peer)) = step else { panic!("{step:?}") };
        self.shard.peers.retain(|known| known.replica != peer.replica);
        if let ShardStep::PutPeer(peer) = step {
            self.shard.peers.push(peer);
        }
        self.shard.epoch.conf_ver += 1;
    }

    /// Carries out orders until `is_done`, for a few heartbeats at most.
    fn obey_until(&mut self, is_done: impl Fn(&Cluster) -> bool) {
        for _ in 0..20 {
            if let Some(step) = self.report().filter(|_| !is_done(self)) {
                self.obey(step);
            }
        }
    }

    fn obey_all(&mut self) {
        self.obey_until(|_| false);
    }

    /// The node at `place` returns with a new data folder. Gives its new store.
    fn refill(&mut self, place: usize, folder: u64) -> StoreId {
        let info = StoreInfo { node: NodeToken(folder), ..store(0, node(place), 1) };
        let reply = self.prophet.ask(folder, ProphetRequest::Register(Box::new(info.clone())));
        let ProphetReply::Registered { store, .. } = reply else { panic!("{reply:?}") };
        self.dead.insert(place);
        self.pass(1);
        self.hear_successor(place, folder, store);
        store
    }

    fn hear_successor(&mut self, place: usize, folder: u64, id: StoreId) {
        let info = StoreInfo { node: NodeToken(folder), ..store(id.0, node(place), 1) };
        let heartbeat =
            StoreHeartbeat { info, quarantined: vec![], leaderless_replicas: vec![], missing_shards: vec![] };
        let reply = self.prophet.ask(folder, ProphetRequest::StoreHeartbeat(Box::new(heartbeat)));
        assert_matches!(reply, ProphetReply::StoreHeartbeat(_));
    }

    fn is_removal_refused(&mut self, place: usize, reason: &str) -> bool {
        let reply = self.admin(AdminRequest::RemoveStore(self.stores[place]));
        matches!(reply, ProphetReply::Refused(why) if why.contains(reason))
    }
}

#[test]
fn a_surplus_voter_is_the_dead_one_and_not_the_drained_one() {
    // Before its store is down, and after that.
    for seconds in [2, 70] {
        let mut cluster = Cluster::new(4);
        cluster.set("replica-schedule-limit", "0");
        cluster.drain(1);
        cluster.dead.insert(2);
        cluster.pass(seconds);
        cluster.set("max-replicas", "2");
        cluster.set("replica-schedule-limit", "64");
        cluster.obey_until(|cluster| cluster.voters().len() == 2);
        assert_eq!(cluster.voters(), [0, 1]);
        cluster.obey_all();
        assert_eq!(cluster.voters(), [0, 3], "the drain goes on");
    }
}

#[test]
fn the_only_free_store_replaces_the_dead_voter_and_not_the_drained_one() {
    let mut cluster = Cluster::new(4);
    cluster.set("replica-schedule-limit", "0");
    cluster.drain(1);
    cluster.dead.insert(2);
    cluster.pass(70);
    cluster.set("replica-schedule-limit", "64");
    cluster.obey_all();
    assert_eq!(cluster.voters(), [0, 1, 3]);
}

/// The node that is only down may return with its replica. If that one went first, the shard would be left with four.
#[test]
fn the_voter_of_a_lost_folder_goes_before_that_of_a_node_that_is_down() {
    for has_surplus in [false, true] {
        let mut cluster = Cluster::new(5);
        cluster.set("max-replicas", "5");
        cluster.obey_until(|cluster| cluster.voters().len() == 5);
        cluster.report();
        cluster.set("replica-schedule-limit", "0");
        cluster.dead.insert(1);
        cluster.pass(70);
        let store = cluster.refill(4, 51);
        cluster.pass(2);
        cluster.hear_successor(4, 51, store);
        assert_eq!([cluster.state(1), cluster.state(4)], [StoreState::Down; 2]);
        cluster.stores.push(store);
        if has_surplus {
            cluster.obey(ShardStep::PutPeer(Peer { replica: ReplicaId(1), store, role: PeerRole::Voter }));
        }
        cluster.set("replica-schedule-limit", "64");
        cluster.obey_all();
        assert_eq!(cluster.voters(), [0, 1, 2, 3, 5], "with a surplus: {has_surplus}");
    }
}

#[test]
fn the_last_step_of_a_drain_waits_for_a_live_majority() {
    let mut cluster = Cluster::new(4);
    cluster.drain(1);
    cluster.obey_until(|cluster| cluster.voters().len() == 4);
    assert_matches!(cluster.report(), Some(ShardStep::Remove(_)));
    cluster.lagging.extend([2, 3]);
    assert_eq!(cluster.report(), None, "the plan was sound, and its step is not");
    cluster.lagging.remove(&3);
    cluster.obey_all();
    assert_eq!(cluster.voters(), [0, 2, 3], "two of three are enough");
}

/// The shard would keep a live majority, but could not lose another store.
#[test]
fn a_move_removes_no_sound_voter_beside_a_lost_one() {
    let mut cluster = Cluster::new(4);
    cluster.drain(1);
    cluster.obey_until(|cluster| cluster.voters().len() == 4);
    cluster.refill(2, 31);
    cluster.pass(2);
    assert_eq!(cluster.state(2), StoreState::Down);
    cluster.obey_until(|cluster| cluster.voters().len() == 3);
    assert_eq!(cluster.voters(), [0, 1, 3]);
}

/// A leader that was just elected misses no replica yet.
#[test]
fn a_voter_whose_store_is_silent_counts_for_no_majority() {
    let mut cluster = Cluster::new(3);
    cluster.dead.insert(2);
    cluster.pass(40);
    cluster.dead.clear();
    cluster.report();
    let reply = cluster.admin(AdminRequest::RemoveReplica(cluster.shard.id, cluster.stores[1]));
    assert_ne!(reply, ProphetReply::Accepted);
    assert_eq!(cluster.report(), None);
}

#[test]
fn a_command_to_remove_a_voter_is_checked_at_each_order() {
    let mut cluster = Cluster::new(3);
    let (shard, stores) = (cluster.shard.id, cluster.stores.clone());
    cluster.lagging.insert(2);
    cluster.report();
    assert_eq!(cluster.admin(AdminRequest::RemoveReplica(shard, stores[1])), ProphetReply::Accepted);
    assert_eq!(cluster.report(), None);
    cluster.lagging.clear();
    assert_matches!(cluster.report(), Some(ShardStep::Remove(_)));
    cluster.dead.insert(2);
    assert_eq!(cluster.report(), None);
    assert_matches!(cluster.admin(AdminRequest::RemoveReplica(shard, stores[1])), ProphetReply::Refused(_));
    assert_eq!(cluster.admin(AdminRequest::RemoveReplica(shard, stores[2])), ProphetReply::Accepted);
    cluster.obey_until(|cluster| cluster.voters().len() == 2);
    assert_eq!(cluster.voters(), [0, 1]);
}

#[test]
fn no_store_is_removed_while_a_shard_has_no_known_leader() {
    let mut cluster = Cluster::new(4);
    let other = cluster.other.take();
    cluster.prophet.restart();
    cluster.pass(40);
    assert!(cluster.is_removal_refused(3, "has no leader that Prophet knows of"), "one shard has not reported");
    cluster.other = other;
    cluster.pass(1);
    cluster.prophet.wait(40);
    assert!(cluster.is_removal_refused(3, "has no leader that Prophet knows of"), "the reports are old");
    cluster.pass(1);
    assert_eq!(cluster.admin(AdminRequest::RemoveStore(cluster.stores[3])), ProphetReply::Accepted);
}

#[test]
fn no_store_is_removed_while_the_new_half_of_a_split_is_unknown() {
    let mut cluster = Cluster::new(4);
    let ids = cluster.prophet.ask(1, ProphetRequest::AllocateSplitIds { shard: cluster.shard.id, replicas: 3 });
    let ProphetReply::SplitIds { shard: id, .. } = ids else { panic!("{ids:?}") };
    cluster.shard.epoch.version += 1;
    let range = KeyRange { start: "g".into(), end: std::mem::replace(&mut cluster.shard.range.end, "g".into()) };
    let successor = cluster.refill(3, 41);
    for _ in 0..5 {
        cluster.pass(10);
        cluster.hear_successor(3, 41, successor);
    }
    assert_eq!(cluster.state(3), StoreState::Down, "not by Prophet, although it has a successor");
    assert!(cluster.is_removal_refused(3, "a new shard has not reported"), "nor by a command");
    cluster.prophet.shard_heartbeat(&Shard { id, range, ..cluster.shard.clone() }, &[]);
    cluster.pass(1);
    assert_eq!(cluster.state(3), StoreState::Removed);
}

/// A new leader of Prophet may hear only a delayed heartbeat, or that of a deposed leader. If the earlier one had
/// promoted a learner that it had not saved, the new one would remove the store of a voter.
#[test]
fn a_learner_is_promoted_only_when_every_leader_of_prophet_knows_it() {
    let mut cluster = Cluster::new(4);
    assert_eq!(cluster.admin(AdminRequest::AddReplica(cluster.shard.id, cluster.stores[3])), ProphetReply::Accepted);
    let step = cluster.report().expect("a learner is ordered");
    cluster.obey(step);
    assert_eq!(cluster.report(), None, "this reply leaves before the heartbeat is saved");
    cluster.obey_until(|cluster| cluster.voters().len() == 4);
    assert_eq!(cluster.voters(), [0, 1, 2, 3]);

    cluster.prophet.restart();
    cluster.shard.peers.pop();
    cluster.shard.epoch.conf_ver -= 2;
    cluster.pass(40);
    assert!(cluster.is_removal_refused(3, "holds 1 replicas"));
}

#[test]
fn a_drain_outlasts_a_refill() {
    let mut cluster = Cluster::new(4);
    cluster.drain(1);
    let second = cluster.refill(1, 21);
    assert_eq!(state(&mut cluster.prophet, second), StoreState::Draining);
    cluster.obey_all();
    assert_eq!(cluster.voters(), [0, 2, 3]);
    let third = cluster.refill(1, 22);
    assert_eq!(state(&mut cluster.prophet, third), StoreState::Draining, "also a second refill");

    // The first store is still being drained, since the other shard has a replica there.
    assert_eq!(cluster.admin(AdminRequest::Undrain(third)), ProphetReply::Accepted);
    let fourth = cluster.refill(1, 23);
    assert_eq!((cluster.state(1), state(&mut cluster.prophet, fourth)), (StoreState::Draining, StoreState::Up));
}

#[test]
fn a_drain_ends_with_the_removal_of_its_store() {
    let mut cluster = Cluster::new(4);
    cluster.drain(3);
    assert_eq!(cluster.admin(AdminRequest::RemoveStore(cluster.stores[3])), ProphetReply::Accepted);
    let successor = cluster.refill(3, 41);
    assert_eq!(state(&mut cluster.prophet, successor), StoreState::Up);
}

#[test]
fn a_successor_waits_for_a_drain_that_is_being_decided() {
    let mut cluster = Cluster::new(4);
    let (now, request) = (cluster.prophet.now, ProphetRequest::Admin(AdminRequest::Drain(cluster.stores[1])));
    cluster.prophet.prophet.step(now, Input::Request { ticket: ReplyTicket(0), node: NodeToken(1), request });
    let info = StoreInfo { node: NodeToken(21), ..store(0, node(1), 1) };
    assert_matches!(cluster.prophet.ask(21, ProphetRequest::Register(Box::new(info))), ProphetReply::NotLeader(_));
    let successor = cluster.refill(1, 21);
    assert_eq!(state(&mut cluster.prophet, successor), StoreState::Draining);
}

macro_rules! tests_of_bugs {
    ($($bug:ident: $test:ident,)*) => { &[$((Bug::$bug, stringify!($test), $test),)*] };
}

/// Planted bugs, each with the name of a test that fails with it, and that test.
const PLANTED: &[(Bug, &str, fn())] = tests_of_bugs![
    RemoveNeededVoter: a_surplus_voter_is_the_dead_one_and_not_the_drained_one,
    RemoveNeededVoter: the_only_free_store_replaces_the_dead_voter_and_not_the_drained_one,
    RemoveNeededVoter: the_last_step_of_a_drain_waits_for_a_live_majority,
    RemoveNeededVoter: a_command_to_remove_a_voter_is_checked_at_each_order,
    RemoveNeededVoter: a_member_is_removed_only_where_the_others_are_a_quorum,
    RemoveNeededStore: no_store_is_removed_while_a_shard_has_no_known_leader,
    RemoveNeededStore: no_store_is_removed_while_the_new_half_of_a_split_is_unknown,
    RemoveNeededStore: a_learner_is_promoted_only_when_every_leader_of_prophet_knows_it,
    RemoveNeededStore: a_store_stays_while_prophet_needs_the_member_on_its_node,
    ReplacementStoreEndsDrain: a_drain_outlasts_a_refill,
    ReplacementStoreEndsDrain: a_successor_waits_for_a_drain_that_is_being_decided,
    RejectStoreWithoutQuorum: a_deposed_leader_refuses_no_store,
    IgnoreUnknownMember: a_member_without_data_answers_a_leader_that_joined_after_it,
    TransferProphetLeaderAtOnce: an_avoided_leader_does_not_hand_back_before_a_removal,
    PromoteOnRemovedStore: a_learner_on_a_store_that_was_removed_meanwhile_gets_no_vote,
    RemoveHealthyVoter: a_move_removes_no_sound_voter_beside_a_lost_one,
    CountSilentVoterAsLive: a_voter_whose_store_is_silent_counts_for_no_majority,
    WaitForSilentReplica: an_operator_ends_when_its_new_replica_is_silent,
];

#[test]
fn planted_bugs_fail_these_tests() {
    if !CAN_PLANT_BUGS {
        return crate::skipped::skipped("this build cannot plant bugs");
    }
    for (bug, finder) in finders() {
        let Finder::Prophet(name) = finder else { continue };
        assert!(PLANTED.iter().any(|(planted, test, _)| (*planted, *test) == (bug, name)), "there is no test {name}");
    }
    for (bug, name, test) in PLANTED {
        plant(Some(*bug));
        let result = std::panic::catch_unwind(test);
        plant(None);
        assert!(result.is_err(), "{name} does not notice {}", bug.name());
    }
}

/// Prophet accepts each command before it hears that a move has added a learner and removed it again.
#[test]
fn a_command_outlasts_a_change_that_prophet_had_not_heard_of() {
    use AdminRequest::{AddReplica, RemoveReplica, TransferLeader};

    let order_after = |command: fn(_, _) -> AdminRequest, place: usize| {
        let mut cluster = Cluster::new(4);
        cluster.shard.epoch.conf_ver += 2;
        assert_eq!(cluster.admin(command(cluster.shard.id, cluster.stores[place])), ProphetReply::Accepted);
        (cluster.report(), cluster.stores[place])
    };
    assert_matches!(order_after(RemoveReplica, 1), (Some(ShardStep::Remove(peer)), store) if peer.store == store);
    assert_matches!(order_after(TransferLeader, 1), (Some(ShardStep::TransferLeader(peer)), store) if peer.store == store);
    assert_matches!(order_after(AddReplica, 3), (Some(ShardStep::PutPeer(peer)), store) if peer.store == store);
}

#[test]
fn a_removal_that_a_change_has_made_unsafe_is_not_decided_again() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.admin(AdminRequest::RemoveReplica(cluster.shard.id, cluster.stores[0])), ProphetReply::Accepted);
    cluster.obey(ShardStep::Remove(cluster.shard.peers[2]));
    cluster.obey(ShardStep::Remove(cluster.shard.peers[1]));
    assert_matches!(cluster.report(), Some(ShardStep::PutPeer(_)), "the last voter stays, and the shard is repaired");
}
