//! What nodes and Prophet tell of themselves: stores, settings, checkups, operators and the memory of admission.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::{
    config::{ClusterSettings, Config},
    stored::saved_versions::{SavedDataDirFenceReason, SavedFencingState},
    types::{ClusterVersion, DataDirVersion, Incarnation, NodeToken, ShardId, StoreId},
    wire::{EtcdPortStatus, HealthReport, OperatorInfo, SelfReportedCondition, StoreInfo, StoreState, decode, encode},
};
use proptest::{collection::vec, option, prelude::*, sample::subsequence};

use super::assert_form;
use crate::garble::cases;

const NOTES: [(SelfReportedCondition, &str); 12] = [
    (SelfReportedCondition::ProtectedMode, "public addresses"),
    (SelfReportedCondition::DataDirNotPersistent, "a lasting folder"),
    (SelfReportedCondition::NotAcceptingWritesYet, "a replicated cluster"),
    (SelfReportedCondition::ShuttingDown, "a shutdown"),
    (SelfReportedCondition::NotRejoined, "its place in the cluster"),
    (SelfReportedCondition::NotReady, "its readiness"),
    (SelfReportedCondition::PeersInOtherClusters, "peers of its own cluster"),
    (SelfReportedCondition::RestorePending, "a decided restore"),
    (SelfReportedCondition::IgnoresOtherStores, "folders of its own history"),
    (SelfReportedCondition::LikelyMisconfiguration, "a sound configuration"),
    (SelfReportedCondition::Standalone, "other machines"),
    (SelfReportedCondition::ConsoleAddress, "its console"),
];

fn pairs() -> impl Strategy<Value = Vec<(String, String)>> {
    vec(("[a-z]{1,4}", "[a-z]{0,4}"), 0..3)
}

/// The store with these numbers and labels, as release 0.1.6 encodes it.
fn released_store(numbers: [u64; 9], labels: &[(String, String)]) -> impl serde::Serialize {
    let [id, node, incarnation, capacity, available, shards, leaders, heartbeat, heard] = numbers;
    let sizes = (capacity, available, shards, leaders, heartbeat);
    ((id, node, incarnation), ("name", "raft", "client"), (16_u16, 15_u16), labels, sizes, 2_u8, Some(heard))
}

