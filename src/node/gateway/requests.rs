//! The gateway type and its basic requests, which it passes to the router after applying limits and metrics.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_base::{
    config::Limits,
    gauge::gauge,
    log,
    probe::probe,
    types::{ClusterVersion, KeyRange, reserved::is_reserved_key},
    wire::{ExportedPage, FoundValue, Op, PinnedViewId, Read, Write, WriteId, WriteResult},
};
use matrixkv_env::{Platform, Signal};

use super::{
    clients::{ClientCounters, ClientTable, FAILED_LOGIN_WINDOW},
    key_and_size::{RequestKeyAndSize, response_bytes},
};
use crate::{
    access::{AccessControl, Caller, Token},
    budget::ClientResourcePools,
    coordinator::{
        consistent_snapshot::ConsistentSnapshotCoordinator, health::HealthChecker, recovery::RecoveryCoordinator,
    },
    error::{Cause, Error},
    metrics::{Metrics, RedisMetricEvent},
    router::{self, OpResult, Router},
    status::NodeStatus,
    txn::Transactions,
    watch::{Subscriber, TokenFormat, WatchStart, Watcher, Watches},
};

/// The gateway for one caller's requests. It checks permissions, enforces limits and records metrics.
#[derive(Clone)]
pub struct Gateway {
    pub(super) shared: Arc<GatewayShared>,
    pub(super) caller: Caller,
    pub(super) token: Option<Token>,
    pub(super) client_counters: Arc<ClientCounters>,
    /// Whether the caller may access the etcd layer's reserved range; see [`Self::with_etcd_access`].
    pub(super) has_etcd_access: bool,
}

impl Deref for Gateway {
    type Target = GatewayShared;

    fn deref(&self) -> &GatewayShared {
        &self.shared
    }
}

/// The gateway state that all connections of a node share.
pub struct GatewayShared {
    /// Clock, disk, network and tasks of this node.
    pub env: Platform,
    pub(super) router: Router,
    pub status: Arc<NodeStatus>,
    /// The `[limits]` section of the node's configuration.
    pub limits: Limits,
    pub resource_pools: ClientResourcePools,
    pub(super) access: Arc<AccessControl>,
    /// Raised when the node stops.
    pub stop_signal: Signal,
    pub(super) health_checker: HealthChecker,
    pub(super) recovery: RecoveryCoordinator,
    pub(super) transactions: Arc<Transactions>,
    pub(super) consistent_snapshots: ConsistentSnapshotCoordinator,
    pub metrics: Arc<Metrics>,
    watches: Arc<Watches>,
    /// Serializes this node's attempts to reserve the etcd layer's key range, so that they do not compete for the lock
    /// on the row that marks the range as reserved.
    pub(super) etcd_range_reservation_lock: tokio::sync::Mutex<()>,
    pub(super) requests_in_flight: AtomicUsize,
    clients: ClientTable,
}

/// The components of a node that serve client requests. Some are also used by the node's other tasks.
pub(crate) struct ClientServices {
    router: Router,
    pub transactions: Arc<Transactions>,
    pub watches: Arc<Watches>,
    pub snapshots: ConsistentSnapshotCoordinator,
    budget: ClientResourcePools,
    access: Arc<AccessControl>,
    metrics: Arc<Metrics>,
    stop: Signal,
}

impl ClientServices {
    pub fn new(
        router: Router,
        limits: &Limits,
        access: Arc<AccessControl>,
        metrics: Arc<Metrics>,
        stop: Signal,
    ) -> Self {
        let budget = ClientResourcePools::new(limits);
        let transactions =
            Arc::new(Transactions::new(router.clone(), limits, budget.response_bytes.clone(), metrics.clone()));
        gauge("transactions", &transactions, Transactions::unfinished_count);
        let watches = Arc::new(Watches::new(router.clone(), limits, access.clone(), metrics.clone(), stop.clone()));
        let snapshots = ConsistentSnapshotCoordinator::new(router.clone(), limits);
        ClientServices { router, transactions, watches, snapshots, budget, access, metrics, stop }
    }
}

