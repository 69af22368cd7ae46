//! Validates messages from other nodes before a state machine sees them. A message that decodes can still be
//! inconsistent: a range that ends before it starts, a shard without replicas, an impossibly large number, or a replica
//! without an id. Such a message would fail an assertion. Overlong strings are rejected too, because Prophet stores
//! them.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Activity, Body, ClusterKnowledge, ConsistentSnapshotStep, DataReply, DataRequest, DiskReply, Forward, Forwarded,
    JoinReply, KEYS_MAX, LARGE_KEYS_MAX, LeaderlessReplica, MemberInfo, Op, Poll, PollOutcome, ProphetReply,
    ProphetRequest, RaftMessage, RangeOp, Removal, Request, Response, RestoreQueryReply, ShardHeartbeat, ShardOrder,
    ShardStep, StoreInfo, StoreOrders, TxnOp,
};
use crate::types::{Epoch, KeyRange, Shard, ShardRoute};

/// Exclusive upper bound for ids, counters and sizes. No legitimate value reaches it, since ids and counters grow by
/// one and sizes are limited by the disk. Adding a few values below the bound cannot overflow.
const NUMBER_MAX: u64 = 1 << 56;
/// Maximum total size of a node's name, addresses and labels, in bytes. Limited because Prophet sends these strings for
/// all nodes to every store.
const TEXT_BYTES_MAX: usize = 16 << 10;

impl Body {
    /// Returns whether the message is internally consistent, and so is safe to pass to a state machine.
    pub fn is_valid(&self) -> bool {
        match self {
            Body::Raft(message) => raft(message),
            Body::RaftBatch(messages) => messages.iter().all(raft),
            Body::MemberRaft { from, message } => from.as_deref().is_none_or(known_member) && raft(message),
            Body::MemberAnnouncement { from, .. } => known_member(from),
            Body::SnapshotChunk(chunk) => raft(&chunk.head),
            Body::Removed(known) => removal(known),
            Body::Addresses(own) => store(own),
            Body::RequestAddresses | Body::Fullness(_) | Body::MemberReplaced(_) => true,
            Body::ChunkAck(_) | Body::Alive { .. } | Body::Confirm(_) | Body::MemberRemoved(_) => true,
            // Limit the sender's wall clock, because the receiver computes a signed offset from it, which must not
            // overflow.
            Body::AliveAt { unix_millis, .. } => *unix_millis < 1 << 60,
            Body::Request { request, .. } => match request {
                Request::Data(request) => data_request(request),
                Request::Prophet(request) | Request::RelayedProphet { request, .. } => prophet_request(request),
                Request::Forward(request) => forward(request),
                Request::Join(request) => member(&request.member),
                Request::Restore(question) => store(&question.from),
                Request::Routes
                | Request::GetDataDirVersion
                | Request::RecordDataDirVersion
                | Request::HealthReport
                | Request::Ping
                | Request::Inventory
                | Request::Traffic
                | Request::KnowsIssuer(_)
                | Request::KnowsPolicy(_)
                | Request::ScanCursor(_)
                | Request::IsTxnActive(_)
                | Request::Disk(_)
                | Request::Top
                | Request::ShardLoad
                | Request::WallClock
                | Request::Telemetry(_)
                | Request::Etcd(_)
                | Request::LongLocks => true,
                Request::ConsistentSnapshot(
                    _,
                    ConsistentSnapshotStep::Page { range, .. }
                    | ConsistentSnapshotStep::ReversePage { range, .. }
                    | ConsistentSnapshotStep::KeysPage { range, .. },
                ) => range.end.is_empty() || range.start <= range.end,
                Request::ConsistentSnapshot(
                    _,
                    ConsistentSnapshotStep::ChangedKeys { range: keys, .. } | ConsistentSnapshotStep::LockedKeys(keys),
                ) => range(keys),
                Request::ConsistentSnapshot(_, ConsistentSnapshotStep::Rows { keys, .. }) => !keys.is_empty(),
                Request::ConsistentSnapshot(..) | Request::ReleaseSharedSnapshot(_) => true,
                Request::AcquireSharedSnapshot(keys) => range(keys),
                Request::Poll(request) => poll(request),
            },
            Body::Response { response, .. } => match response {
                Response::Data(DataReply::Refused(refusal)) => refusal.routes().iter().all(route),
                Response::Disk(DiskReply::OrphanedRanges(orphaned_ranges)) => leaderless(orphaned_ranges),
                Response::Data(_) | Response::Disk(_) | Response::Top(..) | Response::Etcd(_) => true,
                Response::Telemetry(_) | Response::KnowsPolicy(_) | Response::Stalled | Response::ShardLoad(..) => true,
                Response::WallClock(..) => true,
                Response::Restore(answer) => restore_reply(answer),
                Response::Prophet(reply) => prophet_reply(reply),
                Response::Join(JoinReply::Joined { id: given, .. }) => id(given.0),
                Response::Join(_) | Response::DataDirVersion(_) | Response::GivenUp | Response::KnowsIssuer(_) => true,
                Response::HealthReport(health_report) => health_report
                    .store
                    .iter()
                    .all(|own| own.led_shards.iter().all(heartbeat) && own.leaderless.iter().all(shard)),
                Response::Pong | Response::NotForwarded | Response::NoResponse | Response::Traffic(_) => true,
                Response::ScanCursor(_)
                | Response::IsTxnActive(_)
                | Response::LongLocks(_)
                | Response::ConsistentSnapshot(_) => true,
                Response::SharedSnapshot(cut) => {
                    cut.iter().flat_map(|cut| &cut.shard_views).all(|(keys, _)| range(keys))
                }
                Response::Polled(polled) => polled.iter().flatten().all(|polled| {
                    range(&polled.range)
                        && !matches!(&polled.outcome, PollOutcome::Elsewhere(Some(known)) if !route(known))
                }),
                Response::Inventory(found) => found.replicas.iter().all(shard) && knowledge(&found.knowledge),
                Response::Routes { routes, stores } => routes.iter().all(route) && stores.iter().all(store),
            },
        }
    }
}

