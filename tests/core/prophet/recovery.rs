//! Stores are given up, and shards go on without the majority of their replicas.

use std::assert_matches;

use matrixkv::{
    types::{Epoch, KeyRange, ShardId},
    wire::{LeaderlessReplica, ShardRecoveryCommand},
};

use super::*;

impl Member {
    /// A store's heartbeat with its replicas that know no leader; then a second one, which says that it has no others.
    /// Returns the recoveries that Prophet orders.
    pub(super) fn report(
        &mut self,
        id: StoreId,
        node: u64,
        leaderless: &[LeaderlessReplica],
    ) -> Vec<ShardRecoveryCommand> {
        self.report_receiving(id, node, leaderless, None)
    }

    /// The same of a store that may be `receiving` the snapshot of a shard, of which it says neither.
    fn report_receiving(
        &mut self,
        id: StoreId,
        node: u64,
        leaderless: &[LeaderlessReplica],
        receiving: Option<ShardId>,
    ) -> Vec<ShardRecoveryCommand> {
        let mut send = |missing_shards| {
            let newest = ClusterVersion::NEWEST_SUPPORTED;
            let info =
                StoreInfo { supported_cluster_version: newest, data_dir_version: newest, ..store(id.0, node, 1) };
            let heartbeat =
                StoreHeartbeat { info, quarantined: vec![], leaderless_replicas: leaderless.to_vec(), missing_shards };
            match self.ask(node, ProphetRequest::StoreHeartbeat(Box::new(heartbeat))) {
                ProphetReply::StoreHeartbeat(orders) => orders,
                other => panic!("{other:?}"),
            }
        };
        let mut sought = send(vec![]).lost_quorum_shards;
        sought.retain(|shard| Some(*shard) != receiving && leaderless.iter().all(|replica| replica.shard.id != *shard));
        send(sought).recoveries_to_run
    }

    pub(super) fn give_up(&mut self, store: StoreId) -> ProphetReply {
        self.ask(1, ProphetRequest::Admin(AdminRequest::DeclareStoreLost(store)))
    }
}

/// Of five replicas three are lost. Another shard had one replica only, which is lost too.
#[test]
fn a_shard_goes_on_with_the_longest_log() {
    let mut prophet = Member::found();
    let stores: Vec<_> = (1..6).map(|node| prophet.register(node * 10)).collect();
    let mut created = prophet.heartbeat(stores[0], 10, 1).unwrap().shards_to_create;
    let (alone, mut shard) = (created.pop().unwrap(), created.pop().unwrap());
    let peer = |n: usize| Peer { replica: ReplicaId(900 + n as u64), store: stores[n], role: PeerRole::Voter };
    shard.peers.extend((1..5).map(peer));
    shard.epoch.conf_ver += 4;
    prophet.shard_heartbeat(&shard, &[]);
    prophet.shard_heartbeat(&alone, &[]);
    (1..5).for_each(|n| assert!(prophet.report(stores[n], 10 * (n as u64 + 1), &[]).is_empty()));

    for _ in 0..5 {
        prophet.wait(10);
        assert!(prophet.report(stores[3], 40, &[]).is_empty());
    }
    assert_matches!(prophet.give_up(stores[3]), ProphetReply::Refused(why) if why.contains("drain it if it lives"));
    for lost in &stores[..3] {
        assert_eq!(prophet.give_up(*lost), ProphetReply::Accepted);
        assert_eq!(prophet.give_up(*lost), ProphetReply::Accepted, "it is so already");
    }
    assert!(prophet.heartbeat(stores[0], 10, 1).unwrap_err().contains("was given up"));

    let replica = |n: usize, log_end| LeaderlessReplica {
        replica: peer(n).replica,
        shard: shard.clone(),
        last_log_term_and_index: log_end,
    };
    for _ in 0..9 {
        prophet.wait(10);
        let ordered = prophet.report(stores[3], 40, &[replica(3, (7, 100))]);
        assert_eq!(ordered, [], "the last store may have more");
    }

    let mut ordered = Vec::new();
    for _ in 0..12 {
        prophet.wait(10);
        ordered = prophet.report(stores[3], 40, &[replica(3, (7, 100))]);
        ordered.extend(prophet.report(stores[4], 50, &[replica(4, (8, 90))]));
    }
    let (empty, ordered): (Vec<_>, Vec<_>) = ordered.into_iter().partition(|recovery| recovery.shard == alone.id);
    assert_eq!((empty[0].replica, &empty[0].new_shards[0].range), (ReplicaId::NONE, &alone.range), "no data are left");
    let [ShardRecoveryCommand { shard: source, replica, new_shards }] = &ordered[..] else { panic!("{ordered:?}") };
    assert_eq!((*source, *replica), (shard.id, peer(4).replica));
    let [recovered] = &new_shards[..] else { panic!("{new_shards:?}") };
    assert_eq!((&recovered.range, recovered.epoch.quorum_loss_count(), recovered.peers.len()), (&shard.range, 1, 1));
    assert_eq!(recovered.peers[0].store, stores[4]);

    // Until the recovered shard is there, its data are in a replica that its membership lacks.
    let ask = MembershipQuery { shard: shard.id, replica: peer(4).replica, conf_ver: shard.epoch.conf_ver };
    assert_eq!(prophet.ask(50, ProphetRequest::CheckShardMembership(vec![ask])), ProphetReply::RemovedReplicas(vec![]));
    prophet.shard_heartbeat(recovered, &[]);
    assert!(prophet.report(stores[4], 50, &[]).iter().all(|recovery| recovery.shard != shard.id));
    let reply = prophet.ask(50, ProphetRequest::CheckShardMembership(vec![ask]));
    assert_matches!(reply, ProphetReply::RemovedReplicas(removed) if removed.len() == 1);
}

