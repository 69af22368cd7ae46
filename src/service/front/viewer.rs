//! The state of the cluster, for a caller with the role viewer.

use std::{collections::BTreeSet, ops::Deref, sync::MutexGuard};

use super::Front;
use crate::{
    api::keyspaces::Keyspace,
    config::ClusterSettings,
    coordinator::{
        health::HealthChecker,
        recovery::Preview,
        verify::{Comparison, Verifier},
    },
    env::Env,
    error::Error,
    restore::Restore,
    router::{ClusterStatus, KnownOperators},
    types::{ReplicaId, Role, ShardId, ShardRoute},
    wire::{DiskReport, DiskRequest, StoreInfo, StoreState},
};

/// A caller that may look at the cluster.
#[derive(Clone)]
pub(crate) struct Viewer<E: Env>(Front<E>);

impl<E: Env> Deref for Viewer<E> {
    type Target = Front<E>;

    fn deref(&self) -> &Front<E> {
        &self.0
    }
}

impl<E: Env> Viewer<E> {
    /// Refuses a caller without the role.
    pub fn new(front: Front<E>) -> Result<Viewer<E>, Error> {
        front.caller.demand(Role::Viewer)?;
        Ok(Viewer(front))
    }

    /// The cluster: from Prophet if it answers soon, otherwise as it was last known.
    pub async fn cluster_status(&self) -> ClusterStatus {
        let mut status = self.0.router.status().await;
        // The counts of a store are those of its last heartbeat, which never changes for a dead one.
        for store in &mut status.stores {
            // Prophet takes a while to miss a store, and a drain is over sooner.
            let is_drained_dead = store.state == StoreState::Draining && self.0.router.is_silent(store.id);
            if store.is_silent() || store.state.is_gone() || is_drained_dead {
                let held = status.routes.iter().filter(|route| route.shard.peer_on(store.id).is_some());
                (store.shard_count, store.leader_count) = (held.count() as u64, 0);
            }
        }
        status
    }

    /// The shards with a replica on this node, and the replicas out of service.
    pub async fn local_shards(&self) -> (Vec<ShardRoute>, BTreeSet<ReplicaId>) {
        self.0.router.local().await
    }

    /// Diagnoses, and the telemetry of all nodes.
    pub fn checker(&self) -> &HealthChecker<E> {
        &self.0.health
    }

    pub async fn settings(&self) -> Result<ClusterSettings, Error> {
        self.0.router.settings().await
    }

    pub async fn operators(&self) -> Result<KnownOperators, Error> {
        self.0.router.operators().await
    }

    /// The keyspaces of etcd's API.
    pub async fn keyspaces(&self) -> Result<Vec<Keyspace>, Error> {
        self.0.all_keyspaces().await
    }

    /// The reasons for the present state of a shard.
    pub async fn explain(&self, shard: ShardId) -> Result<Vec<String>, Error> {
        self.0.router.explain(shard).await
    }

    /// The result that giving up these nodes would have.
    pub async fn preview_recovery(&self, lost: &[String]) -> Result<Preview, Error> {
        self.0.recovery.preview(lost).await
    }

    /// This node's part in restores from snapshots.
    pub fn restore(&self) -> MutexGuard<'_, Restore> {
        self.0.status.restore()
    }

    /// The report of each store on its disk.
    pub async fn disk_reports(&self) -> Vec<(StoreInfo, Option<DiskReport>)> {
        Verifier::new(self.0.router.clone()).reports(DiskRequest::Report).await
    }

    /// Compares the hashes of the replicas of each shard.
    pub async fn compare_replicas(&self) -> Comparison {
        Verifier::new(self.0.router.clone()).compare().await
    }
}
