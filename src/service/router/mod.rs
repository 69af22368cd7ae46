//! The router: any node takes any request, and finds the leader of the key's shard. It sends each request to that
//! leader, or a read to a voter on this node, and learns routes from the answers.
//!
//! Invariants:
//! - a write is sent again only if an answer or the network says that it did not happen, or if it has an id (asserted);
//! - a read may be sent again at any time (check L);
//! - refusals carry routes, so that a node learns them without Prophet (asserted in `requests/mod.rs`);
//! - a request that goes through a third node has the same three outcomes as a direct one (check L).

mod address_book;
mod admission;
mod calls;
mod cluster;
mod confirmed;
mod detours;
mod discovery;
mod faults;
mod keys;
mod late;
mod leaders;
mod parts;
mod piggyback;
mod pings;
mod prophet;
mod prophet_calls;
mod ranges;
mod ready;
mod reserved;
mod rotation;
mod routes;
mod rpc;
mod scans;
mod silence;
mod slow;
mod successor;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::FutureExt;

use crate::{
    buggify::buggify,
    env::{Backoff, Channel, Env},
    error::{Cause, Error},
    invariant::invariant,
    mutex::lock,
    planted,
    probe::probe,
    status::NodeStatus,
    types::{
        Attempts, ClusterId, ClusterVersion, Instant, Peer, PeerRole, ReplicaId, Rng, ShardId, ShardRoute, StoreId,
    },
    wire::{DataReply, DataRequest, Forwarded, Op, RangeAnswer, Refusal, RefusalCause, Response},
};

pub use address_book::AddressBook;
use admission::Admission;
pub(crate) use admission::Origin;
pub(crate) use calls::{exported, found, written};
pub use cluster::ClusterStatus;
use confirmed::Confirmations;
use detours::Detours;
pub use discovery::{Discovery, Standing};
pub(crate) use discovery::{fetch_members, fetch_standing};
use late::Try;
pub(crate) use parts::{PageRequest, Part, Proof};
use piggyback::Piggyback;
use pings::Pings;
pub use prophet::ProphetClient;
pub(crate) use prophet_calls::KnownOperators;
pub(crate) use ranges::PARTLY_DELETED;
pub(crate) use reserved::{part_before, part_inside, reaches_reserved};
use rotation::Rotation;
pub use routes::RouteCache;
pub use rpc::{CallError, LocalCall, Rpc};
pub use scans::Scanned;
pub(crate) use scans::{LIST_BYTES, Listed, PageJoin, bytes_of, join_pages};
use silence::{Answers, Heard};
use slow::{Tries, Unlogged};
use successor::{SEARCH_AFTER, Searches};

pub use crate::{status::Check, wire::Answer};

/// A read waits at most this long for one store before it tries another one too.
const READ_TIMEOUT_MAX: Duration = Duration::from_millis(1000);
/// One try of a read takes at most the deadline divided by this.
const READ_TRIES_MIN: u32 = 4;
/// After a follower on this node could not answer a read, the shard's leader is asked for this time.
const FOLLOWER_PAUSE: Duration = Duration::from_secs(1);
/// The time for which a write waits for a leadership to leave a full disk. The Redis port gives up soon after it, and
/// could not say then that the write did not happen.
const FULL_DISK_WAIT: Duration = Duration::from_millis(1500);
/// The pause before a request is tried again: short at first, since a shard that was split or moved has a leader soon,
/// then doubled up to the longest.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(160);
/// Even with a new route, one try in this many is followed by a pause: two stores may each name the other as leader.
const TRIES_PER_PAUSE: u32 = 4;
/// A store that holds the view of an export and has no replica any more gets so many tries. It may be dead, and then a
/// replica says that the export is over.
const FORMER_HOLDER_TRIES: u32 = 2;

const NOT_REGISTERED: &str = "this node is not registered with Prophet yet";