/// The last replica's log lacks the split that made the second shard, so its rows are those of both.
#[test]
fn both_halves_go_on_with_the_rows_of_a_replica_that_has_not_split() {
    let mut prophet = Member::found();
    let stores: Vec<_> = (1..4).map(|node| prophet.register(node * 10)).collect();
    let created = prophet.heartbeat(stores[0], 10, 1).unwrap().shards_to_create;
    let on_all = |shard: &Shard, first: u64| {
        let peer = |n: usize| Peer { replica: ReplicaId(first + n as u64), store: stores[n], role: PeerRole::Voter };
        Shard { peers: (0..3).map(peer).collect(), epoch: Epoch { conf_ver: 5, version: 2 }, ..shard.clone() }
    };
    let (left, right) = (on_all(&created[0], 900), on_all(&created[1], 910));
    prophet.shard_heartbeat(&left, &[]);
    prophet.shard_heartbeat(&right, &[]);
    (1..3).for_each(|n| assert!(prophet.report(stores[n], 10 * (n as u64 + 1), &[]).is_empty()));

    let unsplit = Shard { range: KeyRange::all(), epoch: Epoch { conf_ver: 5, version: 1 }, ..left.clone() };
    let last = LeaderlessReplica { replica: left.peers[2].replica, shard: unsplit, last_log_term_and_index: (7, 100) };
    let mut ordered = Vec::new();
    for second in 0..20 {
        prophet.wait(10);
        if second == 5 {
            stores[..2].iter().for_each(|lost| assert_eq!(prophet.give_up(*lost), ProphetReply::Accepted));
        }
        ordered = prophet.report(stores[2], 30, std::slice::from_ref(&last));
    }
    let [ShardRecoveryCommand { shard, new_shards, .. }] = &ordered[..] else { panic!("{ordered:?}") };
    let ranges: Vec<_> = new_shards.iter().map(|shard| &shard.range).collect();
    assert_eq!((*shard, ranges), (left.id, vec![&left.range, &right.range]));
}

