//! Implements the etcd layer's [`Host`] trait for a node.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use matrixkv_base::{
    types::{Instant, KeyRange, StoreId},
    wire::{EtcdMessage, EtcdPortStatus, ForwardedRequest, Response, StoreInfo},
};
use matrixkv_etcd::{Error, Host, MemoryPoolKind, Node, Permit, ResultFuture, rows::RESERVED_RANGE_START};
use matrixkv_node::{
    gateway::Gateway,
    router::{CallError, Router},
    status::ReadinessCheck,
};

use super::{error::to_etcd_error, faults};

/// The node's gateway and router, through which the etcd layer uses the node and the cluster's storage.
#[derive(Clone)]
pub(super) struct NodeHost {
    pub gateway: Gateway,
    pub router: Router,
}

impl NodeHost {
    pub fn new(gateway: Gateway, router: Router) -> Self {
        NodeHost { gateway, router }
    }
}

impl Host for NodeHost {
    fn now(&self) -> Instant {
        self.gateway.env.now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.gateway.env.sleep(duration).boxed()
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.gateway.env.spawn(name, task);
    }

    fn yield_now(&self) -> BoxFuture<'_, ()> {
        self.gateway.env.yield_now().boxed()
    }

    fn random(&self) -> u64 {
        self.router.rng().nonzero_id()
    }

    fn stopped(&self) -> BoxFuture<'_, ()> {
        self.gateway.stop_signal.raised().boxed()
    }

    fn is_isolated(&self) -> bool {
        self.gateway.status.is_isolated()
    }

    fn is_quorum_stalled(&self, key: &[u8], period: Duration) -> bool {
        self.router.is_quorum_stalled(key, period)
    }

    fn is_stopping(&self) -> bool {
        self.gateway.status.is_stopping()
    }

    fn check_readiness(&self) -> ResultFuture<'_, ()> {
        let to_result = |checks: Vec<ReadinessCheck>| match checks
            .into_iter()
            .find(ReadinessCheck::blocks_readiness)
            .and_then(|check| check.problem)
        {
            Some(problem) => Err(Error::unavailable(problem)),
            None => Ok(()),
        };
        self.gateway.readiness(false).map(to_result).boxed()
    }

    fn reserve_memory(&self, pool: MemoryPoolKind, bytes: usize) -> Option<Permit<'static>> {
        let pool = match pool {
            MemoryPoolKind::Requests => &self.gateway.resource_pools.request_body_bytes,
            MemoryPoolKind::RangeReads
                if !self.gateway.resource_pools.response_bytes.would_stay_quarter_free(bytes) =>
            {
                return None;
            }
            MemoryPoolKind::Responses | MemoryPoolKind::RangeReads => &self.gateway.resource_pools.response_bytes,
            MemoryPoolKind::Events => &self.gateway.resource_pools.queued_response_bytes,
        };
        Some(Box::new(pool.try_reserve_capped(bytes).ok()?))
    }

    fn record_watch_metrics(&self, watchers: i64, events: u64) {
        self.gateway.record_watch_metrics(watchers, events);
    }

    fn require_node_registered(&self) -> Result<(), Error> {
        self.router.require_registered().map(drop).map_err(to_etcd_error)
    }

    fn restore_generation(&self) -> u64 {
        self.router.address_book().first_id_after_last_restore().unwrap_or(0)
    }

    fn quorum_loss_recovery_count(&self, key: &[u8]) -> Option<u64> {
        self.router.routes().find(key).map(|route| route.shard.epoch.quorum_losses_including_merged())
    }

    fn is_etcd_key_range_reserved(&self) -> ResultFuture<'_, bool> {
        self.router.is_etcd_range_reserved().map(|is_reserved| is_reserved.map_err(to_etcd_error)).boxed()
    }

    fn reserve_etcd_key_range(&self) -> ResultFuture<'_, ()> {
        // The etcd layer reserves its key range before it executes the client's write. So if reserving fails, even with
        // an unknown outcome, the client's write has certainly not happened.
        async move { self.gateway.reserve_etcd_key_range().await.map_err(|error| to_etcd_error(error.mark_not_done())) }
            .boxed()
    }

    fn nodes_with_full_disk(&self) -> Vec<u64> {
        let is_full = |store: &&StoreInfo| store.disk_capacity_bytes > 0 && store.available_disk_bytes == 0;
        let full = Vec::from_iter(self.router.address_book().stores.values().filter(is_full).map(|store| store.id));
        if full.is_empty() {
            return Vec::new();
        }
        let reserved = KeyRange::of_prefix(RESERVED_RANGE_START);
        let mut blocking = BTreeSet::new();
        for route in self.router.routes().all().iter().filter(|route| route.shard.range.overlaps(&reserved)) {
            let own = Vec::from_iter(route.shard.voters().map(|peer| peer.store).filter(|store| full.contains(store)));
            // Full disks block a shard's writes only if they affect at least half of its voters. If a majority of the
            // voters has space, leadership moves to one of them and writes continue.
            if 2 * own.len() >= route.shard.voters().count() {
                blocking.extend(own.into_iter().map(|store| store.0));
            }
        }
        blocking.into_iter().collect()
    }

    fn cluster_and_node_id(&self) -> (u64, u64) {
        (self.router.cluster_id().0, self.router.own_store_id().0)
    }

    fn nodes(&self) -> Vec<Node> {
        let address_book = self.router.address_book();
        let stores = address_book.stores.values().filter(|store| !store.state.is_lost_or_removed());
        let node = |store: &StoreInfo| Node {
            id: store.id.0,
            name: store.name.clone(),
            peer_url: format!("http://{}", store.raft_address),
            client_url: match &store.etcd_port {
                EtcdPortStatus::Unknown => None,
                EtcdPortStatus::Closed => Some(String::new()),
                EtcdPortStatus::ServedAt(url) => Some(url.clone()),
            },
            auto_compaction_retention: store.etcd_retention,
        };
        stores.map(node).collect()
    }

    fn leader_of(&self, key: &[u8], failures: usize) -> Option<u64> {
        self.router.guess_leader(key, failures).map(|store| store.0)
    }

    fn has_led_since(&self, key: &[u8], time: Instant) -> bool {
        self.router.has_led_since(key, time)
    }

    fn local_leadership_version(&self) -> u64 {
        self.router.etcd_leadership_fingerprint()
    }

    fn add_round_trip_margin(&self, usual: Duration) -> Duration {
        self.router.rpc().add_round_trip_margin(usual)
    }

    fn call_node(&self, node: u64, message: Bytes, timeout: Duration) -> ResultFuture<'_, Bytes> {
        let reply = move |response| match response {
            Ok(Response::Etcd(EtcdMessage(reply))) => Ok(reply),
            Err(CallError::NotSent) | Ok(Response::NotForwarded) => {
                Err(Error::unavailable(format_args!("{} cannot be reached", StoreId(node))))
            }
            _ => Err(Error::UNKNOWN),
        };
        faults::inject_call_faults::<_>(self, move |host| {
            host.router
                .call_store(StoreId(node), ForwardedRequest::Etcd(EtcdMessage(message)), timeout)
                .map(reply)
                .boxed()
        })
    }
}