proptest! {
    #![proptest_config(cases(256))]

    #[test]
    fn a_store_has_the_released_bytes(
        numbers in any::<[u64; 9]>(),
        labels in pairs(),
        (held, finishes, retention, restore_first_id) in any::<(Option<u16>, Option<u16>, Option<u64>, Option<u64>)>(),
        url in option::of("(http://a:1)?"),
    ) {
        let [id, node, incarnation, capacity, available, shard_count, leader_count, heartbeat_ms, heard] = numbers;
        let mut released = labels.clone();
        let mut add = |name: &str, value: Option<String>| released.extend(value.map(|value| (name.into(), value)));
        add("matrixkv-holds-upgrade", held.map(|number| number.to_string()));
        add("matrixkv-finishes-upgrade", finishes.map(|number| number.to_string()));
        add("matrixkv-etcd-url", url.clone());
        add("matrixkv-etcd-retention", retention.map(|number| number.to_string()));
        add("matrixkv-restored", restore_first_id.map(|number| number.to_string()));
        let mut store = StoreInfo {
            id: StoreId(id), node: NodeToken(node), incarnation: Incarnation(incarnation),
            name: "name".into(), raft_address: "raft".into(), client_address: "client".into(),
            supported_cluster_version: ClusterVersion(16), data_dir_version: ClusterVersion(15), labels,
            disk_capacity_bytes: capacity, available_disk_bytes: available, shard_count, leader_count, heartbeat_interval_ms: heartbeat_ms,
            state: StoreState::Draining, heartbeat_age_ms: Some(heard),
            supported_version_without_hold: held.map(ClusterVersion), upgrade_target: finishes.map(ClusterVersion),
            etcd_retention: retention.map(Duration::from_millis), first_id_after_restore: restore_first_id,
            ..StoreInfo::default()
        };
        if let Some(url) = url {
            store.etcd_port = if url.is_empty() { EtcdPortStatus::Closed } else { EtcdPortStatus::ServedAt(url) };
        }
        assert_form(&store, &released_store(numbers, &released));
    }

    /// A configuration may have used a reserved name, and each member of Prophet must store the same row for it.
    #[test]
    fn any_labels_are_written_as_they_were_read(
        labels in vec(("zone|matrixkv-(restored|etcd-url|holds-upgrade)", "(0?7|\\+7|x)?"), 0..5),
    ) {
        let bytes = encode(&released_store([1; 9], &labels));
        assert_eq!(encode(&decode::<StoreInfo>(&bytes).unwrap()), bytes);
    }

    #[test]
    fn settings_have_the_released_bytes(
        (max_replicas, limits, shard_capacity) in (1..9_usize, any::<[u64; 5]>(), any::<u64>()),
        (merge_after, split_load) in (prop_oneof![Just(3600), 0..9_u64], prop_oneof![Just(3000), 0..9_u64]),
        (avoid_leaders, prefer_leaders) in (vec("[a-z]", 0..2), pairs()),
    ) {
        let [leader_limit, shard_limit, repair_limit, max_snapshots, max_pending_peers] = limits;
        let (merge_after, times) = (Duration::from_secs(merge_after), (Duration::from_secs(1), Duration::from_secs(2)));
        let settings = ClusterSettings {
            max_replicas, location_labels: vec!["zone".into()], max_peer_down_time: times.0, max_store_down_time: times.1,
            leader_limit, shard_limit, repair_limit, max_snapshots, max_pending_peers, shard_capacity,
            merge_after, split_load, avoid_leaders, prefer_leaders,
            ..Config::default().cluster
        };
        let space = (settings.low_space_ratio, settings.high_space_ratio, shard_capacity);
        let (first, later) = ((max_replicas, vec!["zone"], times, limits, space), (merge_after, split_load));
        if !settings.avoid_leaders.is_empty() || !settings.prefer_leaders.is_empty() {
            assert_form(&settings, &(0_u8, later, 0_u8, (&settings.avoid_leaders, &settings.prefer_leaders), first));
        } else if later == (Duration::from_secs(3600), 3000) {
            assert_form(&settings, &first);
        } else {
            assert_form(&settings, &(0_u8, later, first));
        }
    }

    #[test]
    fn a_checkup_has_the_released_bytes(
        (node, runs_prophet, certificate_expires_in) in any::<(u64, bool, Option<Duration>)>(),
        unreachable in pairs(),
        notes in subsequence(&NOTES[..], 0..=NOTES.len()),
    ) {
        let (mut entries, node) = (unreachable.clone(), NodeToken(node));
        let mut checkup = HealthReport { name: "a".into(), node, runs_prophet, unreachable_addresses: unreachable, certificate_expires_in, ..HealthReport::default() };
        for (note, topic) in notes {
            let (own, theirs) = if note == SelfReportedCondition::ProtectedMode { ("", "protected mode") } else { ("why", "why") };
            checkup.self_reported_conditions.push(note.with_message(own));
            entries.push((topic.into(), theirs.into()));
        }
        assert_form(&checkup, &("a", node, runs_prophet, None::<u8>, entries, certificate_expires_in));
    }

    #[test]
    fn an_operator_has_the_released_bytes((shard, done, age_ms) in any::<(u64, u32, u64)>(), steps in vec(".{0,9}", 0..3)) {
        let (kind, reason, outcome) = ("admin".into(), "why".into(), "done".into());
        let operator = OperatorInfo { shard: ShardId(shard), kind, steps, completed_steps: done, reason, outcome, age_ms, outcome_kind: None };
        assert_form(&operator, &(shard, "admin", &operator.steps, done, "why", "done", age_ms));
    }

    #[test]
    fn the_memory_of_admission_has_the_released_bytes(node in 1_u64.., run in 1_u64.., batch in any::<u64>()) {
        let run = Incarnation(run);
        let folders = BTreeMap::from([(NodeToken(node), DataDirVersion { incarnation: run, batch_count: batch })]);
        for (refusal, entry) in [
            (None, None),
            (Some(SavedDataDirFenceReason::StaleCopy(run)), Some((run.0, 0))),
            (Some(SavedDataDirFenceReason::StoreRemoved(Some(run))), Some((0, run.0))),
            (Some(SavedDataDirFenceReason::StoreRemoved(None)), Some((0, 0))),
        ] {
            let released = entry.map(|entry| (0, entry)).into_iter().chain([(node, (run.0, batch))]);
            assert_form(&SavedFencingState { peer_data_dir_versions: folders.clone(), fence_reason: refusal }, &BTreeMap::from_iter(released));
        }
    }
}