impl Shard {
    /// Returns whether the shard descriptor is internally consistent.
    pub fn is_valid(&self) -> bool {
        shard(self)
    }
}

/// Returns whether an id, counter or size is within the plausible range.
fn number(number: u64) -> bool {
    number < NUMBER_MAX
}

/// Returns whether `id` is a valid assigned id. Zero means "not yet known".
fn id(id: u64) -> bool {
    id != 0 && number(id)
}

fn epoch(epoch: Epoch) -> bool {
    number(epoch.conf_ver) && number(epoch.version)
}

fn range(range: &KeyRange) -> bool {
    range.end.is_empty() || range.start < range.end
}

fn forward(Forward { request, .. }: &Forward) -> bool {
    match request {
        Forwarded::Ping | Forwarded::KnowsIssuer(_) | Forwarded::Etcd(_) => true,
        Forwarded::Data(request) => data_request(request),
        Forwarded::Prophet(request) => prophet_request(request),
        Forwarded::Poll(request) => poll(request),
    }
}

fn poll(Poll { spans, .. }: &Poll) -> bool {
    spans.len() <= Poll::SPANS_MAX && spans.iter().all(|span| range(&span.range))
}

fn data_request(DataRequest { epoch: known, op, .. }: &DataRequest) -> bool {
    epoch(*known) && operation(op)
}

fn operation(op: &Op) -> bool {
    match op {
        // An empty scan is a valid request.
        Op::Scan { range, .. } => range.end.is_empty() || range.start <= range.end,
        Op::Txn(op) => transaction(op),
        Op::Range(op) => match &**op {
            RangeOp::List { range: own, .. } | RangeOp::Delete(own) => range(own),
            RangeOp::Check(span) => range(&span.range),
            RangeOp::Merge(_) | RangeOp::Absorb { .. } => true,
            RangeOp::RaiseGeneration { generation, .. } => *generation <= RangeOp::GENERATION_MAX,
        },
        _ => true,
    }
}

