//! Sends requests to the router, with limits and metrics.

use std::{
    ops::Deref,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;

use super::{
    clients::{Client, Clients, LOGIN_PERIOD},
    subject::{Subject, answer_bytes},
};
use crate::{
    access::{Access, Caller, Token},
    budget::Budget,
    config::Limits,
    coordinator::{cut::CutCoordinator, health::HealthChecker, recovery::RecoveryCoordinator},
    env::{Env, Signal},
    error::{Cause, Error},
    etcd_layer::{Layer, rows::is_reserved_key},
    gauge::gauge,
    log,
    metrics::{Metrics, RedisEvent},
    planted,
    probe::probe,
    router::{self, Answer, Router},
    status::NodeStatus,
    txn::Transactions,
    types::{ClusterVersion, KeyRange},
    watch::{Ids, Start, Subscriber, Watcher, Watches},
    wire::{Exported, Found, HeldView, Op, Read, Write, WriteId, Written},
};

/// Takes the requests of one caller.
#[derive(Clone)]
pub struct Front<E: Env> {
    pub(super) parts: Arc<Parts<E>>,
    pub(super) caller: Caller,
    pub(super) token: Option<Token>,
    pub(super) client: Arc<Client>,
    /// See [`Self::for_etcd_rows`].
    pub(super) has_etcd_rows: bool,
}

impl<E: Env> Deref for Front<E> {
    type Target = Parts<E>;

    fn deref(&self) -> &Parts<E> {
        &self.parts
    }
}

/// The state that all connections share.
pub struct Parts<E: Env> {
    /// Clock, disk, network and tasks of this node.
    pub env: E,
    pub(super) router: Router<E>,
    pub(crate) status: Arc<NodeStatus>,
    /// `[limits]`.
    pub limits: Limits,
    pub(crate) budget: Budget,
    pub(super) access: Arc<Access>,
    /// Raised when the node stops.
    pub stop: Signal,
    pub(super) health: HealthChecker<E>,
    pub(super) recovery: RecoveryCoordinator<E>,
    pub(super) transactions: Arc<Transactions<E>>,
    pub(super) cuts: CutCoordinator<E>,
    pub(crate) metrics: Arc<Metrics>,
    watches: Arc<Watches<E>>,
    /// The calls that want to reserve the range of the etcd layer wait here, so that only one takes the lock of its row.
    pub(super) reserving: tokio::sync::Mutex<()>,
    /// The layer has a front itself, so it is set afterwards.
    pub(super) layer: OnceLock<Weak<Layer>>,
    pub(super) in_flight: AtomicUsize,
    clients: Clients,
}

/// The parts of a node that do the work of its clients. The node's other tasks use some of them too.
pub(crate) struct Services<E: Env> {
    router: Router<E>,
    pub transactions: Arc<Transactions<E>>,
    pub watches: Arc<Watches<E>>,
    pub cuts: CutCoordinator<E>,
    budget: Budget,
    access: Arc<Access>,
    metrics: Arc<Metrics>,
    stop: Signal,
}

impl<E: Env> Services<E> {
    pub fn new(router: Router<E>, limits: &Limits, access: Arc<Access>, metrics: Arc<Metrics>, stop: Signal) -> Self {
        let budget = Budget::new(limits);
        let transactions = Arc::new(Transactions::new(router.clone(), limits, budget.answers.clone(), metrics.clone()));
        gauge("transactions", &transactions, Transactions::unfinished);
        let watches = Arc::new(Watches::new(router.clone(), limits, access.clone(), metrics.clone(), stop.clone()));
        let cuts = CutCoordinator::new(router.clone(), limits);
        Services { router, transactions, watches, cuts, budget, access, metrics, stop }
    }
}

/// A request in flight, until it is dropped: in the count of the node, and in that of its client.
pub struct InFlight<'a>(#[expect(dead_code, reason = "they are kept for their drop")] [Counted<'a>; 2]);

/// One in a count, until it is dropped.
struct Counted<'a>(&'a AtomicUsize);

