//! The diagnosis of a cluster, from answers that are made by hand.

use std::{assert_matches, collections::BTreeMap};

use matrixkv::{
    data_dir_lifecycle::{Action, ClusterSurvey, DataDirLifecycle, DataDirStatus, LifecycleEvent},
    health::{HealthPoll, PollResponse, ProphetLeaderStatus},
    types::{ClusterId, Epoch, Instant, KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId},
    wire::{DiskReport, HealthReport, StoreHealthReport, StoreInfo},
};

use crate::prophet::store;

/// A shard with voters on the stores 1 to 3.
fn shard(id: u64, start: &str, end: &str, version: u64) -> Shard {
    let peers = (1..4).map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter }).collect();
    let range = KeyRange { start: start.into(), end: end.into() };
    Shard { id: ShardId(id), range, epoch: Epoch { conf_ver: 1, version }, peers }
}

/// The answer of store 1, whose replicas of these shards know no leader.
fn answer(leaderless: Vec<Shard>) -> (StoreInfo, PollResponse) {
    let info = store(1, 1, 1);
    let own = StoreHealthReport {
        id: info.id,
        led_shards: vec![],
        leaderless_shards: leaderless,
        quarantined_shards: vec![],
        neighbour_reachability: vec![],
        available_disk_bytes: None,
    };
    let checkup = HealthReport {
        name: info.name.clone(),
        node: info.node,
        runs_prophet: false,
        store: Some(own),
        unreachable_addresses: vec![],
        certificate_expires_in: None,
        ..HealthReport::default()
    };
    (info, PollResponse::Report(Box::new(checkup)))
}

/// Only store 1 answers, and it sends no report on its disk.
fn roll_call(leaderless: Vec<Shard>) -> HealthPoll {
    HealthPoll {
        prophet_leader: ProphetLeaderStatus::Active { repairs: 0, blocked: None },
        prophet_error: None,
        settings: None,
        stores: [(StoreId(1), answer(leaderless))].into(),
        prophet_members: Vec::new(),
        routes: Vec::new(),
        unreachable_addresses: Vec::new(),
        disk_reports: BTreeMap::new(),
        slow_stores: Vec::new(),
        addresses_with_new_data_dir: vec![],
    }
}

/// A verification passes over such a store, so its copy may be damaged.
#[test]
fn files_stay_aside_while_a_store_does_not_report_on_its_disk() {
    let next_action = |call: HealthPoll| {
        let survey = ClusterSurvey {
            is_cluster_healthy: true,
            serves_all_keys: true,
            ..ClusterSurvey::new(&call.diagnose(), ClusterId(1), StoreId(2))
        };
        let (mut life, local) =
            (DataDirLifecycle::default(), DataDirStatus { has_quarantined_files: true, ..DataDirStatus::default() });
        for event in [
            LifecycleEvent::ActionCompleted,
            LifecycleEvent::EnginesOpened(None),
            LifecycleEvent::ActionCompleted,
            LifecycleEvent::ActionCompleted,
        ] {
            life.step(Instant::default(), event, &local);
        }
        life.step(Instant::default(), LifecycleEvent::ClusterHealthSurveyed(survey), &local)
    };
    let disks = [(StoreId(1), DiskReport { store: StoreId(1), ..DiskReport::default() })].into();
    assert_matches!(next_action(HealthPoll { disk_reports: disks, ..roll_call(Vec::new()) }), Action::VerifyAllStores);
    assert_matches!(next_action(roll_call(Vec::new())), Action::WaitPollInterval);
}

/// An administrator who is not told of the new half takes its next replica away.
#[test]
fn trouble_follows_its_keys_over_a_split_between_two_looks() {
    let mut diagnosis = roll_call(vec![shard(1, "", "", 1)]).diagnose();
    diagnosis.merge_repeated_poll([answer(vec![shard(1, "", "m", 2), shard(2, "m", "", 2)])]);
    assert_eq!(diagnosis.health().shards, 2);
}
