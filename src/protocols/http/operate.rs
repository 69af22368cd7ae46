//! Admin routes for splitting shards, for listing and starting operators, and for recovering Prophet.

use axum_core::{body::Body, response::Response};
use http::{StatusCode, Uri};
use matrixkv_base::{
    probe::probe_each,
    types::{ReplicaId, ShardId, StoreId},
    wire::{self, AdminRequest, OperatorInfo},
};
use matrixkv_client::api::{
    operators::{Admin as Command, Decision, Explained, Operator, Operators},
    recovery::Lost,
};
use matrixkv_node::{
    error::Error,
    gateway::{AdminGateway, ViewerGateway},
};
use strum::VariantNames;

use super::{
    bodies::{read_body, read_json},
    error::ApiError,
    parse,
    responses::{json, key_response, ok_response},
};

/// Handles `POST /split {"key": ...}`: splits a shard so that the key becomes the first key of a new shard.
pub(super) async fn split(gateway: AdminGateway, body: Body) -> Result<Response, ApiError> {
    let key = parse::parse_split_key(&read_body(&gateway, body).await?, &gateway.limits)?;
    Ok(key_response(&key, gateway.split(key.clone().into(), true).await, false))
}

fn to_admin_request(admin: Command) -> AdminRequest {
    match admin {
        Command::TransferLeader { shard, store } => AdminRequest::TransferLeader(ShardId(shard), StoreId(store)),
        Command::AddReplica { shard, store } => AdminRequest::AddReplica(ShardId(shard), StoreId(store)),
        Command::RemoveReplica { shard, store } => AdminRequest::RemoveReplica(ShardId(shard), StoreId(store)),
        Command::Drain { store } => AdminRequest::Drain(StoreId(store)),
        Command::Undrain { store } => AdminRequest::Undrain(StoreId(store)),
        Command::RemoveStore { store } => AdminRequest::RemoveStore(StoreId(store)),
        Command::GiveUp { store } => AdminRequest::DeclareStoreLost(StoreId(store)),
        Command::RemoveMember { member } => AdminRequest::RemoveMember(ReplicaId(member)),
    }
}

/// Handles `POST /operators`: submits an admin command. A 200 means that the command was accepted and is starting, not
/// that it has finished.
pub(super) async fn submit_command(gateway: AdminGateway, body: Body) -> Result<Response, ApiError> {
    let command: Command = read_json(&gateway, body, "the body is not a command").await?;
    gateway.submit_to_prophet(to_admin_request(command)).await?;
    probe_each!(true, "POST /operators accepts", command, Command::VARIANTS);
    Ok(ok_response())
}

/// Handles `POST /prophet {"lost": [...]}`. If losing the listed nodes has cost Prophet its quorum, a surviving member
/// continues as the only member. A 200 means that Prophet has a leader.
pub(super) async fn recover_prophet(gateway: AdminGateway, body: Body) -> Result<Response, ApiError> {
    let Lost { lost, stores } = read_json(&gateway, body, "invalid request body").await?;
    let stores = stores.map(|stores| Vec::from_iter(stores.into_iter().map(StoreId)));
    gateway.recover_prophet(&lost, stores.as_deref()).await?;
    Ok(ok_response())
}

/// Handles `GET /operators`: lists running and recent operators, and Prophet's decisions about stores.
pub(super) async fn operators(gateway: ViewerGateway) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &fetch_operators(&gateway).await?))
}

/// Fetches the running and recent operators from Prophet's leader.
pub(super) async fn fetch_operators(gateway: &ViewerGateway) -> Result<Operators, Error> {
    let listed = gateway.operators().await?;
    let decision = |wire::SchedulingDecision { description: what, age_ms }| Decision { what, age_ms };
    Ok(Operators {
        running: listed.running_operators.into_iter().map(operator_json).collect(),
        recent: listed.recently_finished.into_iter().map(operator_json).collect(),
        decisions: listed.recent_store_decisions.into_iter().map(decision).collect(),
        total: listed.started_operator_count,
    })
}

fn operator_json(
    OperatorInfo { shard, kind, steps, completed_steps: done, reason, outcome, age_ms, outcome_kind: end }: OperatorInfo,
) -> Operator {
    let end = end.map_or("", <&str>::from).into();
    Operator { shard: shard.0, kind, steps, done, reason, outcome, end, age_ms }
}

/// Handles `GET /explain?shard=ID`: returns Prophet's explanation of why the shard's replicas are placed where they
/// are.
pub(super) async fn explain_shard_placement(gateway: ViewerGateway, uri: Uri) -> Result<Response, ApiError> {
    let explanation = gateway.explain_shard(parse::parse_shard_id(&uri)?).await?;
    Ok(json(StatusCode::OK, &Explained { explanation, error: String::new() }))
}
