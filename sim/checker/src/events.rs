//! The history of a run: the clients' requests and responses.
//!
//! A client records one event when it sends a request and another when it knows the result, each as a JSON object on
//! one line of `history.jsonl`. The order of the events, not their timestamps, determines which came first.
//! [`operations`] pairs requests with results for the checkers. `sim/checker/README.md` describes the format.
//!
//! Invariants:
//! - A process has at most one pending operation.
//! - Timestamps never decrease.
//! - An operation has a return index only if its outcome is known. Otherwise it may take effect at any time after its
//!   invocation, or never.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

/// Whether an event invokes an operation, or else how the operation completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventType {
    /// The client sends a request.
    Invoke,
    /// The operation succeeded.
    Ok,
    /// The operation did not take effect, and never will.
    Fail,
    /// The outcome is unknown: the operation may take effect at any time after its invocation, or never.
    Info,
}

impl EventType {
    /// Returns the outcome that a completion reports, or `None` for an invocation.
    pub(crate) fn outcome(self) -> Option<Outcome> {
        match self {
            Self::Invoke => None,
            Self::Ok => Some(Outcome::Done),
            Self::Fail => Some(Outcome::Failed),
            Self::Info => Some(Outcome::Unknown),
        }
    }
}

/// The function of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Function {
    /// Read the value.
    Get,
    /// Write the value unconditionally.
    Set,
    /// Delete the value unconditionally.
    Delete,
    /// Write the new value if the current value equals the expected one.
    Cas,
    /// Append text to the value. A missing value counts as empty.
    Append,
    /// Add a number to the value, which must be an integer. A missing value counts as 0.
    Add,
}

/// The value of an event: `null` (a missing key, or no value), a string, or for cas a pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Value {
    /// A string, or `null`.
    Text(Option<String>),
    /// For a cas, `[expected, new]`, each a string or `null` for a missing key. For a completed add, the amount and the
    /// resulting sum.
    Pair([Option<String>; 2]),
}

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The client, which sends one request at a time.
    pub process: u64,
    /// Whether this is an invocation, or which kind of completion.
    #[serde(rename = "type")]
    pub event_type: EventType,
    /// The function.
    pub f: Function,
    /// The key that the operation accesses.
    pub key: String,
    /// The argument. The response to a `get` holds the value read instead, and the response to an `add` the sum.
    pub value: Value,
    /// Virtual nanoseconds since the run began.
    pub time: u64,
    /// The node that the request was sent to, if recorded.
    pub node: Option<u64>,
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Outcome {
    /// The operation took effect between its invocation and its response.
    Done,
    /// The operation did not take effect.
    Failed,
    /// The operation may have taken effect, may do so later, or may never do so.
    Unknown,
}

impl Outcome {
    /// Returns the outcome's name, as used in reports.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A request paired with its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client that sent the request.
    pub process: u64,
    /// The node that the request was sent to, if recorded.
    pub node: Option<u64>,
    /// The key that the operation accesses.
    pub key: String,
    /// The function.
    pub f: Function,
    /// The argument. For a successful `get`, the value read. For an `add` whose sum is known, the amount and the sum.
    pub value: Value,
    /// How the operation ended.
    pub outcome: Outcome,
    /// Index of the invocation in the history.
    pub invoke_index: usize,
    /// Index of the response in the history, or `None` if the outcome is unknown.
    pub return_index: Option<usize>,
    /// Virtual nanoseconds at the invocation.
    pub invoke_time: u64,
    /// Virtual nanoseconds at the response, or `None` if the outcome is unknown.
    pub return_time: Option<u64>,
}

impl Operation {
    /// Returns the amount of an add, and the resulting sum if known. Returns `None` for other functions.
    pub(crate) fn addition(&self) -> Option<(&str, Option<&str>)> {
        match (self.f, &self.value) {
            (Function::Add, Value::Pair([Some(number), sum])) => Some((number, sum.as_deref())),
            (Function::Add, Value::Text(Some(number))) => Some((number, None)),
            _ => None,
        }
    }
}

/// Why a history could not be read. Nothing was checked.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// The file could not be read.
    #[error("cannot read the history: {0}")]
    Io(#[from] io::Error),
    /// A line is not an event, or contradicts the lines before it.
    #[error("line {line}: {why}")]
    Line {
        /// The line number, starting at 1.
        line: usize,
        /// What is wrong with the line.
        why: String,
    },
    /// The file has no known format.
    #[error(
        "unknown format: the file begins with no event in JSON, EDN or Jepsen's history.txt, and no line is an event of a jepsen.log"
    )]
    Format,
    /// There is nothing to check.
    #[error("nothing to check: this history has no invocation by a client (a process with a number)")]
    Empty,
}

impl HistoryError {
    /// Creates an error for the line with the zero-based `index`.
    pub(crate) fn at(index: usize, why: impl Into<String>) -> Self {
        Self::Line { line: index + 1, why: why.into() }
    }
}

