//! Information about this node that needs no permission. None of it reveals a key.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;

use super::Front;
use crate::{
    env::{Channel, Env},
    metrics::{Audience, Scrape},
    status::{Check, State},
    types::{ClusterId, ClusterVersion, StoreId},
    wire::{Request, Response},
};

/// Timeout for looking up a Redis `SCAN` cursor on the node that issued it.
const ISSUER_TIMEOUT: Duration = Duration::from_secs(1);

impl<E: Env> Front<E> {
    /// Returns whether the cluster version is at least `version`, so that all nodes support its features.
    pub(crate) fn knows(&self, version: ClusterVersion) -> bool {
        self.router.knows(version)
    }

    /// Returns whether the cluster version is known to be below `version`.
    pub(crate) fn lacks(&self, version: ClusterVersion) -> bool {
        self.router.lacks(version)
    }

    /// Returns the cluster version, or `None` until this node has learned it from Prophet.
    pub(crate) fn cluster_version(&self) -> Option<ClusterVersion> {
        self.router.known_version()
    }

    /// Returns this node's store id, or `StoreId::NONE` before the store is registered.
    pub(crate) fn store(&self) -> StoreId {
        self.router.store()
    }

    /// Returns this node's cluster id, which is unset until its store has started.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.router.cluster()
    }

    pub(crate) fn random_below(&self, end: u64) -> u64 {
        self.router.rng().below(end)
    }

    /// Returns whether this node can serve at least one shard.
    pub(crate) async fn serves(&self) -> bool {
        self.router.ready().is_ok() && self.router.check_service().await.trouble.is_none()
    }

    /// Runs all readiness checks. With `is_strict`, the node must also have rejoined its cluster since it started.
    pub(crate) async fn readiness(&self, is_strict: bool) -> Vec<Check> {
        let is_ready = |checks: &[Check]| !checks.iter().any(Check::fails);
        let mut checks = self.router.checks();
        if let Some((trouble, why)) = checks[0].trouble.as_mut().zip(self.access.reason_to_wait()) {
            *trouble += &format!(": {why}");
        }
        if let Some(why) = self.access.missing_admin() {
            checks.push(Check { name: "users", is_needed: true, trouble: Some(why.into()) });
        }
        if is_ready(&checks) {
            checks.push(self.router.check_service().await);
        }
        checks.extend(self.status.check_peers());
        if self.status.state() == State::DiskFull {
            checks.push(Check {
                name: "disk",
                is_needed: false,
                trouble: Some("the disk of this node is full".into()),
            });
        }
        if is_strict {
            checks.extend(self.status.rejoin.check(&self.env, is_ready(&checks)).await);
        }
        // Add the startup warnings, unless the reason for waiting, which includes them, was added above.
        if let Some(doubts) = self.status.doubts().filter(|_| self.access.reason_to_wait().is_none()) {
            match checks.iter_mut().filter(|check| check.is_needed).find_map(|check| check.trouble.as_mut()) {
                Some(trouble) => *trouble += &format!("; {doubts}"),
                None => checks.push(Check { name: "configuration", is_needed: false, trouble: Some(doubts) }),
            }
        }
        checks
    }

    /// Renders the node's metrics in the Prometheus text format.
    pub(crate) fn metrics_text(&self, audience: Audience) -> String {
        if audience == Audience::Clients {
            self.metrics.keyspaces.set(&self.own_keyspaces());
        }
        let now = Scrape {
            in_flight: self.in_flight.load(Ordering::Relaxed),
            memory: self.env.memory(),
            cpu_time: self.env.process_cpu_time(),
            certificate_end: self.env.certificate_end(),
            memory_limit: self.limits.memory_max.unwrap_or_default(),
            prophet_silence: self.router.prophet_silence(),
            round_trips: self.router.round_trips(),
        };
        self.metrics.text(&now, audience)
    }

    /// Resolves a Redis `SCAN` cursor to its key by querying the stores that may have issued it. Permissions are
    /// checked later, by the scan from that key.
    pub(crate) async fn ask_for_cursor(&self, number: u64, may_be_issuer: impl Fn(StoreId) -> bool) -> Option<Bytes> {
        let addresses: Vec<_> = {
            let address_book = self.router.address_book();
            let issuers = address_book.stores.values().filter(|store| may_be_issuer(store.id));
            issuers.filter(|store| !store.state.is_gone()).map(|store| store.client_address.clone()).collect()
        };
        let (rpc, mut calls) = (self.router.rpc(), Vec::new());
        for address in &addresses {
            calls.push(rpc.call(Channel::Client, address, Request::ScanCursor(number), rpc.patience(ISSUER_TIMEOUT)));
        }
        join_all(calls).await.into_iter().find_map(|answer| match answer {
            Ok(Response::ScanCursor(key)) => key,
            _ => None,
        })
    }
}
