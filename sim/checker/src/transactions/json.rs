//! Formats a verdict as JSON.

use serde_json::{Value as Json, json};

use super::{
    Verdict,
    report::{Finding, Report},
    transaction::{Action, Operation, Transaction, Value},
    violation::Violation,
};
use crate::history::HistoryError;

/// Returns the verdict as a JSON object. Its field `verdict` is `strictly serializable`, `violation`, or `unreadable`
/// for a file that is not a history. A violation also has its name, its explanation and its transactions.
pub fn verdict_json(file: &str, checked: &Result<Verdict, HistoryError>) -> Json {
    let format = "list-append transactions";
    match checked {
        Err(error) => json!({ "file": file, "verdict": "unreadable", "why": error.to_string() }),
        Ok(Verdict::StrictlySerializable { transactions, keys }) => json!({
            "file": file, "format": format, "verdict": "strictly serializable", "transactions": transactions, "keys": keys,
        }),
        Ok(Verdict::Violation(found)) => joined(json!({ "file": file, "format": format }), violation(found)),
    }
}

impl Report {
    /// Returns the same object as [`verdict_json`], plus the requested `consistency` and the `notes`. For a valid
    /// history, `verdict` names the consistency model. The verdict `undecided` comes with a `why`.
    pub fn json(&self, file: &str) -> Json {
        let format = format!("{} transactions", self.workload);
        let head =
            json!({ "file": file, "format": format, "consistency": self.consistency.name(), "notes": self.notes });
        let finding = match &self.finding {
            Finding::Valid => json!({
                "verdict": self.consistency.verdict(), "transactions": self.transactions, "keys": self.keys,
                "complete": self.is_complete,
            }),
            Finding::Violation(found) => violation(found),
            Finding::Undecided(why) => json!({ "verdict": "undecided", "why": why }),
        };
        joined(head, finding)
    }
}

fn joined(one: Json, other: Json) -> Json {
    [one, other].iter().filter_map(Json::as_object).flatten().map(|(name, field)| (name, field.clone())).collect()
}

fn violation(found: &Violation) -> Json {
    json!({
        "verdict": "violation", "anomaly": found.anomaly, "why": found.why,
        "transactions": found.transactions.iter().map(transaction).collect::<Vec<_>>(), "order": found.order,
        "not-violated": found.weaker.map(|level| level.to_string()),
    })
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
        Action::Write(written) => json!(["w", value(&one.key), value(written)]),
        Action::ReadRegister(found) => json!(["r", value(&one.key), found.as_ref().map(value)]),
    }
}

fn value(value: &Value) -> Json {
    match value {
        Value::Number(number) => json!(number),
        Value::Text(text) => json!(text),
    }
}
