//! The router, which lets any node accept any request. It sends each request to the leader of the key's shard, or a
//! read to a voter on this node, and learns routes from the responses.
//!
//! Invariants:
//! - a write is retried only if a response or the network proves that it had no effect, or if it has an id (asserted);
//! - a read may be retried at any time (simulator check `Linearizable`);
//! - refusals carry routes, so that a node learns them without Prophet (asserted in `requests/mod.rs`);
//! - a request relayed through a third node has the same three outcomes as a direct one: done, not done or unknown
//!   (simulator check `Linearizable`).

mod address_book;
mod admission;
mod calls;
mod cluster;
mod confirmed;
mod discovery;
mod faults;
mod keys;
mod late;
mod leaders;
mod liveness;
mod parts;
mod piggyback;
mod pings;
mod prophet;
mod prophet_calls;
mod ranges;
mod ready;
mod relay;
mod reserved;
mod rotation;
mod routes;
mod rpc;
mod scans;
mod slow;
mod successor;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

pub use address_book::AddressBook;
use admission::AdmissionControl;
pub use admission::RequestOrigin;
pub use calls::{expect_exported, expect_found, expect_written};
pub use cluster::ClusterStatus;
pub(crate) use cluster::PROPHET_RESPONSE_TIMEOUT;
use confirmed::ReadConfirmations;
pub use discovery::{BootstrapStatus, DiscoveredMembers};
pub(crate) use discovery::{fetch_bootstrap_status, fetch_members};
use futures_util::{FutureExt, future::BoxFuture};
use late::LateAttempt;
use liveness::{LastResponseAge, LastResponses};
pub use matrixkv_base::wire::OpResult;
use matrixkv_base::{
    buggify::buggify,
    invariant::invariant,
    mutex::lock,
    planted,
    probe::probe,
    types::{
        ClusterId, ClusterVersion, Instant, Peer, PeerRole, ReplicaId, Rng, ShardId, ShardRoute, StoreId,
        WriteAttemptHistory,
    },
    wire::{DataReply, DataRequest, ForwardedRequest, Op, RangeReply, Refusal, RefusalCause, Response},
};
use matrixkv_env::{Backoff, Channel, Platform};
pub(crate) use parts::{PageRevisionRequirement, ScanPageRequest, ShardScanPage};
use piggyback::RequestStartNotifier;
use pings::PingTracker;
pub use prophet::ProphetClient;
pub(crate) use prophet_calls::OperatorReport;
pub(crate) use ranges::PARTIAL_DELETION_MESSAGE;
use relay::RelayClient;
pub(crate) use reserved::{overlaps_reserved, part_before_reserved, part_in_reserved};
use rotation::ReplicaRotation;
pub use routes::RouteCache;
pub use rpc::{CallError, LocalCall, RpcClient};
pub use scans::{PageCollector, ScanPage, VersionedScanPage, WATCH_LIST_PAGE_BYTES, collect_pages, total_row_bytes};
use slow::{RetryState, SlowRequestLog};
use successor::{LEADER_SEARCH_DELAY, LeaderQueryLimiter};

pub use crate::status::ReadinessCheck;
use crate::{
    Keyspaces,
    error::{Cause, Error, unavailable},
    status::NodeStatus,
};

/// Maximum time that a read waits for one store before it is also sent to another.
const READ_HEDGE_DELAY_MAX: Duration = Duration::from_millis(1000);
/// Minimum number of read attempts that fit into the request deadline: each waits at most the deadline divided by this.
const READ_ATTEMPTS_PER_DEADLINE_MIN: u32 = 4;
/// How long a shard's reads go to its leader after the follower on this node failed to serve one.
const AVOID_FAILED_FOLLOWER_DURATION: Duration = Duration::from_secs(1);
/// How long a write is retried while leadership moves away from a store with a full disk. A longer wait would run into
/// the Redis port's timeout, and the client would then get an unknown outcome instead of a definite refusal.
const FULL_DISK_RETRY_TIMEOUT: Duration = Duration::from_millis(1500);
/// Initial delay before a retry, doubled up to [`RETRY_DELAY_MAX`]. The delay starts short because a shard that was
/// split or moved soon has a leader.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(160);
/// A request backs off after this many attempts, even if each of them returned a new route. Otherwise two stores that
/// each report the other as leader would cause a busy loop.
const ATTEMPTS_WITHOUT_BACKOFF_MAX: u32 = 4;
/// How many attempts at an export's next page go to the store that served its earlier pages, if that store no longer
/// has a replica of the shard. That store may be dead, so later attempts go to a current replica, which reports that
/// the export has expired.
const ORIGINAL_STORE_EXPORT_ATTEMPTS_MAX: u32 = 2;

