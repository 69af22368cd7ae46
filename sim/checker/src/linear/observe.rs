//! Determines which operations could have observed which writes, and so what a search or a report may omit.
//!
//! A write matters only through the operations that observe it: reads, and cas operations through their expected value.
//! An operation without a response that nothing can have observed is treated as never having happened. That is safe,
//! because it can be removed from any linearization: nothing observed its effect before the next write, and it has no
//! effect after that write. (A cas that leaves the value unchanged never has an effect.) Three cases need care, and
//! each errs towards keeping the operation:
//! - A cas with an unknown outcome may have observed its expected value at any later time.
//! - Every operation that finds the key missing observes a delete.
//! - With appends, a read observes every value that is a prefix of its result and every appended text that its result
//!   contains, and all reads observe a delete. With adds, every number reflects the earlier ones, and the response to
//!   an add counts as a read.

use std::collections::BTreeMap;

use super::list::Span;
use crate::history::{Function, Operation, Outcome, Value};

/// The content of a key; `None` is a missing key.
pub(super) type Text<'a> = Option<&'a str>;

/// What is known about the content after a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Made<'a> {
    /// The whole content.
    Value(Text<'a>),
    /// A suffix of the content, from an append.
    Tail(&'a str),
    /// An unknown number, from an add whose sum was not returned.
    Sum,
}

/// Returns what `operation` leaves in the register if it takes effect, or `None` for a read.
pub(super) fn made(operation: &Operation) -> Option<Made<'_>> {
    match (operation.f, &operation.value) {
        (Function::Get, _) => None,
        (Function::Delete, _) => Some(Made::Value(None)),
        (Function::Set, Value::Text(value)) => Some(Made::Value(value.as_deref())),
        (Function::Cas, Value::Pair([_, new])) => Some(Made::Value(new.as_deref())),
        (Function::Append, Value::Text(Some(tail))) => Some(Made::Tail(tail)),
        (Function::Add, Value::Text(_)) => Some(Made::Sum),
        (Function::Add, Value::Pair([_, sum])) => Some(Made::Value(sum.as_deref())),
        _ => panic!("{:?} with the value {:?}", operation.f, operation.value),
    }
}

/// Returns the content that `operation` observes if it takes effect, which for an add is the returned sum. Returns
/// `None` if the operation observes nothing.
pub(super) fn seen(operation: &Operation) -> Option<Text<'_>> {
    match (operation.f, &operation.value) {
        (Function::Get, Value::Text(value)) => Some(value.as_deref()),
        (Function::Cas, Value::Pair([expected, _])) => Some(expected.as_deref()),
        (Function::Add, Value::Pair([_, sum])) => Some(sum.as_deref()),
        _ => None,
    }
}

/// Returns whether the observed content `seen` could derive from the write `made`.
pub(super) fn shows(made: Made<'_>, seen: Text<'_>, grows: bool) -> bool {
    // An add turns a number into any other, and appends may come before and after it.
    let is_numeral = |letter: char| letter.is_ascii_digit() || matches!(letter, '-' | '+');
    let may_be_sum = seen.is_some_and(|seen| seen.starts_with(is_numeral));
    let may_be_added_to = |part: &str| may_be_sum && part.chars().all(is_numeral);
    match made {
        Made::Sum => may_be_sum,
        Made::Tail(tail) => seen.is_some_and(|seen| seen.contains(tail)) || may_be_added_to(tail),
        Made::Value(value) if !grows => value == seen,
        Made::Value(None) => true,
        Made::Value(Some(value)) => seen.is_some_and(|seen| seen.starts_with(value)) || may_be_added_to(value),
    }
}

/// Returns whether any of `operations` is an append or an add, which makes the content depend on more than the last
/// write.
pub(super) fn grows(operations: &[&Operation]) -> bool {
    operations.iter().any(|operation| matches!(operation.f, Function::Append | Function::Add))
}

/// Every observed content, with the last history index at which it could have been observed.
pub(super) struct Sightings<'a> {
    last: BTreeMap<Text<'a>, usize>,
    grows: bool,
}

impl<'a> Sightings<'a> {
    /// Collects the contents that `operations` observed.
    pub(super) fn new(operations: &[&'a Operation]) -> Self {
        let mut last = BTreeMap::new();
        for operation in operations {
            let Some(text) = seen(operation) else { continue };
            let until = operation.return_index.unwrap_or(usize::MAX);
            last.entry(text).and_modify(|last: &mut usize| *last = until.max(*last)).or_insert(until);
        }
        Self { last, grows: grows(operations) }
    }

    /// Returns whether any operation could have observed the write `made`, which was invoked at `invoke`.
    pub(super) fn include(&self, made: Made<'_>, invoke: usize) -> bool {
        match made {
            Made::Value(value) if !self.grows => self.last.get(&value).is_some_and(|last| *last > invoke),
            _ => self.last.iter().any(|(text, last)| *last > invoke && shows(made, *text, self.grows)),
        }
    }
}

/// The completed blind writes of a key, which hide earlier writes from later reads. Holds for each write its
/// invocation, and the earliest response among the writes invoked then or later.
pub(super) struct BlindWrites(Vec<(usize, usize)>);

impl BlindWrites {
    /// Collects the writes at `spans`, which must be in invocation order.
    pub(super) fn new(spans: impl Iterator<Item = Span>) -> Self {
        let mut ends: Vec<_> = spans.filter_map(|(invoke, end)| Some((invoke, end?))).collect();
        for later in (1..ends.len()).rev() {
            ends[later - 1].1 = ends[later - 1].1.min(ends[later].1);
        }
        Self(ends)
    }

    /// Returns the earliest response to a write that was invoked after the event `index`, or `usize::MAX`.
    pub(super) fn first_end_after(&self, index: usize) -> usize {
        self.0.get(self.0.partition_point(|(invoke, _)| *invoke <= index)).map_or(usize::MAX, |(_, end)| *end)
    }
}

/// Returns the operations that can affect the verdict. Drops failed operations, and operations with an unknown outcome
/// that either change nothing or cannot have been observed.
pub(super) fn relevant<'a>(operations: &[&'a Operation]) -> Vec<&'a Operation> {
    let mut kept: Vec<&Operation> = operations.to_vec();
    kept.retain(|operation| match operation.outcome {
        Outcome::Done => true,
        Outcome::Failed => false,
        // Keep an add, which would otherwise look like a no-op because it observes the same sum that it stores.
        Outcome::Unknown if operation.f == Function::Add => true,
        Outcome::Unknown => made(operation).is_some_and(|made| seen(operation).map(Made::Value) != Some(made)),
    });
    // Dropping a cas also drops its observation, which may leave another write unobserved. So repeat until nothing
    // changes.
    loop {
        let before = kept.len();
        let sightings = Sightings::new(&kept);
        kept.retain(|operation| {
            let Some(made) = made(operation) else { return true };
            operation.outcome == Outcome::Done || sightings.include(made, operation.invoke_index)
        });
        if kept.len() == before {
            return kept;
        }
    }
}
