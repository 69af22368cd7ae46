//! Requests of administrators: splits, scans, operators.

use axum::{
    body::Body,
    http::{StatusCode, Uri},
    response::Response,
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use strum::VariantNames;

use super::{
    answers::{answer_data, exact, json, plain_error, refused},
    authorized::Authorized,
    bodies::{read_body, read_command},
    escaped::{Escaped, Form},
    parse::{self, ApiError},
    request::json::cause,
};
use crate::{
    api::{
        Outcome,
        keys::Scanned,
        operators::{Admin, Decision, Explained, Operator, Operators},
        recovery::Lost,
    },
    client::Failure,
    env::Env,
    front::{Front, Full},
    planted::{Bug, planted},
    probe::probe_each,
    router::Answer,
    threshold::{Threshold, threshold},
    types::{KeyRange, ReplicaId, ShardId, StoreId},
    wire::{self, AdminRequest, CutId, OperatorInfo, ProphetReply, ProphetRequest},
};

/// Rows in a page of a scan by default.
const SCAN_ROWS: usize = 100;
/// Rows in a page of a scan at most.
const SCAN_ROWS_MAX: usize = 10_000;
/// Bytes of keys and values in a page of a scan, about.
const SCAN_BYTES_MAX: Threshold<usize> = threshold!("scan-page-bytes", 1 << 20);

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

/// The start of the next page as text. If `next` is not UTF-8, the first possible key after the `last` one will do.
fn next_text(next: Vec<u8>, last: Option<&[u8]>) -> Option<String> {
    let after_last = || String::from_utf8([last?, &[0]].concat()).ok();
    String::from_utf8(next).ok().or_else(after_last)
}

fn page<E: Env>(
    front: &Front<E>,
    rows: &[(Bytes, Bytes)],
    next: Option<Bytes>,
    cut: Option<CutId>,
) -> Result<Response, Full> {
    const START: &str = r#"{"rows":["#;
    let mut json = Escaped::new(front);
    json.expect(rows.iter().map(|(key, value)| r#",{"key":"","value":""}"#.len() + key.len() + value.len()).sum());
    json.raw(START);
    for (place, (key, value)) in rows.iter().enumerate() {
        json.field(if place == 0 { r#"{"key""# } else { r#",{"key""# }, Form::Text, key)?;
        json.field(r#","value""#, Form::Text, value)?;
        json.exact_field(r#","key-base64""#, key)?;
        json.exact_field(r#","value-base64""#, value)?;
        json.raw("}");
    }
    let cut = cut.filter(|_| next.is_some()).map(|cut| cut.to_string());
    let next_base64 = next.as_deref().and_then(exact);
    let next = next.and_then(|next| next_text(next.into(), rows.last().map(|(key, _)| &key[..])));
    let rest: Scanned = Scanned { rows: Vec::new(), next, next_base64, cut, error: String::new() };
    json.rest_of(START, &rest);
    json.finish()
}

/// The moment that a scan shows.
#[derive(Clone, Copy)]
enum Moment {
    /// Each shard shows one of its own.
    PerShard,
    /// All shards show one that lies within the request.
    New,
    Of(CutId),
}

/// `GET /scan?start=&end=&limit=&consistent=&cut=`, or `start-base64=`.
pub(super) async fn scan<E: Env>(Authorized(front): Authorized<E>, uri: Uri) -> Response {
    let (range, rows_max, moment) = match scan_range(&uri, &front) {
        Ok(asked) => asked,
        Err(error) => return plain_error(&error),
    };
    let scanned = match moment {
        Moment::PerShard => front.scan(range, rows_max, SCAN_BYTES_MAX.get()).await.map(|rows| (rows, None)),
        Moment::New => front.scan_consistent(range, rows_max, SCAN_BYTES_MAX.get()).await,
        Moment::Of(cut) => {
            front.scan_in(cut, range, rows_max, SCAN_BYTES_MAX.get()).await.map(|rows| (rows, Some(cut)))
        }
    };
    match scanned {
        Ok((Answer::Rows { rows, next }, cut)) => {
            page(&front, &rows, next, cut).unwrap_or_else(|full| plain_error(&ApiError::overloaded("", &full)))
        }
        Ok(_) => refused(&Failure::NotNow("a scan got a reply of an unexpected type".into())),
        Err(failure) => refused(&failure),
    }
}

fn scan_range<E: Env>(uri: &Uri, front: &Front<E>) -> Result<(KeyRange, usize, Moment), ApiError> {
    let (mut range, mut rows_max) = (KeyRange::all(), SCAN_ROWS);
    let mut is_consistent = None;
    let mut cut = None;
    for (name, value) in parse::parameters(uri)? {
        match name.as_str() {
            "start" => range.start = value.into_bytes(),
            "start-base64" => {
                let start = BASE64_STANDARD.decode(&value);
                let start = start.map_err(|error| ApiError::bad("", format!("start-base64={value}: {error}")))?;
                // `start` comes first in the map. A client may send both forms of `next`, see `next_text`.
                let is_next = range.start.ends_with(&[0]) && range.start < start;
                if !(range.start.is_empty() || start.is_empty() || range.start == start || is_next) {
                    return Err(ApiError::bad("", "start and start-base64 name different keys"));
                }
                range.start = range.start.max(start);
            }
            "end" => range.end = value.into_bytes(),
            "consistent" => {
                let why = |_| ApiError::bad("", format!("consistent={value}: true or false are valid"));
                is_consistent = Some(value.parse().map_err(why)?);
            }
            "cut" => cut = Some(parse::cut(&value)?),
            "limit" => {
                let limit = value.parse().ok().filter(|limit| (1..=SCAN_ROWS_MAX).contains(limit));
                let why = || ApiError::bad("", format!("limit={value}: 1 to {SCAN_ROWS_MAX} are valid"));
                rows_max = limit.ok_or_else(why)?;
            }
            other => {
                let known = "start or start-base64, end, limit, consistent and cut";
                return Err(ApiError::bad("", format!("unknown parameter {other:?}; /scan takes {known}")));
            }
        }
    }
    let max = front.limits.key_bytes_max;
    // A `next` may lie just behind the longest key, see `next_text`.
    let start = range.start.strip_suffix(&[0]).unwrap_or(&range.start);
    if start.len() > max || range.end.len() > max {
        return Err(ApiError::bad("", format!("start and end: 0 to {max} bytes are valid")));
    }
    if !range.end.is_empty() && range.end <= range.start {
        return Err(ApiError::bad("", "end: must come after start; an empty end is the end of all keys"));
    }
    let moment = match (is_consistent, cut) {
        (Some(false), Some(_)) => return Err(ApiError::bad("", "consistent=false and cut exclude each other")),
        (_, Some(cut)) => Moment::Of(cut),
        (Some(true), None) => Moment::New,
        (_, None) => Moment::PerShard,
    };
    Ok((range, rows_max, moment))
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
    front.audit(&request);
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
