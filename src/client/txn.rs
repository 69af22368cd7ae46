//! Transactions that are sent as a single request: a list of conditions, and the steps for each of two branches.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv_base::wire::When;
use matrixkv_env::Env;

use super::{
    Failure,
    http::{Answer, RequestError},
    kv::{Client, decode_field, failure_from_response},
    request::Request,
};
use crate::api::txn::{self, Branch, Condition, StepKind, Transacted};

/// A conditional transaction on up to 1,024 keys, for [`Client::txn`]. Its conditions and steps are executed
/// atomically.
///
/// ```
/// # mod matrixkv { pub use {matrixkv_client as client, matrixkv_env as env}; }
/// use matrixkv::client::{Step, Txn, When};
///
/// let order = Txn::new()
///     .when("order/7", When::Absent)
///     .then(Step::set("order/7", "paid"))
///     .then(Step::add("stock/tea", -1))
///     .otherwise(Step::get("order/7"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Txn(txn::Transaction);

/// One operation in a [`Txn`]. A step sees the writes of the steps before it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Step(txn::Step);

/// The result of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnResult {
    /// Whether all conditions held, so that the `then` branch ran.
    pub is_then: bool,
    /// The result of each step of the branch that ran. `None` if an earlier attempt whose response was lost ran the
    /// steps, and the cluster did not keep the results, for example because they exceeded 16 KB. See
    /// [`Client::with_retries`].
    pub results: Option<Vec<StepResult>>,
}

/// The result of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StepResult {
    /// Whether the key existed before the step. For a copy, whether the source key existed.
    pub found: bool,
    /// The key's version after the step, if the key exists.
    pub version: Option<u64>,
    /// The value that a get step read.
    pub value: Option<Bytes>,
    /// The remaining TTL that a get step read.
    pub lifetime: Option<Duration>,
    /// The sum after [`Step::add`], or the length of the value after [`Step::append`].
    pub number: Option<i64>,
}

impl Txn {
    /// Creates a transaction without conditions or steps.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a condition on the existence or the version of `key`.
    pub fn when(self, key: impl AsRef<[u8]>, when: When) -> Txn {
        let (exists, version) = match when {
            When::Always => return self,
            When::Absent | When::Present => (Some(when == When::Present), None),
            When::Version(version) => (None, Some(version.to_string())),
        };
        self.with_condition(key.as_ref(), Condition { exists, version, ..Condition::default() })
    }

    /// Adds the condition that `key` has exactly `value`.
    pub fn when_value(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Txn {
        let (value, value_base64) = text_or_base64(value.as_ref());
        self.with_condition(key.as_ref(), Condition { value, value_base64, ..Condition::default() })
    }

    /// Adds a step that runs if all conditions hold.
    pub fn then(mut self, step: Step) -> Txn {
        self.0.then.push(step.0);
        self
    }

    /// Adds a step that runs if any condition fails.
    pub fn otherwise(mut self, step: Step) -> Txn {
        self.0.otherwise.push(step.0);
        self
    }

    fn with_condition(mut self, key: &[u8], condition: Condition) -> Txn {
        let (key, key_base64) = text_or_base64(key);
        self.0.conditions.push(Condition { key, key_base64, ..condition });
        self
    }

    /// Returns the JSON body for `POST /txn`.
    #[doc(hidden)]
    pub fn body(&self) -> Vec<u8> {
        serde_json::to_vec(&self.0).expect("transactions serialize to JSON")
    }

    fn may_write(&self) -> bool {
        self.0.then.iter().chain(&self.0.otherwise).any(|step| step.op != StepKind::Get)
    }
}

impl Step {
    /// Reads `key`.
    pub fn get(key: impl AsRef<[u8]>) -> Step {
        Step::new(StepKind::Get, key.as_ref())
    }

