//! Information about this node that needs no permission. None of it reveals a key.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use matrixkv_base::{
    types::{ClusterId, ClusterVersion, StoreId},
    wire::{Request, Response},
};
use matrixkv_env::Channel;

use super::Gateway;
use crate::{
    metrics::{MetricsAudience, ScrapeTimeMetrics},
    status::{NodeState, ReadinessCheck},
};

/// Timeout for looking up a Redis `SCAN` cursor on the node that issued it.
const CURSOR_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

impl Gateway {
    /// Returns whether the cluster version is at least `version`, so that all nodes support its features.
    pub fn supports_version(&self, version: ClusterVersion) -> bool {
        self.router.supports_version(version)
    }

    /// Returns whether the cluster version is known to be below `version`.
    pub fn is_cluster_version_below(&self, version: ClusterVersion) -> bool {
        self.router.is_cluster_version_below(version)
    }

    /// Returns the cluster version, or `None` until this node has learned it from Prophet.
    pub fn cluster_version(&self) -> Option<ClusterVersion> {
        self.router.known_cluster_version()
    }

    /// Returns this node's store id, or `StoreId::NONE` before the store is registered.
    pub fn store(&self) -> StoreId {
        self.router.own_store_id()
    }

    /// Returns this node's cluster id, which is unset until its store has started.
    pub fn cluster(&self) -> ClusterId {
        self.router.cluster_id()
    }

    /// Returns a random number in `0..end`.
    pub fn random_below(&self, end: u64) -> u64 {
        self.router.rng().below(end)
    }

    /// Returns whether this node can serve at least one shard.
    pub async fn can_serve(&self) -> bool {
        self.router.is_ready() && self.router.check_can_serve_requests().await.problem.is_none()
    }

    /// Runs all readiness checks. With `is_strict`, the node must also have rejoined its cluster since it started.
    pub async fn readiness(&self, is_strict: bool) -> Vec<ReadinessCheck> {
        let is_ready = |checks: &[ReadinessCheck]| !checks.iter().any(ReadinessCheck::blocks_readiness);
        let mut checks = self.router.readiness_checks();
        if let Some((problem, reason)) = checks[0].problem.as_mut().zip(self.access.why_not_joined()) {
            *problem += &format!(": {reason}");
        }
        if let Some(reason) = self.access.missing_admin_reason() {
            checks.push(ReadinessCheck { name: "users", is_required: true, problem: Some(reason.into()) });
        }
        if is_ready(&checks) {
            checks.push(self.router.check_can_serve_requests().await);
        }
        checks.extend(self.status.check_peers());
        if self.status.state() == NodeState::DiskFull {
            checks.push(ReadinessCheck {
                name: "disk",
                is_required: false,
                problem: Some("the disk of this node is full".into()),
            });
        }
        if is_strict {
            checks.extend(self.status.rejoin.check_strict_readiness(&self.env, is_ready(&checks)).await);
        }
        // Add the configuration warnings from startup. Skip them if the node has not joined its cluster, because the
        // explanation from `why_not_joined` already includes them.
        if let Some(warnings) = self.status.startup_warnings().filter(|_| self.access.why_not_joined().is_none()) {
            match checks.iter_mut().filter(|check| check.is_required).find_map(|check| check.problem.as_mut()) {
                Some(problem) => *problem += &format!("; {warnings}"),
                None => {
                    checks.push(ReadinessCheck { name: "configuration", is_required: false, problem: Some(warnings) })
                }
            }
        }
        checks
    }

    /// Renders the node's metrics in the Prometheus text format.
    pub fn metrics_text(&self, audience: MetricsAudience) -> String {
        if audience == MetricsAudience::Clients {
            self.metrics.keyspaces.set(&self.local_keyspaces());
        }
        let values = ScrapeTimeMetrics {
            requests_in_flight: self.requests_in_flight.load(Ordering::Relaxed),
            resident_memory_bytes: self.env.resident_bytes(),
            cpu_time: self.env.process_cpu_time(),
            certificate_expiry_unix_time: self.env.network().certificate_expiry(),
            memory_limit_bytes: self.limits.memory_max.unwrap_or_default(),
            time_since_prophet_contact: self.router.time_since_prophet_contact(),
            peer_round_trip_times: self.router.round_trips(),
        };
        self.metrics.encode_text(&values, audience)
    }

    /// Resolves a Redis `SCAN` cursor to its key by querying the stores that may have issued it. Permissions are
    /// checked later, by the scan from that key.
    pub async fn resolve_scan_cursor(&self, cursor: u64, may_be_issuer: impl Fn(StoreId) -> bool) -> Option<Bytes> {
        let addresses: Vec<_> = {
            let address_book = self.router.address_book();
            let issuers = address_book.stores.values().filter(|store| may_be_issuer(store.id));
            issuers
                .filter(|store| !store.state.is_lost_or_removed())
                .map(|store| store.client_address.clone())
                .collect()
        };
        let rpc = self.router.rpc();
        let mut calls = Vec::new();
        for address in &addresses {
            calls.push(rpc.call(
                Channel::Client,
                address,
                Request::ResolveScanCursor(cursor),
                rpc.add_round_trip_margin(CURSOR_LOOKUP_TIMEOUT),
            ));
        }
        join_all(calls).await.into_iter().find_map(|response| match response {
            Ok(Response::ResolvedScanCursor(key)) => key,
            _ => None,
        })
    }
}
