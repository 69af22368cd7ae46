//! Jepsen's independent keys: each value is `[key value]`, and each key is a test of its own. No mark says so, and a
//! pair may be a plain value as well, so all invocations decide together.

use super::event::{function, is_read, operation_name};
use crate::edn::Edn;

/// The evidence of the invocations so far.
#[derive(Default)]
pub struct Keys {
    /// The line of the first invocation that has no key.
    without: Option<usize>,
    /// The line of the first that makes sense only with a key.
    with: Option<usize>,
}

impl Keys {
    /// Takes note of a client's invocation.
    pub fn observe(&mut self, line: usize, event: &Edn) {
        match key_and_value(event) {
            None => _ = self.without.get_or_insert(line),
            Some((_, Edn::Nil)) if is_read(function(event)) => _ = self.with.get_or_insert(line),
            Some((key, _)) if function(event) == "cas" && key.list().is_none() => _ = self.with.get_or_insert(line),
            Some(_) => {}
        }
    }

    /// Whether each invocation has a key in its value.
    pub fn are_independent(&self) -> bool {
        self.without.is_none()
    }

    /// The lines of an invocation with a key and of one without, if there are both.
    pub fn mixed(&self) -> Option<(usize, usize)> {
        self.with.zip(self.without)
    }
}

/// The two parts of an event's value, if it may be that of an independent key.
pub fn key_and_value<'a, 't>(event: &'a Edn<'t>) -> Option<(&'a Edn<'t>, &'a Edn<'t>)> {
    let [key, value] = event.get("value")?.list()? else { return None };
    let is_plain = operation_name(key).is_some() || function(event) == "cas" && value.list().is_none();
    (event.get("key").is_none() && !is_plain).then_some((key, value))
}
