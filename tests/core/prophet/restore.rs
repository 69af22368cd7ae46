//! Prophet continues the shards from snapshots of different moments, where no folder has the last shard of some keys.

use matrixkv::{
    planted::Bug,
    restore::{RestorePlanWaiter, RestoreWaitOutcome},
    types::{Epoch, KeyRange, ShardId},
    wire::{LeaderlessReplica, RestoreQueryReply, RestoreReport, ShardRecoveryCommand},
};

use super::*;

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange { start: start.into(), end: end.into() }
}

/// A store with one replica, the only voter of its shard.
struct Folder {
    store: StoreId,
    node: u64,
    replica: LeaderlessReplica,
}

/// Restores one folder for each of these shards, given by id, keys and version. No loss may be named.
fn restored(shards: &[(u64, KeyRange, u64)]) -> (Member, Vec<Folder>) {
    let mut prophet = Member::found();
    let mut folders = Vec::new();
    let mut reports = Vec::new();
    for (node, (id, range, version)) in (1..).zip(shards.iter().cloned()) {
        let peer = Peer { replica: ReplicaId(900 + node), store: prophet.register(node), role: PeerRole::Voter };
        let shard = Shard { id: ShardId(id), range, epoch: Epoch { conf_ver: 5, version }, peers: vec![peer] };
        let replicas = vec![shard.clone()];
        reports.push(RestoreReport { store: store(peer.store.0, node, 1), replicas, ..RestoreReport::default() });
        let replica = LeaderlessReplica { replica: peer.replica, shard, last_log_term_and_index: (7, 100) };
        folders.push(Folder { store: peer.store, node, replica });
    }
    let mut own = reports.remove(0);
    prophet.prophet.add_to_restore_report(member(1, "first"), &mut own);
    let mut wait = RestorePlanWaiter::new("monday".into(), own, vec![Incarnation(1)]);
    let answers = reports.into_iter().map(|report| RestoreQueryReply::WaitingForSameRestore(Box::new(report)));
    let Some(RestoreWaitOutcome::Participate(plan)) = wait.step(answers.collect()) else {
        panic!("{}", wait.wait_reason())
    };
    prophet.prophet =
        Prophet::open_without_campaign(prophet.now, Incarnation(2), config(), Rng::new(1), &prophet.engine.view())
            .unwrap();
    prophet.prophet.resume_member_after_open(NodeToken(1), Some(&plan));
    prophet.turn();
    (prophet, folders)
}

/// The orders after many rounds of reports, in which no store carries one out.
fn orders(prophet: &mut Member, folders: &[Folder]) -> Vec<ShardRecoveryCommand> {
    let mut orders = Vec::new();
    for _ in 0..30 {
        prophet.wait(10);
        orders.clear();
        for Folder { store, node, replica } in folders {
            orders.extend(prophet.report(*store, *node, std::slice::from_ref(replica)));
        }
    }
    orders
}

/// Shard 801 was split at "p", and then merged into shard 800. Its old replica has the only log of the keys from "p" on,
/// so it stays while shard 800 serves.
#[test]
fn the_last_log_of_a_merged_shard_outlasts_the_shard_that_absorbed_it() {
    crate::planted::fails_only_with(Bug::RestoreDestroysMergedReplica, restore_after_split_and_merge);
}

fn restore_after_split_and_merge() {
    let (mut prophet, folders) = restored(&[(800, range("", "p"), 4), (801, range("m", ""), 2)]);
    let ordered = orders(&mut prophet, &folders);
    let [
        ShardRecoveryCommand { shard: ShardId(800), new_shards: left, .. },
        ShardRecoveryCommand { shard: ShardId(801), new_shards: right, .. },
    ] = &ordered[..]
    else {
        panic!("{ordered:?}")
    };
    assert_eq!(right[0].range, range("p", ""));
    assert_eq!(orders(&mut prophet, &folders), ordered, "a slow store gets the same order again");

    // The keys from "p" on wait for a round, since a shard that was just split off may yet report.
    let (mut prophet, folders) = restored(&[(800, left[0].range.clone(), 4), (801, range("m", ""), 2)]);
    let mut first = Vec::new();
    while first.is_empty() {
        prophet.wait(10);
        assert_eq!(prophet.report(folders[1].store, 2, std::slice::from_ref(&folders[1].replica)), []);
        first = prophet.report(folders[0].store, 1, std::slice::from_ref(&folders[0].replica));
    }
    prophet.shard_heartbeat(&first[0].new_shards[0], &[]);
    let ask = MembershipQuery { shard: ShardId(801), replica: folders[1].replica.replica, conf_ver: 5 };
    assert_eq!(prophet.ask(2, ProphetRequest::CheckShardMembership(vec![ask])), ProphetReply::RemovedReplicas(vec![]));
}

