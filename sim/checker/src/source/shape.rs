//! Normalizes the different ways in which recorders write the key and value of a register operation. The result is
//! Jepsen's form: `[key value]` for independent keys, and `[expected new]` for a cas.
//!
//! A register may itself hold lists and maps, so in general one event does not reveal whether its value includes a key.
//! The invocation of a read does, because a read of a single register needs no argument.

use super::event::{REGISTER_FUNCTIONS, client, event_type, function, is_read, operation_name};
use crate::{edn::Edn, history::EventType};

/// The usual names of the fields of a value that is a map.
const KEY: &[&str] = &["key", "k"];
const VALUE: &[&str] = &["value", "v"];
const EXPECTED: &[&str] = &["from", "expected", "expect", "old"];
const NEW: &[&str] = &["to", "new", "value", "v"];

/// How the values of a history encode their key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// The values have no key, or the history is of another workload.
    Plain,
    /// A write is invoked with `[key value]`, and a read with `[key nil]`.
    Pairs,
    /// A write is invoked with `[key value]`, and a read with `key` or `[key]`.
    KeyAlone,
    /// A write is invoked with `{:key key, :value value}`, and a read with `{:key key}`.
    Maps,
}

impl Shape {
    /// Detects the shape on which the first read and the first write agree. Consumes no more events than necessary.
    pub fn of<'t>(events: impl Iterator<Item = Edn<'t>>) -> Self {
        let (mut of_read, mut of_write) = (None, None);
        for event in events.filter(|event| client(event).is_some() && event_type(event) == EventType::Invoke) {
            let (f, value) = (function(&event), event.get("value").unwrap_or(&Edn::Nil));
            if !REGISTER_FUNCTIONS.contains(&f) || event.get("key").is_some() {
                return Self::Plain;
            }
            if is_read(f) {
                of_read.get_or_insert(Self::of_read(value));
            } else if !matches!(f, "cas" | "delete") {
                of_write.get_or_insert(Self::of_write(value));
            }
            match (of_read, of_write) {
                (Some(Self::Plain), _) | (_, Some(Self::Plain)) => return Self::Plain,
                (Some(Self::KeyAlone), Some(Self::Pairs)) => return Self::KeyAlone,
                (Some(read), Some(write)) => return if read == write { read } else { Self::Plain },
                _ => {}
            }
        }
        // A read may be invoked with its eventual result, so without a write there is no proof that its argument is a
        // key.
        of_read.filter(|shape| *shape != Self::KeyAlone).unwrap_or(Self::Plain)
    }

    fn of_read(value: &Edn) -> Self {
        match value.list() {
            Some([_, Edn::Nil]) => Self::Pairs,
            _ if key_alone(value).is_some() => Self::KeyAlone,
            _ if matches!(fields(value, [KEY, VALUE]), Some([Some(_), None | Some(Edn::Nil)])) => Self::Maps,
            _ => Self::Plain,
        }
    }

    fn of_write(value: &Edn) -> Self {
        match value.list() {
            Some([key, _]) if operation_name(key).is_none() => Self::Pairs,
            _ if matches!(fields(value, [KEY, VALUE]), Some([Some(_), _])) => Self::Maps,
            _ => Self::Plain,
        }
    }

    /// Rewrites the value of a client's event to Jepsen's form. On failure, the error describes the expected form.
    pub fn normalize(self, event: &mut Edn) -> Result<(), String> {
        let f = function(event);
        let Some(value) = event.get("value").filter(|_| client(event).is_some() && REGISTER_FUNCTIONS.contains(&f))
        else {
            return Ok(());
        };
        // A transaction may have the name of a register's function.
        if value.list().and_then(<[_]>::first).and_then(operation_name).is_some() {
            return Ok(());
        }
        let (has_key_field, event_type) = (event.get("key").is_some(), event_type(event));
        let normal = match self {
            _ if f == "cas" => self.cas(value, has_key_field),
            Self::KeyAlone if f == "delete" || is_read(f) && event_type == EventType::Invoke => {
                // A response other than `ok` may hold an error in place of its value.
                let key = key_alone(value).filter(|_| matches!(event_type, EventType::Invoke | EventType::Ok));
                key.map(|key| pair(key, &Edn::Nil))
            }
            Self::Maps => match fields(value, [KEY, VALUE]) {
                Some([Some(key), value]) => Some(pair(key, value.unwrap_or(&Edn::Nil))),
                _ if event_type == EventType::Ok && KEY.iter().any(|name| value.get(name).is_some()) => {
                    return Err(format!("a value with a key has only :key and :value, unlike {}", value.excerpt()));
                }
                _ => None,
            },
            _ => None,
        };
        if f == "cas" && event_type == EventType::Invoke && normal.is_none() && !matches!(value.list(), Some([_, _])) {
            let forms = "[expected new], [key [expected new]], [key expected new] or {:from expected, :to new}";
            return Err(format!("a cas is invoked with {forms}, and not with {}", value.excerpt()));
        }
        if let (Some(normal), Edn::Map(fields)) = (normal, event) {
            fields.insert(Edn::Key("value".into()), normal);
        }
        Ok(())
    }

    /// Converts the value of a cas to Jepsen's form. Returns `None` if it is not in one of the alternative forms.
    fn cas<'t>(self, value: &Edn<'t>, has_key_field: bool) -> Option<Edn<'t>> {
        let (key, swap) = match value.list() {
            Some([key, expected, new]) => (Some(key), pair(expected, new)),
            Some([key, map]) if self != Self::Plain => match fields(map, [EXPECTED, NEW])? {
                [Some(expected), Some(new)] => (Some(key), pair(expected, new)),
                _ => return None,
            },
            _ => match fields(value, [KEY, EXPECTED, NEW])? {
                [key, Some(expected), Some(new)] => (key, pair(expected, new)),
                _ => return None,
            },
        };
        match key {
            Some(_) if has_key_field => None,
            Some(key) => Some(pair(key, &swap)),
            None => Some(swap),
        }
    }
}

fn pair<'t>(first: &Edn<'t>, second: &Edn<'t>) -> Edn<'t> {
    Edn::Vector(vec![first.clone(), second.clone()])
}

/// Extracts the key from `key` or `[key]`.
fn key_alone<'a, 't>(value: &'a Edn<'t>) -> Option<&'a Edn<'t>> {
    match value {
        Edn::Vector(all) if all.len() == 1 => all.first(),
        Edn::Nil | Edn::Vector(_) | Edn::Set(_) | Edn::Map(_) => None,
        key => Some(key),
    }
}

/// Returns, for each list of alternative names, the value of the field that has one of them. Returns `None` unless
/// `value` is a map with only such fields.
fn fields<'a, 't, const N: usize>(value: &'a Edn<'t>, names: [&[&str]; N]) -> Option<[Option<&'a Edn<'t>>; N]> {
    let Edn::Map(all) = value else { return None };
    let mut found = [None; N];
    for (name, value) in all {
        let index = names.iter().position(|names| name.word().is_some_and(|name| names.contains(&name)))?;
        if found[index].replace(value).is_some() {
            return None;
        }
    }
    Some(found)
}
