//! Jepsen's own histories, `history.edn`: a map for each event, one after the other or in one vector, as
//! `{:type :invoke, :process 3, :f :write, :value 7, :time 12}`.
//!
//! This module converts values to and from JSON; `read` and `write` are about events.

mod read;
#[cfg(test)]
mod tests;
mod write;

use clojure_reader::edn::Edn;
use serde_json::{Value as Json, json};

pub(crate) use read::is_edn;
pub(super) use read::{event, in_our_words, read};
pub(super) use write::write_files;

use super::record::EDN;

/// Plain JSON where there is an equivalent, `{"edn": ":timeout"}` elsewhere.
fn to_json(edn: &Edn) -> Json {
    match edn {
        Edn::Nil => Json::Null,
        Edn::Bool(is_true) => json!(is_true),
        Edn::Int(number) => json!(number),
        Edn::Double(number) if number.is_finite() => json!(number.0),
        Edn::Str(text) => json!(text),
        Edn::Vector(all) => all.iter().map(to_json).collect(),
        other => json!({ EDN: source(other) }),
    }
}

/// The text of what JSON has no word for.
fn source(edn: &Edn) -> String {
    let text = |edn: &Edn| to_text(&to_json(edn));
    match edn {
        Edn::Map(fields) => {
            format!("{{{}}}", joined(fields.iter().flat_map(|(name, value)| [text(name), text(value)])))
        }
        Edn::Set(all) => format!("#{{{}}}", joined(all.iter().map(text))),
        Edn::List(all) => format!("({})", joined(all.iter().map(text))),
        Edn::Tagged(tag, inner) => format!("#{tag} {}", text(inner)),
        other => other.to_string(),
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
