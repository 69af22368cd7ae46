//! Validates messages from other nodes before a state machine sees them. A message that decodes can still be
//! inconsistent: a range that ends before it starts, a shard without replicas, an impossibly large number, or a replica
//! without an id. Such a message would fail an assertion. Overlong strings are rejected too, because Prophet stores
//! them.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Body, ConsistentSnapshotStep, DataReply, DataRequest, DiskReply, ForwardEnvelope, ForwardedRequest, JoinReply,
    KnownClusterMetadata, LeaderlessReplica, MemberInfo, Op, OperatorCommand, PROGRAM_KEYS_MAX, PollOutcome,
    ProphetReply, ProphetRequest, REDIS_TXN_KEYS_MAX, RaftMessage, RangeOp, ReplicaRemovalNotice, Request, Response,
    RestoreQueryReply, ShardHeartbeat, ShardStep, StoreActivityReport, StoreHeartbeatResponse, StoreInfo, TxnOp,
    WatchPoll,
};
use crate::types::{Epoch, KeyRange, Shard, ShardRoute};

/// Exclusive upper bound for ids, counters and sizes. No legitimate value reaches it, since ids and counters grow by
/// one and sizes are limited by the disk. Adding a few values below the bound cannot overflow.
const PLAUSIBLE_NUMBER_MAX: u64 = 1 << 56;
/// Maximum total size of a node's name, addresses and labels, in bytes. Limited because Prophet sends these strings for
/// all nodes to every store.
const NODE_INFO_BYTES_MAX: usize = 16 << 10;

