//! Reads transactions from the events of Jepsen's tests, such as
//! `{:type :ok, :f :txn, :value [[:append 3 17] [:r 3 [15 17]]], :process 2}`.
//!
//! A history without processes is treated as that of a single client.

use super::{
    recorder::Recorder,
    transaction::{Action, History, Operation, Value, Workload},
};
use crate::{
    edn::Edn,
    history::HistoryError,
    source::{Events, Source, client, event_type},
};

/// Returns whether `text` is a history of transactions, based on the first client event that is conclusive.
pub fn is_history(text: &str) -> bool {
    Events::new(text).map_while(Result::ok).find_map(|(_, event)| is_transaction(&event)).unwrap_or(false)
}

/// Returns whether `event` belongs to a transaction, or `None` if it is inconclusive.
fn is_transaction(event: &Edn) -> Option<bool> {
    client(event)?;
    match (event.get("value").and_then(Edn::list), event.get("f")) {
        (Some(operations), _) if !operations.is_empty() && operations.iter().all(is_operation) => Some(true),
        (_, Some(Edn::Key(f))) => Some(f == "txn"),
        _ => None,
    }
}

fn is_operation(value: &Edn) -> bool {
    matches!(value.list(), Some([Edn::Key(f), _, ..]) if matches!(&**f, "append" | "r" | "w"))
}

impl History {
    /// Reads `text`. Comments may come first.
    pub fn parse(text: &str) -> Result<Self, HistoryError> {
        Self::read(text.into(), Recorder::default())
    }

    /// Like `parse`, but rejects operations that do not belong to `workload`.
    pub fn parse_as(text: &str, workload: Workload) -> Result<Self, HistoryError> {
        Self::read(text.into(), Recorder::of(workload))
    }

    /// Reads the events into `recorder`, in the order that `source` specifies.
    pub(crate) fn read(source: Source, mut recorder: Recorder) -> Result<Self, HistoryError> {
        for event in Events::new(source) {
            let (line, event) = event?;
            let Some(process) = client(&event) else { continue };
            let recorded = recorder.event(line, process, event_type(&event), || operations(&event));
            recorded.map_err(|why| HistoryError::at(line, why))?;
        }
        recorder.finish()
    }
}

fn operations(event: &Edn) -> Result<Vec<Operation>, String> {
    let all = event.get("value").and_then(Edn::list).ok_or("the :value of a transaction is a vector of operations")?;
    all.iter().map(operation).collect()
}

fn operation(edn: &Edn) -> Result<Operation, String> {
    let (f, key, argument) = match edn.list() {
        Some([Edn::Key(f), key]) => (&**f, key, &Edn::Nil),
        Some([Edn::Key(f), key, argument]) => (&**f, key, argument),
        _ => return Err(format!("not an operation: {}", edn.excerpt())),
    };
    let action = match (f, argument) {
        ("r", Edn::Nil) => Action::Read(Vec::new()),
        ("r", Edn::Vector(elements)) => Action::Read(elements.iter().map(value).collect()),
        ("r", argument) => Action::ReadRegister(Some(value(argument))),
        ("append", argument) if *argument != Edn::Nil => Action::Append(value(argument)),
        ("w", argument) if *argument != Edn::Nil => Action::Write(value(argument)),
        _ => return Err(format!("not [:append key element], [:w key value] or [:r key result]: {}", edn.excerpt())),
    };
    Ok(Operation { key: value(key), action })
}

fn value(edn: &Edn) -> Value {
    match edn {
        Edn::Int(number) => Value::Number(*number),
        other => Value::Text(other.to_string()),
    }
}
