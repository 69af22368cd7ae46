//! Implements the etcd layer's [`Host`] trait for a node.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use matrixkv_etcd::{Error, Host, Node, Pending, Permit, Pool, rows::RESERVED};

use super::{error::layer_error, faults};
use crate::{
    env::Env,
    front::Front,
    router::{CallError, Router},
    status::Check,
    types::{Instant, KeyRange, StoreId},
    wire::{EtcdMessage, EtcdPort, Forwarded, Response, StoreInfo},
};

#[derive(Clone)]
pub(super) struct NodeHost<E: Env> {
    pub front: Front<E>,
    pub router: Router<E>,
}

impl<E: Env> NodeHost<E> {
    pub fn new(front: Front<E>, router: Router<E>) -> Self {
        NodeHost { front, router }
    }
}

impl<E: Env> Host for NodeHost<E> {
    fn now(&self) -> Instant {
        self.front.env.now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.front.env.sleep(duration).boxed()
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.front.env.spawn(name, task);
    }

    fn let_others_run(&self) -> BoxFuture<'_, ()> {
        self.front.env.let_others_run().boxed()
    }

    fn random(&self) -> u64 {
        self.router.rng().id()
    }

    fn stopped(&self) -> BoxFuture<'_, ()> {
        self.front.stop.raised().boxed()
    }

    fn is_cut_off(&self) -> bool {
        self.front.status.is_cut_off()
    }

    fn has_waited_for_disks(&self, key: &[u8], period: Duration) -> bool {
        self.router.has_waited_for_disks(key, period)
    }

    fn is_stopping(&self) -> bool {
        self.front.status.is_stopping()
    }

    fn readiness(&self) -> Pending<'_, ()> {
        let judge = |checks: Vec<Check>| match checks.into_iter().find(Check::fails).and_then(|check| check.trouble) {
            Some(trouble) => Err(Error::unavailable(trouble)),
            None => Ok(()),
        };
        self.front.readiness(false).map(judge).boxed()
    }

    fn memory(&self, pool: Pool, bytes: usize) -> Option<Permit<'static>> {
        let pool = match pool {
            Pool::Requests => &self.front.budget.requests,
            Pool::Lists if !self.front.budget.answers.leaves_a_quarter(bytes) => return None,
            Pool::Answers | Pool::Lists => &self.front.budget.answers,
            Pool::Events => &self.front.budget.pipelines,
        };
        Some(Box::new(pool.take_or_all(bytes).ok()?))
    }

    fn count_watches(&self, watchers: i64, events: u64) {
        self.front.count_watches(watchers, events);
    }

    fn demand_registered(&self) -> Result<(), Error> {
        self.router.demand_registered().map(drop).map_err(layer_error)
    }

    fn restored(&self) -> u64 {
        self.router.address_book().restored().unwrap_or(0)
    }

    fn recoveries(&self, key: &[u8]) -> Option<u64> {
        self.router.routes().find(key).map(|route| route.shard.epoch.losses_of_keys())
    }

    fn is_reserved(&self) -> Pending<'_, bool> {
        self.router.is_reserved().map(|is_reserved| is_reserved.map_err(layer_error)).boxed()
    }

    fn reserve(&self) -> Pending<'_, ()> {
        // The reservation precedes the client's write, so that write has certainly not happened, whatever the
        // reservation's outcome.
        async move { self.front.reserve_range().await.map_err(|error| layer_error(error.without_effect())) }.boxed()
    }

    fn full_nodes(&self) -> Vec<u64> {
        let is_full = |store: &&StoreInfo| store.capacity > 0 && store.available == 0;
        let full = Vec::from_iter(self.router.address_book().stores.values().filter(is_full).map(|store| store.id));
        if full.is_empty() {
            return Vec::new();
        }
        let reserved = KeyRange::of_prefix(RESERVED);
        let mut blocking = BTreeSet::new();
        for route in self.router.routes().all().iter().filter(|route| route.shard.range.overlaps(&reserved)) {
            let own = Vec::from_iter(route.shard.voters().map(|peer| peer.store).filter(|store| full.contains(store)));
            // If a majority of the voters has space, leadership moves to one of them and writes continue.
            if 2 * own.len() >= route.shard.voters().count() {
                blocking.extend(own.into_iter().map(|store| store.0));
            }
        }
        blocking.into_iter().collect()
    }

    fn identity(&self) -> (u64, u64) {
        (self.router.cluster().0, self.router.store().0)
    }

    fn nodes(&self) -> Vec<Node> {
        let address_book = self.router.address_book();
        let stores = address_book.stores.values().filter(|store| !store.state.is_gone());
        let node = |store: &StoreInfo| Node {
            id: store.id.0,
            name: store.name.clone(),
            peer_url: format!("http://{}", store.raft_address),
            url: match &store.etcd_port {
                EtcdPort::Unknown => None,
                EtcdPort::Closed => Some(String::new()),
                EtcdPort::At(url) => Some(url.clone()),
            },
            retention: store.etcd_retention,
        };
        stores.map(node).collect()
    }

    fn leader_of(&self, key: &[u8], failures: usize) -> Option<u64> {
        self.router.guess_leader(key, failures).map(|store| store.0)
    }

    fn has_led_since(&self, key: &[u8], time: Instant) -> bool {
        self.router.has_led_since(key, time)
    }

    fn leaderships(&self) -> u64 {
        self.router.etcd_leaderships()
    }

    fn patience(&self, usual: Duration) -> Duration {
        self.router.rpc().patience(usual)
    }

    fn call(&self, node: u64, message: Bytes, timeout: Duration) -> Pending<'_, Bytes> {
        let reply = move |response| match response {
            Ok(Response::Etcd(EtcdMessage(reply))) => Ok(reply),
            Err(CallError::NotSent) | Ok(Response::NotForwarded) => {
                Err(Error::unavailable(format_args!("{} cannot be reached", StoreId(node))))
            }
            _ => Err(Error::UNKNOWN),
        };
        faults::call::<E, _>(self, move |host| {
            host.router.call_store(StoreId(node), Forwarded::Etcd(EtcdMessage(message)), timeout).map(reply).boxed()
        })
    }
}
