//! Prophet continues the shards from snapshots of different moments, where no folder has the last shard of some keys.

use matrixkv::{
    planted::Bug,
    restore::{Outcome, Wait},
    types::{Epoch, KeyRange, ShardId},
    wire::{Leaderless, Recovery, RestoreAnswer, RestoreReport},
};

use super::*;

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange { start: start.into(), end: end.into() }
}

/// A store with one replica, the only voter of its shard.
struct Folder {
    store: StoreId,
    node: u64,
    replica: Leaderless,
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
        let replica = Leaderless { replica: peer.replica, shard, log_end: (7, 100) };
        folders.push(Folder { store: peer.store, node, replica });
    }
    let mut own = reports.remove(0);
    prophet.prophet.report_for_restore(member(1, "first"), &mut own);
    let mut wait = Wait::new("monday".into(), own, vec![Incarnation(1)]);
    let answers = reports.into_iter().map(|report| RestoreAnswer::Waiting(Box::new(report)));
    let Some(Outcome::TakePart(plan)) = wait.step(answers.collect()) else { panic!("{}", wait.why()) };
    prophet.prophet =
        Prophet::open_idle(prophet.now, Incarnation(2), config(), Rng::new(1), &prophet.engine.view()).unwrap();
    prophet.prophet.resume(NodeToken(1), Some(&plan));
    prophet.turn();
    (prophet, folders)
}

/// The orders after many rounds of reports, in which no store carries one out.
fn orders(prophet: &mut Member, folders: &[Folder]) -> Vec<Recovery> {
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

/// Shard 801 was split at "p", and then merged into shard 800. Its old replica is destroyed as soon as that one serves,
/// so the keys from "p" on must go on first.
#[test]
fn the_last_rows_of_a_merged_shard_go_on_before_the_shard_that_absorbed_it() {
    crate::planted::fails_only_with(Bug::RestoreAbsorberFirst, restore_after_split_and_merge);
}

fn restore_after_split_and_merge() {
    let (mut prophet, folders) = restored(&[(800, range("", "p"), 4), (801, range("m", ""), 2)]);
    let ordered = orders(&mut prophet, &folders);
    let [Recovery { shard: ShardId(801), into, .. }] = &ordered[..] else { panic!("{ordered:?}") };
    assert_eq!(into[0].range, range("p", ""));
    assert_eq!(orders(&mut prophet, &folders), ordered, "a slow store gets the same order again");

    let mut ordered = Vec::new();
    for _ in 0..12 {
        prophet.wait(10);
        prophet.shard_heartbeat(&into[0], &[]);
        prophet.report(folders[1].store, 2, &[]);
        ordered = prophet.report(folders[0].store, 1, std::slice::from_ref(&folders[0].replica));
    }
    assert!(matches!(ordered[..], [Recovery { shard: ShardId(800), .. }]), "{ordered:?}");
}

/// Shard 802 was merged into shard 801, which took more writes before it was split and merged in turn.
#[test]
fn keys_without_a_shard_go_on_from_their_last_owner() {
    let (mut prophet, folders) =
        restored(&[(800, range("", "p"), 6), (801, range("g", ""), 4), (802, range("m", ""), 3)]);
    let ordered = orders(&mut prophet, &folders);
    let order = ordered.iter().find(|order| order.into[0].range == range("p", ""));
    assert_eq!(order.map(|order| order.shard), Some(ShardId(801)), "{ordered:?}");
}