#[derive(Default)]
struct State {
    cache: RouteCache,
    /// The routes of this node's own replicas.
    local: BTreeMap<ShardId, ShardRoute>,
    /// This node's own replicas that are out of service, with the reason.
    quarantined: BTreeMap<ShardId, String>,
    /// Replicas of all stores that are out of service, by Prophet's last answer.
    out_of_service: BTreeSet<ReplicaId>,
    store: StoreId,
    cluster: ClusterId,
    /// Prophet's leader.
    leader: ReplicaId,
    /// Whether another node, or this node's own member of Prophet, has answered since the start. A node with an old
    /// copy of its folder gets no answer.
    has_company: bool,
    /// The time of Prophet's last answer.
    prophet_heard: Option<Instant>,
    /// Whether Prophet has last said that it hears no other store.
    are_others_silent: bool,
    /// Shards whose follower on this node could not answer a read: until then their leaders are asked.
    followers_behind: BTreeMap<ShardId, Instant>,
    /// The last store that another one has overtaken with a read, and the time until which reads go elsewhere first.
    overtaken: Option<(StoreId, Instant)>,
    rotation: Rotation,
    answers: Answers,
    confirmations: Confirmations,
    searches: Searches,
    pings: Pings,
    /// The time of the last request for routes.
    refreshed: Option<Instant>,
    /// Whether routes are being asked for.
    refreshing: bool,
    unlogged: Unlogged,
    /// Whether the range of the etcd layer is known to be reserved. It stays so for good.
    is_reserved: bool,
}

/// The router of a node. Cheap to clone.
#[derive(Clone)]
pub struct Router<E: Env> {
    env: E,
    rpc: Rpc<E>,
    detours: Detours<E>,
    prophet: ProphetClient<E>,
    address_book: Arc<Mutex<AddressBook>>,
    state: Arc<Mutex<State>>,
    rng: Arc<Mutex<Rng>>,
    piggyback: Arc<Piggyback>,
    admission: Admission,
    node: Arc<NodeStatus>,
    entry_bytes_max: u64,
    /// The tick of this node's store, which ends a poll that much late.
    tick: Duration,
    election_timeout: Duration,
    deadline: Duration,
    slow_request: Duration,
    /// Interval between heartbeats of this node's store. Down-times may demand a shorter one.
    store_heartbeat: Duration,
}

/// The result of a try.
enum Next {
    Done(Answer),
    Failed(Error),
    /// It did not happen. Try again at once, since the answer brought a route.
    Again(Error),
    /// It did not happen. Try again after a pause.
    Later(Error),
    /// The tries beside this one have ended.
    Beside(Result<Answer, Error>),
    /// The leader's disk is full, and another replica may take over soon.
    Full(Error),
    /// It may have happened, and it is idempotent. Try again after a pause.
    Unsure(Error),
}

impl Next {
    fn is_unknown(&self) -> bool {
        matches!(self, Next::Unsure(_)) || matches!(self, Next::Failed(error) if error.is_unknown())
    }
}

impl<E: Env> Router<E> {
    /// A router that starts with the routes of `address_book`.
    pub fn new(
        env: E,
        rpc: Rpc<E>,
        prophet: ProphetClient<E>,
        address_book: Arc<Mutex<AddressBook>>,
        config: &crate::config::Config,
    ) -> Router<E> {
        let mut state = State::default();
        for route in &lock(&address_book).routes {
            state.cache.learn(route);
        }
        let rng = Arc::new(Mutex::new(env.rng()));
        let store_heartbeat = config.replication.store_heartbeat_duration;
        let (deadline, slow_request) = (config.limits.request_deadline, config.limits.slow_request);
        let state = Arc::new(Mutex::new(state));
        let detours = Detours::new(env.clone(), rpc.clone(), Channel::Client, address_book.clone());
        Router {
            env,
            rpc,
            detours,
            prophet,
            address_book,
            state,
            rng,
            piggyback: Arc::default(),
            admission: Admission::new(),
            node: Arc::default(),
            entry_bytes_max: config.raft.max_entry_bytes,
            tick: config.raft.tick_interval,
            election_timeout: config.raft.tick_interval * config.raft.election_timeout_ticks as u32,
            deadline,
            slow_request,
            store_heartbeat,
        }
    }