/// Validates a transaction operation. The key limits allow one extra key for the primary lock, which must not be among
/// the keys that a [`TxnOp::Decide`] settles.
fn transaction(op: &TxnOp) -> bool {
    let are_keys_valid =
        |max: usize| op.keys().is_sorted_by(|a, b| a < b) && (1..=max + 1).contains(&op.keys().count());
    match op {
        TxnOp::Run(..) => op.keys().next().is_some(),
        TxnOp::RunSteps(program) => !program.then.is_empty() && program.otherwise.is_empty(),
        TxnOp::Read(_) | TxnOp::ReadWithTime(_) | TxnOp::Lock(_) | TxnOp::Settle(..) | TxnOp::Forget(_) => {
            are_keys_valid(KEYS_MAX)
        }
        TxnOp::SettleMany(keys) => op.keys().is_sorted() && (1..=KEYS_MAX).contains(&keys.len()),
        TxnOp::Decide(owner, _) => are_keys_valid(LARGE_KEYS_MAX) && op.keys().all(|key| *key != owner.primary),
        TxnOp::Resolve(owner) | TxnOp::Inquire(owner, _) => number(owner.id.number),
        TxnOp::Commit(owner, program, locked) => {
            let keys = program.sorted_uses();
            // The locked keys must form a prefix and a suffix of the program's sorted keys.
            let is_same = |((key, _), (locked, _)): &(&(&Bytes, _), &(Bytes, _))| *key == locked;
            let before = keys.iter().zip(locked).take_while(is_same).count();
            let after = keys[before..].iter().rev().zip(locked[before..].iter().rev()).take_while(is_same).count();
            before + after == locked.len() && keys.iter().all(|(key, _)| **key != owner.primary)
        }
    }
}

fn shard(Shard { id: own_id, range: own, epoch: known, peers }: &Shard) -> bool {
    let (replicas, stores): (BTreeSet<_>, BTreeSet<_>) = peers.iter().map(|peer| (peer.replica, peer.store)).unzip();
    let each_once = !peers.is_empty() && replicas.len() == peers.len() && stores.len() == peers.len();
    each_once && peers.iter().all(|peer| id(peer.replica.0)) && id(own_id.0) && range(own) && epoch(*known)
}

fn route(route: &ShardRoute) -> bool {
    shard(&route.shard) && number(route.term)
}

/// Validates a raft message. The shard id may be zero, which denotes Prophet's own group.
fn raft(message: &RaftMessage) -> bool {
    let RaftMessage { shard, from, to, epoch: known, range: own, .. } = message;
    let names_both = id(from.replica.0) && id(to.replica.0);
    names_both && number(shard.0) && epoch(*known) && own.as_ref().is_none_or(range)
}

fn removal(Removal { shard, replica, epoch: known }: &Removal) -> bool {
    id(shard.0) && id(replica.0) && epoch(*known)
}

fn order(ShardOrder { conf_ver, step, .. }: &ShardOrder) -> bool {
    let (ShardStep::Put(peer) | ShardStep::Remove(peer) | ShardStep::TransferLeader(peer)) = step;
    number(*conf_ver) && id(peer.replica.0)
}

fn store(store: &StoreInfo) -> bool {
    let StoreInfo { id, capacity, available, shard_count, leader_count, labels, .. } = store;
    let texts = [&store.name, &store.raft_address, &store.client_address];
    let texts = texts.into_iter().chain(labels.iter().flat_map(|(name, value)| [name, value]));
    let texts = texts.chain(if let super::EtcdPort::At(url) = &store.etcd_port { Some(url) } else { None });
    [id.0, *capacity, *available, *shard_count, *leader_count].into_iter().all(number) && are_short(texts)
}

fn member(member: &MemberInfo) -> bool {
    let MemberInfo { name, peer_address, client_url, rpc_address, .. } = member;
    number(member.id.0) && are_short([name, peer_address, client_url, rpc_address])
}

/// Validates a member that must already have an id. Only a node that is still joining has none.
fn known_member(info: &MemberInfo) -> bool {
    id(info.id.0) && member(info)
}

