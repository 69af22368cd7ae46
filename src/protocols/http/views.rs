//! Converts the router's view of the cluster into the JSON types of the status and admin routes.

use std::collections::BTreeSet;

use http::StatusCode;
use matrixkv_base::{
    types::{Peer, PeerRole, ReplicaId, ShardId, ShardRoute, StoreId},
    wire::{self, MemberInfo, StoreInfo},
};
use matrixkv_client::api::{
    ErrorCode,
    cluster::{
        Epoch, Member, Prophet, Range, Replica, ReplicaRole, Shard, Shards, Store, StoreState, Stores, Unserved,
    },
    status::{CanStop, Check, HotKey, Problem, Ready, Severity, Status, Version},
};
use matrixkv_core::health::{self, Diagnosis};
use matrixkv_node::{
    router::{self, ClusterStatus},
    status::NodeState,
};

use super::{error::ApiError, responses::base64_if_binary};

/// Builds the status code and body for `GET /ready`. The body lists the individual checks only if `verbose` is set.
pub(super) fn readiness_json<'a>(
    checks: &'a [router::ReadinessCheck],
    state: &NodeState,
    verbose: bool,
) -> (StatusCode, Ready<'a>) {
    let views = verbose.then(|| checks.iter().map(readiness_check_json).collect());
    let first_problem = checks.iter().filter(|check| check.is_required).find_map(|check| check.problem.as_deref());
    match first_problem {
        None => (StatusCode::OK, Ready { status: "ready", error: "", code: None, checks: views }),
        Some(error) => {
            let code = match state {
                NodeState::Stopping => ErrorCode::Stopping,
                NodeState::Starting(_) => ErrorCode::Starting,
                _ if checks.iter().any(|check| check.name == "store" && check.blocks_readiness()) => {
                    ErrorCode::Starting
                }
                NodeState::Isolated | NodeState::DiskFull | NodeState::Serving => ErrorCode::Unavailable,
            };
            (StatusCode::SERVICE_UNAVAILABLE, Ready { status: "not ready", error, code: Some(code), checks: views })
        }
    }
}

fn readiness_check_json(router::ReadinessCheck { name, is_required, problem }: &router::ReadinessCheck) -> Check<'_> {
    Check { name, ok: problem.is_none(), needed: *is_required, error: problem.as_deref().unwrap_or_default() }
}

/// Builds the JSON that reports this build's release number, wire encoding version and data format version, together
/// with `cluster_version`.
pub(super) fn version_json(cluster_version: u16) -> Version<'static> {
    Version {
        version: env!("CARGO_PKG_VERSION"),
        wire: wire::ENCODING_VERSION,
        data_format: matrixkv_core::engine::FORMAT_VERSION,
        cluster_version,
    }
}

pub(super) fn store_shards_json(store: StoreId, routes: Vec<ShardRoute>, quarantined: &BTreeSet<ReplicaId>) -> Shards {
    let shards: Vec<_> = routes.iter().map(|route| shard_json(route, quarantined)).collect();
    Shards { store_id: store.0, shards: (!shards.is_empty()).then_some(shards) }
}

/// Lists all shards of the cluster. A shard that `diagnosis` reports as unavailable is shown without a leader.
pub(super) fn cluster_shards_json(mut cluster: ClusterStatus, diagnosis: &Diagnosis) -> Shards {
    cluster.routes.iter_mut().for_each(|route| diagnosis.fix_stale_leader(route));
    let mut shards = store_shards_json(cluster.local_store, cluster.routes, &cluster.quarantined_replicas);
    for shard in shards.shards.iter_mut().flatten() {
        shard.unserved = diagnosis.unavailable_reason(ShardId(shard.shard_id)).map(|reason| match reason {
            health::UnavailableReason::NoMajority => Unserved::NoMajority,
            health::UnavailableReason::NoLeader => Unserved::NoLeader,
        });
    }
    shards
}

