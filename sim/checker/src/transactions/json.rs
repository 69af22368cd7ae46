//! A verdict for programs.

use serde_json::{Value as Json, json};

use super::{
    Verdict,
    transaction::{Action, Operation, Transaction, Value},
};
use crate::history::HistoryError;

/// One object: `verdict` is `strictly serializable`, `violation`, or `unreadable` for a file that is no history. With a
/// violation come its name, its explanation and its transactions.
pub fn verdict_json(file: &str, checked: &Result<Verdict, HistoryError>) -> Json {
    let format = "list-append transactions";
    match checked {
        Err(error) => json!({ "file": file, "verdict": "unreadable", "why": error.to_string() }),
        Ok(Verdict::StrictlySerializable { transactions, keys }) => json!({
            "file": file, "format": format, "verdict": "strictly serializable", "transactions": transactions, "keys": keys,
        }),
        Ok(Verdict::Violation(violation)) => json!({
            "file": file, "format": format, "verdict": "violation", "anomaly": violation.anomaly, "why": violation.why,
            "transactions": violation.transactions.iter().map(transaction).collect::<Vec<_>>(), "order": violation.order,
            "not-violated": violation.weaker.map(|level| level.to_string()),
        }),
    }
}

fn transaction(one: &Transaction) -> Json {
    json!({
        "line": one.line + 1, "process": one.process, "outcome": one.outcome.name(),
        "operations": one.operations.iter().map(operation).collect::<Vec<_>>(),
    })
}

fn operation(one: &Operation) -> Json {
    match &one.action {
        Action::Append(element) => json!(["append", value(&one.key), value(element)]),
        Action::Read(elements) => json!(["r", value(&one.key), elements.iter().map(value).collect::<Vec<_>>()]),
    }
}

fn value(value: &Value) -> Json {
    match value {
        Value::Number(number) => json!(number),
        Value::Text(text) => json!(text),
    }
}