/// Four stores, a shard of all keys on the first three, and the id of another shard.
fn four_stores(prophet: &mut Member) -> (Vec<StoreId>, Shard, ShardId) {
    let stores: Vec<_> = (1..5).map(|node| prophet.register(node * 10)).collect();
    let created = prophet.heartbeat(stores[0], 10, 1).unwrap().shards_to_create;
    let peer = |n: usize| Peer { replica: ReplicaId(900 + n as u64), store: stores[n], role: PeerRole::Voter };
    let (peers, epoch) = ((0..3).map(peer).collect(), Epoch { conf_ver: 5, version: 2 });
    let reply = prophet.ask(10, ProphetRequest::AllocateSplitIds { shard: created[0].id, replicas: 3 });
    let ProphetReply::SplitIds { shard: split_off, .. } = reply else { panic!("{reply:?}") };
    (stores, Shard { id: created[0].id, range: KeyRange::all(), epoch, peers }, split_off)
}

/// Prophet's descriptor lacks two splits. The middle shard has a leader, and no node knows the last one.
#[test]
fn a_shard_goes_on_without_the_keys_that_were_split_off() {
    let mut prophet = Member::found();
    let (stores, unsplit, middle) = four_stores(&mut prophet);
    let ranges = KeyRange::all().split_at_keys(&[b"m".to_vec(), b"p".to_vec()]);
    let peers = vec![Peer { replica: ReplicaId(910), store: stores[3], role: PeerRole::Voter }];
    let middle = Shard { id: middle, range: ranges[1].clone(), epoch: Epoch { conf_ver: 9, version: 4 }, peers };
    prophet.shard_heartbeat(&unsplit, &[]);
    let last = LeaderlessReplica {
        replica: unsplit.peers[2].replica,
        shard: unsplit.clone(),
        last_log_term_and_index: (7, 100),
    };
    let mut ordered = Vec::new();
    for round in 0..20 {
        prophet.wait(10);
        if round == 5 {
            stores[..2].iter().for_each(|lost| assert_eq!(prophet.give_up(*lost), ProphetReply::Accepted));
        }
        prophet.shard_heartbeat(&middle, &[]);
        assert_eq!(prophet.report(stores[3], 40, &[]), []);
        ordered = prophet.report(stores[2], 30, std::slice::from_ref(&last));
    }
    let [ShardRecoveryCommand { new_shards, .. }] = &ordered[..] else { panic!("{ordered:?}") };
    assert_eq!(new_shards.iter().map(|shard| &shard.range).collect::<Vec<_>>(), [&ranges[0], &ranges[2]]);
    assert!(new_shards[0].id == unsplit.id && new_shards[1].id > middle.id, "{new_shards:?}");
}

/// The longest log of the left half has the split. The only rows of the right half are in another replica.
#[test]
fn a_half_goes_on_with_a_replica_that_the_other_half_does_not_choose() {
    let mut prophet = Member::found();
    let (stores, unsplit, right) = four_stores(&mut prophet);
    let (ranges, epoch) = (KeyRange::all().split_at_keys(&[b"m".to_vec()]), Epoch { conf_ver: 7, version: 3 });
    let mut left = Shard { range: ranges[0].clone(), epoch, ..unsplit.clone() };
    left.peers.push(Peer { replica: ReplicaId(903), store: stores[3], role: PeerRole::Voter });
    let peers = unsplit.peers.iter().map(|peer| Peer { replica: ReplicaId(peer.replica.0 + 10), ..*peer }).collect();
    let right = Shard { id: right, range: ranges[1].clone(), epoch, peers };
    (1..5).for_each(|n| assert_eq!(prophet.report(stores[n - 1], 10 * n as u64, &[]), []));
    [&left, &right].into_iter().for_each(|shard| drop(prophet.shard_heartbeat(shard, &[])));
    let behind = LeaderlessReplica { replica: ReplicaId(902), shard: unsplit, last_log_term_and_index: (7, 100) };
    let longest = LeaderlessReplica { replica: ReplicaId(903), shard: left, last_log_term_and_index: (7, 200) };
    let mut ordered = Vec::new();
    for round in 0..20 {
        prophet.wait(10);
        if round == 5 {
            stores[..2].iter().for_each(|lost| assert_eq!(prophet.give_up(*lost), ProphetReply::Accepted));
        }
        let other = prophet.report(stores[3], 40, std::slice::from_ref(&longest));
        assert_eq!(other, [], "the left half would remove the replica that is behind");
        ordered = prophet.report(stores[2], 30, std::slice::from_ref(&behind));
    }
    let [ShardRecoveryCommand { replica, new_shards, .. }] = &ordered[..] else { panic!("{ordered:?}") };
    assert_eq!((*replica, new_shards.len(), new_shards[0].id), (behind.replica, 1, right.id));

    prophet.shard_heartbeat(&new_shards[0], &[]);
    for _ in 0..8 {
        prophet.wait(10);
        prophet.report(stores[2], 30, &[]);
        ordered = prophet.report(stores[3], 40, std::slice::from_ref(&longest));
    }
    assert_eq!(ordered.iter().map(|recovery| recovery.replica).collect::<Vec<_>>(), [longest.replica]);
}

