//! Merges, splits by load, and recoveries that meet a merge.

use std::assert_matches;

use bytes::Bytes;
use matrixkv::{
    types::{Epoch, KeyRange, ShardId},
    wire::{LeaderlessReplica, ShardRecoveryCommand, SplitOrMergeCommand, StoreActivityReport},
};

use super::*;

/// Three stores of the newest version, each with a replica of every shard.
struct Cluster {
    prophet: Member,
    stores: Vec<StoreId>,
    /// They begin at "", "g", "m" and "t". "m" is among `initial-split-keys`.
    shards: Vec<Shard>,
}

impl Cluster {
    fn new() -> Cluster {
        let mut prophet = Member::found();
        let stores: Vec<_> = (1..4).map(|node| prophet.register(node * 10)).collect();
        let created = prophet.heartbeat(stores[0], 10, 1).unwrap().shards_to_create;
        let mut cluster = Cluster { prophet, stores, shards: Vec::new() };
        (0..5).for_each(|_| cluster.pass(1));
        cluster.set("merge-after", "20s");
        cluster.set("leader-schedule-limit", "0");
        let ranges = KeyRange::all().split_at_keys(&["g".into(), "m".into(), "t".into()]);
        let ids = [created[0].id, cluster.new_id(), created[1].id, cluster.new_id()];
        for (range, id) in ranges.into_iter().zip(ids) {
            let peer = |store: &StoreId| Peer {
                replica: ReplicaId(id.0 * 10 + store.0),
                store: *store,
                role: PeerRole::Voter,
            };
            let peers = cluster.stores.iter().map(peer).collect();
            cluster.shards.push(Shard { id, range, epoch: Epoch { conf_ver: 5, version: 2 }, peers });
        }
        (0..5).for_each(|_| cluster.pass(2));
        cluster
    }

    fn set(&mut self, key: &str, value: &str) {
        let request = ProphetRequest::SetSetting { key: key.into(), value: value.into() };
        assert_eq!(self.prophet.ask(1, request), ProphetReply::Accepted);
    }

    fn new_id(&mut self) -> ShardId {
        match self.prophet.ask(1, ProphetRequest::AllocateSplitIds { shard: ShardId(1), replicas: 3 }) {
            ProphetReply::SplitIds { shard, .. } => shard,
            other => panic!("{other:?}"),
        }
    }

    /// Time passes, and all stores and shards report.
    fn pass(&mut self, seconds: u64) {
        self.prophet.wait(seconds);
        (0..3).for_each(|n| drop(self.prophet.report(self.stores[n], 10 * (n as u64 + 1), &[])));
        self.shards.clone().iter().for_each(|shard| drop(self.report(shard)));
    }

    fn report(&mut self, shard: &Shard) -> Vec<OperatorCommand> {
        self.prophet.shard_heartbeat(shard, &shard.peers.iter().map(|peer| peer.replica).collect::<Vec<_>>())
    }

    /// The first store reports these idle shards, and 4,000 requests a second for these keys.
    fn activity(&mut self, idle: &[usize], keys: &[&str]) -> Vec<SplitOrMergeCommand> {
        let shard_of = |key: &str| self.shards.iter().find(|shard| shard.range.contains(key.as_bytes())).unwrap().id;
        let activity = StoreActivityReport {
            store: self.stores[0],
            measurement_period: Duration::from_secs(2),
            request_count: 8000,
            sampled_keys: keys.iter().map(|key| (shard_of(key), Bytes::from(key.to_string()))).collect(),
            idle_shard_versions: idle.iter().map(|n| (self.shards[*n].id, self.shards[*n].epoch.version)).collect(),
        };
        match self.prophet.ask(10, ProphetRequest::ReportStoreActivity(Box::new(activity))) {
            ProphetReply::SplitsAndMerges(orders) => orders,
            other => panic!("{other:?}"),
        }
    }

    /// The first keys of the idle shards that are merged.
    fn merged(&mut self, idle: &[usize]) -> Vec<String> {
        let orders = self.activity(idle, &[]);
        let ordered = self.shards.iter().filter(|shard| orders.iter().any(|order| order.shard == shard.id));
        ordered.map(|shard| String::from_utf8_lossy(&shard.range.start).into()).collect()
    }

    /// The shard at this place has absorbed the next one, which is returned. Prophet has not heard of it yet.
    fn absorb(&mut self, place: usize) -> Shard {
        let right = self.shards.remove(place + 1);
        let left = &mut self.shards[place];
        (left.range.end, left.epoch.version) =
            (right.range.end.clone(), left.epoch.version.max(right.epoch.version) + 1);
        right
    }

    fn known(&mut self) -> Vec<ShardId> {
        let ProphetReply::Cluster { mut routes, .. } = self.prophet.ask(1, ProphetRequest::Cluster) else { panic!() };
        routes.sort_by(|a, b| a.shard.range.start.cmp(&b.shard.range.start));
        routes.iter().map(|route| route.shard.id).collect()
    }

