//! A replica has missed the split of its shard, and has the last copy of the other half.

use matrixkv::{
    types::{Epoch, KeyRange, ShardId},
    wire::{LeaderlessReplica, OrphanedKeysServedElsewhere, ShardRecoveryCommand},
};

use super::*;

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange { start: start.into(), end: end.into() }
}

/// The shard before "t" is on the first store, and the one from there on is on the second. The third store has `old`,
/// a removed replica with the keys from "m" on.
struct Cluster {
    prophet: Member,
    stores: Vec<StoreId>,
    left: Shard,
    right: Shard,
    old: LeaderlessReplica,
}

impl Cluster {
    /// If the shard of `old` `is_merged`, the one before it has its keys up to "t". Otherwise it has them itself.
    fn new(is_merged: bool) -> Cluster {
        let mut prophet = Member::found();
        let stores = [10, 20, 30].map(|node| prophet.register(node)).to_vec();
        let ProphetReply::Cluster { mut routes, .. } = prophet.ask(10, ProphetRequest::Cluster) else { panic!() };
        let (second, first) = (routes.remove(1).shard, routes.remove(0).shard);
        let reply = prophet.ask(10, ProphetRequest::AllocateSplitIds { shard: second.id, replicas: 1 });
        let ProphetReply::SplitIds { shard: split_off, .. } = reply else { panic!("{reply:?}") };
        let shard = |id: ShardId, range, version, n: usize| {
            let peer = Peer { replica: ReplicaId(900 + n as u64), store: stores[n], role: PeerRole::Voter };
            Shard { id, range, epoch: Epoch { conf_ver: 2 * version, version }, peers: vec![peer] }
        };
        let old = LeaderlessReplica {
            replica: ReplicaId(902),
            shard: shard(second.id, range("m", ""), 1, 2),
            last_log_term_and_index: (7, 9),
        };
        let left = match is_merged {
            true => shard(first.id, range("", "t"), 3, 0),
            false => shard(second.id, range("m", "t"), 2, 0),
        };
        let right = shard(split_off, range("t", ""), 2, 1);
        let mut cluster = Cluster { prophet, stores, left, right, old };
        cluster.lead(0);
        cluster.lead(1);
        cluster
    }

    /// The heartbeat of a store, which has none of the data that Prophet seeks.
    fn beat(
        &mut self,
        n: usize,
        leaderless: &[LeaderlessReplica],
        remnants: &[LeaderlessReplica],
    ) -> (Vec<ShardRecoveryCommand>, Vec<OrphanedKeysServedElsewhere>) {
        let node = 10 * (n as u64 + 1);
        let info = store(self.stores[n].0, node, 1);
        let missing_shards = vec![self.left.id, self.right.id];
        let heartbeat =
            StoreHeartbeat { info, quarantined: vec![], leaderless_replicas: leaderless.to_vec(), missing_shards };
        match self.prophet.ask(node, ProphetRequest::store_heartbeat(heartbeat, remnants.to_vec())) {
            ProphetReply::StoreHeartbeat(orders) => (orders.recoveries_to_run, Vec::new()),
            ProphetReply::StoreHeartbeatWithServedOrphans(orders, served) => (orders.recoveries_to_run, served),
            other => panic!("{other:?}"),
        }
    }

    /// The first or the second store reports itself and its shard.
    fn lead(&mut self, n: usize) {
        self.beat(n, &[], &[]);
        let shard = [&self.left, &self.right][n].clone();
        self.prophet.shard_heartbeat(&shard, &[]);
    }

    /// A minute passes, in which only these stores lead.
    fn pass(&mut self, leaders: &[usize]) {
        for _ in 0..6 {
            self.prophet.wait(10);
            leaders.iter().for_each(|n| self.lead(*n));
        }
    }