/// Counts a request as in flight, both for the node and for its client address, until dropped.
pub struct InFlightRequestGuard<'a>(
    #[expect(dead_code, reason = "they are kept for their drop")] [CounterGuard<'a>; 2],
);

/// A guard that decrements a counter on drop.
struct CounterGuard<'a>(&'a AtomicUsize);

impl CounterGuard<'_> {
    /// Increments `count` and returns a guard, or returns `None` if the counter has already reached `max`.
    #[inline]
    fn try_increment(count: &AtomicUsize, max: usize) -> Option<CounterGuard<'_>> {
        let before = count.fetch_add(1, Ordering::Relaxed);
        let guard = CounterGuard(count);
        if before < max {
            return Some(guard);
        }
        probe!(Protocols, "a node has too many requests in flight");
        None
    }
}

impl Drop for CounterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The error for a request that is rejected because too many requests are in flight, on the node or from one client
/// address.
#[derive(Debug, thiserror::Error)]
pub enum OverloadError {
    /// The node has reached its limit of requests in flight. Holds that limit.
    #[error("overloaded: {0} requests are in flight (limits.requests-in-flight-max)")]
    NodeRequestLimitReached(usize),
    /// The caller's address has reached its limit of requests in flight. Holds that limit.
    #[error("overloaded: {0} requests from this address are in flight (limits.requests-per-client-max)")]
    ClientRequestLimitReached(usize),
}

impl From<OverloadError> for Error {
    fn from(overloaded: OverloadError) -> Error {
        Error::new(Cause::Overloaded, overloaded.to_string())
    }
}

impl Gateway {
    /// Creates a node's gateway on top of `services`. The initial caller has no token.
    pub(crate) fn from_services(env: Platform, services: ClientServices, limits: &Limits) -> Gateway {
        let ClientServices { router, transactions, watches, snapshots, budget, access, metrics, stop } = services;
        let caller = access.refused_client().unwrap_or_else(|| access.caller(None));
        let shared = GatewayShared {
            health_checker: HealthChecker::new(router.clone()),
            recovery: RecoveryCoordinator::new(router.clone()),
            limits: limits.clone(),
            status: router.node_status().clone(),
            etcd_range_reservation_lock: tokio::sync::Mutex::default(),
            requests_in_flight: AtomicUsize::new(0),
            clients: ClientTable::default(),
            env,
            router,
            transactions,
            watches,
            consistent_snapshots: snapshots,
            resource_pools: budget,
            access,
            metrics,
            stop_signal: stop,
        };
        let shared = Arc::new(shared);
        gauge("requests in flight", &shared, |shared| shared.requests_in_flight.load(Ordering::Relaxed));
        gauge("requests in flight by address", &shared, |shared| {
            shared.clients.sum_over_clients(|client| &client.in_flight)
        });
        gauge("watchers by address", &shared, |shared| shared.clients.sum_over_clients(|client| &client.watchers));
        gauge("watchers in the metrics", &shared.metrics, |metrics| metrics.watchers.get().unsigned_abs() as usize);
        Gateway { shared, client_counters: Arc::default(), caller, token: None, has_etcd_access: false }
    }

    /// Returns a gateway for a connection from `address`. All connections from one address count against the same
    /// per-client limits.
    pub fn for_client(&self, address: &str) -> Gateway {
        // Limit the table of client addresses to `4 * connections_max` entries. The HTTP, Redis and etcd ports each
        // allow `connections_max` connections, so connected clients fill only about three quarters of the table.
        Gateway {
            client_counters: self.clients.get_or_insert(address, 4 * self.limits.connections_max),
            ..self.clone()
        }
    }