const NOT_REGISTERED_MESSAGE: &str = "this node is not registered with Prophet yet";

/// The mutable state that all clones of a [`Router`] share.
#[derive(Default)]
struct RouterState {
    route_cache: RouteCache,
    /// The routes of this node's own replicas.
    local_routes: BTreeMap<ShardId, ShardRoute>,
    /// This node's quarantined replicas, each with the reason.
    local_quarantine_reasons: BTreeMap<ShardId, String>,
    /// The quarantined replicas of all stores, as of Prophet's last response.
    cluster_quarantined_replicas: BTreeSet<ReplicaId>,
    local_store_id: StoreId,
    cluster: ClusterId,
    /// The member that leads Prophet, as last reported.
    prophet_leader: ReplicaId,
    /// Whether another node, or this node's own Prophet member, has responded since startup. Peers do not respond to a
    /// node that was started on a stale copy of its data directory, so such a node never becomes ready.
    has_cluster_contact: bool,
    /// When Prophet last responded to this node.
    last_prophet_contact: Option<Instant>,
    /// Whether Prophet last reported that all other stores are missing their heartbeats.
    are_peers_unreachable: bool,
    /// Shards whose follower on this node failed to serve a read, each with the time until which reads go to the
    /// leader.
    lagging_followers: BTreeMap<ShardId, Instant>,
    /// The store that reads currently avoid, because another replica served a read that was still pending there, and
    /// the time until which they avoid it.
    store_avoided_for_reads: Option<(StoreId, Instant)>,
    replica_rotation: ReplicaRotation,
    last_responses: LastResponses,
    read_confirmations: ReadConfirmations,
    leader_queries: LeaderQueryLimiter,
    pings: PingTracker,
    /// When the last route refresh started.
    last_route_refresh_at: Option<Instant>,
    /// Whether a route refresh is in flight.
    is_refreshing: bool,
    slow_log: SlowRequestLog,
    /// Whether the etcd layer's key range is known to be reserved. Never reset, because the reservation is permanent.
    is_etcd_range_reserved: bool,
}

/// Sends a node's requests to shard leaders and to Prophet, with retries. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    env: Platform,
    rpc: RpcClient,
    relay: RelayClient,
    prophet: ProphetClient,
    address_book: Arc<Mutex<AddressBook>>,
    state: Arc<Mutex<RouterState>>,
    rng: Arc<Mutex<Rng>>,
    next_request_notifier: Arc<RequestStartNotifier>,
    admission: AdmissionControl,
    node_status: Arc<NodeStatus>,
    /// The etcd layer, if the node runs one. It is set once, before the node serves requests.
    keyspaces: Arc<OnceLock<Box<dyn Keyspaces>>>,
    entry_bytes_max: u64,
    /// The tick interval of this node's store. A long poll can return up to this much late.
    tick_interval: Duration,
    election_timeout: Duration,
    request_timeout: Duration,
    slow_request_threshold: Duration,
    /// The interval between this node's store heartbeats according to its configuration. The actual interval is shorter
    /// if the cluster's settings need that to detect a down store in time.
    store_heartbeat_interval: Duration,
}

/// The outcome of one attempt at a request, which decides whether and when to retry.
enum AttemptOutcome {
    Done(OpResult),
    Failed(Error),
    /// The attempt had no effect. Retry immediately, because the response carried a better route.
    RetryNow(Error),
    /// The attempt had no effect. Retry after a backoff.
    RetryAfterBackoff(Error),
    /// The hedged attempts that ran in parallel with this one finished first, with this result.
    HedgeFinishedFirst(Result<OpResult, Error>),
    /// The leader's disk is full, but another voter has free space and may become the leader. Retry after a backoff,
    /// until `FULL_DISK_RETRY_TIMEOUT`.
    DiskFull(Error),
    /// The attempt may have taken effect, but the request is idempotent. Retry after a backoff.
    RetryAfterUnknownOutcome(Error),
}