impl Body {
    /// Returns whether the message is internally consistent, and so is safe to pass to a state machine.
    pub fn is_valid(&self) -> bool {
        match self {
            Body::Raft(message) => is_valid_raft_message(message),
            Body::RaftBatch(messages) => messages.iter().all(is_valid_raft_message),
            Body::MemberRaft { from, message } => {
                from.as_deref().is_none_or(is_valid_member_with_id) && is_valid_raft_message(message)
            }
            Body::MemberAnnouncement { from, .. } => is_valid_member_with_id(from),
            Body::SnapshotChunk(chunk) => is_valid_raft_message(&chunk.raft_message),
            Body::ReplicaRemoved(removal) => is_valid_removal(removal),
            Body::StoreAddresses(store) => is_valid_store(store),
            Body::RequestAddresses | Body::DiskFullness(_) | Body::MemberReplaced(_) => true,
            Body::ChunkAck(_) | Body::StoreAlive { .. } | Body::LeadershipChecks(_) | Body::MemberRemoved(_) => true,
            // Reject an absurdly large wall-clock time. The receiver computes a signed clock offset from it, which must
            // not overflow.
            Body::AliveWithWallClock { unix_millis, .. } => *unix_millis < 1 << 60,
            Body::Request { request, .. } => match request {
                Request::Data(request) => is_valid_data_request(request),
                Request::Prophet(request) | Request::RelayedProphet { request, .. } => {
                    is_valid_prophet_request(request)
                }
                Request::Forward(request) => is_valid_forwarded_request(request),
                Request::Join(request) => is_valid_member(&request.member),
                Request::GetRestoreState(query) => is_valid_store(&query.from),
                Request::Routes
                | Request::GetDataDirVersion
                | Request::RecordDataDirVersion
                | Request::HealthReport
                | Request::Ping
                | Request::RecoveryInventory
                | Request::ClientRequestCounters
                | Request::KnowsWatchTokenIssuer(_)
                | Request::HasPolicyVersion(_)
                | Request::ResolveScanCursor(_)
                | Request::IsTxnActive(_)
                | Request::Disk(_)
                | Request::TopUsage
                | Request::RequestCountsByShard
                | Request::WallClock
                | Request::Telemetry(_)
                | Request::Etcd(_)
                | Request::LongHeldLocks => true,
                Request::ConsistentSnapshot(
                    _,
                    ConsistentSnapshotStep::ReadPage { range, .. }
                    | ConsistentSnapshotStep::ReadReversePage { range, .. }
                    | ConsistentSnapshotStep::ReadKeysPage { range, .. },
                ) => range.end.is_empty() || range.start <= range.end,
                Request::ConsistentSnapshot(
                    _,
                    ConsistentSnapshotStep::ListChangedKeys { range: keys, .. }
                    | ConsistentSnapshotStep::ListLockedKeys(keys),
                ) => is_valid_range(keys),
                Request::ConsistentSnapshot(_, ConsistentSnapshotStep::ReadRows { keys, .. }) => !keys.is_empty(),
                Request::ConsistentSnapshot(..) | Request::ReleaseSharedSnapshot(_) => true,
                Request::AcquireSharedSnapshot(keys) => is_valid_range(keys),
                Request::PollWatchedKeys(request) => is_valid_watch_poll(request),
            },
            Body::Response { response, .. } => match response {
                Response::Data(DataReply::Refused(refusal)) => refusal.routes().iter().all(is_valid_route),
                Response::Disk(DiskReply::OrphanedRanges(orphaned_ranges)) => {
                    are_valid_leaderless_replicas(orphaned_ranges)
                }
                Response::Data(_) | Response::Disk(_) | Response::Top(..) | Response::Etcd(_) => true,
                Response::Telemetry(_)
                | Response::HasPolicyVersion(_)
                | Response::StoreStalled
                | Response::ShardLoad(..) => true,
                Response::WallClock(..) => true,
                Response::RestoreState(reply) => is_valid_restore_reply(reply),
                Response::Prophet(reply) => is_valid_prophet_reply(reply),
                Response::Join(JoinReply::Joined { id, .. }) => is_assigned_id(id.0),
                Response::Join(_)
                | Response::DataDirVersion(_)
                | Response::RequesterDeclaredLost
                | Response::KnowsWatchTokenIssuer(_) => true,
                Response::HealthReport(health_report) => health_report.store.iter().all(|store| {
                    store.led_shards.iter().all(is_valid_shard_heartbeat)
                        && store.leaderless_shards.iter().all(is_valid_shard)
                }),
                Response::Pong | Response::NotForwarded | Response::NoResponse | Response::Traffic(_) => true,
                Response::ResolvedScanCursor(_)
                | Response::IsTxnActive(_)
                | Response::LongHeldLocks(_)
                | Response::ConsistentSnapshot(_) => true,
                Response::SharedSnapshot(snapshot) => {
                    snapshot.iter().flat_map(|snapshot| &snapshot.shard_views).all(|(keys, _)| is_valid_range(keys))
                }
                Response::WatchUpdates(polled) => polled.iter().flatten().all(|polled| {
                    is_valid_range(&polled.range)
                        && !matches!(&polled.outcome, PollOutcome::NotServedHere(Some(route)) if !is_valid_route(route))
                }),
                Response::Inventory(found) => {
                    found.replicas.iter().all(is_valid_shard) && is_valid_cluster_metadata(&found.cluster_knowledge)
                }
                Response::Routes { routes, stores } => {
                    routes.iter().all(is_valid_route) && stores.iter().all(is_valid_store)
                }
            },
        }
    }
}

impl Shard {
    /// Returns whether the shard descriptor is internally consistent.
    pub fn is_valid(&self) -> bool {
        is_valid_shard(self)
    }
}

/// Returns whether an id, counter or size is within the plausible range.
fn is_plausible_number(number: u64) -> bool {
    number < PLAUSIBLE_NUMBER_MAX
}

/// Returns whether `id` is a valid assigned id. Zero means "not yet known".
fn is_assigned_id(id: u64) -> bool {
    id != 0 && is_plausible_number(id)
}

fn is_valid_epoch(epoch: Epoch) -> bool {
    is_plausible_number(epoch.conf_ver) && is_plausible_number(epoch.version)
}

fn is_valid_range(range: &KeyRange) -> bool {
    range.end.is_empty() || range.start < range.end
}

