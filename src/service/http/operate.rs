//! Requests of administrators: splits and operators.

use axum::{
    body::Body,
    http::{StatusCode, Uri},
    response::Response,
};
use strum::VariantNames;

use super::{
    answers::{answer_data, json, plain_error, refused},
    authorized::Authorized,
    bodies::{read_body, read_command},
    parse::{self, ApiError},
    request::json::cause,
};
use crate::{
    api::{
        Outcome,
        operators::{Admin, Decision, Explained, Operator, Operators},
        recovery::Lost,
    },
    client::Failure,
    env::Env,
    front::Front,
    planted::{Bug, planted},
    probe::probe_each,
    types::{ReplicaId, ShardId, StoreId},
    wire::{self, AdminRequest, OperatorInfo, ProphetReply, ProphetRequest},
};

/// `POST /split {"key": ...}`: the key becomes the first one of a new shard.
pub(super) async fn split<E: Env>(Authorized(front): Authorized<E>, body: Body) -> Response {
    let asked = read_body(&front, body).await.and_then(|body| parse::split(&body, &front.limits));
    match asked {
        Err(error) => plain_error(&error),
        Ok((key, op)) => {
            front.audit(&format!("split at {key:?}"));
            answer_data(&key, front.execute(op).await, false)
        }
    }
}

impl From<Admin> for AdminRequest {
    fn from(admin: Admin) -> AdminRequest {
        match admin {
            Admin::TransferLeader { shard, store } => AdminRequest::TransferLeader(ShardId(shard), StoreId(store)),
            Admin::AddReplica { shard, store } => AdminRequest::AddReplica(ShardId(shard), StoreId(store)),
            Admin::RemoveReplica { shard, store } => AdminRequest::RemoveReplica(ShardId(shard), StoreId(store)),
            Admin::Drain { store } => AdminRequest::Drain(StoreId(store)),
            Admin::Undrain { store } => AdminRequest::Undrain(StoreId(store)),
            Admin::RemoveStore { store } => AdminRequest::RemoveStore(StoreId(store)),
            Admin::GiveUp { store } => AdminRequest::GiveUp(StoreId(store)),
            Admin::RemoveMember { member } => AdminRequest::RemoveMember(ReplicaId(member)),
        }
    }
}

fn in_words(request: AdminRequest) -> String {
    match request {
        AdminRequest::TransferLeader(shard, store) => format!("let {store} lead {shard}"),
        AdminRequest::AddReplica(shard, store) => format!("add a replica of {shard} on {store}"),
        AdminRequest::RemoveReplica(shard, store) => format!("remove the replica of {shard} on {store}"),
        AdminRequest::Drain(store) => format!("drain {store}"),
        AdminRequest::Undrain(store) => format!("undrain {store}"),
        AdminRequest::RemoveStore(store) => format!("remove {store}"),
        AdminRequest::GiveUp(store) => format!("give up {store}"),
        AdminRequest::RemoveMember(member) => format!("remove Prophet's member {}", member.0),
    }
}

/// `POST /operators`: a command of an administrator. 200 says that it is decided and begins.
pub(super) async fn admin<E: Env>(Authorized(front): Authorized<E>, body: Body) -> Response {
    let body = match read_command(&front, body).await {
        Ok(body) => body,
        Err(error) => return plain_error(&error),
    };
    let admin: Admin = match serde_json::from_slice(&body) {
        Ok(admin) => admin,
        Err(error) => {
            return plain_error(&ApiError::bad("", format!("the body is not a command: {}", cause(&body, &error))));
        }
    };
    // A new cluster waits for its members before it takes writes, and would wait for a removed one for ever.
    let passed = front.router.gate().pass_write();
    let passed = if planted(Bug::RemoveMemberEarly) { Ok(()) } else { passed };
    if let (Admin::RemoveMember { .. }, Err(failure)) = (&admin, passed) {
        return refused(&failure);
    }
    let request = AdminRequest::from(admin);
    front.audit_as(&request, &in_words(request));
    match front.router.ask_prophet_for(ProphetRequest::Admin(request)).await {
        Ok(ProphetReply::Accepted) => {
            probe_each!(true, "POST /operators accepts", admin, Admin::VARIANTS);
            json(StatusCode::OK, &Outcome::default())
        }
        Ok(_) => refused(&Failure::NotNow("Prophet sent a reply of an unexpected type".into())),
        Err(failure) => refused(&failure),
    }
}

/// `POST /prophet {"lost": [...]}`: if Prophet has lost its majority with the nodes of these names, a member that is
/// left goes on alone. 200 says that Prophet has a leader.
pub(super) async fn recover_prophet<E: Env>(Authorized(front): Authorized<E>, body: Body) -> Response {
    let body = match read_command(&front, body).await {
        Ok(body) => body,
        Err(error) => return plain_error(&error),
    };
    let Lost { lost, stores } = match serde_json::from_slice(&body) {
        Ok(lost) => lost,
        Err(error) => {
            return plain_error(&ApiError::bad("", format!("the body names no nodes: {}", cause(&body, &error))));
        }
    };
    front.audit(&format!("recover Prophet without {lost:?}"));
    let recovered = match stores {
        Some(stores) => {
            let stores: Vec<_> = stores.into_iter().map(StoreId).collect();
            front.recovery.recover_prophet(&lost, Some(&stores)).await
        }
        None => front.recovery.recover_prophet(&lost, None).await,
    };
    match recovered {
        Ok(()) => json(StatusCode::OK, &Outcome::default()),
        Err(failure) => refused(&failure),
    }
}

/// `GET /operators`: operators under way and recent ones, and decisions about stores.
pub(super) async fn operators<E: Env>(Authorized(front): Authorized<E>) -> Response {
    match known_operators(&front).await {
        Ok(operators) => json(StatusCode::OK, &operators),
        Err(failure) => refused(&failure),
    }
}

/// The operators that Prophet's leader knows.
pub(super) async fn known_operators<E: Env>(front: &Front<E>) -> Result<Operators, Failure> {
    match front.router.ask_prophet_for(ProphetRequest::Operators).await? {
        ProphetReply::Operators { running, recent, decisions, total } => Ok(Operators {
            running: running.into_iter().map(operator).collect(),
            recent: recent.into_iter().map(operator).collect(),
            decisions: decisions.into_iter().map(|wire::Decision { what, age_ms }| Decision { what, age_ms }).collect(),
            total,
        }),
        _ => Err(Failure::NotNow("Prophet sent a reply of an unexpected type".into())),
    }
}

fn operator(OperatorInfo { shard, kind, steps, done, reason, outcome, age_ms }: OperatorInfo) -> Operator {
    Operator { shard: shard.0, kind, steps, done, reason, outcome, age_ms }
}

/// `GET /explain?shard=ID`: the reasons for the shard's present state.
pub(super) async fn explain<E: Env>(Authorized(front): Authorized<E>, uri: Uri) -> Response {
    let shard = match parse::shard_id(&uri) {
        Ok(shard) => shard,
        Err(error) => return plain_error(&error),
    };
    match front.router.ask_prophet_for(ProphetRequest::Explain(shard)).await {
        Ok(ProphetReply::Explained(explanation)) => {
            json(StatusCode::OK, &Explained { explanation, error: String::new() })
        }
        Ok(_) => refused(&Failure::NotNow("Prophet sent a reply of an unexpected type".into())),
        Err(failure) => refused(&failure),
    }
}