impl AttemptOutcome {
    fn is_unknown(&self) -> bool {
        matches!(self, AttemptOutcome::RetryAfterUnknownOutcome(_))
            || matches!(self, AttemptOutcome::Failed(error) if error.is_outcome_unknown())
    }
}

impl Router {
    /// Creates a router whose route cache starts with the routes saved in `address_book`.
    pub fn new(
        env: Platform,
        rpc: RpcClient,
        prophet: ProphetClient,
        address_book: Arc<Mutex<AddressBook>>,
        config: &matrixkv_base::config::Config,
    ) -> Router {
        let mut state = RouterState::default();
        for route in &lock(&address_book).routes {
            state.route_cache.insert_if_newer(route);
        }
        let rng = Arc::new(Mutex::new(env.rng()));
        let store_heartbeat_interval = config.replication.store_heartbeat_duration;
        let request_timeout = config.limits.request_deadline;
        let slow_request_threshold = config.limits.slow_request;
        let state = Arc::new(Mutex::new(state));
        let relay = RelayClient::new(env.clone(), rpc.clone(), Channel::Client, address_book.clone());
        Router {
            env,
            rpc,
            relay,
            prophet,
            address_book,
            state,
            rng,
            next_request_notifier: Arc::default(),
            admission: AdmissionControl::new(),
            node_status: Arc::default(),
            keyspaces: Arc::default(),
            entry_bytes_max: config.raft.max_entry_bytes,
            tick_interval: config.raft.tick_interval,
            election_timeout: config.raft.tick_interval * config.raft.election_timeout_ticks as u32,
            request_timeout,
            slow_request_threshold,
            store_heartbeat_interval,
        }
    }

    pub(crate) fn env(&self) -> &Platform {
        &self.env
    }

    /// Returns the client for requests to other nodes.
    pub fn rpc(&self) -> &RpcClient {
        &self.rpc
    }

    pub(crate) fn prophet(&self) -> &ProphetClient {
        &self.prophet
    }

    pub(crate) fn next_request_notifier(&self) -> &RequestStartNotifier {
        &self.next_request_notifier
    }

    /// Returns this node's status, such as whether it is starting or serving.
    pub(crate) fn node_status(&self) -> &Arc<NodeStatus> {
        &self.node_status
    }