/// The left half waits for a store that receives a snapshot of it. The right half would take the only rows of both.
#[test]
fn a_half_waits_while_the_other_one_may_need_the_same_replica() {
    let mut prophet = Member::found();
    let (stores, unsplit, right) = four_stores(&mut prophet);
    let (ranges, epoch) = (KeyRange::all().split_at_keys(&[b"m".to_vec()]), Epoch { conf_ver: 7, version: 3 });
    let mut left = Shard { range: ranges[0].clone(), epoch, ..unsplit.clone() };
    left.peers.push(Peer { replica: ReplicaId(903), store: stores[3], role: PeerRole::Learner });
    let peers = unsplit.peers.iter().map(|peer| Peer { replica: ReplicaId(peer.replica.0 + 10), ..*peer }).collect();
    let right = Shard { id: right, range: ranges[1].clone(), epoch, peers };
    (1..5).for_each(|n| assert_eq!(prophet.report(stores[n - 1], 10 * n as u64, &[]), []));
    [&left, &right].into_iter().for_each(|shard| drop(prophet.shard_heartbeat(shard, &[])));
    let last = LeaderlessReplica { replica: ReplicaId(902), shard: unsplit, last_log_term_and_index: (7, 100) };
    let mut ordered = Vec::new();
    for round in 0..40 {
        prophet.wait(10);
        if round == 5 {
            stores[..2].iter().for_each(|lost| assert_eq!(prophet.give_up(*lost), ProphetReply::Accepted));
        }
        prophet.report_receiving(stores[3], 40, &[], (round < 25).then_some(left.id));
        ordered = prophet.report(stores[2], 30, std::slice::from_ref(&last));
        assert!(round >= 25 || ordered.is_empty(), "{ordered:?}");
    }
    let [ShardRecoveryCommand { new_shards, .. }] = &ordered[..] else { panic!("{ordered:?}") };
    assert_eq!(new_shards.iter().map(|shard| shard.id).collect::<Vec<_>>(), [left.id, right.id]);
}

/// Two of the four stores are given up, and the third has `last`. Returns the orders that it gets in the end.
fn order_for_last(prophet: &mut Member, stores: &[StoreId], last: &LeaderlessReplica) -> Vec<ShardRecoveryCommand> {
    prophet.shard_heartbeat(&last.shard, &[]);
    for round in 0..20 {
        prophet.wait(10);
        if round == 5 {
            stores[..2].iter().for_each(|lost| assert_eq!(prophet.give_up(*lost), ProphetReply::Accepted));
        }
        prophet.report(stores[3], 40, &[]);
        prophet.report(stores[2], 30, std::slice::from_ref(last));
    }
    prophet.report(stores[2], 30, std::slice::from_ref(last))
}

