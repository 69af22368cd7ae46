//! The keys of a watch, and the forms of its requests.

use std::fmt;

use matrixkv::types::{KeyRange, Rng};
use serde_json::{Map, Value};

use crate::{
    cluster::call::{Call, encoded},
    knobs::{Knobs, pick},
    show,
    workload::transactions::{Transactions, stripes},
};

/// The maximum length of a resume token that is sent in a URL or a header.
const SHORT_TOKEN_MAX: usize = 2048;

/// A key, a prefix, a range or all keys.
pub(super) struct Subject {
    pub range: KeyRange,
    pub lists: bool,
    /// The parameters that name the keys.
    named: Vec<(&'static str, String)>,
}

impl Subject {
    pub fn draw(knobs: &Knobs, rng: &mut Rng) -> Subject {
        let mut prefixes: Vec<_> = knobs.workloads.iter().map(|workload| workload.prefix()).collect();
        if knobs.get::<Transactions>().writes_stripes {
            prefixes.push(stripes::PREFIX);
        }
        let first = rng.below(knobs.keys as u64) as usize;
        let start = knobs.key(first);
        let (range, named) = match rng.below(8) {
            0 => (KeyRange { start: start.clone().into(), end: format!("{start}\0").into() }, vec![("key", start)]),
            1..4 if !prefixes.is_empty() => {
                let prefix = pick(rng, &prefixes);
                (KeyRange::of_prefix(prefix.as_bytes()), vec![("prefix", prefix.to_owned())])
            }
            1..6 => {
                let beyond = rng.between(first as u64 + 1, knobs.keys as u64) as usize;
                let end = if beyond < knobs.keys { knobs.key(beyond) } else { String::new() };
                (
                    KeyRange { start: start.clone().into(), end: end.clone().into() },
                    vec![("start", start), ("end", end)],
                )
            }
            _ => (KeyRange::all(), Vec::new()),
        };
        Subject { range, lists: rng.chance(0.6), named }
    }

    /// Returns the request that starts the watch, or resumes it at `token`.
    pub fn call(&self, token: Option<String>, rng: &mut Rng) -> Call {
        let mut fields: Vec<_> = self.named.iter().map(|(name, text)| (*name, Value::from(text.as_str()))).collect();
        fields.extend(self.lists.then_some(("list", Value::Bool(true))));
        let is_short = token.as_ref().is_none_or(|token| token.len() <= SHORT_TOKEN_MAX);
        match token {
            // Resume as a browser does, by repeating the first request with a `last-event-id` header.
            Some(token) if is_short && rng.chance(0.3) => return get(fields).with("last-event-id", token),
            Some(token) => {
                let names_keys = rng.chance(0.3);
                fields.retain(|(name, _)| names_keys && *name != "list");
                fields.push(("token", token.into()));
            }
            None => {}
        }
        if is_short && rng.chance(0.6) {
            return get(fields);
        }
        Call::post("/watch", Map::from_iter(fields.into_iter().map(|(name, value)| (name.to_owned(), value))).into())
    }
}

fn get(fields: Vec<(&str, Value)>) -> Call {
    let text = |value: Value| value.as_str().map_or_else(|| value.to_string(), encoded);
    let query: Vec<_> = fields.into_iter().map(|(name, value)| format!("{name}={}", text(value))).collect();
    Call::get(format!("/watch?{}", query.join("&")).trim_end_matches('?'))
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a watch of {}{}", show::range(&self.range), if self.lists { " with a list" } else { "" })
    }
}