/// The disks are 90 % full, and have 100 bytes beyond their reserve.
#[test]
fn restored_shards_regain_their_replicas_on_full_disks() {
    crate::planted::fails_only_with(Bug::RestoreOneReplica, restore_on_full_disks);
}

fn restore_on_full_disks() {
    let (mut prophet, folders) = restored(&[(800, range("", "m"), 2), (801, range("m", ""), 2)]);
    let mut shards: Vec<_> = orders(&mut prophet, &folders).into_iter().flat_map(|order| order.new_shards).collect();
    // The orders for the first shard in two minutes, if it has this size.
    let mut orders_for = |shards: &[Shard], size| {
        let mut orders = Vec::new();
        for _ in 0..12 {
            prophet.wait(10);
            for Folder { store: id, node, .. } in &folders {
                let (build, capacity, available) = (ClusterVersion::NEWEST_SUPPORTED, 1000, 100);
                let info = StoreInfo {
                    supported_cluster_version: build,
                    data_dir_version: build,
                    disk_capacity_bytes: capacity,
                    available_disk_bytes: available,
                    ..store(id.0, *node, 1)
                };
                let heartbeat =
                    StoreHeartbeat { info, quarantined: vec![], leaderless_replicas: vec![], missing_shards: vec![] };
                prophet.ask(*node, ProphetRequest::store_heartbeat(heartbeat, Vec::new()));
            }
            for (shard, size) in shards.iter().zip([size, 500]) {
                let route = ShardRoute { leader: Some(shard.peers[0]), shard: shard.clone(), term: 6 };
                let caught_up = shard.peers.iter().map(|peer| peer.replica).collect();
                let heartbeats = vec![ShardHeartbeat {
                    route,
                    caught_up_replicas: caught_up,
                    down_replicas: vec![],
                    size_bytes: size,
                }];
                let reply = prophet.ask(1, ProphetRequest::ShardHeartbeats { store: shard.peers[0].store, heartbeats });
                let ProphetReply::Shards { orders: new, .. } = reply else { panic!("{reply:?}") };
                orders.extend(new);
            }
        }
        orders.dedup();
        orders
    };
    assert_eq!(orders_for(&shards, 30), [], "with its overhead it would leave no space for writes");
    let learner = put(&orders_for(&shards, 29)[..1]);
    assert_eq!(learner.store, folders[1].store);

    // Once all shards have had their replicas, a missing one is an ordinary repair.
    let other = Peer { replica: ReplicaId(learner.replica.0 + 1), store: folders[0].store, role: PeerRole::Voter };
    for (shard, peer) in shards.iter_mut().zip([Peer { role: PeerRole::Voter, ..learner }, other]) {
        shard.peers.push(peer);
        shard.epoch.conf_ver += 2;
    }
    orders_for(&shards, 1);
    shards[0].peers.pop();
    shards[0].epoch.conf_ver += 1;
    let is_added = |order: &OperatorCommand| matches!(order.step, ShardStep::PutPeer(_));
    assert!(!orders_for(&shards, 1).iter().any(is_added));
}

/// Shard 802 was merged into shard 801, which took more writes before it was split and merged in turn.
#[test]
fn keys_without_a_shard_go_on_from_their_last_owner() {
    let (mut prophet, folders) =
        restored(&[(800, range("", "p"), 6), (801, range("g", ""), 4), (802, range("m", ""), 3)]);
    let ordered = orders(&mut prophet, &folders);
    let order = ordered.iter().find(|order| order.new_shards[0].range == range("p", ""));
    assert_eq!(order.map(|order| order.shard), Some(ShardId(801)), "{ordered:?}");
}
