//! Reads a history, converting each event to a `history.jsonl` record with our function names. A write of `nil` becomes
//! a delete, because both leave a register empty. Values of independent keys, `[key value]`, are split into key and
//! value.
//!
//! In the kv map format a missing key reads as `""`, so the empty string is treated as a missing key: a `get` that
//! returns `""` found nothing, and a `put` of `""` is a delete. An `append` of `""` would make the two distinguishable,
//! and is rejected.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::{SUM, to_json};
use crate::{
    edn::Edn,
    history::{EventType, HistoryError},
    linear::record::Record,
    source::{self, Events, Keys, Source, Syntax},
};

/// Events, each with its zero-based line number.
pub type Lines = Vec<(usize, Record)>;

/// Reads a whole history. Of the extra fields of an event, it keeps those for which `is_kept` returns true.
pub fn read(source: Source, is_kept: fn(&str) -> bool) -> Result<(Syntax, Lines), HistoryError> {
    let events = Events::new(source);
    let syntax = events.syntax();
    let mut lines = Lines::new();
    let mut keys = Keys::default();
    for event in events {
        let (line, event) = event?;
        if source::client(&event).is_some() && source::event_type(&event) == EventType::Invoke {
            keys.observe(line, &event);
        }
        let record = record(event, syntax.expect("an event has a syntax"), is_kept);
        lines.push((line, record.map_err(|why| HistoryError::at(line, why))?));
    }
    let syntax = syntax.ok_or(HistoryError::Empty)?;
    let has_jepsens_words = clients(&lines).any(|(_, event)| matches!(&event.f[..], "read" | "write" | "put"));
    if !syntax.is_json() || has_jepsens_words || keys.are_independent() {
        translate(&mut lines, keys.are_independent());
        take_sums(&mut lines)?;
    }
    Ok((syntax, lines))
}

fn clients(lines: &Lines) -> impl Iterator<Item = &(usize, Record)> {
    lines.iter().filter(|(_, event)| event.client().is_some())
}

/// Converts one event to a record, without translating its function name yet.
fn record(mut event: Edn, syntax: Syntax, is_kept: fn(&str) -> bool) -> Result<Record, String> {
    let json = |value: &Edn| to_json(value, syntax.is_json());
    let process = match (source::client(&event), event.take("process")) {
        (Some(client), _) => json!(client),
        (None, name) => name.word().map_or_else(|| json(&name), Json::from),
    };
    let event_type = source::event_type(&event);
    let f = event.get("f").map(Edn::name).unwrap_or_default();
    let time = event.get("time").and_then(source::time);
    if let Some(wrong) = event.get("time").filter(|_| time.is_none() && syntax == Syntax::JsonLines) {
        return Err(format!("the time is a number of nanoseconds, and not {}", wrong.excerpt()));
    }
    let [key, mut value, ..] = ["key", "value", "type", "f", "time"].map(|name| event.take(name));
    if syntax == Syntax::KvMap && value == Edn::Str("".into()) {
        value = Edn::Nil;
    }
    if syntax == Syntax::KvMap && f == "append" && value == Edn::Nil {
        return Err("an append of \"\" would tell an empty value from a missing key".into());
    }
    let Edn::Map(more) = event else { unreachable!("an event is a map") };
    let more = more.iter().map(|(field, value)| (field.name(), value)).filter(|(field, _)| is_kept(field));
    let more = more.map(|(field, value)| (field, json(value))).collect();
    Ok(Record { process, event_type, f, key: json(&key), value: json(&value), time, more })
}

/// Normalizes the response to each add, so that it holds the sum or nothing. Jepsen's responses repeat the amount, so
/// responses are treated as sums only if at least one of them differs from its amount.
fn take_sums(lines: &mut Lines) -> Result<(), HistoryError> {
    let mut amounts = BTreeMap::new();
    let mut are_sums = false;
    for (_, add) in clients(lines).filter(|(_, event)| event.f == "add") {
        match add.event_type {
            EventType::Invoke => _ = amounts.insert(add.client(), &add.value),
            EventType::Ok => are_sums |= !add.value.is_null() && amounts.get(&add.client()) != Some(&&add.value),
            EventType::Fail | EventType::Info => {}
        }
    }
    let is_register = |event: &Record| {
        !matches!(&event.f[..], "add" | "get") || event.more.contains_key(SUM) || event.value.is_string()
    };
    if let Some((line, _)) = clients(lines).find(|(_, event)| event.f == "add")
        && !are_sums
        && clients(lines).all(|(_, event)| !is_register(event) && event.key.is_null())
    {
        return Err(HistoryError::at(*line, "these are the adds of Jepsen's counter or set, and not of a register"));
    }
    for (_, event) in lines.iter_mut().filter(|_| !are_sums) {
        if event.client().is_some() && event.f == "add" && event.event_type == EventType::Ok {
            event.value = event.more.remove(SUM).unwrap_or_default();
        }
    }
    Ok(())
}

/// Translates events to the conventions of `history.jsonl`: our function names, separate key and value fields, and
/// timestamps that never decrease.
fn translate(lines: &mut Lines, has_keys: bool) {
    let mut asked: BTreeMap<u64, Record> = BTreeMap::new();
    let mut now = 0;
    for (_, event) in lines {
        now = event.time.unwrap_or_default().max(now);
        event.time = event.time.map(|_| now);
        let Some(client) = event.client() else { continue };
        if has_keys && has_key(event) {
            let Json::Array(both) = event.value.take() else { unreachable!("it has a key") };
            [event.key, event.value] = both.try_into().expect("a key and a value");
        }
        match event.event_type {
            EventType::Invoke => {
                event.f = function(event, None);
                asked.insert(client, event.clone());
            }
            _ => answer(event, asked.get(&client)),
        }
    }
}

/// Returns whether the event's value has the form of an independent key, `[key value]`.
fn has_key(event: &Record) -> bool {
    let Json::Array(both) = &event.value else { return false };
    event.key.is_null() && both.len() == 2 && (event.f != "cas" || both[1].is_array())
}

/// Converts a response to our format. The response may omit fields of its invocation, and may hold an error in place of
/// the value.
fn answer(event: &mut Record, question: Option<&Record>) {
    let is_other = !event.value.is_null() && question.is_some_and(|question| question.value != event.value);
    if is_other && event.event_type != EventType::Ok {
        let why = event.value.take();
        event.more.entry("error").or_insert(why);
    }
    if let Some(question) = question.filter(|_| event.key.is_null()) {
        event.key = question.key.clone();
    }
    event.f = function(event, question);
}

/// Returns our name for the invoked function. `nil` in the response to a write is an omitted value, not a delete.
fn function(event: &Record, question: Option<&Record>) -> String {
    let writes_nothing = event.value.is_null() && question.is_none_or(|question| question.f != "set");
    match &event.f[..] {
        "read" => "get",
        "write" | "put" | "set" if writes_nothing => "delete",
        "write" | "put" => "set",
        f => f,
    }
    .to_owned()
}
