//! `POST /txn`: runs a transaction, whose keys may be in any shards.

use axum_core::{body::Body, response::Response};
use http::request::Parts;
use matrixkv_base::wire::{Edit, FoundValue, Program, ProgramResult, Step, StepResult, WriteId};
use matrixkv_node::{budget::PoolExhausted, error::Error, gateway::Gateway};
use smallvec::SmallVec;

use super::{
    bodies::read_body,
    error::ApiError,
    json_builder::JsonBuilder,
    parse,
    request::{program::parse_txn_program, session::ClientSession},
};

/// Bytes charged per condition or step in addition to its JSON. Covers its entry in the program, its lock and its
/// result.
const ENTRY_OVERHEAD_BYTES: usize = 512;

/// The explanation sent when a retried transaction has already been applied, but its results are no longer stored.
const RESULTS_MISSING_MESSAGE: &str = "an earlier attempt has done these steps, and its results are not kept: they had more than 16 KB, \
                        newer ones have displaced them, or the cluster is being upgraded";

pub(super) async fn txn(gateway: &Gateway, head: &Parts, body: Body) -> Result<Response, ApiError> {
    let idempotency_key = parse::parse_idempotency_key(&head.headers)?;
    let session = ClientSession::from_headers(&head.headers)?;
    let mut body = read_body(gateway, body).await?;
    let capacity_beyond_body = gateway.limits.request_bodies_bytes_max() - body.len();
    // Free the request body once it is parsed, but keep its memory reservation, which now accounts for the parsed keys
    // and values.
    let program = parse_txn_program(&std::mem::take(&mut body.bytes), &gateway.limits)?;
    let Program { conditions, then, otherwise } = &program;
    let entries = conditions.len() + then.len() + otherwise.len();
    // Reserve memory for the transaction's conditions and steps. The request body already holds memory from the same
    // pool, so reserve no more than the pool's capacity minus that amount. Otherwise the two reservations of a large
    // transaction could never fit together, even in an otherwise unused pool.
    let charged_bytes = capacity_beyond_body.min(entries * ENTRY_OVERHEAD_BYTES);
    let _entries = gateway
        .resource_pools
        .request_body_bytes
        .try_reserve(charged_bytes)
        .map_err(|full| ApiError::for_key("", full))?;
    let _in_flight = gateway.admit("txn").map_err(|full| ApiError::for_key("", full))?;
    let then = TxnBranchSummary::from_steps(then);
    let otherwise = TxnBranchSummary::from_steps(otherwise);
    let id = match session {
        Some(session) => Some(WriteId::from_session_sequence(
            session.to_write_sequence(gateway.caller(), gateway.env.unix_time())?,
            &program,
        )),
        None => idempotency_key.map(|idempotency_key| {
            program.deduplication_id(idempotency_key.as_bytes()).with_idempotency_key(idempotency_key.as_bytes())
        }),
    };
    let executed = gateway.transact(program, id).await?;
    let branch = if executed.conditions_held { then } else { otherwise };
    encode_response(gateway, executed, &branch).map_err(|full| match branch.has_write {
        // The transaction's writes are already applied, so report an unknown outcome. Status 503 would tell the client
        // that nothing happened.
        true => {
            Error::from(full).partially_applied("the transaction is done, but its response could not be sent").into()
        }
        false => ApiError::for_key("", full),
    })
}

/// The properties of a transaction branch that are needed to encode the response, after the program has been consumed.
struct TxnBranchSummary {
    has_write: bool,
    /// For each step, whether its result includes a number: the sum of an add, or the length after an append.
    step_returns_number: SmallVec<bool, 16>,
}

impl TxnBranchSummary {
    fn from_steps(steps: &[Step]) -> TxnBranchSummary {
        let has_number = |step: &Step| matches!(step, Step::Write(_, Edit::Add(_) | Edit::Append(_), _));
        TxnBranchSummary {
            has_write: steps.iter().any(|step| !matches!(step, Step::Get(_))),
            step_returns_number: steps.iter().map(has_number).collect(),
        }
    }
}

/// Encodes a transaction's results as a response in the format of [`matrixkv_client::api::txn::Transacted`].
fn encode_response(
    gateway: &Gateway,
    ProgramResult { conditions_held, results }: ProgramResult,
    branch: &TxnBranchSummary,
) -> Result<Response, PoolExhausted> {
    let mut json = JsonBuilder::new(gateway);
    json.push_raw(if conditions_held { r#"{"branch":"then","results":"# } else { r#"{"branch":"else","results":"# });
    let Some(results) = results else {
        json.push_formatted(format_args!(r#"null,"results-missing":"{RESULTS_MISSING_MESSAGE}","error":""}}"#));
        return json.finish();
    };
    json.push_raw("[");
    for (index, (result, has_number)) in results.into_iter().zip(&branch.step_returns_number).enumerate() {
        json.push_raw(if index == 0 { "{" } else { ",{" });
        write_result(&mut json, result, *has_number)?;
        json.push_raw("}");
    }
    json.push_raw(r#"],"error":""}"#);
    json.finish()
}

fn write_result(json: &mut JsonBuilder<'_>, result: StepResult, has_number: bool) -> Result<(), PoolExhausted> {
    match result {
        StepResult::Found(None) => write_found_and_version(json, false, None),
        StepResult::Found(Some(FoundValue { value, version, remaining_ttl_millis: millis_left })) => {
            write_found_and_version(json, true, Some(version));
            json.append_value_field(&value)?;
            if let Some(millis) = millis_left {
                json.push_formatted(format_args!(r#","ttl":"{millis}ms""#));
            }
        }
        StepResult::Written { existed, version, number } => {
            write_found_and_version(json, existed, version);
            if has_number {
                json.push_formatted(format_args!(r#","number":{number}"#));
            }
        }
    }
    Ok(())
}

fn write_found_and_version(json: &mut JsonBuilder<'_>, found: bool, version: Option<u64>) {
    json.push_raw(if found { r#""found":true"# } else { r#""found":false"# });
    if let Some(version) = version {
        json.push_formatted(format_args!(r#","version":"{version}""#));
    }
}