fn shard_json(ShardRoute { shard, leader, term }: &ShardRoute, quarantined: &BTreeSet<ReplicaId>) -> Shard {
    let leads = |peer: &Peer| leader.is_some_and(|leader| leader.replica == peer.replica);
    let replica = |peer: &Peer| Replica {
        replica_id: peer.replica.0,
        store_id: peer.store.0,
        role: if leads(peer) { ReplicaRole::Leader } else { ReplicaRole::Follower },
        learner: peer.role == PeerRole::Learner,
        quarantined: quarantined.contains(&peer.replica),
    };
    Shard {
        shard_id: shard.id.0,
        replicas: shard.peers.iter().map(replica).collect(),
        range: Range::new(&shard.range.start, &shard.range.end),
        epoch: Epoch { conf_ver: shard.epoch.conf_ver, version: shard.epoch.version },
        term: *term,
        unserved: None,
    }
}

/// Builds the body of `GET /status`. Fails with 404 if `to_stop` is not a node of the cluster.
pub(super) fn status_json(diagnosis: &Diagnosis, to_stop: Option<String>) -> Result<Status, ApiError> {
    let can_stop = to_stop.map(|node| match diagnosis.stop_blockers(&node) {
        Some(obstacles) => Ok(CanStop { node, yes: obstacles.is_empty(), obstacles }),
        None => Err(ApiError::new(StatusCode::NOT_FOUND, "", format!("no node {node:?} is known"))),
    });
    let health = diagnosis.health();
    Ok(Status {
        healthy: health.is_healthy(),
        stores: health.stores,
        stores_silent: health.stores_silent,
        shards: health.shards,
        shards_unavailable: health.shards_unavailable,
        shards_leaderless: health.shards_leaderless,
        shards_short: health.shards_short,
        replicas: health.replicas,
        problems: health.problems.into_iter().map(problem_json).collect(),
        silent_store_ids: diagnosis.unresponsive_stores().map(|store| store.0).collect(),
        hot_keys: diagnosis.hot_keys.iter().map(hot_key_json).collect(),
        last_backup: diagnosis.last_backup_unix_secs,
        last_point: diagnosis.last_restore_point_unix_secs,
        can_stop: can_stop.transpose()?,
    })
}

fn hot_key_json(wire::HotKey { key, shard, per_second }: &wire::HotKey) -> HotKey {
    let text = String::from_utf8_lossy(key).into_owned();
    HotKey { key: text, key_base64: base64_if_binary(key), shard: shard.0, per_second: *per_second }
}

fn problem_json(wire::Problem { code, severity, what, since_ms, under_way, remedy }: wire::Problem) -> Problem {
    let severity = match severity {
        wire::Severity::Outage => Severity::Outage,
        wire::Severity::Risk => Severity::Risk,
        wire::Severity::Notice => Severity::Notice,
    };
    Problem { code: <&str>::from(code).into(), severity, what, since_ms, under_way, remedy }
}

pub(super) fn stores_json(status: &ClusterStatus) -> Stores {
    Stores { fresh: status.is_fresh_from_prophet, stores: status.stores.iter().map(store_json).collect() }
}

fn store_json(store: &StoreInfo) -> Store {
    let state = match store.state {
        wire::StoreState::Up => StoreState::Up,
        wire::StoreState::Down => StoreState::Down,
        wire::StoreState::Draining => StoreState::Draining,
        wire::StoreState::Lost => StoreState::Lost,
        wire::StoreState::Removed => StoreState::Removed,
    };
    Store {
        store_id: store.id.0,
        name: store.name.clone(),
        raft_address: store.raft_address.clone(),
        client_address: store.client_address.clone(),
        labels: store.labels.clone(),
        capacity: store.disk_capacity_bytes,
        available: store.available_disk_bytes,
        shard_count: store.shard_count,
        leader_count: store.leader_count,
        state,
        last_heartbeat_ms_ago: store.heartbeat_age_ms,
        silent: store.is_down_or_unresponsive(),
    }
}

pub(super) fn prophet_status_json(status: &ClusterStatus) -> Prophet {
    let member = |member: &MemberInfo| Member {
        id: member.id.0,
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        client_url: member.client_url.clone(),
        rpc_address: member.rpc_address.clone(),
        voter: member.voter,
    };
    let members = status.members.iter().map(member).collect();
    Prophet {
        fresh: status.is_fresh_from_prophet,
        cluster_id: status.cluster.0,
        leader: status.prophet_leader.0,
        members,
    }
}