impl Counted<'_> {
    #[inline]
    fn within(count: &AtomicUsize, max: usize) -> Option<Counted<'_>> {
        let (before, counted) = (count.fetch_add(1, Ordering::Relaxed), Counted(count));
        if before < max {
            return Some(counted);
        }
        planted!(CountRefused, std::mem::forget(counted));
        probe!(Protocols, "a node has too many requests in flight");
        None
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Too many requests are in flight.
#[derive(Debug, thiserror::Error)]
pub enum Overloaded {
    /// On this node.
    #[error("overloaded: {0} requests are in flight (limits.requests-in-flight-max)")]
    Node(usize),
    /// From the caller's address.
    #[error("overloaded: {0} requests from this address are in flight (limits.requests-per-client-max)")]
    Client(usize),
}

impl From<Overloaded> for Error {
    fn from(overloaded: Overloaded) -> Error {
        Error::new(Cause::Overloaded, overloaded.to_string())
    }
}

impl<E: Env> Front<E> {
    /// The front of a node with these services.
    pub(crate) fn over(env: E, services: Services<E>, limits: &Limits) -> Front<E> {
        let Services { router, transactions, watches, cuts, budget, access, metrics, stop } = services;
        let caller = access.caller(None);
        let parts = Parts {
            health: HealthChecker::new(router.clone()),
            recovery: RecoveryCoordinator::new(router.clone()),
            limits: limits.clone(),
            status: router.node().clone(),
            reserving: tokio::sync::Mutex::default(),
            layer: OnceLock::new(),
            in_flight: AtomicUsize::new(0),
            clients: Clients::default(),
            env,
            router,
            transactions,
            watches,
            cuts,
            budget,
            access,
            metrics,
            stop,
        };
        let parts = Arc::new(parts);
        gauge("requests in flight", &parts, |parts| parts.in_flight.load(Ordering::Relaxed));
        gauge("requests in flight by address", &parts, |parts| parts.clients.sum(|client| &client.in_flight));
        gauge("watchers by address", &parts, |parts| parts.clients.sum(|client| &client.watchers));
        gauge("watchers in the metrics", &parts.metrics, |metrics| metrics.watchers.get().unsigned_abs() as usize);
        Front { parts, client: Arc::default(), caller, token: None, has_etcd_rows: false }
    }

    /// Takes the requests of a connection from `address`.
    pub fn for_client(&self, address: &str) -> Front<E> {
        // The table of clients has two entries for each connection that the HTTP and the Redis port allow.
        Front { client: self.clients.at(address, 4 * self.limits.connections_max), ..self.clone() }
    }

    /// Counts a wrong token, and waits if the client's address has sent too many. Valid tokens never wait, so one
    /// client cannot lock out the others behind the same proxy.
    pub async fn fail_login(&self) {
        let (count, most) = (self.client.fail_login(self.env.now()), self.limits.failed_logins_per_client_max);
        if count == most + 1 {
            log::warn!(
                from = self.client.address,
                "too many wrong tokens: their answers wait (limits.failed-logins-per-client-max)"
            );
        }
        if count > most {
            self.env.sleep(LOGIN_PERIOD).await;
        }
    }

    /// Takes the requests of the user with this token.
    pub fn for_token(&self, token: Option<&Token>) -> Front<E> {
        Front {
            parts: self.parts.clone(),
            caller: self.access.caller(token),
            token: token.cloned(),
            client: self.client.clone(),
            has_etcd_rows: false,
        }
    }

    /// The sender of these requests.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// As the same caller, who may have been removed meanwhile.
    pub fn again(&self) -> Front<E> {
        self.for_token(self.token.as_ref())
    }

    /// The host of the client, for logs.
    pub(crate) fn client_address(&self) -> &str {
        &self.client.address
    }

    /// Counts an event of the Redis port.
    pub(crate) fn count_redis(&self, event: RedisEvent) {
        self.metrics.redis(event);
    }

    /// Deletes the keys of `range`, if the caller may write them all.
    pub(crate) async fn delete_range(&self, range: KeyRange) -> Result<(), Error> {
        if !range.without(self.caller.writer()?.readable(range.clone())?).is_empty() {
            let name = self.caller.name();
            return Err(Error::denied(format!("not all keys of this range may be written, by the user {name:?}")));
        }
        self.delete_ranges(&[range]).await
    }