    /// Sets `key` to `value`, and clears any TTL that the key had.
    pub fn set(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Step {
        Step::new(StepKind::Set, key.as_ref()).with_value(value.as_ref())
    }

    /// Deletes `key`.
    pub fn delete(key: impl AsRef<[u8]>) -> Step {
        Step::new(StepKind::Delete, key.as_ref())
    }

    /// Adds `by` to the value of `key`, which must be a decimal integer. A missing key counts as zero.
    pub fn add(key: impl AsRef<[u8]>, by: i64) -> Step {
        Step(txn::Step { by: Some(by), ..Step::new(StepKind::Add, key.as_ref()).0 })
    }

    /// Appends `tail` to the value of `key`. A missing key counts as empty.
    pub fn append(key: impl AsRef<[u8]>, tail: impl AsRef<[u8]>) -> Step {
        Step::new(StepKind::Append, key.as_ref()).with_value(tail.as_ref())
    }

    /// Sets the TTL of `key`, or clears it if `ttl` is `None`. Does nothing if the key does not exist.
    pub fn expire(key: impl AsRef<[u8]>, ttl: Option<Duration>) -> Step {
        Step::new(StepKind::Expire, key.as_ref()).with_ttl(ttl)
    }

    /// Copies the value and TTL of `from` to `to`, if `from` exists.
    pub fn copy(from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> Step {
        let (from, from_base64) = text_or_base64(from.as_ref());
        Step(txn::Step { from, from_base64, ..Step::new(StepKind::Copy, to.as_ref()).0 })
    }

    /// Makes a set, add or append step also set its key's TTL. The server rejects a get, delete or copy step that has
    /// one.
    pub fn with_lifetime(self, ttl: Duration) -> Step {
        self.with_ttl(Some(ttl))
    }

    fn new(op: StepKind, key: &[u8]) -> Step {
        let (key, key_base64) = text_or_base64(key);
        Step(txn::Step { key, key_base64, ..txn::Step::new(op) })
    }

    fn with_value(self, value: &[u8]) -> Step {
        let (value, value_base64) = text_or_base64(value);
        Step(txn::Step { value, value_base64, ..self.0 })
    }

    fn with_ttl(self, ttl: Option<Duration>) -> Step {
        // Send seconds and milliseconds separately, because a node cannot parse the longest TTLs as milliseconds alone.
        let ttl = ttl.map_or("none".into(), |time| format!("{}s{}ms", time.as_secs(), time.subsec_millis()));
        Step(txn::Step { ttl: Some(ttl), ..self.0 })
    }
}

impl<E: Env> Client<E> {
    /// Executes a transaction. It waits for other transactions on the same keys, so contention does not make it fail.
    pub async fn txn(&self, txn: &Txn) -> Result<TxnResult, Failure> {
        let body = txn.body();
        let request = Request { method: "POST", path: "/txn", headers: &[], body: &body, key: None };
        if txn.may_write() {
            return self.send_write(request, parse_txn_response).await;
        }
        let try_once = || async {
            match parse_txn_response(self.nodes.send(request).await) {
                Err(Failure::Unknown(reason)) => Err(Failure::NotNow(reason)),
                result => result,
            }
        };
        self.call_with_retries(try_once).await
    }
}

fn parse_txn_response(response: Result<Answer, RequestError>) -> Result<TxnResult, Failure> {
    let unexpected = || Failure::Unknown("a transaction got a reply of an unexpected type".into());
    match response {
        Ok(Answer { status: 200, body, .. }) => parse_txn_result(&body).ok_or_else(unexpected),
        Ok(response) => Err(failure_from_response(&response)),
        Err(error @ RequestError::NotSent(_)) => Err(Failure::NotNow(error.to_string())),
        Err(error @ RequestError::Lost(_)) => Err(Failure::Unknown(error.to_string())),
    }
}

/// Encodes `bytes` for either a text field or a base64 field. Text with control characters also uses base64, because
/// each JSON escape would take six bytes.
fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => (Some(text.to_owned()), None),
        _ => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}

/// Parses the body of a `POST /txn` response. Returns `None` if it is malformed.
#[doc(hidden)]
pub fn parse_txn_result(body: &[u8]) -> Option<TxnResult> {
    let Transacted { branch, results, .. } = serde_json::from_slice(body).ok()?;
    let results = match results {
        Some(results) => Some(results.into_iter().map(parse_step_result).collect::<Option<_>>()?),
        None => None,
    };
    Some(TxnResult { is_then: branch == Branch::Then, results })
}

fn parse_step_result(
    txn::StepResult { found, version, value, value_base64, ttl, number }: txn::StepResult,
) -> Option<StepResult> {
    let version = version.map(|digits| digits.parse()).transpose().ok()?;
    let millis = ttl.map(|ttl| ttl.trim_end_matches("ms").parse()).transpose().ok()?;
    let value = match (value, value_base64) {
        (None, None) => None,
        (text, base64) => Some(decode_field(text.unwrap_or_default(), base64)?),
    };
    Some(StepResult { found, version, value, lifetime: millis.map(Duration::from_millis), number })
}
