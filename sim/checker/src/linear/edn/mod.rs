//! Jepsen's `history.edn` format. Each event is a map such as
//! `{:type :invoke, :process 3, :f :write, :value 7, :time 12}`, and the maps either follow each other or form one
//! vector.
//!
//! This module converts values to and from JSON. The submodules `read` and `write` convert whole events.

mod read;
#[cfg(test)]
mod tests;
mod write;

use serde_json::{Value as Json, json};

pub(super) use read::read;
pub(super) use write::write_files;

use crate::{edn::Edn, source::EDN};

/// The field that holds the sum in the response to an add. Jepsen's `:value` cannot, because it repeats the amount.
pub(crate) const SUM: &str = "sum";

/// Converts a value to plain JSON if there is an equivalent, and otherwise to a wrapper such as `{"edn": ":timeout"}`.
/// A map becomes an object only if the history was JSON originally.
pub(crate) fn to_json(edn: &Edn, was_json: bool) -> Json {
    let other = || json!({ EDN: edn.to_string() });
    match edn {
        Edn::Nil => Json::Null,
        Edn::Bool(is_true) => json!(is_true),
        Edn::Int(number) => json!(number),
        Edn::Number(text) => match text.strip_suffix('N') {
            Some(digits) => digits.parse::<u64>().map_or_else(|_| other(), Json::from),
            None => text.parse::<f64>().map_or_else(|_| other(), Json::from),
        },
        Edn::Str(text) => json!(text),
        Edn::Vector(all) => all.iter().map(|one| to_json(one, was_json)).collect(),
        Edn::Map(fields) if was_json && fields.keys().all(|name| matches!(name, Edn::Str(name) if name != EDN)) => {
            fields.iter().map(|(name, value)| (name.word().unwrap_or_default(), to_json(value, true))).collect()
        }
        _ => other(),
    }
}

/// Formats a JSON value as EDN.
fn to_text(value: &Json) -> String {
    match value {
        Json::Null => "nil".into(),
        Json::String(text) => Edn::Str(text.into()).to_string(),
        Json::Array(all) => format!("[{}]", joined(all.iter().map(to_text))),
        Json::Object(fields) => match fields.get(EDN).and_then(Json::as_str) {
            Some(text) => text.into(),
            None => {
                let both = fields.iter().flat_map(|(name, value)| [to_text(&json!(name)), to_text(value)]);
                format!("{{{}}}", joined(both))
            }
        },
        other => other.to_string(),
    }
}

fn joined(all: impl Iterator<Item = String>) -> String {
    all.collect::<Vec<_>>().join(" ")
}