    /// Deletes all keys that the caller may write.
    pub(crate) async fn delete_all(&self) -> Result<(), Error> {
        let ranges = self.caller.writer()?.readable(KeyRange::all())?;
        self.delete_ranges(&ranges).await
    }

    async fn delete_ranges(&self, ranges: &[KeyRange]) -> Result<(), Error> {
        ranges.iter().for_each(|range| self.audit_deletion(range));
        let subject = Subject(ranges.first().map(|range| range.start.clone().into()).unwrap_or_default(), 0);
        self.measured_on("delete_range", subject, |()| 0, self.delete_unreserved(ranges)).await
    }

    /// Begins a watch. Every write that is sent after this has returned becomes an event.
    pub(crate) async fn watch(&self, start: Start, ids: Ids) -> Result<Watcher<E>, Error> {
        let (caller, token) = (self.caller.clone(), self.token.clone());
        let subscriber = Subscriber { caller, token, watchers: self.client.watchers.clone() };
        self.measured("watch", self.watches.begin(subscriber, start, ids)).await
    }

    /// Reads a key: `None` where it is missing.
    pub fn read(&self, read: Read) -> impl Future<Output = Result<Option<Found>, Error>> {
        self.execute(Op::Read(read)).map(|answer| router::found(answer?))
    }

    /// Changes a key.
    pub fn write(&self, write: Write) -> impl Future<Output = Result<Written, Error>> {
        self.execute(Op::Write(write)).map(|answer| router::written(answer?))
    }

    /// Sends `op` to the shard of its key.
    pub async fn execute(&self, mut op: Op) -> Result<Answer, Error> {
        self.caller.demand_op(&op)?;
        if let Op::Write(Write { key, id: Some(id), .. }) = &mut op {
            *id = self.own_id(*id, key.len());
        }
        // A split neither shows nor changes a key.
        if is_reserved_key(op.key()) && !matches!(op, Op::Split { .. }) {
            return self.guarded(!op.is_read(), || self.send(op)).await;
        }
        self.send(op).await
    }

    /// `id` as that of the caller, so that another user's request with the same `Idempotency-Key` is another write.
    /// The request's longest key has `key_bytes`.
    pub(super) fn own_id(&self, id: WriteId, key_bytes: usize) -> WriteId {
        // A page of a scan may end at a bucket, whose key then comes back in a request.
        let fits = key_bytes + WriteId::BUCKET_BYTES <= self.limits.key_bytes_max;
        let mut id = id.spilling(fits);
        if id.has_name() && !self.router.knows(ClusterVersion::SAFE_DEFAULTS) {
            id = id.without_name();
        }
        match &self.caller {
            Caller::User(user) if id.is_kept_in_row() => id.of_user(&user.name),
            _ => id,
        }
    }

    /// A page of the shard that has `from`, see [`Op::Export`].
    pub(super) async fn export(&self, from: Bytes, view: Option<HeldView>, bytes_max: u32) -> Result<Exported, Error> {
        let answer = self.send(Op::Export { from, view, bytes_max, wants_ttls: true }).await?;
        self.exported(router::exported(answer)?).await
    }

    fn send(&self, op: Op) -> impl Future<Output = Result<Answer, Error>> {
        self.measured_on(op.name(), Subject::of(&op), answer_bytes, self.router.send_for(self.origin(), op))
    }

    /// Counts a request as in flight, unless too many are.
    pub fn try_admit(&self) -> Result<InFlight<'_>, Overloaded> {
        let Limits { requests_in_flight_max: all_max, requests_per_client_max: own_max, .. } = self.limits;
        // One after the other. Two requests that each took one of the last two places would both be refused.
        let of_node = Counted::within(&self.in_flight, all_max).ok_or(Overloaded::Node(all_max))?;
        let of_client = Counted::within(&self.client.in_flight, own_max).ok_or(Overloaded::Client(own_max))?;
        Ok(InFlight([of_node, of_client]))
    }

    /// As [`Self::try_admit`]. A request that is not admitted is refused.
    pub fn admit(&self, kind: &'static str) -> Result<InFlight<'_>, Overloaded> {
        self.try_admit().inspect_err(|_| self.metrics.request(kind, "refused", Duration::ZERO))
    }
}
