//! Jepsen's own histories, `history.edn`: a map for each event, one after the other or in one vector, as
//! `{:type :invoke, :process 3, :f :write, :value 7, :time 12}`.
//!
//! This module converts values to and from JSON; `read` and `write` are about events.

mod read;
#[cfg(test)]
mod tests;
mod write;

use serde_json::{Value as Json, json};

pub(super) use read::{Lines, read, read_lean};
pub(super) use write::write_files;

use crate::{edn::Edn, source::EDN};

/// The field of an answer to an add that holds the sum, since Jepsen's `:value` repeats the amount.
pub(crate) const SUM: &str = "sum";

/// Plain JSON where there is an equivalent, `{"edn": ":timeout"}` elsewhere. A map is an object only in a history that
/// was JSON.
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

/// A value as EDN.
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
