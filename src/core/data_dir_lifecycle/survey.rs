//! A survey of the cluster, from which a node decides whether other nodes have enough healthy copies of its data.

use std::collections::BTreeSet;

use crate::{
    Rejection,
    health::{Diagnosis, REDUNDANT_VOTERS_MIN},
    types::{ClusterId, StoreId},
    wire::{DiskReport, Severity},
};

/// The results of one health poll of all nodes, reduced to what the polling node needs to decide about its own files.
#[derive(Clone, Debug, Default)]
pub struct ClusterSurvey {
    /// The id of the cluster whose nodes were polled.
    pub cluster: ClusterId,
    /// The reason why this health poll is incomplete: shards may be missing from it, or a store that counts as healthy
    /// has not reported on its disk. An incomplete poll proves nothing.
    pub incomplete_reason: Option<String>,
    /// The reason why a shard or Prophet would lose its quorum without this node.
    pub quorum_loss_reason: Option<String>,
    /// The disk reports of the other stores that responded.
    pub peer_disk_reports: Vec<DiskReport>,
    /// Whether all shards are fully replicated, and no node has a problem.
    pub is_cluster_healthy: bool,
    /// Whether the cluster serves all keys.
    pub serves_all_keys: bool,
    /// Whether `ctl recover` has ever made a shard continue without its quorum.
    pub was_recovered: bool,
}

impl ClusterSurvey {
    /// Builds the survey of `cluster` from a health diagnosis, from the viewpoint of the store `own`.
    pub fn new(diagnosis: &Diagnosis, cluster: ClusterId, own: StoreId) -> ClusterSurvey {
        let quorum_loss_reason = match diagnosis.stop_blockers(&own.to_string()) {
            Some(blockers) => blockers.into_iter().next(),
            None => Some("the cluster does not know this node".into()),
        };
        let unreported = diagnosis.stores_without_disk_report().find(|store| *store != own);
        let unreported = unreported.map(|store| format!("{store} does not report on its disk"));
        let health = diagnosis.health();
        ClusterSurvey {
            cluster,
            incomplete_reason: diagnosis.require_prophet().err().map(|reason| reason.0).or(unreported),
            quorum_loss_reason,
            peer_disk_reports: diagnosis.disks().filter(|report| report.store != own).cloned().collect(),
            is_cluster_healthy: health.is_healthy(),
            serves_all_keys: health.replicas > 0
                && health.problems.iter().all(|problem| problem.severity != Severity::Outage),
            was_recovered: diagnosis.was_recovered_from_quorum_loss(),
        }
    }

    /// Returns the result of a health poll that reached no node. It is marked as incomplete, with the given `reason`.
    pub fn incomplete(reason: String) -> ClusterSurvey {
        ClusterSurvey { incomplete_reason: Some(reason), ..ClusterSurvey::default() }
    }

    /// Checks that all shards and Prophet keep a quorum without this node, and that no other store has corruption whose
    /// repair may need this node's data. The error explains why the node cannot be spared.
    pub(super) fn can_spare_node(&self) -> Result<(), Rejection> {
        if let Some(reason) = self.incomplete_reason.as_ref().or(self.quorum_loss_reason.as_ref()) {
            return Err(Rejection(reason.clone()));
        }
        if let Some(other) =
            self.peer_disk_reports.iter().find(|other| other.is_quarantine_pending || other.corrupt_value_count > 0)
        {
            return Err(Rejection(format!("{} also has corrupt data, and must be repaired first", other.store)));
        }
        // Fail if two other stores have a corrupt file too. Each shard needs at least one replica whose rows can be
        // verified, and a store with a corrupt file cannot verify its rows. Together with this store, those two could
        // hold all three replicas of a shard.
        if self.peer_disk_reports.iter().filter(|other| other.corrupt_file.is_some()).count() + 1
            >= REDUNDANT_VOTERS_MIN
        {
            return Err("two other stores have corrupt files too".into());
        }
        Ok(())
    }

    /// Returns whether the cluster no longer needs this node's quarantined files.
    pub(super) fn are_quarantined_files_unneeded(&self, is_short_of_space: bool) -> bool {
        // Normally the quarantined files are kept until the cluster is healthy. Make an exception if this node is short
        // of disk space and the cluster can do without the node. The quarantined files may occupy the space that the
        // node's new replicas need, and without those replicas the cluster might never become healthy.
        let needs_space = is_short_of_space && self.can_spare_node().is_ok();
        self.incomplete_reason.is_none() && self.serves_all_keys && (self.is_cluster_healthy || needs_space)
    }

    /// Checks that every other store without a corrupt file is in `verified`, the stores that have read all their data.
    /// The verification skips stores that are down when it starts, and such a store may have returned since.
    pub(super) fn ensure_all_verified(&self, verified: &BTreeSet<StoreId>) -> Result<(), Rejection> {
        let mut healthy = self.peer_disk_reports.iter().filter(|other| other.corrupt_file.is_none());
        match healthy.find(|other| !verified.contains(&other.store)) {
            Some(other) => Err(Rejection(format!("{} has not read all its data", other.store))),
            None => Ok(()),
        }
    }
}