    /// Locks the address book. Most methods of the router lock it too, so drop the guard before calling one.
    pub fn address_book(&self) -> MutexGuard<'_, AddressBook> {
        lock(&self.address_book)
    }

    /// Locks the route cache. Drop the guard before calling another method of the router.
    pub fn routes(&self) -> impl Deref<Target = RouteCache> {
        struct RouteCacheGuard<'a>(MutexGuard<'a, RouterState>);

        impl Deref for RouteCacheGuard<'_> {
            type Target = RouteCache;

            fn deref(&self) -> &RouteCache {
                &self.0.route_cache
            }
        }

        RouteCacheGuard(lock(&self.state))
    }

    /// Returns the tick interval of this node's store.
    pub(crate) fn tick_interval(&self) -> Duration {
        self.tick_interval
    }

    /// Locks the random generator used for jitter and request ids.
    pub fn rng(&self) -> MutexGuard<'_, Rng> {
        lock(&self.rng)
    }

    /// Returns this node's `limits.request-deadline`.
    pub(crate) fn request_deadline(&self) -> Duration {
        self.request_timeout
    }

    /// Returns whether the cluster version is at least `version`, so that all nodes support its features.
    pub fn supports_version(&self, version: ClusterVersion) -> bool {
        planted!(UseVersionEarly, return true);
        lock(&self.address_book).version >= version
    }

    /// Returns the cluster version, or `None` until this node has learned it from Prophet.
    pub(crate) fn known_cluster_version(&self) -> Option<ClusterVersion> {
        let version = lock(&self.address_book).version;
        (version > ClusterVersion::FIRST || !self.own_store_id().is_none()).then_some(version)
    }

    /// Returns whether the cluster version is known to be below `version`.
    pub(crate) fn is_cluster_version_below(&self, version: ClusterVersion) -> bool {
        self.known_cluster_version().is_some_and(|known| known < version)
    }

    /// Returns the cluster version, or fails if this node has not registered with Prophet yet.
    pub fn require_registered(&self) -> Result<ClusterVersion, Error> {
        self.known_cluster_version().ok_or_else(|| Error::new(Cause::Starting, NOT_REGISTERED_MESSAGE))
    }

    /// Fails unless the cluster version is at least `version`.
    pub(crate) fn require_version(&self, version: ClusterVersion) -> Result<(), Error> {
        let known = self.require_registered()?;
        if self.supports_version(version) {
            return Ok(());
        }
        let reason = format!("this request needs {version}, and the cluster has {}", known.0);
        let reason = format!(
            "{reason}; the cluster version rises when all nodes run a newer build, and none holds the upgrade open"
        );
        Err(Error::new(Cause::ClusterVersionTooOld { needed: version }, reason))
    }

    /// Fails while the cluster refuses writes because it is new and not yet replicated.
    #[inline]
    pub(crate) fn require_writable(&self) -> Result<(), Error> {
        self.node_status.why_writes_refused().map_or(Ok(()), |reason| Err(Error::new(Cause::Starting, reason)))
    }

    /// Fails while this node refuses all client requests for keys, including reads.
    #[inline]
    pub(crate) fn require_serving(&self) -> Result<(), Error> {
        if self.node_status.refusing_reads_since().is_some() { self.require_writable() } else { Ok(()) }
    }

    /// Fails until this node has a registered store and serves keys.
    pub(crate) fn require_store_registered(&self) -> Result<(), Error> {
        self.require_serving()?;
        if self.own_store_id().is_none() { Err(Error::new(Cause::Starting, NOT_REGISTERED_MESSAGE)) } else { Ok(()) }
    }

    /// Returns this node's `raft.max-entry-bytes`.
    pub(crate) fn entry_bytes_max(&self) -> u64 {
        self.entry_bytes_max
    }

    /// Sends `op` to the shard that holds its key, and retries until `limits.request-deadline` expires.
    pub(crate) fn send(&self, op: Op) -> impl Future<Output = Result<OpResult, Error>> {
        self.send_with_origin(RequestOrigin::default(), op)
    }

    /// Sends `op` like [`Self::send`], on behalf of `origin`. Costly requests are queued fairly among origins.
    pub(crate) fn send_with_origin(
        &self,
        origin: RequestOrigin,
        op: Op,
    ) -> impl Future<Output = Result<OpResult, Error>> {
        self.send_with_time_limits(op, origin, None, Duration::MAX).map(|result| result.map(|(response, _)| response))
    }

    /// Sends `op` with retries until `deadline`, which defaults to the request deadline. No retry starts once
    /// `retry_time` has elapsed. Returns the result together with a record of the earlier attempts.
    fn send_with_time_limits(
        &self,
        op: Op,
        origin: RequestOrigin,
        deadline: Option<Instant>,
        retry_time: Duration,
    ) -> BoxFuture<'_, Result<(OpResult, WriteAttemptHistory), Error>> {
        Box::pin(async move {
            if !op.is_read() {
                self.require_writable()?;
            }
            self.require_version(op.min_version())?;
            self.buggify_request(&op)?;
            buggify!(Routing, "request-late");
            if self.next_request_notifier.wake_waiting_background_writes() {
                self.env.yield_now().await;
            }
            let started_at = self.env.now();
            let mut retry_state = RetryState::new(origin, started_at);
            let result = self
                .retry_loop(&op, deadline.unwrap_or(started_at + self.request_timeout), retry_time, &mut retry_state)
                .await;
            buggify!(Routing, "request-answer-late", result);
            Self::buggify_response(&op)?;
            self.log_if_slow(&op, &retry_state);
            if result.is_ok() {
                self.node_status.record_shard_response();
            }
            result
                .map(|response| (response, retry_state.attempts))
                .map_err(|error| error.with_earlier_attempts(retry_state.attempts))
        })
    }

    async fn retry_loop(
        &self,
        op: &Op,
        deadline: Instant,
        retry_time: Duration,
        retry_state: &mut RetryState,
    ) -> Result<OpResult, Error> {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        loop {
            let now = self.env.now();
            if now >= deadline || retry_state.retry_count > 0 && now.since(retry_state.started_at) >= retry_time {
                return Err(self.deadline_error(op, retry_state.last_error.as_ref()));
            }
            invariant!(
                op.is_idempotent() || !retry_state.attempts.may_have_happened(),
                "retrying a non-idempotent write that may have been applied"
            );
            retry_state.last_attempt_at = now;
            let outcome = self.try_one_replica(op, retry_state, now, deadline - now).await;
            probe!(
                Routing,
                matches!(outcome, AttemptOutcome::RetryAfterUnknownOutcome(_)),
                "a router repeats a write with an id whose outcome is unknown"
            );
            probe!(
                Routing,
                retry_state.attempts.may_have_happened()
                    && matches!(outcome, AttemptOutcome::RetryNow(_) | AttemptOutcome::RetryAfterBackoff(_)),
                "a retry is refused after a try that may have happened"
            );
            retry_state.attempts.record_attempt(matches!(outcome, AttemptOutcome::RetryAfterUnknownOutcome(_)));
            match outcome {
                AttemptOutcome::Done(value) => return Ok(value),
                AttemptOutcome::Failed(error) => return Err(error),
                AttemptOutcome::HedgeFinishedFirst(result) => return result,
                AttemptOutcome::RetryNow(reason)
                    if !(retry_state.retry_count + 1).is_multiple_of(ATTEMPTS_WITHOUT_BACKOFF_MAX) =>
                {
                    retry_state.last_error = Some(reason)
                }
                AttemptOutcome::DiskFull(reason) if now.since(retry_state.started_at) >= FULL_DISK_RETRY_TIMEOUT => {
                    return Err(reason);
                }
                AttemptOutcome::RetryNow(reason)
                | AttemptOutcome::RetryAfterBackoff(reason)
                | AttemptOutcome::RetryAfterUnknownOutcome(reason)
                | AttemptOutcome::DiskFull(reason) => {
                    retry_state.last_error = Some(reason);
                    let pause = lock(&self.rng).jitter(backoff.next_delay());
                    planted!(LeakHashOrder | LeakCounter, let pause = pause + planted::nondeterministic_delay());
                    self.env.sleep(pause.min(deadline - self.env.now())).await;
                }
            }
            retry_state.retry_count += 1;
        }
    }

    /// Sends `op` to one replica. If all replicas of the shard have failed, this also refreshes the routes, because the
    /// cached route may list only replicas that have since moved.
    async fn try_one_replica(
        &self,
        op: &Op,
        retry_state: &mut RetryState,
        now: Instant,
        remaining: Duration,
    ) -> AttemptOutcome {
        let Some((route, peer, address, recency)) = self.choose_replica(op, retry_state, now) else {
            self.refresh_routes();
            return AttemptOutcome::RetryAfterBackoff(unavailable("no route to the key's shard is known"));
        };
        let remaining = if recency.needs_ping(op) {
            Box::pin(self.ping_before_request(op, peer.store, &address, remaining)).await
        } else {
            Some(remaining)
        };
        let outcome = match remaining {
            Some(remaining) => self.try_peer(op, &route, peer, &address, retry_state, remaining).await,
            // Skip the backoff on the first retry. A scan meets the same unresponsive store in one shard after another,
            // so the delays would add up.
            None if recency == LastResponseAge::Unresponsive && retry_state.retry_count == 0 => {
                return AttemptOutcome::RetryNow(self.on_no_response(&route, peer.store));
            }
            None => AttemptOutcome::RetryAfterBackoff(self.on_no_response(&route, peer.store)),
        };
        if recency != LastResponseAge::JustNow
            && matches!(outcome, AttemptOutcome::Done(_) | AttemptOutcome::RetryNow(_))
        {
            lock(&self.state).last_responses.record(peer.store, now);
        }
        if matches!(outcome, AttemptOutcome::Done(_)) {
            self.record_read_confirmation(op, &route, peer.store, now);
        }
        let has_listed = matches!(outcome, AttemptOutcome::Done(OpResult::Range(RangeReply::ListedRows { .. })));
        planted!(ForgetListingLeader, let has_listed = false);
        if has_listed {
            // Only a leader serves the request that lists a watch's keys, so cache this replica as the leader. Watches
            // rely on this to send their polls for changes to the leader. Without a cached leader, lists and polls
            // would take turns in the same round-robin choice of a replica, so every list could reach the leader while
            // every poll goes to a follower.
            lock(&self.state).route_cache.record_leader(route.shard.id, peer.replica);
        }
        let is_refused = matches!(outcome, AttemptOutcome::RetryNow(_) | AttemptOutcome::RetryAfterBackoff(_));
        probe!(
            Routing,
            is_refused && op.allows_follower_read() && route.leader.is_some_and(|leader| leader != peer),
            "a read goes to the leader after a follower refused it"
        );
        if is_refused && op.allows_follower_read() && route.leader != Some(peer) {
            self.avoid_failed_local_follower(route.shard.id, peer);
        }
        probe!(
            Routing,
            !route.shard.range.contains(op.key()),
            "a router knows no shard for a key and asks the one before it"
        );
        let all_tried = (retry_state.retry_count as usize + 1).is_multiple_of(route.shard.peers.len());
        let is_outside_range = !route.shard.range.contains(op.key());
        let has_failed = match &outcome {
            AttemptOutcome::Failed(error) => error.is_outcome_unknown(),
            outcome => {
                matches!(outcome, AttemptOutcome::RetryAfterBackoff(_) | AttemptOutcome::RetryAfterUnknownOutcome(_))
            }
        };
        planted!(KeepRouteToSilentReplica, let has_failed = has_failed && route.shard.peers.len() > 1);
        if has_failed && (all_tried || is_outside_range) {
            self.refresh_routes();
        }
        outcome
    }

    /// Returns the timeout for one read attempt, given the time `remaining` until the deadline.
    fn read_timeout(&self, remaining: Duration) -> Duration {
        remaining.min(READ_HEDGE_DELAY_MAX).min(self.request_timeout / READ_ATTEMPTS_PER_DEADLINE_MIN)
    }

    /// Sends `op` to `peer` once, after admission control, and classifies the response.
    async fn try_peer(
        &self,
        op: &Op,
        route: &ShardRoute,
        peer: Peer,
        address: &str,
        retry_state: &mut RetryState,
        mut remaining: Duration,
    ) -> AttemptOutcome {
        let mut now = retry_state.last_attempt_at;
        let mut permit = None;
        (retry_state.last_attempt_store, retry_state.queue_time) = (peer.store, Duration::ZERO);
        if let Some(cost) =
            admission::admission_cost_bytes(op).filter(|_| retry_state.origin != RequestOrigin::BYPASSES_ADMISSION)
        {
            let started_at = self.env.now();
            let admitted = Box::pin(self.admit((peer.store, op.is_read()), retry_state.origin, cost, remaining)).await;
            now = self.env.now();
            (retry_state.queue_time, remaining) =
                (now.since(started_at), remaining.saturating_sub(now.since(started_at)));
            match admitted {
                Ok(admitted) => permit = Some(admitted),
                Err(error) => return AttemptOutcome::Failed(error),
            }
        }
        // An attempt to write may use all of the request's remaining time, as long as its target store is still the
        // leader. Timing out sooner would not help, because a retry would only queue behind the first attempt.
        let read_timeout = self.read_timeout(remaining);
        let timeout = if op.is_read() && !retry_state.may_hedge(op) { read_timeout } else { remaining };
        let is_local_read = retry_state.is_local_read;
        let mut request = DataRequest {
            shard: route.shard.id,
            epoch: route.shard.epoch,
            timeout,
            op: op.clone(),
            is_stale_local_read: is_local_read,
        };
        matrixkv_core::shard::deduct_wait_from_ttls(&mut request.op, now.since(retry_state.started_at));
        let mut late_outcome = None;
        let retry_state = &*retry_state;
        let cancel = async {
            let early = LEADER_SEARCH_DELAY.min(read_timeout);
            self.env.sleep(early).await;
            // Read the clock again, because a ping may have delayed the request.
            let now = self.env.now();
            let store = peer.store;
            let hedge_at = now + (read_timeout - early);
            let deadline = now + (timeout - early);
            late_outcome = self
                .wait_to_abandon_late_attempt(
                    LateAttempt { op, route, store, address, retry_state, hedge_at, deadline },
                    permit,
                )
                .await;
        };
        let response = self.relay.call_until_cancelled(address, ForwardedRequest::Data(request), timeout, cancel).await;
        if let Some(outcome) = late_outcome {
            return outcome;
        }
        let is_in_doubt =
            matches!(response, Err(CallError::NoResponse) | Ok(Response::Data(DataReply::OutcomeUnknown(_))));
        let outcome = match response {
            Ok(Response::Data(reply)) => self.handle_reply(op, route.shard.id, peer, reply),
            Ok(_) => AttemptOutcome::RetryAfterBackoff(Error::unexpected_reply(op.name())),
            Err(CallError::NotSent) => {
                let mut state = lock(&self.state);
                state.forget_leader_if_on_store(route, peer.store);
                // If the send took this long to fail, the connection attempt hung without being accepted or refused.
                // Mark the store as suspect, so that the next attempt avoids it instead of hanging too.
                if self.env.now() >= now + read_timeout / 2 {
                    state.mark_suspect(peer.store, self.env.now());
                }
                AttemptOutcome::RetryAfterBackoff(unavailable(format!("{} cannot be reached", peer.store)))
            }
            Err(CallError::NoResponse) => {
                let no_response = self.on_no_response(route, peer.store);
                if op.is_read() {
                    AttemptOutcome::RetryAfterBackoff(no_response)
                } else {
                    retry_if_idempotent(op, no_response)
                }
            }
        };
        invariant!(
            !is_in_doubt || op.is_read() || outcome.is_unknown(),
            "a write with an unknown outcome is reported as refused"
        );
        outcome
    }

    fn handle_reply(&self, op: &Op, shard: ShardId, peer: Peer, reply: DataReply) -> AttemptOutcome {
        buggify!(
            Retries,
            "try-answer-lost",
            !op.is_read(),
            return retry_if_idempotent(op, faults::injected_dropped_response_error())
        );
        buggify!(
            Transactions,
            "txn-try-answer-lost",
            faults::is_commit(op),
            return retry_if_idempotent(op, faults::injected_dropped_response_error())
        );
        buggify!(
            Transactions,
            "txn-forgotten",
            faults::is_txn_outcome_query(op),
            return AttemptOutcome::Done(faults::unknown_commit_status_response())
        );
        match reply {
            DataReply::Done(response) => AttemptOutcome::Done(response),
            DataReply::OutcomeUnknown(reason) => retry_if_idempotent(op, unavailable(reason)),
            DataReply::Refused(refusal) => {
                let error = || Error::refused(peer.store, &refusal);
                match refusal.cause {
                    RefusalCause::DiskFull if self.has_other_voter_with_space(op, peer) => {
                        AttemptOutcome::DiskFull(error())
                    }
                    RefusalCause::DiskFull
                    | RefusalCause::Invalid
                    | RefusalCause::OutdatedSequenceNumber(_)
                    | RefusalCause::IdempotencyKeyReused
                    | RefusalCause::Panicked
                    | RefusalCause::KeyIsBusy(_)
                    | RefusalCause::ValueLost => AttemptOutcome::Failed(error()),
                    RefusalCause::NotLeader(_)
                    | RefusalCause::StaleEpoch(_)
                    | RefusalCause::NoSuchShard(_)
                    | RefusalCause::Overloaded
                    | RefusalCause::Unavailable
                    | RefusalCause::Locked => self.handle_refusal(op, shard, peer, &refusal),
                }
            }
        }
    }

    /// Returns whether Prophet can move the leadership of `op`'s shard away from `leader`, whose disk is full. It can
    /// if the store of another voter reported free space in its last heartbeat.
    fn has_other_voter_with_space(&self, op: &Op, leader: Peer) -> bool {
        let Some(route) = lock(&self.state).route_cache.find_arc_at_or_before(op.key()).cloned() else {
            return false;
        };
        let address_book = lock(&self.address_book);
        let has_space =
            |peer: &Peer| address_book.stores.get(&peer.store).is_some_and(|store| store.available_disk_bytes > 0);
        route.shard.voters().any(|peer| peer.store != leader.store && has_space(peer))
    }

    /// Updates the route cache from a refusal. Retries immediately if the cache then points to another leader, and
    /// otherwise after a backoff.
    fn handle_refusal(&self, op: &Op, shard: ShardId, peer: Peer, refusal: &Refusal) -> AttemptOutcome {
        let mut state = lock(&self.state);
        let mut has_new_route = false;
        for route in refusal.routes() {
            has_new_route |= state.route_cache.insert_if_newer(route);
        }
        let reason = Error::refused(peer.store, refusal);
        match &refusal.cause {
            // The store has no usable replica of the shard, so another replica may be the leader by now. Forget the
            // cached leader.
            RefusalCause::NoSuchShard(_) | RefusalCause::Unavailable => state.route_cache.forget_leader(shard),
            RefusalCause::StaleEpoch(routes) if routes.is_empty() => state.route_cache.forget(shard),
            RefusalCause::NotLeader(route) if route.leader.is_none_or(|leader| leader.store == peer.store) => {
                state.route_cache.forget_leader(shard);
            }
            _ => {}
        }
        let leader = state.route_cache.find(op.key()).and_then(|route| route.leader);
        let has_new_leader = leader.is_some_and(|leader| has_new_route || leader != peer);
        if has_new_leader { AttemptOutcome::RetryNow(reason) } else { AttemptOutcome::RetryAfterBackoff(reason) }
    }

    /// Sends the shard's reads to its leader for a while if `peer`, which failed to serve a read, is on this node. That
    /// follower is lagging or has lost its leader.
    fn avoid_failed_local_follower(&self, shard: ShardId, peer: Peer) {
        let (now, mut state) = (self.env.now(), lock(&self.state));
        if peer.store == state.local_store_id {
            state.lagging_followers.retain(|_, until| *until > now);
            state.lagging_followers.insert(shard, now + AVOID_FAILED_FOLLOWER_DURATION);
        }
    }

    /// Returns the voter on this node if it can serve the read `op`, which saves a round trip to the leader.
    fn local_voter_for_read(&self, state: &RouterState, route: &ShardRoute, op: &Op, now: Instant) -> Option<Peer> {
        let peer = route.shard.peer_on(state.local_store_id).filter(|peer| peer.role == PeerRole::Voter).copied();
        let is_behind = || state.lagging_followers.get(&route.shard.id).is_some_and(|until| *until > now);
        peer.filter(|_| op.allows_follower_read() && !is_behind() && !self.is_local_store_stalled(now))
    }

    /// Chooses the route, replica and address for the next attempt, and reports how recently that store responded.
    /// Prefers the local replica if it can serve `op`, then the known leader, and otherwise rotates through the
    /// replicas.
    ///
    /// If no cached shard contains the key, the preceding shard is used: it may have held the key before a split, and
    /// its refusal then carries the new route. Later pages of an export go to the store that holds the export's
    /// point-in-time view of the shard, even if its replica has moved away.
    fn choose_replica(
        &self,
        op: &Op,
        retry_state: &RetryState,
        now: Instant,
    ) -> Option<(Arc<ShardRoute>, Peer, String, LastResponseAge)> {
        let is_in_use = |store: &StoreId| {
            lock(&self.address_book).stores.get(store).is_some_and(|info| !info.state.is_lost_or_removed())
        };
        let holder = op.pinned_view_store().filter(is_in_use);
        let mut state = lock(&self.state);
        let route = state.route_cache.find_arc_at_or_before(op.key())?.clone();
        let holder = holder.and_then(|store| {
            let former = Peer { replica: ReplicaId::NONE, store, role: PeerRole::Learner };
            route
                .shard
                .peer_on(store)
                .copied()
                .or((retry_state.retry_count < ORIGINAL_STORE_EXPORT_ATTEMPTS_MAX).then_some(former))
        });
        let usual = self.local_voter_for_read(&state, &route, op, now).or(route.leader);
        let peer =
            match holder.or_else(|| state.alternative_read_replica(&route, usual, op, retry_state, now)).or(usual) {
                Some(peer) => peer,
                None => state.replica_rotation.next_replica(&route.shard.peers, retry_state.retry_count, now)?,
            };
        let recency = match state.last_responses.last_response_age(peer.store, now) {
            LastResponseAge::Recently | LastResponseAge::LongAgo
                if self.seems_unresponsive(&state, peer.store, now) =>
            {
                LastResponseAge::Unresponsive
            }
            recency => recency,
        };
        drop(state);
        let address = lock(&self.address_book).stores.get(&peer.store)?.client_address.clone();
        Some((route, peer, address, recency))
    }
}

/// Decides how to continue after a write with an unknown outcome: retry if it is idempotent, and fail otherwise.
fn retry_if_idempotent(op: &Op, error: Error) -> AttemptOutcome {
    planted!(RetryUnknown, return AttemptOutcome::RetryAfterBackoff(error));
    if op.is_idempotent() {
        AttemptOutcome::RetryAfterUnknownOutcome(error)
    } else {
        AttemptOutcome::Failed(error.with_unknown_outcome())
    }
}
