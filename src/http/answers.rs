//! The JSON answers, with fields in the order of the specification.

use std::collections::BTreeSet;

use axum::{
    body::Body,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::Serialize;

use super::parse::ApiError;
use crate::{
    client::Failure,
    health::Diagnosis,
    router::{Check, ClusterStatus},
    types::{Peer, PeerRole, ReplicaId, ShardRoute, StoreId},
    wire::Health,
};

/// Bytes that are enough for most answers without a value.
const SHORT_BYTES: usize = 128;

#[derive(Serialize)]
struct Written<'a> {
    key: &'a str,
    error: &'a str,
}

#[derive(Serialize)]
struct Read<'a> {
    key: &'a str,
    value: &'a str,
    error: &'a str,
    found: bool,
}

/// These bytes as base64, where JSON cannot carry them as text.
pub(super) fn exact(bytes: &[u8]) -> Option<String> {
    str::from_utf8(bytes).is_err().then(|| BASE64_STANDARD.encode(bytes))
}

/// The answer to a command that was accepted.
#[derive(Default, Serialize)]
pub(super) struct Done {
    error: String,
}

/// `/health`.
#[derive(Serialize)]
pub(super) struct HealthBody<'a> {
    pub status: &'a str,
    pub error: &'a str,
}

/// `/ready`.
#[derive(Serialize)]
pub(super) struct Ready<'a> {
    status: &'static str,
    error: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    checks: Option<Vec<CheckView<'a>>>,
}

#[derive(Serialize)]
struct CheckView<'a> {
    name: &'static str,
    ok: bool,
    /// Whether the node is not ready if this check fails.
    needed: bool,
    error: &'a str,
}

impl Ready<'_> {
    /// All checks if `verbose`, otherwise the failed ones.
    pub fn new(checks: &[Check], verbose: bool) -> (StatusCode, Ready<'_>) {
        let views = verbose.then(|| checks.iter().map(CheckView::new).collect());
        let missing = checks.iter().filter(|check| check.is_needed).find_map(|check| check.trouble.as_deref());
        match missing {
            None => (StatusCode::OK, Ready { status: "ready", error: "", checks: views }),
            Some(error) => (StatusCode::SERVICE_UNAVAILABLE, Ready { status: "not ready", error, checks: views }),
        }
    }
}

impl CheckView<'_> {
    fn new(Check { name, is_needed, trouble }: &Check) -> CheckView<'_> {
        CheckView { name, ok: trouble.is_none(), needed: *is_needed, error: trouble.as_deref().unwrap_or_default() }
    }
}

/// `/version`.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Version {
    version: &'static str,
    wire: u8,
    data_format: u64,
}

impl Version {
    pub fn here() -> Version {
        let (wire, data_format) = (crate::wire::VERSION, crate::engine::FORMAT_VERSION);
        Version { version: env!("CARGO_PKG_VERSION"), wire, data_format }
    }
}

