//! One line of `history.jsonl`, with all that its recorder wrote there: what the check reads, and what it only carries
//! along.
//!
//! Every format is read into these, and written from them, so that a conversion keeps numbers, errors and the events of
//! a nemesis. [`Event`] has what a check needs: values are text there, and only clients ask.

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

/// The key of the only register of a history without keys.
const ONLY_KEY: &str = "register";

/// A line.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// The number of a client, or the name of something else, such as `"nemesis"`.
    pub process: Json,
    /// Question or kind of answer.
    #[serde(rename = "type")]
    pub event_type: EventType,
    /// The function; of a nemesis, its action.
    pub f: String,
    /// The key that it is about. A history without keys has one register.
    #[serde(default, skip_serializing_if = "Json::is_null")]
    pub key: Json,
    /// The argument, or what was read.
    #[serde(default)]
    pub value: Json,
    /// Nanoseconds since the run began, where the recorder had a clock.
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
    /// The client, where it is one's.
    pub(super) fn client(&self) -> Option<u64> {
        self.process.as_u64()
    }

    /// The event as a check reads it, `None` where it is not a client's. One without a time gets that of the event
    /// `before`.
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

    /// The two values of a cas, or the one of another function.
    fn values(&self) -> &[Json] {
        match &self.value {
            Json::Array(pair) if self.f == "cas" && pair.len() == 2 => pair,
            value => std::slice::from_ref(value),
        }
    }
}

/// The keys and values of one history as text. The number 4 and the string "4" differ, so a history that has both
/// spells the string with its quotes.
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

    /// The text of a value that the history need not have.
    pub(crate) fn text(&self, value: &Json) -> Option<String> {
        self.values.text(value)
    }

    /// A text that stands in the history both as a string and as another value.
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
        // A string that begins with a quote could be taken for one that got its quotes here.
        let needs_quotes = |text: &str| self.0.contains(text) || !self.0.is_empty() && text.starts_with('"');
        if value.as_str().is_some_and(needs_quotes) { Some(value.to_string()) } else { plain(value) }
    }
}

/// A value as text, a string without its quotes.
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