    fn is_removed(&mut self, shard: &Shard) -> bool {
        let ask = MembershipQuery { shard: shard.id, replica: shard.peers[2].replica, conf_ver: shard.epoch.conf_ver };
        self.prophet.ask(30, ProphetRequest::CheckShardMembership(vec![ask])) != ProphetReply::RemovedReplicas(vec![])
    }

    /// The first two stores are given up, and the third one has these replicas. Gives its first orders.
    fn recover(&mut self, replicas: &[&Shard]) -> Vec<ShardRecoveryCommand> {
        let replica = |shard: &&Shard| LeaderlessReplica {
            replica: shard.peers[2].replica,
            shard: (*shard).clone(),
            last_log_term_and_index: (6, 9),
        };
        let (replicas, last): (Vec<_>, _) = (replicas.iter().map(replica).collect(), self.stores[2]);
        let mut orders = Vec::new();
        for round in 0..20 {
            self.prophet.wait(10);
            orders = self.prophet.report(last, 30, &replicas);
            if round == 5 {
                (0..2).for_each(|n| assert_eq!(self.prophet.give_up(self.stores[n]), ProphetReply::Accepted));
            }
            if !orders.is_empty() {
                break;
            }
        }
        orders
    }
}

#[test]
fn idle_neighbours_are_merged_in_pairs_and_first_boundaries_stay() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.merged(&[2]), [""; 0], "it is among initial-split-keys");
    assert_eq!(cluster.merged(&[1, 2, 3]), ["g", "t"]);
    assert_eq!(cluster.merged(&[1, 2, 3]), [""; 0], "these are under way");
    assert_eq!(cluster.prophet.ask(1, ProphetRequest::CheckMergeAllowed("m".into())), ProphetReply::Accepted);
    let inside = cluster.prophet.ask(1, ProphetRequest::CheckMergeAllowed("n".into()));
    assert_eq!(inside, ProphetReply::key_is_not_shard_boundary(cluster.shards[2].id));
    cluster.set("merge-after", "0s");
    (0..5).for_each(|_| cluster.pass(2));
    assert_eq!(cluster.merged(&[1, 3]), [""; 0]);
}

#[test]
fn a_later_split_at_a_first_boundary_does_not_stay() {
    let mut cluster = Cluster::new();
    let gone = cluster.absorb(1);
    cluster.pass(2);
    let (id, epoch) = (cluster.new_id(), Epoch { version: 4, ..gone.epoch });
    (cluster.shards[1].range.end, cluster.shards[1].epoch) = ("m".into(), epoch);
    cluster.shards.insert(2, Shard { id, epoch, ..gone });
    cluster.pass(2);
    assert_eq!(cluster.merged(&[2]), ["m"]);
}

#[test]
fn a_shard_is_dropped_when_a_newer_one_has_its_first_key() {
    let mut cluster = Cluster::new();
    let all = cluster.known();
    // The second shard is split, and only the new half reports. Then the old one does, as it was before.
    let (old, id) = (cluster.shards[1].clone(), cluster.new_id());
    let range = KeyRange { start: "k".into(), ..old.range.clone() };
    let half = Shard { id, range, epoch: Epoch { version: 3, ..old.epoch }, ..old.clone() };
    cluster.report(&half);
    assert_eq!(cluster.known(), [all[0], all[1], id, all[2], all[3]]);
    cluster.report(&old);
    assert_eq!(cluster.known(), [all[0], all[1], id, all[2], all[3]]);

    let gone = cluster.absorb(2);
    assert!(!cluster.is_removed(&gone));
    cluster.pass(1);
    cluster.prophet.restart();
    cluster.report(&gone);
    assert!(!cluster.is_removed(&gone), "no leader has shown this member that the keys are served");
    cluster.pass(1);
    assert_eq!(cluster.known(), [all[0], all[1], id, all[2]]);
    assert!(cluster.is_removed(&gone));
}

#[test]
fn a_busy_shard_is_split_and_not_merged_while_the_load_lasts() {
    let mut cluster = Cluster::new();
    let mut splits = Vec::new();
    for _ in 0..6 {
        assert_eq!(splits, [], "the load has not lasted yet");
        splits = cluster.activity(&[], &["u", "v", "w", "x"]);
        cluster.pass(2);
    }
    assert_eq!(
        splits,
        [SplitOrMergeCommand { shard: cluster.shards[3].id, epoch_version: 2, split_key: Some("w".into()) }]
    );
    assert_eq!(cluster.merged(&[3]), [""; 0]);
    (0..11).for_each(|_| cluster.pass(2));
    assert_eq!(cluster.merged(&[3]), ["t"]);
}

#[test]
fn ascending_keys_cause_no_split() {
    let mut cluster = Cluster::new();
    for round in 0..30 {
        let keys = [0, 1, 2, 3].map(|number| format!("u{round:02}{number}"));
        assert_eq!(cluster.activity(&[], &keys.each_ref().map(String::as_str)), []);
        cluster.pass(2);
    }
}