/// `/shards`.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Shards {
    store_id: u64,
    /// `null` if there are none.
    shards: Option<Vec<ShardView>>,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct ShardView {
    shard_id: u64,
    replicas: Vec<ReplicaView>,
    /// Bytes that are not UTF-8 are shown as replacement characters; an empty end is the end of the key space.
    range: RangeView,
    epoch: EpochView,
    term: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct ReplicaView {
    replica_id: u64,
    store_id: u64,
    role: &'static str,
    learner: bool,
    /// Whether the replica is out of service.
    quarantined: bool,
}

#[derive(Serialize)]
struct RangeView {
    start: String,
    end: String,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct EpochView {
    conf_ver: u64,
    version: u64,
}

impl Shards {
    pub fn new(store: StoreId, routes: Vec<ShardRoute>, quarantined: &BTreeSet<ReplicaId>) -> Shards {
        let views: Vec<_> = routes.iter().map(|route| ShardView::new(route, quarantined)).collect();
        Shards { store_id: store.0, shards: (!views.is_empty()).then_some(views) }
    }
}

impl ShardView {
    fn new(ShardRoute { shard, leader, term }: &ShardRoute, quarantined: &BTreeSet<ReplicaId>) -> ShardView {
        let leads = |peer: &Peer| leader.is_some_and(|leader| leader.replica == peer.replica);
        let replica = |peer: &Peer| ReplicaView {
            replica_id: peer.replica.0,
            store_id: peer.store.0,
            role: if leads(peer) { "L" } else { "F" },
            learner: peer.role == PeerRole::Learner,
            quarantined: quarantined.contains(&peer.replica),
        };
        let text = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
        ShardView {
            shard_id: shard.id.0,
            replicas: shard.peers.iter().map(replica).collect(),
            range: RangeView { start: text(&shard.range.start), end: text(&shard.range.end) },
            epoch: EpochView { conf_ver: shard.epoch.conf_ver, version: shard.epoch.version },
            term: *term,
        }
    }
}

/// `/status`.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Status {
    healthy: bool,
    #[serde(flatten)]
    health: Health,
    silent_store_ids: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    can_stop: Option<CanStop>,
}

#[derive(Serialize)]
struct CanStop {
    node: String,
    yes: bool,
    obstacles: Vec<String>,
}

impl Status {
    /// An error if the cluster has no node `to_stop`.
    pub fn new(diagnosis: &Diagnosis, to_stop: Option<String>) -> Result<Status, ApiError> {
        let can_stop = to_stop.map(|node| match diagnosis.obstacles(&node) {
            Some(obstacles) => Ok(CanStop { node, yes: obstacles.is_empty(), obstacles }),
            None => Err(ApiError::new(StatusCode::NOT_FOUND, "", format!("no node {node:?} is known"))),
        });
        let (health, silent_store_ids) = (diagnosis.health(), diagnosis.silent_stores().map(|store| store.0).collect());
        Ok(Status { healthy: health.is_healthy(), health, silent_store_ids, can_stop: can_stop.transpose()? })
    }
}

/// `/stores`.
#[derive(Serialize)]
pub(super) struct Stores {
    /// False if Prophet does not answer: then this is the last known state.
    fresh: bool,
    stores: Vec<StoreView>,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct StoreView {
    store_id: u64,
    name: String,
    raft_address: String,
    client_address: String,
    labels: Vec<(String, String)>,
    capacity: u64,
    available: u64,
    shard_count: u64,
    leader_count: u64,
    state: &'static str,
    /// `null` if Prophet's leader has had no heartbeat of it since it leads.
    last_heartbeat_ms_ago: Option<u64>,
    /// Whether it has missed several heartbeats.
    silent: bool,
}

impl Stores {
    pub fn new(status: &ClusterStatus) -> Stores {
        let view = |store: &crate::wire::StoreInfo| StoreView {
            store_id: store.id.0,
            name: store.name.clone(),
            raft_address: store.raft_address.clone(),
            client_address: store.client_address.clone(),
            labels: store.labels.clone(),
            capacity: store.capacity,
            available: store.available,
            shard_count: store.shard_count,
            leader_count: store.leader_count,
            state: store.state.name(),
            last_heartbeat_ms_ago: store.heard_ms_ago,
            silent: store.is_silent(),
        };
        Stores { fresh: status.fresh, stores: status.stores.iter().map(view).collect() }
    }
}

/// `/prophet`.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Prophet {
    fresh: bool,
    cluster_id: u64,
    /// The id of the leading member; zero if it is not known.
    leader: u64,
    members: Vec<MemberView>,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct MemberView {
    id: u64,
    name: String,
    peer_address: String,
    client_url: String,
    rpc_address: String,
    voter: bool,
}

impl Prophet {
    pub fn new(status: &ClusterStatus) -> Prophet {
        let view = |member: &crate::wire::MemberInfo| MemberView {
            id: member.id.0,
            name: member.name.clone(),
            peer_address: member.peer_address.clone(),
            client_url: member.client_url.clone(),
            rpc_address: member.rpc_address.clone(),
            voter: member.voter,
        };
        let members = status.members.iter().map(view).collect();
        Prophet { fresh: status.fresh, cluster_id: status.cluster.0, leader: status.leader.0, members }
    }
}

/// The answer to a write, or to a read that failed.
pub(super) fn answer_data<T>(key: &str, result: Result<T, Failure>, is_read: bool) -> Response {
    match result.map_err(ApiError::from) {
        Ok(_) => json(StatusCode::OK, &Written { key, error: "" }),
        Err(error) => failed(key, error.status, &error.error, is_read),
    }
}

/// The reason for a 412 at a key with this version.
pub(super) fn unmet(version: Option<u64>) -> String {
    let current = version.map_or("is missing".into(), |version| format!("has version {version}"));
    format!("the condition does not hold: the key {current}")
}

/// The answer to a read whose conditions ask for this status instead of the value.
pub(super) fn withheld(key: &str, status: StatusCode, version: Option<u64>) -> Response {
    match status {
        StatusCode::NOT_MODIFIED => status.into_response(),
        _ => json(status, &Read { key, value: "", error: &unmet(version), found: version.is_some() }),
    }
}

/// A version as an `ETag`.
pub(super) fn tag_of(version: u64) -> String {
    format!("\"{version}\"")
}

fn failed(key: &str, status: StatusCode, error: &str, is_read: bool) -> Response {
    if is_read {
        json(status, &Read { key, value: "", error, found: false })
    } else {
        json(status, &Written { key, error })
    }
}

/// An error of anything but a read.
pub(super) fn plain_error(error: &ApiError) -> Response {
    failed(&error.key, error.status, &error.error, false)
}

/// An error of a read. It has a value and `found` as well.
pub(super) fn get_error(error: &ApiError) -> Response {
    failed(&error.key, error.status, &error.error, true)
}

/// An answer as JSON.
pub(super) fn json<T: Serialize>(status: StatusCode, answer: &T) -> Response {
    let mut body = Vec::with_capacity(SHORT_BYTES);
    serde_json::to_writer(&mut body, answer).expect("our answers are JSON");
    json_body(status, body.into())
}

/// An answer whose body is JSON already.
pub(super) fn json_body(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}

/// The answer to a request of an administrator that failed.
pub(super) fn refused(failure: &Failure) -> Response {
    plain_error(&failure.clone().into())
}
