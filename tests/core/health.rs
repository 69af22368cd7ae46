//! The diagnosis of a cluster, from answers that are made by hand.

use std::collections::BTreeMap;

use matrixkv::{
    health::{Answer, Leader, RollCall},
    planted::Bug,
    types::{Epoch, KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId},
    wire::{Checkup, StoreCheckup, StoreInfo},
};

use crate::{planted::fails_only_with, prophet::store};

/// A shard with voters on the stores 1 to 3.
fn shard(id: u64, start: &str, end: &str, version: u64) -> Shard {
    let peers = (1..4).map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter }).collect();
    let range = KeyRange { start: start.into(), end: end.into() };
    Shard { id: ShardId(id), range, epoch: Epoch { conf_ver: 1, version }, peers }
}

/// The answer of store 1, whose replicas of these shards know no leader.
fn answer(leaderless: Vec<Shard>) -> (StoreInfo, Answer) {
    let info = store(1, 1, 1);
    let own =
        StoreCheckup { id: info.id, led: vec![], leaderless, quarantined: vec![], neighbours: vec![], available: None };
    let checkup = Checkup {
        name: info.name.clone(),
        node: info.node,
        runs_prophet: false,
        store: Some(own),
        unreachable: vec![],
        certificate_left: None,
    };
    (info, Answer::Checkup(Box::new(checkup)))
}

/// An administrator who is not told of the new half takes its next replica away.
#[test]
fn trouble_follows_its_keys_over_a_split_between_two_looks() {
    fails_only_with(Bug::LoseTroubleOnSplit, || {
        let call = RollCall {
            leader: Leader::Acts { repairs: 0, blocked: None },
            prophet_cause: None,
            settings: None,
            stores: [(StoreId(1), answer(vec![shard(1, "", "", 1)]))].into(),
            members: Vec::new(),
            routes: Vec::new(),
            unreachable: Vec::new(),
            disks: BTreeMap::new(),
            slow: Vec::new(),
        };
        let mut diagnosis = call.diagnose();
        diagnosis.look_again([answer(vec![shard(1, "", "m", 2), shard(2, "m", "", 2)])]);
        assert_eq!(diagnosis.health().shards, 2);
    });
}