fn is_valid_forwarded_request(ForwardEnvelope { request, .. }: &ForwardEnvelope) -> bool {
    match request {
        ForwardedRequest::Ping | ForwardedRequest::KnowsWatchTokenIssuer(_) | ForwardedRequest::Etcd(_) => true,
        ForwardedRequest::Data(request) => is_valid_data_request(request),
        ForwardedRequest::Prophet(request) => is_valid_prophet_request(request),
        ForwardedRequest::Poll(request) => is_valid_watch_poll(request),
    }
}

fn is_valid_watch_poll(WatchPoll { spans, .. }: &WatchPoll) -> bool {
    spans.len() <= WatchPoll::SPANS_MAX && spans.iter().all(|span| is_valid_range(&span.range))
}

fn is_valid_data_request(DataRequest { epoch, op, .. }: &DataRequest) -> bool {
    is_valid_epoch(*epoch) && is_valid_op(op)
}

fn is_valid_op(op: &Op) -> bool {
    match op {
        // Allow `start` to equal `end`: a scan of an empty range is a valid request.
        Op::Scan { range, .. } => range.end.is_empty() || range.start <= range.end,
        Op::Txn(op) => is_valid_txn_op(op),
        Op::Range(op) => match &**op {
            RangeOp::ListForWatch { range, .. } | RangeOp::Delete(range) => is_valid_range(range),
            RangeOp::CheckUnchanged(span) => is_valid_range(&span.range),
            RangeOp::MergeIntoLeftNeighbour(_) | RangeOp::AbsorbRightNeighbour { .. } => true,
            RangeOp::RaiseKeyVersionGeneration { generation, .. } => *generation <= RangeOp::KEY_VERSION_GENERATION_MAX,
        },
        _ => true,
    }
}

/// Returns whether a transaction operation is well-formed. It may have one key more than the limit, to leave room for
/// the key of the transaction's primary lock. A [`TxnOp::CommitPrimary`] must not list the primary lock's key among the
/// keys that it writes and unlocks.
fn is_valid_txn_op(op: &TxnOp) -> bool {
    let are_keys_valid =
        |max: usize| op.keys().is_sorted_by(|a, b| a < b) && (1..=max + 1).contains(&op.keys().count());
    match op {
        TxnOp::Run(..) => op.keys().next().is_some(),
        TxnOp::RunStepsNonAtomically(program) => !program.then.is_empty() && program.otherwise.is_empty(),
        TxnOp::Read(_)
        | TxnOp::ReadWithUnixTime(_)
        | TxnOp::Lock(_)
        | TxnOp::ApplyAndUnlock(..)
        | TxnOp::RemovePrimaryLocks(_) => are_keys_valid(PROGRAM_KEYS_MAX),
        TxnOp::ApplyAndUnlockMany(keys) => op.keys().is_sorted() && (1..=PROGRAM_KEYS_MAX).contains(&keys.len()),
        TxnOp::CommitPrimary(owner, _) => {
            are_keys_valid(REDIS_TXN_KEYS_MAX) && op.keys().all(|key| *key != owner.primary)
        }
        TxnOp::Resolve(owner) | TxnOp::QueryOutcomeOrAbort(owner, _) => is_plausible_number(owner.id.number),
        TxnOp::Commit(owner, program, locked) => {
            let keys = program.sorted_key_accesses();
            // In the sorted list of the transaction's keys, the keys that are already locked must form a prefix, a
            // suffix, or both. The remaining keys, which this command locks, are then contiguous.
            let is_same = |((key, _), (locked, _)): &(&(&Bytes, _), &(Bytes, _))| *key == locked;
            let before = keys.iter().zip(locked).take_while(is_same).count();
            let after = keys[before..].iter().rev().zip(locked[before..].iter().rev()).take_while(is_same).count();
            before + after == locked.len() && keys.iter().all(|(key, _)| **key != owner.primary)
        }
    }
}

