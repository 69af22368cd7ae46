//! The released encoding of a store's metadata. Fields that were added later are encoded as labels with reserved names,
//! after the configured labels. Any build of Prophet passes labels through unchanged.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ReleasedEncoding, TAGGED_FIELDS_SENTINEL};
use crate::{
    tagged::HasTaggedFields,
    types::{ClusterVersion, Incarnation, NodeToken, StoreId},
    wire::{EtcdPortStatus, StoreInfo, StoreState},
};

const UPGRADE_HOLD_LABEL: &str = "matrixkv-holds-upgrade";
const UPGRADE_FINISH_LABEL: &str = "matrixkv-finishes-upgrade";
/// The label for the node's etcd client URL. The value is empty if the node has no etcd port.
const ETCD_URL_LABEL: &str = "matrixkv-etcd-url";
/// The name of the store label that says how long the node retains etcd revisions, in milliseconds.
const ETCD_RETENTION_LABEL: &str = "matrixkv-etcd-retention";
const RESTORED_LABEL: &str = "matrixkv-restored";

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedStoreInfo {
    id: StoreId,
    node: NodeToken,
    incarnation: Incarnation,
    name: String,
    raft_address: String,
    client_address: String,
    supported_cluster_version: ClusterVersion,
    data_dir_version: ClusterVersion,
    labels: Vec<(String, String)>,
    disk_capacity_bytes: u64,
    available_disk_bytes: u64,
    shard_count: u64,
    leader_count: u64,
    heartbeat_ms: u64,
    state: StoreState,
    heartbeat_age_ms: Option<u64>,
}

/// Decodes a field that is stored as a label with the reserved `name`: removes the last label if it has that name, and
/// returns its parsed value. A label whose value would not be re-encoded identically stays among the configured labels,
/// so that every Prophet member writes exactly the row that it received.
fn pop_trailing_label<T: std::str::FromStr + ToString>(labels: &mut Vec<(String, String)>, name: &str) -> Option<T> {
    let (_, text) = labels.last().filter(|(last, _)| last == name)?;
    let value = text.parse().ok().filter(|value: &T| value.to_string() == *text)?;
    labels.pop();
    Some(value)
}

impl ReleasedEncoding for StoreInfo {
    type EncodedForm = EncodedStoreInfo;

    fn to_encoded_form(&self, fields_follow: bool) -> EncodedStoreInfo {
        let etcd_url = match &self.etcd_port {
            EtcdPortStatus::Unknown => None,
            EtcdPortStatus::Closed => Some(String::new()),
            EtcdPortStatus::ServedAt(url) => Some(url.clone()),
        };
        let reserved = [
            (UPGRADE_HOLD_LABEL, self.supported_version_without_hold.map(|version| version.0.to_string())),
            (UPGRADE_FINISH_LABEL, self.upgrade_target.map(|version| version.0.to_string())),
            (ETCD_URL_LABEL, etcd_url),
            (ETCD_RETENTION_LABEL, self.etcd_retention.map(|retention| retention.as_millis().to_string())),
            (RESTORED_LABEL, self.first_id_after_restore.map(|id| id.to_string())),
            (TAGGED_FIELDS_SENTINEL, fields_follow.then(String::new)),
        ];
        let mut labels = self.labels.clone();
        labels.extend(reserved.into_iter().filter_map(|(name, value)| Some((name.into(), value?))));
        EncodedStoreInfo {
            id: self.id,
            node: self.node,
            incarnation: self.incarnation,
            name: self.name.clone(),
            raft_address: self.raft_address.clone(),
            client_address: self.client_address.clone(),
            supported_cluster_version: self.supported_cluster_version,
            data_dir_version: self.data_dir_version,
            labels,
            disk_capacity_bytes: self.disk_capacity_bytes,
            available_disk_bytes: self.available_disk_bytes,
            shard_count: self.shard_count,
            leader_count: self.leader_count,
            heartbeat_ms: self.heartbeat_interval_ms,
            state: self.state,
            heartbeat_age_ms: self.heartbeat_age_ms,
        }
    }

    fn from_encoded_form(form: EncodedStoreInfo) -> Option<(StoreInfo, bool)> {
        let mut labels = form.labels;
        let fields_follow = pop_trailing_label::<String>(&mut labels, TAGGED_FIELDS_SENTINEL).is_some();
        let first_id_after_restore = pop_trailing_label(&mut labels, RESTORED_LABEL);
        let etcd_retention = pop_trailing_label(&mut labels, ETCD_RETENTION_LABEL).map(Duration::from_millis);
        let etcd_port = match pop_trailing_label::<String>(&mut labels, ETCD_URL_LABEL) {
            None => EtcdPortStatus::Unknown,
            Some(url) if url.is_empty() => EtcdPortStatus::Closed,
            Some(url) => EtcdPortStatus::ServedAt(url),
        };
        let upgrade_target = pop_trailing_label(&mut labels, UPGRADE_FINISH_LABEL).map(ClusterVersion);
        let held_back_cluster_version = pop_trailing_label(&mut labels, UPGRADE_HOLD_LABEL).map(ClusterVersion);
        let info = StoreInfo {
            id: form.id,
            node: form.node,
            incarnation: form.incarnation,
            name: form.name,
            raft_address: form.raft_address,
            client_address: form.client_address,
            supported_cluster_version: form.supported_cluster_version,
            data_dir_version: form.data_dir_version,
            labels,
            disk_capacity_bytes: form.disk_capacity_bytes,
            available_disk_bytes: form.available_disk_bytes,
            shard_count: form.shard_count,
            leader_count: form.leader_count,
            heartbeat_interval_ms: form.heartbeat_ms,
            state: form.state,
            heartbeat_age_ms: form.heartbeat_age_ms,
            supported_version_without_hold: held_back_cluster_version,
            upgrade_target,
            etcd_port,
            etcd_retention,
            first_id_after_restore,
            ..StoreInfo::with_default_fields()
        };
        Some((info, fields_follow))
    }
}