/// The leader of the middle shard reaches Prophet only after the plan. The store hears it, and refuses the order.
#[test]
fn an_order_with_the_keys_of_a_living_shard_is_planned_again() {
    let mut prophet = Member::found();
    let (stores, unsplit, middle) = four_stores(&mut prophet);
    let last =
        LeaderlessReplica { replica: unsplit.peers[2].replica, shard: unsplit, last_log_term_and_index: (7, 100) };
    let first = order_for_last(&mut prophet, &stores, &last).remove(0);
    assert_eq!(first.new_shards[0].range, KeyRange::all());

    let ranges = KeyRange::all().split_at_keys(&[b"m".to_vec(), b"p".to_vec()]);
    let peers = vec![Peer { replica: ReplicaId(910), store: stores[3], role: PeerRole::Voter }];
    let middle = Shard { id: middle, range: ranges[1].clone(), epoch: Epoch { conf_ver: 9, version: 4 }, peers };
    let mut orders = Vec::new();
    for _ in 0..16 {
        prophet.wait(10);
        prophet.shard_heartbeat(&middle, &[]);
        prophet.report(stores[3], 40, &[]);
        orders.push(prophet.report(stores[2], 30, std::slice::from_ref(&last)));
    }
    orders.dedup();
    let [.., pause, second] = &orders[..] else { panic!("the order stays: {orders:?}") };
    assert_eq!(*pause, [], "the first order must not be on its way any more");
    let [ShardRecoveryCommand { replica, new_shards, .. }] = &second[..] else { panic!("{second:?}") };
    assert_eq!(new_shards.iter().map(|shard| &shard.range).collect::<Vec<_>>(), [&ranges[0], &ranges[2]]);
    assert!(*replica == last.replica && first.new_shards[0].epoch.is_older_than(new_shards[0].epoch), "{second:?}");
}

#[test]
fn an_order_that_is_not_carried_out_is_reported_once() {
    let mut prophet = Member::found();
    let (stores, unsplit, _) = four_stores(&mut prophet);
    let last =
        LeaderlessReplica { replica: unsplit.peers[2].replica, shard: unsplit, last_log_term_and_index: (7, 100) };
    let recovered = order_for_last(&mut prophet, &stores, &last).remove(0).new_shards.remove(0);
    let is_named = |line: &String| line.contains("node30") && line.contains("has not carried out the recovery");
    let is_explained = |prophet: &mut Member| match prophet.ask(1, ProphetRequest::ExplainScheduling(recovered.id)) {
        ProphetReply::ShardExplanation(lines) => lines.iter().any(is_named),
        other => panic!("{other:?}"),
    };
    assert!(is_explained(&mut prophet));
    let ProphetReply::Operators { decisions, .. } = prophet.ask(1, ProphetRequest::Operators) else { panic!() };
    assert_eq!(decisions.iter().filter(|decision| is_named(&decision.description)).count(), 1, "{decisions:?}");

    prophet.shard_heartbeat(&recovered, &[]);
    assert!(!is_explained(&mut prophet));
}

#[test]
fn a_store_in_whose_place_another_one_runs_is_given_up_at_once() {
    let mut prophet = Member::found();
    let (stores, shard, _) = four_stores(&mut prophet);
    let new = prophet.register(50);
    prophet.shard_heartbeat(&shard, &[]);
    for _ in 0..5 {
        prophet.wait(10);
        (1..5).for_each(|n| drop(prophet.report(stores[n - 1], 10 * n as u64, &[])));
    }
    assert_matches!(prophet.give_up(stores[2]), ProphetReply::Refused(why) if why.contains("drain it if it lives"));
    prophet.wait(1);
    let newest = ClusterVersion::NEWEST_SUPPORTED;
    let info = StoreInfo {
        id: new,
        node: NodeToken(50),
        supported_cluster_version: newest,
        data_dir_version: newest,
        ..store(0, 30, 1)
    };
    let heartbeat = StoreHeartbeat { info, quarantined: vec![], leaderless_replicas: vec![], missing_shards: vec![] };
    prophet.ask(50, ProphetRequest::StoreHeartbeat(Box::new(heartbeat)));
    assert_eq!(prophet.give_up(stores[2]), ProphetReply::Accepted);
}
