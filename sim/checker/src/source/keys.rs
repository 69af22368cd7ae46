//! Detects Jepsen's independent keys, where each value is `[key value]` and each key is a separate test. The history
//! does not mark this, and a pair may also be a plain value, so the decision is based on all invocations together.

use super::event::{function, is_read, operation_name, takes_value};
use crate::edn::Edn;

/// Evidence for or against independent keys, collected from the invocations seen so far.
#[derive(Default)]
pub struct Keys {
    /// The line of the first invocation that has no key.
    without: Option<usize>,
    /// The line of the first invocation that makes sense only with a key.
    with: Option<usize>,
    /// The first element of the first pair that was written, and whether a later pair has a different one.
    written: Option<(String, bool)>,
    /// Whether any operation other than a read was invoked with a value that cannot be `[key value]`.
    has_plain_write: bool,
}

impl Keys {
    /// Records a client's invocation.
    pub fn observe(&mut self, line: usize, event: &Edn) {
        if !is_read(function(event)) && !self.has_plain_write {
            match key_and_value(event).filter(|(key, _)| key.list().is_none()) {
                Some((key, _)) => {
                    let (first, differs) = self.written.get_or_insert_with(|| (key.to_string(), false));
                    *differs = *differs || *first != key.to_string();
                }
                None => self.has_plain_write = true,
            }
        }
        match key_and_value(event) {
            None => _ = self.without.get_or_insert(line),
            Some((_, Edn::Nil)) if is_read(function(event)) || takes_value(function(event)) => {
                _ = self.with.get_or_insert(line)
            }
            Some((key, _)) if function(event) == "cas" && key.list().is_none() => _ = self.with.get_or_insert(line),
            Some(_) => {}
        }
    }

    /// Returns whether every invocation has a key in its value.
    pub fn are_independent(&self) -> bool {
        self.without.is_none()
    }

    /// Returns the number of distinct keys in the writes, capped at 2, if only reads were invoked without a key.
    /// Otherwise returns 0.
    pub fn only_in_writes(&self) -> usize {
        let written = self.written.as_ref().filter(|_| !self.has_plain_write && !self.are_independent());
        written.map_or(0, |(_, differs)| 1 + usize::from(*differs))
    }

    /// Returns the lines of an invocation with a key and of one without, if the history has both.
    pub fn mixed(&self) -> Option<(usize, usize)> {
        self.with.zip(self.without)
    }
}

/// Splits an event's value into key and value, if it could belong to an independent key.
pub fn key_and_value<'a, 't>(event: &'a Edn<'t>) -> Option<(&'a Edn<'t>, &'a Edn<'t>)> {
    let [key, value] = event.get("value")?.list()? else { return None };
    let is_plain = operation_name(key).is_some() || function(event) == "cas" && value.list().is_none();
    (event.get("key").is_none() && !is_plain).then_some((key, value))
}