/// Returns whether the total length of `texts` is within [`TEXT_BYTES_MAX`].
fn are_short<'a>(texts: impl IntoIterator<Item = &'a String>) -> bool {
    texts.into_iter().map(String::len).sum::<usize>() <= TEXT_BYTES_MAX
}

fn heartbeat(heartbeat: &ShardHeartbeat) -> bool {
    route(&heartbeat.route) && number(heartbeat.size)
}

fn knowledge(ClusterKnowledge { stores, shards, members, policy, .. }: &ClusterKnowledge) -> bool {
    let are_stores_valid = stores.iter().all(|known| id(known.id.0) && store(known));
    let are_members_valid = members.iter().all(known_member);
    are_stores_valid
        && are_members_valid
        && shards.iter().all(shard)
        && policy.as_ref().is_none_or(|policy| number(policy.stamp))
}

fn restore_reply(answer: &RestoreQueryReply) -> bool {
    match answer {
        RestoreQueryReply::NotWaiting(_) | RestoreQueryReply::NameAlreadyUsed(_) => true,
        RestoreQueryReply::Waiting(report) => {
            report.callers.iter().chain([&report.store]).all(store)
                && report.replicas.iter().all(shard)
                && report.member.iter().all(|(info, _)| member(info))
                && knowledge(&report.knowledge)
                && number(report.last_id)
        }
        RestoreQueryReply::Decided(_, plan) => known_member(&plan.survivor) && knowledge(&plan.knowledge),
    }
}

fn leaderless(replicas: &[LeaderlessReplica]) -> bool {
    replicas.len() <= LeaderlessReplica::MAX
        && replicas.iter().all(|replica| shard(&replica.shard) && id(replica.replica.0))
}

fn store_orders(orders: &StoreOrders) -> bool {
    let recovered = orders.recover.iter().flat_map(|recovery| &recovery.new_shards);
    let mut shards = orders.create.iter().chain(recovered);
    orders.stores.iter().all(store) && orders.members.iter().all(member) && shards.all(shard)
}

fn prophet_request(request: &ProphetRequest) -> bool {
    match request {
        ProphetRequest::Register(info) => store(info),
        ProphetRequest::StoreHeartbeat(heartbeat) => store(&heartbeat.info) && leaderless(&heartbeat.leaderless),
        ProphetRequest::StoreHeartbeatWithOrphans(heartbeat, orphaned_ranges) => {
            store(&heartbeat.info) && leaderless(&heartbeat.leaderless) && leaderless(orphaned_ranges)
        }
        ProphetRequest::ShardHeartbeats { heartbeats, .. } => heartbeats.iter().all(heartbeat),
        ProphetRequest::CatchUpAndContinueAlone { knowledge: known, .. } => knowledge(known),
        ProphetRequest::SlowStores(Some(condition)) => condition.delays.iter().all(|delay| number(delay.as_secs())),
        ProphetRequest::Activity(activity) => {
            let Activity { requests, samples, idle_shards, .. } = &**activity;
            number(*requests) && samples.len() <= Activity::SAMPLES_MAX && idle_shards.len() <= Activity::IDLE_MAX
        }
        _ => true,
    }
}

fn prophet_reply(reply: &ProphetReply) -> bool {
    match reply {
        ProphetReply::Store(orders) => store_orders(orders),
        ProphetReply::StoreWithServedKeys(orders, served) => {
            store_orders(orders) && served.iter().all(|keys| range(&keys.range))
        }
        ProphetReply::Cluster { routes, stores, members, .. } => {
            routes.iter().all(route) && stores.iter().all(store) && members.iter().all(member)
        }
        ProphetReply::Shards { orders, .. } => orders.iter().all(order),
        ProphetReply::Knowledge(known) => knowledge(known),
        ProphetReply::Removed(removals) => removals.iter().all(removal),
        ProphetReply::SplitIds { shard, replicas } => id(shard.0) && replicas.iter().all(|replica| id(replica.0)),
        _ => true,
    }
}