    fn is_old_removed(&mut self) -> bool {
        let old = [self.old.clone()];
        self.beat(2, &old, &[]);
        let ask = MembershipQuery { shard: self.old.shard.id, replica: self.old.replica, conf_ver: 2 };
        self.prophet.ask(30, ProphetRequest::CheckShardMembership(vec![ask])) != ProphetReply::RemovedReplicas(vec![])
    }

    fn remnant(&self, range: KeyRange) -> LeaderlessReplica {
        LeaderlessReplica { shard: Shard { range, ..self.old.shard.clone() }, ..self.old.clone() }
    }

    /// The second store is given up. Gives the source and the keys of each order that the others get in the end.
    fn recover(
        &mut self,
        leaderless: &[LeaderlessReplica],
        remnants: &[LeaderlessReplica],
    ) -> Vec<(ReplicaId, KeyRange)> {
        self.pass(&[0]);
        assert_eq!(self.prophet.give_up(self.stores[1]), ProphetReply::Accepted);
        let mut orders = Vec::new();
        for _ in 0..12 {
            self.prophet.wait(10);
            self.lead(0);
            orders = [self.beat(0, &[], &[]).0, self.beat(2, leaderless, remnants).0].concat();
        }
        let targets =
            orders.iter().flat_map(|order| order.new_shards.iter().map(|shard| (order.replica, shard.range.clone())));
        let mut targets: Vec<_> = targets.collect();
        targets.sort_by_key(|(replica, _)| *replica);
        targets
    }
}

#[test]
fn a_removed_replica_stays_until_its_keys_are_served() {
    for is_merged in [false, true] {
        let mut cluster = Cluster::new(is_merged);
        assert!(cluster.is_old_removed());
        for half in [0, 1] {
            cluster.pass(&[half]);
            assert!(cluster.is_old_removed(), "{is_merged}, {half}");
        }
        cluster.pass(&[]);
        assert!(!cluster.is_old_removed());
    }
}

#[test]
fn a_remnant_goes_as_far_as_leaders_report_its_keys() {
    let mut cluster = Cluster::new(true);
    let remnants = [cluster.remnant(range("m", ""))];
    let served_after = |cluster: &mut Cluster, leader: Option<usize>| {
        cluster.prophet.wait(1);
        leader.into_iter().for_each(|n| cluster.lead(n));
        cluster.prophet.wait(1);
        Vec::from_iter(cluster.beat(2, &[], &remnants).1.into_iter().map(|served| served.range))
    };
    assert_eq!(served_after(&mut cluster, Some(1)), [], "that leader may have died before the remnant came");
    assert_eq!(served_after(&mut cluster, None), []);
    assert_eq!(served_after(&mut cluster, Some(0)), [range("m", "t")]);
    assert_eq!(served_after(&mut cluster, Some(1)), [range("t", "")]);
}

#[test]
fn a_lost_shard_goes_on_with_a_removed_replica_or_with_its_remnant() {
    for is_merged in [false, true] {
        let mut cluster = Cluster::new(is_merged);
        let expected = [(cluster.old.replica, range("t", ""))];
        assert_eq!(cluster.recover(&[cluster.old.clone()], &[]), expected);
        let mut cluster = Cluster::new(is_merged);
        assert_eq!(cluster.recover(&[], &[cluster.remnant(range("t", ""))]), expected);
    }
}

#[test]
fn only_the_keys_without_any_rows_begin_empty() {
    let mut cluster = Cluster::new(false);
    let expected = [(ReplicaId::NONE, range("t", "w")), (cluster.old.replica, range("w", ""))];
    assert_eq!(cluster.recover(&[], &[cluster.remnant(range("w", ""))]), expected);
}

#[test]
fn a_lost_shard_waits_for_a_member_that_has_yet_to_split() {
    let mut cluster = Cluster::new(false);
    cluster.left.peers.push(Peer { role: PeerRole::Learner, ..cluster.old.shard.peers[0] });
    cluster.left.epoch.conf_ver += 1;
    assert_eq!(cluster.recover(&[cluster.old.clone()], &[]), []);
}