fn is_valid_shard(Shard { id, range, epoch, peers }: &Shard) -> bool {
    let (replicas, stores): (BTreeSet<_>, BTreeSet<_>) = peers.iter().map(|peer| (peer.replica, peer.store)).unzip();
    let are_peers_distinct = !peers.is_empty() && replicas.len() == peers.len() && stores.len() == peers.len();
    are_peers_distinct
        && peers.iter().all(|peer| is_assigned_id(peer.replica.0))
        && is_assigned_id(id.0)
        && is_valid_range(range)
        && is_valid_epoch(*epoch)
}

fn is_valid_route(route: &ShardRoute) -> bool {
    is_valid_shard(&route.shard) && is_plausible_number(route.term)
}

/// Validates a raft message. The shard id may be zero, which denotes Prophet's own group.
fn is_valid_raft_message(message: &RaftMessage) -> bool {
    let RaftMessage { shard, from, to, epoch, range, .. } = message;
    let has_replica_ids = is_assigned_id(from.replica.0) && is_assigned_id(to.replica.0);
    has_replica_ids
        && is_plausible_number(shard.0)
        && is_valid_epoch(*epoch)
        && range.as_ref().is_none_or(is_valid_range)
}

fn is_valid_removal(ReplicaRemovalNotice { shard, replica, epoch }: &ReplicaRemovalNotice) -> bool {
    is_assigned_id(shard.0) && is_assigned_id(replica.0) && is_valid_epoch(*epoch)
}

fn is_valid_operator_command(OperatorCommand { conf_ver, step, .. }: &OperatorCommand) -> bool {
    let (ShardStep::PutPeer(peer) | ShardStep::Remove(peer) | ShardStep::TransferLeader(peer)) = step;
    is_plausible_number(*conf_ver) && is_assigned_id(peer.replica.0)
}

fn is_valid_store(store: &StoreInfo) -> bool {
    let StoreInfo { id, disk_capacity_bytes, available_disk_bytes, shard_count, leader_count, labels, .. } = store;
    let texts = [&store.name, &store.raft_address, &store.client_address];
    let texts = texts.into_iter().chain(labels.iter().flat_map(|(name, value)| [name, value]));
    let texts = texts.chain(if let super::EtcdPortStatus::ServedAt(url) = &store.etcd_port { Some(url) } else { None });
    [id.0, *disk_capacity_bytes, *available_disk_bytes, *shard_count, *leader_count]
        .into_iter()
        .all(is_plausible_number)
        && are_within_text_limit(texts)
}

fn is_valid_member(member: &MemberInfo) -> bool {
    let MemberInfo { name, peer_address, client_url, rpc_address, .. } = member;
    is_plausible_number(member.id.0) && are_within_text_limit([name, peer_address, client_url, rpc_address])
}

/// Validates a member that must already have an id. Only a node that is still joining has none.
fn is_valid_member_with_id(info: &MemberInfo) -> bool {
    is_assigned_id(info.id.0) && is_valid_member(info)
}

/// Returns whether the total length of `texts` is within [`NODE_INFO_BYTES_MAX`].
fn are_within_text_limit<'a>(texts: impl IntoIterator<Item = &'a String>) -> bool {
    texts.into_iter().map(String::len).sum::<usize>() <= NODE_INFO_BYTES_MAX
}

fn is_valid_shard_heartbeat(heartbeat: &ShardHeartbeat) -> bool {
    is_valid_route(&heartbeat.route) && is_plausible_number(heartbeat.size_bytes)
}

fn is_valid_cluster_metadata(
    KnownClusterMetadata { stores, shards, members, policy, .. }: &KnownClusterMetadata,
) -> bool {
    let are_stores_valid = stores.iter().all(|store| is_assigned_id(store.id.0) && is_valid_store(store));
    let are_members_valid = members.iter().all(is_valid_member_with_id);
    are_stores_valid
        && are_members_valid
        && shards.iter().all(is_valid_shard)
        && policy.as_ref().is_none_or(|policy| is_plausible_number(policy.version))
}

