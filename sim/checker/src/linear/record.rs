//! One line of `history.jsonl` with every recorded field, including those that the checker does not use.
//!
//! All formats are read into records and written from them, so that a conversion preserves numbers, errors and nemesis
//! events. [`Event`] has only what a check needs: client events, with values as text.

use std::collections::BTreeSet;

use serde::{
    Deserialize, Serialize,
    de::{IntoDeserializer, value::Error},
};
use serde_json::{Map, Value as Json};

use crate::{
    edn::excerpt,
    history::{Event, EventType, Function, Value},
    source::EDN,
};

/// The key used for the single register of a history without keys.
const ONLY_KEY: &str = "register";

/// One line of a history file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// The number of a client, or the name of something else, such as `"nemesis"`.
    pub process: Json,
    /// Whether this is an invocation, or which kind of completion.
    #[serde(rename = "type")]
    pub event_type: EventType,
    /// The function, or the action of a nemesis.
    pub f: String,
    /// The key that the operation accesses. A history without keys has a single register.
    #[serde(default, skip_serializing_if = "Json::is_null")]
    pub key: Json,
    /// The argument, or what was read.
    #[serde(default)]
    pub value: Json,
    /// Nanoseconds since the run began, if the recorder had a clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<u64>,
    /// Everything else: `node`, `error`, `index` and so on.
    #[serde(flatten)]
    pub more: Map<String, Json>,
}

impl From<&Event> for Record {
    fn from(event: &Event) -> Self {
        let line = serde_json::to_value(event).expect("an event is plain data");
        serde_json::from_value(line).expect("an event is a line of history.jsonl")
    }
}

impl Record {
    /// Returns the client's number, or `None` if the process is not a client.
    pub(super) fn client(&self) -> Option<u64> {
        self.process.as_u64()
    }

    /// Converts the record to an event for the checker, or returns `None` if it is not from a client. A record without
    /// a timestamp gets `before`, the time of the previous event.
    pub(super) fn event(&self, before: u64, spelling: &Spelling) -> Result<Option<Event>, String> {
        let Some(process) = self.client() else { return Ok(None) };
        let f = Function::deserialize(self.f.as_str().into_deserializer()).map_err(|_: Error| {
            let known = "get, read, set, write, put, delete, cas, append and add";
            format!("a register has no function `{}`, only {known}", excerpt(&self.f))
        })?;
        let key = spelling.keys.text(&self.key).unwrap_or_else(|| ONLY_KEY.into());
        let text = |value| spelling.value(&self.key, value);
        let value = match self.values() {
            [expected, new] => Value::Pair([text(expected), text(new)]),
            _ => Value::Text(text(&self.value)),
        };
        let node = self.more.get("node").and_then(Json::as_u64);
        Ok(Some(Event { process, event_type: self.event_type, f, key, value, time: self.time.unwrap_or(before), node }))
    }

    /// Returns the two values of a cas, or the single value of any other function.
    fn values(&self) -> &[Json] {
        match &self.value {
            Json::Array(pair) if self.f == "cas" && pair.len() == 2 => pair,
            value => std::slice::from_ref(value),
        }
    }
}

/// Converts the keys and values of one history to text. The number 4 and the string "4" differ, so if a history
/// contains both, the string keeps its quotes.
pub(crate) struct Spelling {
    keys: Twins,
    values: Twins,
    /// Keys with appends or adds, whose values are text whatever their type.
    texts: BTreeSet<String>,
}

impl Spelling {
    pub(crate) fn of(records: &[Record]) -> Self {
        let clients = records.iter().filter(|record| record.client().is_some());
        let growing = clients.clone().filter(|record| matches!(&record.f[..], "append" | "add"));
        Self {
            keys: Twins::of(clients.clone().map(|record| &record.key)),
            values: Twins::of(clients.flat_map(Record::values)),
            texts: growing.map(|record| record.key.to_string()).collect(),
        }
    }

    fn value(&self, key: &Json, value: &Json) -> Option<String> {
        let is_text = self.values.0.is_empty() || self.texts.contains(&key.to_string());
        if is_text { plain(value) } else { self.values.text(value) }
    }

    /// Returns the text for `value`, which need not occur in the history.
    pub(crate) fn text(&self, value: &Json) -> Option<String> {
        self.values.text(value)
    }

    /// Returns a text that occurs in the history both as a string and as a value of another type.
    pub(crate) fn twin(&self) -> Option<&String> {
        self.values.0.first().filter(|_| self.texts.is_empty())
    }
}

/// The texts that occur both as a string and as another value.
struct Twins(BTreeSet<String>);

impl Twins {
    fn of<'a>(values: impl Iterator<Item = &'a Json> + Clone) -> Self {
        let strings: BTreeSet<&str> = values.clone().filter_map(Json::as_str).collect();
        let others = values.filter(|value| !strings.is_empty() && !value.is_string()).filter_map(plain);
        Self(others.filter(|text| strings.contains(&text[..])).collect())
    }

    fn text(&self, value: &Json) -> Option<String> {
        // Also quote a string that begins with a quote, or it could collide with a string that was quoted here.
        let needs_quotes = |text: &str| self.0.contains(text) || !self.0.is_empty() && text.starts_with('"');
        if value.as_str().is_some_and(needs_quotes) { Some(value.to_string()) } else { plain(value) }
    }
}

/// Returns a value as text, without quotes around a string.
fn plain(value: &Json) -> Option<String> {
    match value {
        Json::Null => None,
        Json::String(text) => Some(text.clone()),
        Json::Object(fields) => {
            Some(fields.get(EDN).and_then(Json::as_str).map_or_else(|| value.to_string(), str::to_owned))
        }
        other => Some(other.to_string()),
    }
}
