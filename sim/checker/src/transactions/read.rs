//! Reads transactions from the events of Jepsen's tests:
//! `{:type :ok, :f :txn, :value [[:append 3 17] [:r 3 [15 17]]], :process 2}`.
//!
//! A history without processes is that of one client.

use std::collections::BTreeMap;

use super::{
    recorder::Recorder,
    transaction::{Action, History, Operation, Value, Workload},
};
use crate::{
    edn::Edn,
    history::{EventType, HistoryError},
    source::Events,
};

type Fields<'e> = BTreeMap<Edn<'e>, Edn<'e>>;

/// Whether `text` is a history of transactions. The first event of a client that shows it decides.
pub fn is_history(text: &str) -> bool {
    Events::new(text).map_while(Result::ok).find_map(|(_, event)| is_transaction(&event)).unwrap_or(false)
}

/// `None` where the event does not show it.
fn is_transaction(event: &Edn) -> Option<bool> {
    let event = fields(event)?;
    client(event)?;
    match (field(event, "value").and_then(list), field(event, "f")) {
        (Some(operations), _) if !operations.is_empty() && operations.iter().all(is_operation) => Some(true),
        (_, Some(Edn::Key(f))) => Some(f == "txn"),
        _ => None,
    }
}

fn is_operation(value: &Edn) -> bool {
    matches!(list(value), Some([Edn::Key(f), _, ..]) if matches!(&**f, "append" | "r" | "w"))
}

impl History {
    /// Reads `text`. Comments may come first.
    pub fn parse(text: &str) -> Result<Self, HistoryError> {
        Self::read(text, Recorder::default())
    }

    /// The same, and refuses the operations of another workload.
    pub fn parse_as(text: &str, workload: Workload) -> Result<Self, HistoryError> {
        Self::read(text, Recorder::of(workload))
    }

    fn read(text: &str, mut recorder: Recorder) -> Result<Self, HistoryError> {
        for event in Events::new(text) {
            let (line, event) = event?;
            record(&event, line, &mut recorder).map_err(|why| HistoryError::at(line, why))?;
        }
        recorder.finish()
    }
}

fn record(event: &Edn, line: usize, recorder: &mut Recorder) -> Result<(), String> {
    let event = fields(event).ok_or_else(|| format!("not an event: {event}"))?;
    let Some(process) = client(event) else { return Ok(()) };
    let event_type = match field(event, "type") {
        Some(Edn::Key(word)) if word == "invoke" => EventType::Invoke,
        Some(Edn::Key(word)) if word == "ok" => EventType::Ok,
        Some(Edn::Key(word)) if word == "fail" => EventType::Fail,
        Some(Edn::Key(word)) if word == "info" => EventType::Info,
        _ => return Err("the :type of an event is :invoke, :ok, :fail or :info".into()),
    };
    recorder.event(line, process, event_type, || operations(event))
}

fn operations(event: &Fields) -> Result<Vec<Operation>, String> {
    let all = field(event, "value").and_then(list).ok_or("the :value of a transaction is a vector of operations")?;
    all.iter().map(operation).collect()
}

fn operation(edn: &Edn) -> Result<Operation, String> {
    let (f, key, argument) = match list(edn) {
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

fn list<'a, 'e>(edn: &'a Edn<'e>) -> Option<&'a [Edn<'e>]> {
    match edn {
        Edn::Vector(all) => Some(all),
        _ => None,
    }
}

fn fields<'a, 'e>(event: &'a Edn<'e>) -> Option<&'a Fields<'e>> {
    match event {
        Edn::Map(fields) => Some(fields),
        Edn::Tagged(_, inner) => match &**inner {
            Edn::Map(fields) => Some(fields),
            _ => None,
        },
        _ => None,
    }
}

/// A field of an event, `None` where it is `nil`.
fn field<'a, 'e>(event: &'a Fields<'e>, name: &'static str) -> Option<&'a Edn<'e>> {
    event.get(&Edn::Key(name.into())).filter(|value| **value != Edn::Nil)
}

/// The client whose event it is. Others have names, such as `:nemesis`.
fn client(event: &Fields) -> Option<u64> {
    match field(event, "process") {
        None => Some(0),
        Some(Edn::Int(process)) => u64::try_from(*process).ok(),
        Some(_) => None,
    }
}