#[test]
fn a_hot_key_is_named_and_causes_no_split() {
    let mut cluster = Cluster::new();
    for _ in 0..9 {
        assert_eq!(cluster.activity(&[], &["u", "v", "v", "v", "v", "v", "v", "w"]), []);
        cluster.pass(2);
    }
    let ProphetReply::HotKeys(hot) = cluster.prophet.ask(1, ProphetRequest::HotKeys) else { panic!() };
    assert_eq!(hot.iter().map(|hot| (&hot.key[..], hot.per_second)).collect::<Vec<_>>(), [(&b"v"[..], 3000)]);
}

#[test]
fn a_merge_that_only_the_last_replica_shows_is_not_undone() {
    let mut cluster = Cluster::new();
    let gone = cluster.absorb(2);
    let left = cluster.shards.clone();
    let orders = cluster.recover(&left.iter().collect::<Vec<_>>());
    let mut targets: Vec<_> = orders.iter().flat_map(|order| &order.new_shards).map(|target| &target.range).collect();
    targets.sort_by_key(|range| &range.start);
    assert_eq!(targets, left.iter().map(|shard| &shard.range).collect::<Vec<_>>());
    assert!(!cluster.known().contains(&gone.id));
}

#[test]
fn a_replica_that_has_missed_a_merge_goes_on_beside_the_shard_that_was_merged() {
    let mut cluster = Cluster::new();
    let before = cluster.shards.clone();
    let gone = cluster.absorb(2);
    cluster.pass(1);
    let orders = cluster.recover(&before.iter().collect::<Vec<_>>());
    assert!(!cluster.is_removed(&gone), "it has the only copy of its rows");
    // The store goes on with the keys that it has.
    let mut recovered: Vec<_> = orders.iter().flat_map(|order| order.new_shards.clone()).collect();
    recovered.iter_mut().filter(|target| target.id == before[2].id).for_each(|target| {
        (target.range, target.epoch.version) = (before[2].range.clone(), target.epoch.version + 1);
    });
    let left_over =
        [LeaderlessReplica { replica: gone.peers[2].replica, shard: gone.clone(), last_log_term_and_index: (6, 9) }];
    let mut orders = Vec::new();
    for _ in 0..12 {
        recovered.iter().for_each(|shard| drop(cluster.report(shard)));
        cluster.prophet.wait(10);
        orders = cluster.prophet.report(cluster.stores[2], 30, &left_over);
    }
    let [ShardRecoveryCommand { shard, replica, new_shards }] = &orders[..] else { panic!("{orders:?}") };
    assert_eq!((*shard, *replica, &new_shards[0].range), (gone.id, gone.peers[2].replica, &gone.range));
    assert!(new_shards[0].id > gone.id, "a dropped id does not come back");
}

#[test]
fn a_command_about_a_shard_that_has_not_reported_yet_may_be_repeated() {
    let mut cluster = Cluster::new();
    let (shard, store) = (cluster.new_id(), cluster.stores[0]);
    let commands = [AdminRequest::TransferLeader, AdminRequest::AddReplica, AdminRequest::RemoveReplica];
    let mut requests = commands.map(|command| ProphetRequest::Admin(command(shard, store))).to_vec();
    requests.push(ProphetRequest::ExplainScheduling(shard));
    for request in &requests {
        assert_matches!(cluster.prophet.ask(1, request.clone()), ProphetReply::RetryLater(_), "{request:?}");
    }
    // The split has failed.
    (0..20).for_each(|_| cluster.pass(2));
    for request in &requests {
        assert_matches!(cluster.prophet.ask(1, request.clone()), ProphetReply::Refused(_), "{request:?}");
    }
}

#[test]
fn a_command_that_follows_an_unfinished_one_may_be_repeated() {
    let mut cluster = Cluster::new();
    let (shard, old) = (cluster.shards[0].id, cluster.stores[0]);
    let register = ProphetRequest::Register(Box::new(StoreInfo {
        supported_cluster_version: ClusterVersion::NEWEST_SUPPORTED,
        ..store(0, 40, 1)
    }));
    let ProphetReply::Registered { store: new, .. } = cluster.prophet.ask(40, register) else { panic!() };
    cluster.prophet.report(new, 40, &[]);
    let mut ask = |command| cluster.prophet.ask(1, ProphetRequest::Admin(command));
    for (first, second) in [
        (AdminRequest::AddReplica(shard, new), AdminRequest::TransferLeader(shard, new)),
        (AdminRequest::Drain(old), AdminRequest::RemoveStore(old)),
    ] {
        assert_matches!(ask(second), ProphetReply::Refused(_), "{second:?}");
        assert_eq!(ask(first), ProphetReply::Accepted);
        assert_matches!(ask(second), ProphetReply::RetryLater(_), "{second:?}");
    }
    // The new store misses some heartbeats.
    (0..20).for_each(|_| cluster.pass(2));
    let reply = cluster.prophet.ask(1, ProphetRequest::Admin(AdminRequest::AddReplica(cluster.shards[1].id, new)));
    assert_matches!(&reply, ProphetReply::RetryLater(why) if why.contains("silent"));
}
