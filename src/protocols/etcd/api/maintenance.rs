//! Serves `Status`, and the other calls that query the node or its cluster.

use std::time::Duration;

use bytes::Bytes;

use super::{
    layer::EtcdLayer,
    methods::{Method, Route},
    peer::{Caller, ConnectedClient},
    probes,
};
use crate::format::{
    Code, Status,
    grpc::{decode, frame},
    proto::{
        AlarmMember, AlarmRequest, AlarmResponse, AuthStatusResponse, Empty, HeaderResponse, HealthCheckRequest,
        HealthCheckResponse, MemberListRequest, MemberListResponse, StatusResponse,
    },
    rows::{Head, RowKeyBuilder},
};

/// How long `Status` waits for a quorum before it reports that there is no leader. etcdctl times out after five
/// seconds.
const STATUS_QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// The action of an [`AlarmRequest`] that lists the alarms.
const ALARM_GET: i32 = 0;
const ALARM_DEACTIVATE: i32 = 2;
/// The type of the only alarm that is ever raised.
const ALARM_NO_SPACE: i32 = 1;
/// The state in a [`HealthCheckResponse`] of a healthy node.
const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;

/// Handles a call that needs no keyspace. Clients make these calls before they log in.
pub(crate) async fn handle_call_without_keyspace(
    layer: &EtcdLayer,
    peer: &dyn ConnectedClient,
    method: Method,
    request: Bytes,
) -> Result<Bytes, Status> {
    let host = &*layer.shared_resources.host;
    let header = layer.shared_resources.header(0);
    Ok(match method {
        Method::Members => {
            decode::<MemberListRequest>(request)?;
            host.require_node_registered()?;
            frame(&MemberListResponse { header, members: layer.members.list(host).await? })
        }
        // Defragmentation is a no-op, because the space of removed rows is reclaimed automatically.
        Method::Defragment => decode::<Empty>(request).map(|_| frame(&HeaderResponse { header }))?,
        Method::Health if !decode::<HealthCheckRequest>(request.clone())?.service.is_empty() => {
            return Err(Status::new(Code::NOT_FOUND, "unknown service"));
        }
        Method::Health => {
            let is_serving = !host.is_stopping() && probes::require_serving(&layer.shared_resources).await.is_ok();
            frame(&HealthCheckResponse { status: if is_serving { SERVING } else { NOT_SERVING } })
        }
        Method::AuthStatus => {
            decode::<Empty>(request)?;
            let enabled = match peer.sign_in(None).await {
                Ok(caller) => !caller.user().is_empty(),
                Err(status) if status.code == Code::UNAVAILABLE => return Err(status),
                Err(_) => true,
            };
            frame(&AuthStatusResponse { header, enabled })
        }
        _ => frame(&AlarmResponse { header, alarms: alarms(layer, decode(request)?)? }),
    })
}

fn alarms(layer: &EtcdLayer, AlarmRequest { action, alarm, .. }: AlarmRequest) -> Result<Vec<AlarmMember>, Status> {
    let full = layer
        .shared_resources
        .host
        .nodes_with_full_disk()
        .into_iter()
        .map(|member_id| AlarmMember { member_id, alarm: ALARM_NO_SPACE });
    match action {
        // The type `NONE` matches all alarms.
        ALARM_GET => Ok(full.filter(|_| alarm <= ALARM_NO_SPACE).collect()),
        // The response lists the disarmed alarms. There are none, because `NOSPACE` clears itself once there is space,
        // and not before.
        ALARM_DEACTIVATE => Ok(Vec::new()),
        _ => Err(Status::new(Code::UNIMPLEMENTED, "matrixkv: no alarm can be set; use `matrixkv ctl status`")),
    }
}

/// Returns a status with only the fields that do not depend on a keyspace. The database size is never zero, because
/// etcdctl divides by it.
pub(crate) fn node_status(layer: &EtcdLayer, revision: i64) -> StatusResponse {
    let header = layer.shared_resources.header(revision);
    let version = layer.shared_resources.limits.reported_etcd_version.clone();
    StatusResponse { header, version, raft_term: 1, db_size: 1, db_size_in_use: 1, ..StatusResponse::default() }
}

/// Handles `Status`. It responds even without a quorum, because that is when monitoring needs it most.
pub(crate) async fn status(
    layer: &EtcdLayer,
    caller: Box<dyn Caller>,
    route: &Route,
    request: Bytes,
) -> Result<Bytes, Status> {
    let host = &*layer.shared_resources.host;
    decode::<Empty>(request)?;
    host.require_node_registered()?;
    let revision = layer.known_revision(caller.keyspace());
    let errors = vec![Status::NO_LEADER.message.into()];
    let timeout = host.add_round_trip_margin(STATUS_QUORUM_TIMEOUT);
    let outcome = if host.is_isolated() {
        None
    } else {
        host.with_timeout(timeout, read_linearizable_status(layer, caller, route)).await
    };
    let (mut status, keyspace) = match outcome {
        Some(Ok(found)) => found,
        Some(Err(status)) if status.code != Code::UNAVAILABLE => return Err(status),
        Some(Err(status)) if status == Status::CLOSED => {
            (StatusResponse { errors: vec![status.message.into()], ..node_status(layer, revision) }, None)
        }
        _ => (StatusResponse { errors, ..node_status(layer, revision) }, None),
    };
    status.errors.extend(host.nodes_with_full_disk().iter().map(|id| format!("memberID:{id} alarm:NOSPACE ")));
    if let Some(name) = keyspace
        && let Some(sizes) = layer.keyspace_size_meter(&name).wait_for_latest().await
    {
        status.db_size = status.db_size.max((sizes.key_bytes + sizes.history_bytes) as i64);
        status.db_size_in_use = status.db_size;
    }
    Ok(frame(&status))
}

/// Reads the fields of the `Status` response that need a quorum, leaving out the database sizes. Also returns the name
/// of the caller's keyspace, if that keyspace may have rows.
async fn read_linearizable_status(
    layer: &EtcdLayer,
    caller: Box<dyn Caller>,
    route: &Route,
) -> Result<(StatusResponse, Option<String>), Status> {
    let head_key = RowKeyBuilder::for_keyspace(caller.keyspace()).head_row_key();
    let leader = || layer.shared_resources.host.leader_of(&head_key, 0).unwrap_or_default();
    // If no client has used the etcd API yet, do not open a session. That would permanently reserve the layer's key
    // range and start background tasks, just for a status request.
    if !layer.shared_resources.is_etcd_range_reserved().await? {
        let _in_flight = caller.admit(route.metric_label)?;

        return Ok((StatusResponse { leader: leader(), ..node_status(layer, Head::empty().revision) }, None));
    }
    let session = layer.open_session(caller).await?;
    let _in_flight = session.caller.admit(route.metric_label)?;
    let head = session.read_head_and_record_metrics(route.metric_label, &Bytes::new()).await?;
    let status = StatusResponse {
        leader: if head.node != 0 { head.node } else { leader() },
        raft_index: head.commits,
        raft_applied_index: head.commits,
        ..node_status(layer, head.revision)
    };
    Ok((status, Some(session.cache().keyspace_name.clone())))
}
