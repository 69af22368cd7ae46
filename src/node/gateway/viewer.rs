//! Read-only access to the cluster's state, for callers with the viewer role.

use std::{collections::BTreeSet, ops::Deref, sync::MutexGuard};

use matrixkv_base::{
    config::ClusterSettings,
    types::{ReplicaId, Role, ShardId, ShardRoute},
    wire::{DiskReport, DiskRequest, StoreInfo, StoreState},
};
use matrixkv_client::api::keyspaces::Keyspace;
use matrixkv_core::restore::NodeRestoreState;

use super::Gateway;
use crate::{
    coordinator::{
        health::HealthChecker,
        recovery::RecoveryPreview,
        verify::{ReplicaComparison, ReplicaVerifier},
    },
    error::Error,
    router::{ClusterStatus, OperatorReport},
};

/// A gateway whose caller has at least the viewer role, and so may inspect the cluster.
#[derive(Clone)]
pub struct ViewerGateway(Gateway);

impl Deref for ViewerGateway {
    type Target = Gateway;

    fn deref(&self) -> &Gateway {
        &self.0
    }
}

impl ViewerGateway {
    /// Wraps `gateway`, or fails if its caller lacks the viewer role.
    pub fn new(gateway: Gateway) -> Result<ViewerGateway, Error> {
        gateway.caller.require_role(Role::Viewer)?;
        Ok(ViewerGateway(gateway))
    }

    /// Returns the cluster's status from Prophet, or the last known status if Prophet does not respond in time.
    pub async fn cluster_status(&self) -> ClusterStatus {
        let mut status = self.0.router.status().await;
        // Recompute the shard and leader counts of dead stores from the routes. The counts in their last heartbeats
        // would never change.
        for store in &mut status.stores {
            // For a draining store, also consult this node's own pings, because a drain can finish before Prophet
            // notices the missing heartbeats.
            let is_drained_dead = store.state == StoreState::Draining && self.0.router.is_silent(store.id);
            if store.is_down_or_unresponsive() || store.state.is_lost_or_removed() || is_drained_dead {
                let held = status.routes.iter().filter(|route| route.shard.peer_on(store.id).is_some());
                (store.shard_count, store.leader_count) = (held.count() as u64, 0);
            }
        }
        status
    }

    /// Returns the routes of this node's replicas, and all known quarantined replicas.
    pub async fn local_shards(&self) -> (Vec<ShardRoute>, BTreeSet<ReplicaId>) {
        self.0.router.local_replicas().await
    }

    /// Returns the health checker, which diagnoses the cluster and collects the telemetry of all nodes.
    pub fn health_checker(&self) -> &HealthChecker {
        &self.0.health_checker
    }

    /// Returns the settings that apply to the whole cluster.
    pub async fn settings(&self) -> Result<ClusterSettings, Error> {
        self.0.router.fetch_settings().await
    }

    /// Returns Prophet's operators, which move replicas and leaders.
    pub async fn operators(&self) -> Result<OperatorReport, Error> {
        self.0.router.fetch_operators().await
    }

    /// Returns the statistics of all etcd keyspaces.
    pub async fn keyspaces(&self) -> Result<Vec<Keyspace>, Error> {
        self.0.all_keyspaces().await
    }

    /// Returns Prophet's explanation of the current state of `shard`.
    pub async fn explain_shard(&self, shard: ShardId) -> Result<Vec<String>, Error> {
        self.0.router.explain_shard_scheduling(shard).await
    }

    /// Predicts the result of a recovery that gives up the `lost` nodes, without starting it.
    pub async fn preview_recovery(&self, lost: &[String]) -> Result<RecoveryPreview, Error> {
        self.0.recovery.preview(lost).await
    }

    /// Locks and returns the state that tracks this node's part in restoring the cluster from volume snapshots.
    pub fn restore_state(&self) -> MutexGuard<'_, NodeRestoreState> {
        self.0.status.lock_restore_state()
    }

    /// Returns each store's disk report, or `None` for a store that does not respond.
    pub async fn disk_reports(&self) -> Vec<(StoreInfo, Option<DiskReport>)> {
        ReplicaVerifier::new(self.0.router.clone()).disk_reports(DiskRequest::GetDiskReport).await
    }

    /// Compares the hashes of the replicas of each shard.
    pub async fn compare_replicas(&self) -> ReplicaComparison {
        ReplicaVerifier::new(self.0.router.clone()).compare_replicas().await
    }
}