    /// Records a failed login, and delays the response if the client's address has had too many. Valid tokens are never
    /// delayed, so one client cannot lock out others behind the same proxy.
    pub async fn on_failed_login(&self) {
        let count = self.client_counters.record_failed_login(self.env.now());
        let limit = self.limits.failed_logins_per_client_max;
        if count == limit + 1 {
            log::warn!(
                from = self.client_counters.address,
                "too many wrong tokens: delaying the responses to failed logins (limits.failed-logins-per-client-max)"
            );
        }
        if count > limit {
            self.env.sleep(FAILED_LOGIN_WINDOW).await;
        }
    }

    /// Returns a gateway that acts for the client with this `token`. A closed cluster refuses all its requests.
    pub fn for_token(&self, token: Option<&Token>) -> Gateway {
        self.for_caller(self.access.refused_client().unwrap_or_else(|| self.access.caller(token)), token)
    }

    /// Returns a gateway like [`Self::for_token`] that also works in a closed cluster, for administration and restores.
    pub fn for_administration(&self, token: Option<&Token>) -> Gateway {
        self.for_caller(self.access.caller(token), token)
    }

    fn for_caller(&self, caller: Caller, token: Option<&Token>) -> Gateway {
        Gateway {
            shared: self.shared.clone(),
            caller,
            token: token.cloned(),
            client_counters: self.client_counters.clone(),
            has_etcd_access: false,
        }
    }

    /// Returns the caller that this gateway acts for.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns a gateway that authenticates the same token again, because its user may have been changed or removed.
    pub fn reauthenticate(&self) -> Gateway {
        // A refused client must stay refused. Any other caller was admitted, and an open cluster never closes.
        match self.caller {
            Caller::NotReady(_) | Caller::ClusterClosed => self.for_token(self.token.as_ref()),
            _ => self.for_administration(self.token.as_ref()),
        }
    }

    /// Returns the client's host address, for logs.
    pub fn client_address(&self) -> &str {
        &self.client_counters.address
    }

    /// Records an event of the Redis port in the metrics.
    pub fn record_redis_event(&self, event: RedisMetricEvent) {
        self.metrics.record_redis_event(event);
    }

    /// Deletes the keys in `range`. Fails unless the caller may write all of them.
    pub async fn delete_range(&self, range: KeyRange) -> Result<(), Error> {
        if !range.subtract(self.caller.restrict_to_writable()?.readable_ranges(range.clone())?).is_empty() {
            let name = self.caller.name();
            return Err(Error::denied(format!("the user {name:?} may not write all keys in this range")));
        }
        self.delete_ranges(&[range]).await
    }

    /// Deletes all keys that the caller may write.
    pub async fn delete_all_writable_keys(&self) -> Result<(), Error> {
        let ranges = self.caller.restrict_to_writable()?.readable_ranges(KeyRange::all())?;
        self.delete_ranges(&ranges).await
    }

    async fn delete_ranges(&self, ranges: &[KeyRange]) -> Result<(), Error> {
        ranges.iter().for_each(|range| self.audit_deletion(range));
        let key_and_size =
            RequestKeyAndSize(ranges.first().map(|range| range.start.clone().into()).unwrap_or_default(), 0);
        self.run_with_key_metrics("delete_range", key_and_size, |()| 0, self.delete_outside_etcd_range(ranges)).await
    }

    /// Starts a watch. Every write that is sent after this call returns produces an event.
    pub async fn watch(&self, start: WatchStart, token_format: TokenFormat) -> Result<Watcher, Error> {
        let caller = self.caller.clone();
        let token = self.token.clone();
        let subscriber = Subscriber { caller, token, client_watcher_count: self.client_counters.watchers.clone() };
        self.run_with_metrics("watch", self.watches.begin(subscriber, start, token_format)).await
    }

    /// Reads a key. Returns `None` if the key does not exist.
    pub fn read(&self, read: Read) -> impl Future<Output = Result<Option<FoundValue>, Error>> {
        self.execute(Op::Read(read)).map(|response| router::expect_found(response?))
    }