fn is_valid_restore_reply(reply: &RestoreQueryReply) -> bool {
    match reply {
        RestoreQueryReply::NotInThisRestore(_) | RestoreQueryReply::NameAlreadyUsed(_) => true,
        RestoreQueryReply::WaitingForSameRestore(report) => {
            report.stores_that_queried_us.iter().chain([&report.store]).all(is_valid_store)
                && report.replicas.iter().all(is_valid_shard)
                && report.prophet_member.iter().all(|(info, _)| is_valid_member(info))
                && is_valid_cluster_metadata(&report.cluster_knowledge)
                && is_plausible_number(report.last_allocated_id)
        }
        RestoreQueryReply::PlanDecided(_, plan) => {
            is_valid_member_with_id(&plan.survivor) && is_valid_cluster_metadata(&plan.restored_cluster_state)
        }
    }
}

fn are_valid_leaderless_replicas(replicas: &[LeaderlessReplica]) -> bool {
    replicas.len() <= LeaderlessReplica::PER_HEARTBEAT_MAX
        && replicas.iter().all(|replica| is_valid_shard(&replica.shard) && is_assigned_id(replica.replica.0))
}

fn is_valid_heartbeat_response(response: &StoreHeartbeatResponse) -> bool {
    let recovered = response.recoveries_to_run.iter().flat_map(|recovery| &recovery.new_shards);
    let mut shards = response.shards_to_create.iter().chain(recovered);
    response.stores.iter().all(is_valid_store)
        && response.members.iter().all(is_valid_member)
        && shards.all(is_valid_shard)
}

fn is_valid_prophet_request(request: &ProphetRequest) -> bool {
    match request {
        ProphetRequest::Register(info) => is_valid_store(info),
        ProphetRequest::StoreHeartbeat(heartbeat) => {
            is_valid_store(&heartbeat.info) && are_valid_leaderless_replicas(&heartbeat.leaderless_replicas)
        }
        ProphetRequest::StoreHeartbeatWithOrphans(heartbeat, orphaned_ranges) => {
            is_valid_store(&heartbeat.info)
                && are_valid_leaderless_replicas(&heartbeat.leaderless_replicas)
                && are_valid_leaderless_replicas(orphaned_ranges)
        }
        ProphetRequest::ShardHeartbeats { heartbeats, .. } => heartbeats.iter().all(is_valid_shard_heartbeat),
        ProphetRequest::CatchUpAndBecomeSoleMember { knowledge, .. } => is_valid_cluster_metadata(knowledge),
        ProphetRequest::ReportAndListSlowStores(Some(condition)) => {
            condition.delay_by_cause.iter().all(|delay| is_plausible_number(delay.as_secs()))
        }
        ProphetRequest::ReportStoreActivity(activity) => {
            let StoreActivityReport { request_count, sampled_keys, idle_shard_versions: idle_shards, .. } = &**activity;
            is_plausible_number(*request_count)
                && sampled_keys.len() <= StoreActivityReport::SAMPLES_MAX
                && idle_shards.len() <= StoreActivityReport::IDLE_SHARDS_MAX
        }
        _ => true,
    }
}

fn is_valid_prophet_reply(reply: &ProphetReply) -> bool {
    match reply {
        ProphetReply::StoreHeartbeat(response) => is_valid_heartbeat_response(response),
        ProphetReply::StoreHeartbeatWithServedOrphans(response, served) => {
            is_valid_heartbeat_response(response) && served.iter().all(|keys| is_valid_range(&keys.range))
        }
        ProphetReply::Cluster { routes, stores, members, .. } => {
            routes.iter().all(is_valid_route)
                && stores.iter().all(is_valid_store)
                && members.iter().all(is_valid_member)
        }
        ProphetReply::Shards { orders, .. } => orders.iter().all(is_valid_operator_command),
        ProphetReply::ClusterKnowledge(knowledge) => is_valid_cluster_metadata(knowledge),
        ProphetReply::RemovedReplicas(removals) => removals.iter().all(is_valid_removal),
        ProphetReply::SplitIds { shard, replicas } => {
            is_assigned_id(shard.0) && replicas.iter().all(|replica| is_assigned_id(replica.0))
        }
        _ => true,
    }
}
