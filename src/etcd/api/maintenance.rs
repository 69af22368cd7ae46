//! The calls that ask about the node and its cluster, and `Status`.

use std::time::Duration;

use bytes::Bytes;

use super::{
    layer::Layer,
    methods::{Method, Route},
    pages,
    peer::{Caller, Peer},
};
use crate::format::{
    Code, Status,
    grpc::{decode, frame},
    proto::{
        AlarmMember, AlarmRequest, AlarmResponse, AuthStatusResponse, Empty, HeaderResponse, HealthCheckRequest,
        HealthCheckResponse, MemberListRequest, MemberListResponse, StatusResponse,
    },
    rows::{Head, Rows},
};

/// `Status` waits so long for a majority, and then says that there is no leader. etcdctl waits for five seconds.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Actions of an [`AlarmRequest`], and the only type of alarm that is ever raised.
const GET: i32 = 0;
const DEACTIVATE: i32 = 2;
const NO_SPACE: i32 = 1;
/// The states of a [`HealthCheckResponse`].
const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;

/// Answers a call that needs no keyspace. Clients ask for these before they log in.
pub(crate) async fn of_cluster(
    layer: &Layer,
    peer: &dyn Peer,
    method: Method,
    request: Bytes,
) -> Result<Bytes, Status> {
    let (host, header) = (&*layer.shared.host, layer.shared.header(0));
    Ok(match method {
        Method::Members => {
            decode::<MemberListRequest>(request)?;
            host.demand_registered()?;
            frame(&MemberListResponse { header, members: layer.members.list(host).await? })
        }
        // Nothing is left to do, since the space of removed rows returns by itself.
        Method::Defragment => decode::<Empty>(request).map(|_| frame(&HeaderResponse { header }))?,
        Method::Health if !decode::<HealthCheckRequest>(request.clone())?.service.is_empty() => {
            return Err(Status::new(Code::NOT_FOUND, "unknown service"));
        }
        Method::Health => {
            let serves = !host.is_stopping() && pages::serves(&layer.shared).await.is_ok();
            frame(&HealthCheckResponse { status: if serves { SERVING } else { NOT_SERVING } })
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

fn alarms(layer: &Layer, AlarmRequest { action, alarm, .. }: AlarmRequest) -> Result<Vec<AlarmMember>, Status> {
    let full = layer.shared.host.full_nodes().into_iter().map(|member_id| AlarmMember { member_id, alarm: NO_SPACE });
    match action {
        // With the type NONE it lists all alarms.
        GET => Ok(full.filter(|_| alarm <= NO_SPACE).collect()),
        // The answer lists the alarms that are disarmed. Ours ends by itself when there is space, and not before.
        DEACTIVATE => Ok(Vec::new()),
        _ => Err(Status::new(Code::UNIMPLEMENTED, "matrixkv: no alarm can be set; use `matrixkv ctl status`")),
    }
}

/// The part of the status that says nothing about a keyspace. etcdctl divides by the size, so it is never zero.
pub(crate) fn status_of_node(layer: &Layer, revision: i64) -> StatusResponse {
    let (header, version) = (layer.shared.header(revision), layer.shared.limits.version.clone());
    StatusResponse { header, version, raft_term: 1, db_size: 1, db_size_in_use: 1, ..StatusResponse::default() }
}

/// Monitors ask for the status most urgently when there is no majority, so it is answered without one too.
pub(crate) async fn status(
    layer: &Layer,
    caller: Box<dyn Caller>,
    route: &Route,
    request: Bytes,
) -> Result<Bytes, Status> {
    let host = &*layer.shared.host;
    decode::<Empty>(request)?;
    host.demand_registered()?;
    let revision = layer.known_revision(caller.keyspace());
    let (errors, patience) = (vec![Status::NO_LEADER.message.into()], host.patience(STATUS_TIMEOUT));
    let outcome =
        if host.is_cut_off() { None } else { host.within(patience, with_majority(layer, caller, route)).await };
    let (mut status, keyspace) = match outcome {
        Some(Ok(found)) => found,
        Some(Err(status)) if status.code != Code::UNAVAILABLE => return Err(status),
        Some(Err(status)) if status == Status::CLOSED => {
            (StatusResponse { errors: vec![status.message.into()], ..status_of_node(layer, revision) }, None)
        }
        _ => (StatusResponse { errors, ..status_of_node(layer, revision) }, None),
    };
    status.errors.extend(host.full_nodes().iter().map(|id| format!("memberID:{id} alarm:NOSPACE ")));
    if let Some(name) = keyspace
        && let Some(sizes) = layer.meter(&name).fresh().await
    {
        status.db_size = status.db_size.max((sizes.key_bytes + sizes.history_bytes) as i64);
        status.db_size_in_use = status.db_size;
    }
    Ok(frame(&status))
}

/// The status without its sizes, and the name of the keyspace if that may have rows.
async fn with_majority(
    layer: &Layer,
    caller: Box<dyn Caller>,
    route: &Route,
) -> Result<(StatusResponse, Option<String>), Status> {
    let head_key = Rows::of(caller.keyspace()).head();
    let leader = || layer.shared.host.leader_of(&head_key, 0).unwrap_or_default();
    // A session would reserve the range, and start a sequencer in it.
    if !layer.shared.is_in_use().await? {
        let _in_flight = caller.admit(route.kind)?;

        return Ok((StatusResponse { leader: leader(), ..status_of_node(layer, Head::empty().revision) }, None));
    }
    let session = layer.session(caller).await?;
    let _in_flight = session.caller.admit(route.kind)?;
    let head = session.measured_sync(route.kind, &Bytes::new()).await?;
    let status = StatusResponse {
        leader: if head.node != 0 { head.node } else { leader() },
        raft_index: head.commits,
        raft_applied_index: head.commits,
        ..status_of_node(layer, head.revision)
    };
    Ok((status, Some(session.mirror().name.clone())))
}