/// Pairs requests with their results, in invocation order. A request without a result has an unknown outcome.
pub fn operations(history: &[Event]) -> Result<Vec<Operation>, HistoryError> {
    let mut operations: Vec<Operation> = Vec::with_capacity(history.len() / 2);
    let mut open: BTreeMap<u64, usize> = BTreeMap::new();
    let mut time = 0;
    for (index, event) in history.iter().enumerate() {
        if event.time < time {
            return Err(HistoryError::at(index, format!("time goes back from {time} to {}", event.time)));
        }
        time = event.time;
        let error = |why: &str| HistoryError::at(index, format!("process {} {why}", event.process));
        if let Some(outcome) = event.event_type.outcome() {
            let place = open.remove(&event.process).ok_or_else(|| error("has no pending invocation"))?;
            let operation = &mut operations[place];
            if event.f != operation.f || event.key != operation.key {
                return Err(error("had invoked another function, key or value"));
            }
            answered(index, event, outcome, operation)?;
        } else {
            operations.push(invoked(index, event)?);
            if open.insert(event.process, operations.len() - 1).is_some() {
                return Err(error("already has a pending invocation"));
            }
        }
    }
    Ok(operations)
}

/// Validates the invocation `event` and creates its pending operation.
fn invoked(index: usize, event: &Event) -> Result<Operation, HistoryError> {
    let fits = match event.f {
        // Some recorders fill in the result of a read in its invocation.
        Function::Get => matches!(event.value, Value::Text(_)),
        Function::Delete => event.value == Value::Text(None),
        Function::Set | Function::Append => matches!(event.value, Value::Text(Some(_))),
        Function::Cas => matches!(event.value, Value::Pair(_)),
        Function::Add => matches!(&event.value, Value::Text(Some(number)) if number.parse::<i64>().is_ok()),
    };
    if !fits {
        let why =
            "delete is invoked with null, set and append with a value, add with an integer, cas with [expected, new]";
        return Err(HistoryError::at(index, why));
    }
    Ok(Operation {
        process: event.process,
        node: event.node,
        key: event.key.clone(),
        f: event.f,
        value: event.value.clone(),
        outcome: Outcome::Unknown,
        invoke_index: index,
        return_index: None,
        invoke_time: event.time,
        return_time: None,
    })
}

/// Validates the response `event` and completes `operation` with it.
fn answered(index: usize, event: &Event, outcome: Outcome, operation: &mut Operation) -> Result<(), HistoryError> {
    operation.outcome = outcome;
    if outcome != Outcome::Unknown {
        operation.return_index = Some(index);
        operation.return_time = Some(event.time);
    }
    match (&event.value, event.f, event.event_type) {
        (Value::Text(found), Function::Get, EventType::Ok) => {
            if found.is_none() && operation.value != event.value {
                return Err(HistoryError::at(index, "a read was invoked with a value, and found none"));
            }
            operation.value = event.value.clone();
        }
        (Value::Text(Some(sum)), Function::Add, EventType::Ok) => {
            if sum.parse::<i64>().is_err() {
                return Err(HistoryError::at(index, "the answer to an add is not an integer"));
            }
            let Value::Text(by) = std::mem::replace(&mut operation.value, Value::Text(None)) else {
                unreachable!("an add is invoked with a number")
            };
            operation.value = Value::Pair([by, Some(sum.clone())]);
        }
        (Value::Text(None), _, _) => {}
        (value, _, _) if *value == operation.value => {}
        _ => return Err(HistoryError::at(index, "the answer has a different value than its invocation")),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linear;

    const LINES: &str = r#"{"process":1,"type":"invoke","f":"cas","key":"k\n","value":[null,"a"],"time":5,"node":2}
{"process":2,"type":"invoke","f":"get","key":"k\n","value":null,"time":6,"node":null}
{"process":1,"type":"info","f":"cas","key":"k\n","value":[null,"a"],"time":7,"node":2}
{"process":2,"type":"ok","f":"get","key":"k\n","value":"a","time":9,"node":null}
"#;

    fn read(text: &str) -> Result<Vec<Operation>, HistoryError> {
        linear::History::parse(text).map(|history| history.operations)
    }

    #[test]
    fn invocations_are_paired_with_their_answers() {
        let found = read(LINES).unwrap();
        assert_eq!((found[0].outcome, found[0].return_index), (Outcome::Unknown, None));
        assert_eq!((found[1].outcome, found[1].return_index), (Outcome::Done, Some(3)));
        assert_eq!(found[1].value, Value::Text(Some("a".into())));
        let asked_with_it = LINES.replace(r#""value":null,"time":6"#, r#""value":"a","time":6"#);
        assert_eq!(read(&asked_with_it).unwrap(), found);
    }

    #[test]
    fn errors_name_the_line() {
        let cases = [
            (r#""f":"get","key":"k\n","value":null"#, r#""f":"got""#, "line 2: a register has no function `got`"),
            (
                r#""process":2,"type":"invoke""#,
                r#""process":1,"type":"invoke""#,
                "line 2: process 1 already has a pending",
            ),
            (r#""process":2,"type":"ok""#, r#""process":3,"type":"ok""#, "line 4: process 3 has no pending"),
            (r#""time":9"#, r#""time":4"#, "line 4: time goes back"),
            (r#"[null,"a"],"time":7"#, r#"[null,"b"],"time":7"#, "line 3: the answer has a different value"),
            (
                r#""f":"get","key":"k\n","value":"a""#,
                r#""f":"get","key":"j","value":"a""#,
                "line 4: process 2 had invoked another function, key or value",
            ),
        ];
        for (right, wrong, expected) in cases {
            assert!(LINES.contains(right), "{right}");
            let error = read(&LINES.replace(right, wrong)).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
