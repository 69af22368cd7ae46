//! Reading: each map becomes a line of `history.jsonl`, with our words for what clients ask. A write of `nil` is a
//! delete, since to a register both leave nothing; the values of independent keys, `[key value]`, are taken apart.

use std::collections::BTreeMap;

use clojure_reader::edn::{self, Edn};
use serde_json::{Map, Value as Json, json};

use super::to_json;
use crate::{
    history::EventType,
    linear::{
        lines::{Broken, Lines},
        record::{EDN, Record},
    },
};

/// Whether a file that begins with this line is one.
pub fn is_edn(first: &str) -> bool {
    first.starts_with("{:") || first.starts_with(['[', '(', '#'])
}

/// Reads a whole history. Events are counted, which gives their lines where each has its own.
pub fn read(text: &str) -> Result<Lines, Broken> {
    let text = format!("[{text}\n]");
    let all = edn::read_string(&text).map_err(|error| (error.line.unwrap_or(1) - 1, format!("not EDN: {error}")))?;
    let Edn::Vector(outer) = &all else { unreachable!("it was put into brackets") };
    let maps = match &outer[..] {
        [Edn::Vector(inner) | Edn::List(inner)] => inner,
        _ => outer,
    };
    let events = maps.iter().enumerate().map(|(line, map)| match event(map) {
        Ok(event) => Ok((line, event)),
        Err(why) => Err((line, why)),
    });
    events.collect::<Result<_, _>>().map(in_our_words)
}

/// One event, still in Jepsen's words.
pub fn event(map: &Edn) -> Result<Record, String> {
    let map = match map {
        Edn::Tagged(_, inner) => &**inner,
        map => map,
    };
    let Edn::Map(fields) = map else { return Err(format!("not an event: {map}")) };
    let mut line = Map::new();
    for (name, value) in fields {
        let name = name.to_string().trim_start_matches(':').to_owned();
        let value = match (&name[..], value) {
            ("process" | "type" | "f", Edn::Key(word)) => json!(word),
            ("time", Edn::Int(time)) => json!(u64::try_from(*time).unwrap_or_default()),
            _ => to_json(value),
        };
        line.insert(name, value);
    }
    serde_json::from_value(Json::Object(line)).map_err(|error| format!("not an event: {error}"))
}

/// The same with the words of `history.jsonl`, each key beside its value, and times that never go back.
pub fn in_our_words(mut lines: Lines) -> Lines {
    let mut questions =
        lines.iter().filter(|(_, event)| event.client().is_some() && event.event_type == EventType::Invoke);
    let has_keys = questions.all(|(_, question)| has_key(question));
    let mut asked: BTreeMap<u64, Record> = BTreeMap::new();
    let mut now = 0;
    for (_, event) in &mut lines {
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
    lines
}

/// Whether the value is that of an independent key, `[key value]`.
fn has_key(event: &Record) -> bool {
    let Json::Array(both) = &event.value else { return false };
    event.key.is_null() && both.len() == 2 && (event.f != "cas" || both[1].is_array())
}

/// Converts an answer to our format. It may omit fields of its invocation, and have an error where the value would
/// stand.
fn answer(event: &mut Record, question: Option<&Record>) {
    let is_word = event.value.get(EDN).and_then(Json::as_str).is_some_and(|text| text.starts_with(':'));
    if is_word && event.event_type != EventType::Ok {
        let why = event.value.take();
        event.more.entry("error").or_insert(why);
    }
    if let Some(question) = question.filter(|_| event.key.is_null()) {
        event.key = question.key.clone();
    }
    event.f = function(event, question);
}

/// Our name for the invoked function. `nil` in the answer to a write is an omitted value, not a delete.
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
