//! `POST /txn`: runs a transaction, whose keys may be in any shards.

use axum::{body::Body, http::request::Parts, response::Response};
use smallvec::SmallVec;

use super::{
    bodies::read_body,
    error::ApiError,
    escaped::Escaped,
    parse,
    request::{program::program, session::ClientSession},
};
use crate::{
    budget::Full,
    env::Env,
    error::Error,
    front::Front,
    wire::{Edit, Found, Program, Ran, Step, StepResult, WriteId},
};

/// Bytes charged per condition or step in addition to its JSON. Covers its entry in the program, its lock and its
/// result.
const ENTRY_BYTES: usize = 512;

/// The explanation sent when a retried transaction has already been applied, but its results are no longer stored.
const NOT_KEPT: &str = "an earlier attempt has done these steps, and its results are not kept: they had more than 16 KB, \
                        newer ones have displaced them, or the cluster is being upgraded";

pub(super) async fn txn<E: Env>(front: &Front<E>, head: &Parts, body: Body) -> Result<Response, ApiError> {
    let name = parse::idempotency_key(&head.headers)?;
    let session = ClientSession::of(&head.headers)?;
    let mut body = read_body(front, body).await?;
    let spare = front.limits.bodies_bytes_max() - body.len();
    // Free the body's bytes but keep its reservation, which from here on covers the parsed keys and values.
    let program = program(&std::mem::take(&mut body.bytes), &front.limits)?;
    let Program { conditions, then, otherwise } = &program;
    let entries = conditions.len() + then.len() + otherwise.len();
    // Cap the charge at what is left of the pool's size, so that any request succeeds when the pool is otherwise
    // unused.
    let counted = spare.min(entries * ENTRY_BYTES);
    let _entries = front.budget.requests.take(counted).map_err(|full| ApiError::of("", full))?;
    let _in_flight = front.admit("txn").map_err(|full| ApiError::of("", full))?;
    let (then, otherwise) = (Kinds::of(then), Kinds::of(otherwise));
    let id = match session {
        Some(session) => Some(WriteId::in_session(session.sequence(front.caller(), front.env.unix_time())?, &program)),
        None => name.map(|name| program.id(name.as_bytes()).with_name(name.as_bytes())),
    };
    let ran = front.transact(program, id).await?;
    let kinds = if ran.is_then { then } else { otherwise };
    answer(front, ran, &kinds).map_err(|full| match kinds.has_write {
        // The writes are already applied, so report an unknown outcome. A 503 would claim that nothing happened.
        true => Error::from(full).after_part("the transaction is done, but its answer is lost").into(),
        false => ApiError::of("", full),
    })
}

/// The properties of a transaction branch that are needed to encode the response, after the program has been consumed.
struct Kinds {
    has_write: bool,
    /// For each step, whether its result includes a number: the sum of an add, or the length after an append.
    numbered: SmallVec<bool, 16>,
}

impl Kinds {
    fn of(steps: &[Step]) -> Kinds {
        let has_number = |step: &Step| matches!(step, Step::Write(_, Edit::Add(_) | Edit::Append(_), _));
        Kinds {
            has_write: steps.iter().any(|step| !matches!(step, Step::Get(_))),
            numbered: steps.iter().map(has_number).collect(),
        }
    }
}

/// Encodes a transaction's results as a response in the format of [`crate::api::txn::Transacted`].
fn answer<E: Env>(front: &Front<E>, Ran { is_then, results }: Ran, kinds: &Kinds) -> Result<Response, Full> {
    let mut json = Escaped::new(front);
    json.raw(if is_then { r#"{"branch":"then","results":"# } else { r#"{"branch":"else","results":"# });
    let Some(results) = results else {
        json.formatted(format_args!(r#"null,"results-missing":"{NOT_KEPT}","error":""}}"#));
        return json.finish();
    };
    json.raw("[");
    for (place, (result, has_number)) in results.into_iter().zip(&kinds.numbered).enumerate() {
        json.raw(if place == 0 { "{" } else { ",{" });
        write_result(&mut json, result, *has_number)?;
        json.raw("}");
    }
    json.raw(r#"],"error":""}"#);
    json.finish()
}

fn write_result(json: &mut Escaped<'_>, result: StepResult, has_number: bool) -> Result<(), Full> {
    match result {
        StepResult::Found(None) => write_state(json, false, None),
        StepResult::Found(Some(Found { value, version, millis_left })) => {
            write_state(json, true, Some(version));
            json.value(&value)?;
            if let Some(millis) = millis_left {
                json.formatted(format_args!(r#","ttl":"{millis}ms""#));
            }
        }
        StepResult::Written { was_there, version, number } => {
            write_state(json, was_there, version);
            if has_number {
                json.formatted(format_args!(r#","number":{number}"#));
            }
        }
    }
    Ok(())
}

fn write_state(json: &mut Escaped<'_>, found: bool, version: Option<u64>) {
    json.raw(if found { r#""found":true"# } else { r#""found":false"# });
    if let Some(version) = version {
        json.formatted(format_args!(r#","version":"{version}""#));
    }
}