    pub(crate) fn env(&self) -> &E {
        &self.env
    }

    pub(crate) fn rpc(&self) -> &Rpc<E> {
        &self.rpc
    }

    pub(crate) fn prophet(&self) -> &ProphetClient<E> {
        &self.prophet
    }

    pub(crate) fn piggyback(&self) -> &Piggyback {
        &self.piggyback
    }

    /// The state of this node.
    pub(crate) fn node(&self) -> &Arc<NodeStatus> {
        &self.node
    }

    /// Locks the address book. Most methods of the router lock it too, so drop the guard before calling one.
    pub(crate) fn address_book(&self) -> MutexGuard<'_, AddressBook> {
        lock(&self.address_book)
    }

    /// Locks the route cache. Drop the guard before calling another method of the router.
    pub(crate) fn routes(&self) -> impl Deref<Target = RouteCache> {
        struct Routes<'a>(MutexGuard<'a, State>);

        impl Deref for Routes<'_> {
            type Target = RouteCache;

            fn deref(&self) -> &RouteCache {
                &self.0.cache
            }
        }

        Routes(lock(&self.state))
    }

    /// The tick of this node's store.
    pub(crate) fn tick(&self) -> Duration {
        self.tick
    }

    /// Locks the generator for the jitter and the ids of requests.
    pub(crate) fn rng(&self) -> MutexGuard<'_, Rng> {
        lock(&self.rng)
    }

    /// `limits.request-deadline` of this node.
    pub(crate) fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Whether all nodes know what this version has added.
    pub fn knows(&self, version: ClusterVersion) -> bool {
        planted!(UseVersionEarly, return true);
        lock(&self.address_book).version >= version
    }

    /// The version of the cluster; `None` until Prophet has told this node.
    pub(crate) fn known_version(&self) -> Option<ClusterVersion> {
        let version = lock(&self.address_book).version;
        (version > ClusterVersion::FIRST || !self.store().is_none()).then_some(version)
    }

    /// Whether the cluster is known to have a version below this one.
    pub(crate) fn lacks(&self, version: ClusterVersion) -> bool {
        self.known_version().is_some_and(|known| known < version)
    }

    /// The version of the cluster. It refuses a request that reaches this node before Prophet has registered it.
    pub(crate) fn demand_registered(&self) -> Result<ClusterVersion, Error> {
        self.known_version().ok_or_else(|| Error::new(Cause::Starting, NOT_REGISTERED))
    }

    /// Refuses a request that needs a later version of the cluster.
    pub(crate) fn demand_version(&self, version: ClusterVersion) -> Result<(), Error> {
        let known = self.demand_registered()?;
        if self.knows(version) {
            return Ok(());
        }
        let why = format!("this request needs {version}, and the cluster has {}", known.0);
        let why = format!("{why}; it rises when all nodes run a newer build, and none holds the upgrade open");
        Err(Error::new(Cause::NeedsVersion { needed: version }, why))
    }

    /// Refuses a write while the cluster is new and not yet replicated.
    #[inline]
    pub(crate) fn demand_writable(&self) -> Result<(), Error> {
        self.node.why_no_writes().map_or(Ok(()), |why| Err(Error::new(Cause::Starting, why)))
    }

    /// Refuses a client's request while this node serves no key.
    #[inline]
    pub(crate) fn demand_serving(&self) -> Result<(), Error> {
        if self.node.serves_no_key_since().is_some() { self.demand_writable() } else { Ok(()) }
    }

    /// Refuses a request before this node has a store, and serves keys.
    pub(crate) fn demand_store(&self) -> Result<(), Error> {
        self.demand_serving()?;
        if self.store().is_none() { Err(Error::new(Cause::Starting, NOT_REGISTERED)) } else { Ok(()) }
    }

    /// `raft.max-entry-bytes` of this node.
    pub(crate) fn entry_bytes_max(&self) -> u64 {
        self.entry_bytes_max
    }

    /// Sends `op` to the shard of its key, until the deadline of `[limits] request-deadline`.
    pub(crate) fn send(&self, op: Op) -> impl Future<Output = Result<Answer, Error>> {
        self.send_for(Origin::default(), op)
    }

    /// As [`Self::send`]. If it is costly, it takes turns with the requests of other origins.
    pub(crate) fn send_for(&self, origin: Origin, op: Op) -> impl Future<Output = Result<Answer, Error>> {
        self.send_within(op, origin, None, Duration::MAX).map(|result| result.map(|(answer, _)| answer))
    }

    /// As [`Self::send`], with another deadline if one is given. It also returns the tries before the last one. No retry
    /// begins after `retry_time`.
    async fn send_within(
        &self,
        op: Op,
        origin: Origin,
        deadline: Option<Instant>,
        retry_time: Duration,
    ) -> Result<(Answer, Attempts), Error> {
        if !op.is_read() {
            self.demand_writable()?;
        }
        self.demand_version(op.since())?;
        self.buggify_request(&op)?;
        buggify!(E, Routing, "request-late");
        if self.piggyback.hurry() {
            self.env.let_others_run().await;
        }
        let began = self.env.now();
        let mut tries = Tries::new(origin, began);
        let result = self.try_until_done(&op, deadline.unwrap_or(began + self.deadline), retry_time, &mut tries).await;
        buggify!(E, Routing, "request-answer-late", result);
        Self::buggify_answer(&op)?;
        self.log_if_slow(&op, &tries);
        if result.is_ok() {
            self.node.note_success();
        }
        result.map(|answer| (answer, tries.attempts)).map_err(|error| error.after(tries.attempts))
    }

    async fn try_until_done(
        &self,
        op: &Op,
        deadline: Instant,
        retry_time: Duration,
        tries: &mut Tries,
    ) -> Result<Answer, Error> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let now = self.env.now();
            if now >= deadline || tries.count > 0 && now.since(tries.began) >= retry_time {
                return Err(self.too_late(op, tries.why.as_ref()));
            }
            invariant!(op.may_repeat() || !tries.attempts.may_have_happened(), "a write without an id is sent again");
            tries.last_try = now;
            let next = self.attempt(op, tries, now, deadline - now).await;
            probe!(
                Routing,
                matches!(next, Next::Unsure(_)),
                "a router repeats a write with an id whose outcome is unknown"
            );
            probe!(
                Routing,
                tries.attempts.may_have_happened() && matches!(next, Next::Again(_) | Next::Later(_)),
                "a retry is refused after a try that may have happened"
            );
            planted!(ForgetUnsureTry, tries.attempts = Attempts::default());
            tries.attempts.note(matches!(next, Next::Unsure(_)));
            match next {
                Next::Done(value) => return Ok(value),
                Next::Failed(failure) => return Err(failure),
                Next::Beside(result) => return result,
                Next::Again(reason) if !(tries.count + 1).is_multiple_of(TRIES_PER_PAUSE) => tries.why = Some(reason),
                Next::Full(reason) if now.since(tries.began) >= FULL_DISK_WAIT => return Err(reason),
                Next::Again(reason) | Next::Later(reason) | Next::Unsure(reason) | Next::Full(reason) => {
                    tries.why = Some(reason);
                    let pause = lock(&self.rng).jitter(backoff.next_delay());
                    planted!(LeakHashOrder | LeakCounter | LeakClock, let pause = pause + planted::leak());
                    self.env.sleep(pause.min(deadline - self.env.now())).await;
                }
            }
            tries.count += 1;
        }
    }

    /// Tries one replica. If none of a shard's replicas leads or answers, the route may be older than all of them, so
    /// it is asked for again.
    async fn attempt(&self, op: &Op, tries: &mut Tries, now: Instant, left: Duration) -> Next {
        let Some((route, peer, address, heard)) = self.guess(op, tries, now) else {
            self.refresh();
            return Next::Later(unavailable("no route to the key's shard is known"));
        };
        let left =
            if heard.needs_ping(op) { Box::pin(self.ping(op, peer.store, &address, left)).await } else { Some(left) };
        let next = match left {
            Some(left) => self.try_peer(op, &route, peer, &address, tries, left).await,
            // A scan meets this store in one shard after the other, so a pause for each would add up.
            None if heard == Heard::Unresponsive && tries.count == 0 => {
                return Next::Again(self.no_answer(&route, peer.store));
            }
            None => Next::Later(self.no_answer(&route, peer.store)),
        };
        if heard != Heard::JustNow && matches!(next, Next::Done(_) | Next::Again(_)) {
            lock(&self.state).answers.note(peer.store, now);
        }
        if matches!(next, Next::Done(_)) {
            self.note_answer(op, &route, peer.store, now);
        }
        let has_listed = matches!(next, Next::Done(Answer::Range(RangeAnswer::Listed { .. })));
        planted!(ForgetListingLeader, let has_listed = false);
        if has_listed {
            // Only a leader lists, and watches rely on that to find it. If their lists and polls both took replicas in
            // rotation, each list could reach the leader and each poll miss it.
            lock(&self.state).cache.learn_leader(route.shard.id, peer.replica);
        }
        let is_refused = matches!(next, Next::Again(_) | Next::Later(_));
        probe!(
            Routing,
            is_refused && op.may_follower_answer() && route.leader.is_some_and(|leader| leader != peer),
            "a read goes to the leader after a follower refused it"
        );
        if is_refused && op.may_follower_answer() && route.leader != Some(peer) {
            self.pass_over_follower(route.shard.id, peer);
        }
        probe!(
            Routing,
            !route.shard.range.contains(op.key()),
            "a router knows no shard for a key and asks the one before it"
        );
        let all_tried = (tries.count as usize + 1).is_multiple_of(route.shard.peers.len());
        let is_outside_range = !route.shard.range.contains(op.key());
        let has_failed = match &next {
            Next::Failed(error) => error.is_unknown(),
            next => matches!(next, Next::Later(_) | Next::Unsure(_)),
        };
        planted!(KeepLoneRoute, let has_failed = has_failed && route.shard.peers.len() > 1);
        if has_failed && (all_tried || is_outside_range) {
            self.refresh();
        }
        next
    }

    /// The time for one try of a read.
    fn read_timeout(&self, left: Duration) -> Duration {
        left.min(READ_TIMEOUT_MAX).min(self.deadline / READ_TRIES_MIN)
    }

    async fn try_peer(
        &self,
        op: &Op,
        route: &ShardRoute,
        peer: Peer,
        address: &str,
        tries: &mut Tries,
        mut left: Duration,
    ) -> Next {
        let (mut now, mut pass) = (tries.last_try, None);
        (tries.store, tries.queued) = (peer.store, Duration::ZERO);
        if let Some(cost) = admission::cost(op).filter(|_| tries.origin != Origin::URGENT) {
            let began = self.env.now();
            let admitted = Box::pin(self.admit((peer.store, op.is_read()), tries.origin, cost, left)).await;
            now = self.env.now();
            (tries.queued, left) = (now.since(began), left.saturating_sub(now.since(began)));
            match admitted {
                Ok(admitted) => pass = Some(admitted),
                Err(why) => return Next::Failed(Error::new(Cause::Overloaded, why)),
            }
        }
        // A retried write would queue behind the original, so a try gets all the time while its store leads.
        let patience = self.read_timeout(left);
        let timeout = if op.is_read() && !tries.may_run_beside(op) { patience } else { left };
        let is_local = tries.is_local;
        let mut request =
            DataRequest { shard: route.shard.id, epoch: route.shard.epoch, timeout, op: op.clone(), is_local };
        crate::shard::count_wait(&mut request.op, now.since(tries.began));
        let (mut beside, tries) = (None, &*tries);
        let end = async {
            let early = SEARCH_AFTER.min(patience);
            self.env.sleep(early).await;
            // A ping may have come before the request.
            let (now, store) = (self.env.now(), peer.store);
            let (overdue, until) = (now + (patience - early), now + (timeout - early));
            beside = self.outlast(Try { op, route, store, address, tries, overdue, until }, pass).await;
        };
        let answer = self.detours.call_until(address, Forwarded::Data(request), timeout, end).await;
        if let Some(next) = beside {
            return next;
        }
        let is_in_doubt = matches!(answer, Err(CallError::Lost) | Ok(Response::Data(DataReply::Unknown(_))));
        let next = match answer {
            Ok(Response::Data(reply)) => self.take_reply(op, route.shard.id, peer, reply),
            Ok(_) => Next::Later(Error::unexpected_reply(op.name())),
            Err(CallError::NotSent) => {
                let mut state = lock(&self.state);
                state.forget_leader_on(route, peer.store);
                // It has waited for a connection that is neither opened nor refused, and the next try would too.
                if self.env.now() >= now + patience / 2 {
                    state.distrust(peer.store, self.env.now());
                }
                Next::Later(unavailable(format!("{} cannot be reached", peer.store)))
            }
            Err(CallError::Lost) => {
                let no_answer = self.no_answer(route, peer.store);
                if op.is_read() { Next::Later(no_answer) } else { unsure(op, no_answer) }
            }
        };
        invariant!(
            !is_in_doubt || op.is_read() || next.is_unknown(),
            "a write that may have happened counts as refused"
        );
        next
    }

    fn take_reply(&self, op: &Op, shard: ShardId, peer: Peer, reply: DataReply) -> Next {
        buggify!(E, Retries, "try-answer-lost", !op.is_read(), return unsure(op, faults::dropped()));
        buggify!(E, Transactions, "txn-try-answer-lost", faults::is_commit(op), return unsure(op, faults::dropped()));
        buggify!(E, Transactions, "txn-forgotten", faults::is_inquiry(op), return Next::Done(faults::forgotten()));
        match reply {
            DataReply::Done(answer) => Next::Done(answer),
            DataReply::Unknown(why) => unsure(op, unavailable(why)),
            DataReply::Refused(refusal) => {
                let error = || Error::refused(peer.store, &refusal);
                match refusal.cause {
                    RefusalCause::DiskFull if self.may_move_to_space(op, peer) => Next::Full(error()),
                    RefusalCause::DiskFull
                    | RefusalCause::Invalid
                    | RefusalCause::StaleNumber(_)
                    | RefusalCause::ReusedName
                    | RefusalCause::Panicked
                    | RefusalCause::KeyIsBusy(_)
                    | RefusalCause::Lost => Next::Failed(error()),
                    RefusalCause::NotLeader(_)
                    | RefusalCause::StaleEpoch(_)
                    | RefusalCause::NoSuchShard(_)
                    | RefusalCause::Overloaded
                    | RefusalCause::Unavailable
                    | RefusalCause::Locked => self.learn_refusal(op, shard, peer, &refusal),
                }
            }
        }
    }

    /// Whether Prophet can move the leadership away from the full disk of `leader`, by the last heartbeats.
    fn may_move_to_space(&self, op: &Op, leader: Peer) -> bool {
        let Some(route) = lock(&self.state).cache.share_before(op.key()).cloned() else { return false };
        let book = lock(&self.address_book);
        let has_space = |peer: &Peer| book.stores.get(&peer.store).is_some_and(|store| store.available > 0);
        route.shard.voters().any(|peer| peer.store != leader.store && has_space(peer))
    }

    fn learn_refusal(&self, op: &Op, shard: ShardId, peer: Peer, refusal: &Refusal) -> Next {
        let mut state = lock(&self.state);
        let mut learnt = false;
        for route in refusal.routes() {
            learnt |= state.cache.learn(route);
        }
        let why = Error::refused(peer.store, refusal);
        match &refusal.cause {
            // Another replica may lead by now.
            RefusalCause::NoSuchShard(_) | RefusalCause::Unavailable => state.cache.forget_leader(shard),
            RefusalCause::StaleEpoch(routes) if routes.is_empty() => state.cache.forget(shard),
            RefusalCause::NotLeader(route) if route.leader.is_none_or(|leader| leader.store == peer.store) => {
                state.cache.forget_leader(shard);
            }
            _ => {}
        }
        let leader = state.cache.find(op.key()).and_then(|route| route.leader);
        let is_another = leader.is_some_and(|leader| learnt || leader != peer);
        if is_another { Next::Again(why) } else { Next::Later(why) }
    }

    /// The follower on this node could not answer a read: it is behind, or its leader is gone.
    fn pass_over_follower(&self, shard: ShardId, peer: Peer) {
        let (now, mut state) = (self.env.now(), lock(&self.state));
        if peer.store == state.store {
            state.followers_behind.retain(|_, until| *until > now);
            state.followers_behind.insert(shard, now + FOLLOWER_PAUSE);
        }
    }

    /// The replica on this node, if it can answer this read: that saves the way to the leader and back.
    fn own_voter(&self, state: &State, route: &ShardRoute, op: &Op, now: Instant) -> Option<Peer> {
        let peer = route.shard.peer_on(state.store).filter(|peer| peer.role == PeerRole::Voter).copied();
        let is_behind = || state.followers_behind.get(&route.shard.id).is_some_and(|until| *until > now);
        peer.filter(|_| op.may_follower_answer() && !is_behind() && !self.is_stalled(now))
    }

    /// The route, replica and address to try. That is the replica on this node if it can answer, then the leader if it
    /// is known, otherwise the replicas in turn. If no shard is known for the key, the shard before it may have had
    /// the key before a split, and names the new one when it refuses. The later pages of an export are on the store
    /// that holds its view, also if its replica has moved away.
    fn guess(&self, op: &Op, tries: &Tries, now: Instant) -> Option<(Arc<ShardRoute>, Peer, String, Heard)> {
        let is_in_use =
            |store: &StoreId| lock(&self.address_book).stores.get(store).is_some_and(|info| !info.state.is_gone());
        let holder = op.holder().filter(is_in_use);
        let mut state = lock(&self.state);
        let route = state.cache.share_before(op.key())?.clone();
        let holder = holder.and_then(|store| {
            let former = Peer { replica: ReplicaId::NONE, store, role: PeerRole::Learner };
            route.shard.peer_on(store).copied().or((tries.count < FORMER_HOLDER_TRIES).then_some(former))
        });
        let usual = self.own_voter(&state, &route, op, now).or(route.leader);
        let peer = match holder.or_else(|| state.other_reader(&route, usual, op, tries, now)).or(usual) {
            Some(peer) => peer,
            None => state.rotation.next(&route.shard.peers, tries.count, now)?,
        };
        let heard = match state.answers.heard(peer.store, now) {
            Heard::Lately | Heard::LongAgo if self.seems_unresponsive(&state, peer.store, now) => Heard::Unresponsive,
            heard => heard,
        };
        drop(state);
        let address = lock(&self.address_book).stores.get(&peer.store)?.client_address.clone();
        Some((route, peer, address, heard))
    }
}

fn unavailable(why: impl Into<Box<str>>) -> Error {
    Error::new(Cause::Unavailable, why)
}

/// The step after a write that may have happened.
fn unsure(op: &Op, why: Error) -> Next {
    planted!(RetryUnknown, return Next::Later(why));
    if op.may_repeat() { Next::Unsure(why) } else { Next::Failed(why.may_have_happened()) }
}
