//! Normalizes the fields that every event has, so that they are the same for all syntaxes.

use std::{borrow::Cow, collections::BTreeMap};

use crate::{
    edn::{Edn, excerpt},
    history::EventType,
};

/// The functions of a register, in Jepsen's words and in ours.
pub const REGISTER_FUNCTIONS: [&str; 9] = ["read", "get", "write", "put", "set", "delete", "cas", "append", "add"];

/// A process that invokes one of these or a register's function is a client, whatever its name.
const OTHER_CLIENT_FUNCTIONS: [&str; 5] = ["broadcast", "acquire", "release", "transfer", "txn"];

/// The names of the operations inside a transaction.
const IN_TRANSACTION: [&str; 5] = ["r", "w", "append", "read", "write"];

/// Validates `value` as an event and normalizes its fields.
pub fn normal(value: Edn<'_>) -> Result<Edn<'_>, String> {
    let event = match value {
        Edn::Tagged(_, inner) => return normal(*inner),
        Edn::Map(fields) if fields.keys().any(|name| matches!(name, Edn::Str(_))) => {
            Edn::Map(fields.into_iter().map(|(name, value)| field(keyword(name), value)).collect())
        }
        Edn::Map(fields) => Edn::Map(with_normal_values(fields)),
        other => return Err(format!("not an event: {}", other.excerpt())),
    };
    let Some(word) = event.get("type") else {
        return Err(format!("not an event, it has no type: {}", event.excerpt()));
    };
    if type_of(word).is_none() {
        return Err(format!("the :type of an event is :invoke, :ok, :fail or :info, and not {}", word.excerpt()));
    }
    match event.get("process") {
        Some(name) if is_named_client(&event, name) => Err(needs_number(&event, name)),
        _ if client(&event).is_some() && event.get("value").is_some_and(Edn::is_shortened) => {
            Err("Clojure printed `...` in place of a part of this value; check a file that has all of it".into())
        }
        _ => Ok(event),
    }
}

fn with_normal_values<'t>(mut fields: BTreeMap<Edn<'t>, Edn<'t>>) -> BTreeMap<Edn<'t>, Edn<'t>> {
    for (name, value) in &mut fields {
        *value = field(name.clone(), std::mem::replace(value, Edn::Nil)).1;
    }
    fields
}

fn field<'t>(name: Edn<'t>, value: Edn<'t>) -> (Edn<'t>, Edn<'t>) {
    let value = match name.word() {
        Some("type" | "f") => keyword(value),
        Some("process") => whole(&value).map_or_else(|| keyword(value), Edn::Int),
        Some("value") => with_keywords(value),
        _ => value,
    };
    (name, value)
}

/// Converts a string or symbol to a keyword. JSON has strings in place of keywords, and some recorders include the
/// colon.
fn keyword(value: Edn<'_>) -> Edn<'_> {
    match value {
        Edn::Str(word) | Edn::Symbol(word) => {
            Edn::Key(word.strip_prefix(':').map(|bare| Cow::Owned(bare.to_owned())).unwrap_or(word))
        }
        other => other,
    }
}

/// Parses an integer written as `3`, `"3"` or `3.0`.
fn whole(value: &Edn) -> Option<i64> {
    match value {
        Edn::Int(number) => Some(*number),
        Edn::Number(text) => text.strip_suffix(".0")?.parse().ok(),
        other => other.word()?.trim().parse().ok(),
    }
}

/// Converts the operation names in a transaction to keywords. Any other value is returned unchanged.
fn with_keywords(mut value: Edn<'_>) -> Edn<'_> {
    let Edn::Vector(all) = &mut value else { return value };
    for one in all {
        if let Edn::Vector(parts) = one
            && let [name @ Edn::Str(_), _, ..] = &mut parts[..]
            && name.word().is_some_and(|word| IN_TRANSACTION.contains(&word.trim_start_matches(':')))
        {
            *name = keyword(name.clone());
        }
    }
    value
}

/// Returns the name of a transaction's operation, such as `r` for `[:r 3 nil]`, or `None` if `value` is not one.
pub fn operation_name<'a>(value: &'a Edn) -> Option<&'a str> {
    let [name, _, ..] = value.list()? else { return None };
    name.word().filter(|name| IN_TRANSACTION.contains(name))
}

/// Returns whether a process without a number behaves like a client. Skipping it as a nemesis would hide its reads and
/// writes.
fn is_named_client(event: &Edn, name: &Edn) -> bool {
    let f = function(event);
    (REGISTER_FUNCTIONS.contains(&f) || OTHER_CLIENT_FUNCTIONS.contains(&f) || event.get("f").is_none())
        && may_be_client(event, name)
}

fn may_be_client(event: &Edn, name: &Edn) -> bool {
    client(event).is_none()
        && event_type(event) != EventType::Info
        && !name.to_string().to_lowercase().contains("nemesis")
}

fn needs_number(event: &Edn, name: &Edn) -> String {
    let (name, f) = (name.excerpt(), excerpt(function(event)));
    format!("process {name} asks for {f}, so it is a client, and the process of a client is a number from 0")
}

/// Returns the error to report for a named process if its function later turns out to belong to the workload.
pub fn error_of_named_process(event: &Edn) -> Option<String> {
    event.get("process").filter(|name| may_be_client(event, name)).map(|name| needs_number(event, name))
}

fn type_of(word: &Edn) -> Option<EventType> {
    match word.word()? {
        "invoke" => Some(EventType::Invoke),
        "ok" => Some(EventType::Ok),
        "fail" => Some(EventType::Fail),
        "info" => Some(EventType::Info),
        _ => None,
    }
}

/// Returns the type of an event.
pub fn event_type(event: &Edn) -> EventType {
    event.get("type").and_then(type_of).expect("an event without a type was refused")
}

/// Returns the event's client, or `None` for a nemesis. In a history without processes, all events belong to client 0.
pub fn client(event: &Edn) -> Option<u64> {
    event.get("process").map_or(Some(0), |process| process.int()?.try_into().ok())
}

/// Returns the name of the event's function, or an empty string if it has none.
pub fn function<'a>(event: &'a Edn) -> &'a str {
    event.get("f").and_then(Edn::word).unwrap_or_default()
}

/// Returns whether `function` is a read.
pub fn is_read(function: &str) -> bool {
    matches!(function, "read" | "get")
}

/// Returns whether `function` changes the store and returns a value that its client cannot know in advance.
pub fn takes_value(function: &str) -> bool {
    matches!(function, "generate" | "dequeue" | "drain")
}

/// Parses a `:time` as nanoseconds, accepting a decimal point. Returns `None` if it is not a number.
pub fn time(time: &Edn) -> Option<u64> {
    let text = match time {
        Edn::Int(time) => return Some(u64::try_from(*time).unwrap_or_default()),
        Edn::Number(text) => text.trim_end_matches(['N', 'M']),
        other => other.word()?,
    };
    text.parse().ok().or_else(|| text.parse::<f64>().ok().map(|time| time as u64))
}