    /// Writes or deletes a single key.
    pub fn write(&self, write: Write) -> impl Future<Output = Result<WriteResult, Error>> {
        self.execute(Op::Write(write)).map(|response| router::expect_written(response?))
    }

    /// Checks the caller's permissions, and sends `op` to the shard that holds its key.
    pub async fn execute(&self, mut op: Op) -> Result<OpResult, Error> {
        self.caller.require_op_access(&op)?;
        if let Op::Write(Write { key, id: Some(id), .. }) = &mut op {
            *id = self.scope_write_id_to_caller(*id, key.len());
        }
        // A split is allowed in the reserved range, because it neither reveals nor changes a key.
        if is_reserved_key(op.key()) && !matches!(op, Op::Split { .. }) {
            return self.guard_etcd_range(!op.is_read(), || self.send(op)).await;
        }
        self.send(op).await
    }

    /// Scopes a write `id` to the caller, so that different users can use the same `Idempotency-Key`. `key_bytes`, the
    /// length of the request's longest key, determines whether the id may be stored in an overflow bucket.
    pub(super) fn scope_write_id_to_caller(&self, id: WriteId, key_bytes: usize) -> WriteId {
        // A write id is recorded in its key's row. If that row is full, the id may spill into an extra row (a bucket)
        // with a longer key. Allow spilling only if the bucket's key is within the key length limit, because a scan
        // page may end at a bucket, and the client then sends that key back to get the next page.
        let fits = key_bytes + WriteId::OVERFLOW_KEY_SUFFIX_BYTES <= self.limits.key_bytes_max;
        let mut id = id.with_overflow_bucket_allowed(fits);
        if id.has_idempotency_key_hash() && !self.router.supports_version(ClusterVersion::RELEASE_0_2_0) {
            id = id.without_idempotency_key();
        }
        match &self.caller {
            Caller::User(user) if id.is_stored_in_key_row() => id.scoped_to_user(&user.name),
            _ => id,
        }
    }

    /// Exports a page from the shard that contains `from`; see [`Op::Export`].
    pub(super) async fn export(
        &self,
        from: Bytes,
        view: Option<PinnedViewId>,
        bytes_max: u32,
    ) -> Result<ExportedPage, Error> {
        let response = self.send(Op::Export { from, view, bytes_max, wants_ttls: true }).await?;
        self.hide_etcd_range_in_export(router::expect_exported(response)?).await
    }

    fn send(&self, op: Op) -> impl Future<Output = Result<OpResult, Error>> {
        self.run_with_key_metrics(
            op.name(),
            RequestKeyAndSize::from_op(&op),
            response_bytes,
            self.router.send_with_origin(self.fair_queueing_origin(), op),
        )
    }

    /// Counts a request as in flight until the result is dropped. Fails if the node or the client address is at its
    /// limit.
    pub fn try_admit(&self) -> Result<InFlightRequestGuard<'_>, OverloadError> {
        let Limits { requests_in_flight_max: node_max, requests_per_client_max: client_max, .. } = self.limits;
        // Take the node's slot first, and try the client's only if that succeeded. If two requests competed for the
        // last slot of each kind and each won one of them, both would be refused.
        let node_slot = CounterGuard::try_increment(&self.requests_in_flight, node_max)
            .ok_or(OverloadError::NodeRequestLimitReached(node_max))?;
        let client_slot = CounterGuard::try_increment(&self.client_counters.in_flight, client_max)
            .ok_or(OverloadError::ClientRequestLimitReached(client_max))?;
        Ok(InFlightRequestGuard([node_slot, client_slot]))
    }

    /// Admits a request like [`Self::try_admit`], and on failure counts a refused request of this `kind` in the
    /// metrics.
    pub fn admit(&self, kind: &'static str) -> Result<InFlightRequestGuard<'_>, OverloadError> {
        self.try_admit().inspect_err(|_| self.metrics.record_request(kind, "refused", Duration::ZERO))
    }
}
