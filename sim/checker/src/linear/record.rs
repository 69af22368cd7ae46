//! One line of `history.jsonl`, with all that its recorder wrote there: what the check reads, and what it only carries
//! along.
//!
//! Every format is read into these, and written from them, so that a conversion keeps numbers, errors and the events of
//! a nemesis. [`Event`] has what a check needs: values are text there, and only clients ask.

use serde::{
    Deserialize, Serialize,
    de::{IntoDeserializer, value::Error},
};
use serde_json::{Map, Value as Json};

use crate::history::{Event, EventType, Function, Value};

/// The field of an object that holds, as EDN, what JSON has no word for: `{"edn": ":timeout"}`.
pub(super) const EDN: &str = "edn";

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
    pub(super) fn event(&self, before: u64) -> Result<Option<Event>, String> {
        let process = match &self.process {
            Json::Number(process) => {
                process.as_u64().ok_or_else(|| format!("process {process} is not a number from 0"))?
            }
            _ => return Ok(None),
        };
        let f = Function::deserialize(self.f.as_str().into_deserializer()).map_err(|error: Error| error.to_string())?;
        let value = match &self.value {
            Json::Array(pair) if f == Function::Cas && pair.len() == 2 => Value::Pair([text(&pair[0]), text(&pair[1])]),
            value => Value::Text(text(value)),
        };
        let (key, node) = (text(&self.key).unwrap_or_else(|| ONLY_KEY.into()), self.more.get("node"));
        let (event_type, time) = (self.event_type, self.time.unwrap_or(before));
        Ok(Some(Event { process, event_type, f, key, value, time, node: node.and_then(Json::as_u64) }))
    }
}

/// A value as text. The number 3 and the string "3" are the same, and no history mixes them.
fn text(value: &Json) -> Option<String> {
    match value {
        Json::Null => None,
        Json::String(text) => Some(text.clone()),
        Json::Object(fields) => {
            Some(fields.get(EDN).and_then(Json::as_str).map_or_else(|| value.to_string(), str::to_owned))
        }
        other => Some(other.to_string()),
    }
}
