//! Formats a verdict as JSON.

use serde_json::{Value, json};

use super::{History, Verdict, explain_as};
use crate::history::{HistoryError, Operation};

/// Returns the verdict as a JSON object. Its field `verdict` is `linearizable`, `violation`, `undecided`, or
/// `unreadable` for a file that is not a history. A violation also has its explanation, the key, and the
/// non-linearizable fragment of that key's history.
pub fn verdict_json(file: &str, checked: &Result<(History, Verdict), HistoryError>) -> Value {
    let (history, verdict) = match checked {
        Ok(both) => both,
        Err(error) => return json!({ "file": file, "verdict": "unreadable", "why": error.to_string() }),
    };
    let format = history.format.to_string();
    match verdict {
        Verdict::Linearizable { keys, operations } => {
            json!({ "file": file, "format": format, "verdict": "linearizable", "keys": keys, "operations": operations })
        }
        Verdict::Undecided { key, why } => {
            json!({ "file": file, "format": format, "verdict": "undecided", "key": key, "why": why.to_string() })
        }
        Verdict::Violation { key, kind, operations, shortest, is_minimal } => json!({
            "file": file, "format": format, "verdict": "violation", "key": key, "kind": kind,
            "why": explain_as(kind, shortest).sentence, "operations": operations,
            "piece": shortest.iter().map(operation_json).collect::<Vec<_>>(), "is-minimal": is_minimal,
        }),
    }
}

/// Returns an operation as a JSON object.
pub fn operation_json(one: &Operation) -> Value {
    json!({
        "process": one.process, "node": one.node, "f": one.f, "value": one.value, "outcome": one.outcome.name(),
        "invoke-time": one.invoke_time, "return-time": one.return_time,
    })
}
