//! A write of one key with its conditions, its lifetime and its id, whichever route carries it.

use axum::{
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;

use super::{
    answers::{answer_data, plain_error, tag_of, unmet},
    parse::{ApiError, IDEMPOTENCY_KEY, check_key_bytes},
    request::conditions::Conditions,
};
use crate::{
    client::Failure,
    env::{Env, within},
    front::Front,
    planted::{Bug, planted},
    probe::probe,
    router::Answer,
    wire::{Change, Edit, Judged, Lifetime, Op, Update, Updated, When, WriteId},
};

/// Bytes of the longest id.
const ID_BYTES_MAX: usize = 255;

/// Tries of a write with a list of tags. Two are enough unless the list names versions that the key has yet to reach.
const TRIES_MAX: u8 = 8;

/// All that the head of a request asks of a write.
pub(super) struct Write {
    conditions: Conditions,
    lifetime: Lifetime,
    /// The `Idempotency-Key`.
    name: Option<HeaderValue>,
}

impl Write {
    pub fn new(headers: &HeaderMap, lifetime: Lifetime) -> Result<Write, ApiError> {
        let name = headers.get(IDEMPOTENCY_KEY);
        if let Some(bytes) = name.map(HeaderValue::len).filter(|bytes| !(1..=ID_BYTES_MAX).contains(bytes)) {
            return Err(ApiError::bad("", format!("{IDEMPOTENCY_KEY}: {bytes} bytes; 1 to {ID_BYTES_MAX} are valid")));
        }
        if headers.get_all(IDEMPOTENCY_KEY).iter().any(|other| Some(other) != name) {
            return Err(ApiError::bad("", format!("{IDEMPOTENCY_KEY} is given twice")));
        }
        Ok(Write { conditions: Conditions::of_write(headers)?, lifetime, name: name.cloned() })
    }

    /// Whether the head asks for nothing.
    pub fn is_plain(&self) -> bool {
        self.conditions.are_none() && self.lifetime == Lifetime::Forever && self.name.is_none()
    }

    /// Changes `key`, which the answer calls `name`.
    pub async fn run<E: Env>(
        &self,
        front: &Front<E>,
        name: &str,
        key: Bytes,
        change: Change,
    ) -> Result<Response, ApiError> {
        check_key_bytes(name, key.len(), &front.limits)?;
        let op = self.op(&key, &change, self.conditions.first_try(), 0);
        let _in_flight = front.admit(op.name()).map_err(|full| ApiError::overloaded(name, &full))?;
        let op = if planted(Bug::JudgeTooSoon) { judge_now(front, op).await } else { op };
        let deadline = front.env.now() + front.limits.request_deadline;
        let mut result = front.execute(op).await;
        for tries in 1.. {
            let Judged { is_done, version } = match result {
                Ok(Answer::Judged(judged) | Answer::Updated(Updated { judged, .. })) => judged,
                other => return Ok(answer_data(name, other, false)),
            };
            let Some(when) = self.conditions.next_try(version).filter(|_| !is_done) else {
                let answer =
                    if is_done { answer_data(name, Ok(Answer::Written), false) } else { refusal(name, version) };
                return Ok((version.map(|version| [(header::ETAG, tag_of(version))]), answer).into_response());
            };
            if tries == TRIES_MAX || front.env.now() >= deadline {
                break;
            }
            probe!("a write with a list of tags is tried again with the version that it has found");
            let again = Box::pin(front.execute(self.op(&key, &change, when, tries)));
            let late = || Err(Failure::Unknown("the outcome is unknown (limits.request-deadline)".into()));
            result = within(&front.env, deadline.since(front.env.now()), again).await.unwrap_or_else(late);
        }
        Err(ApiError::overloaded(name, &"the key was not changed in time; If-Match with one ETag is faster"))
    }

    /// The key remembers the result of each try with an id, so a copy of the request makes the same tries.
    fn op(&self, key: &Bytes, change: &Change, when: When, tries: u8) -> Op {
        let (key, change, lifetime) = (key.clone(), change.clone(), self.lifetime);
        match (&self.name, change) {
            (Some(name), change) => {
                // No header has a zero byte, so the name of a later try is not that of another request.
                let name = [name.as_bytes(), &vec![0; tries.into()]].concat();
                Op::WriteOnce { id: WriteId::of(&name, when, &change, lifetime), key, when, change, lifetime }
            }
            (None, Change::Put(value)) if lifetime != Lifetime::Forever => {
                Op::Update { key, update: Update { when, edit: Edit::Put(value), lifetime }, wants_old: false }
            }
            (None, change) => Op::Write { key, when, change },
        }
    }
}

fn refusal(name: &str, version: Option<u64>) -> Response {
    let why = format!("nothing was changed, since {}", unmet(version));
    plain_error(&ApiError::new(StatusCode::PRECONDITION_FAILED, name, why))
}

/// For a planted bug: if the condition holds now, the write goes on without it.
async fn judge_now<E: Env>(front: &Front<E>, op: Op) -> Op {
    let Op::Write { key, when, change } = op else { return op };
    let found = front.execute(Op::Read { key: key.clone() }).await;
    let holds = matches!(found, Ok(Answer::Versioned(found)) if when.holds(found.as_ref().map(|found| found.version)));
    Op::Write { key, when: if holds { When::Always } else { when }, change }
}
