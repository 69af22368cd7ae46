//! Which operation could have seen which. That decides what a search and a report may leave out.
//!
//! A write matters through the operations that see it: reads, and cas by the value that they expect. An operation
//! without an answer that no other can have seen is taken as never having happened. That is safe: in any order in which
//! it does happen it can be removed, since no operation saw a difference before the next write, and there is none after
//! it. (A cas that leaves the value as it was never makes a difference.) Three cases need care, and each errs towards
//! keeping:
//! - A cas with an unknown outcome may have seen the value that it expects, at any later time.
//! - Every operation that finds the key missing sees a delete.
//! - With appends, every read of a longer value sees the value that it begins with and the texts that it contains, and
//!   all reads see a delete. With adds, every number shows those before it, and the answer to an add is as good as a
//!   read.

use std::collections::BTreeMap;

use crate::history::{Function, Operation, Outcome, Value};

/// The content of a key; `None` is a missing key.
pub(super) type Text<'a> = Option<&'a str>;

/// The content after an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Made<'a> {
    /// The whole content.
    Value(Text<'a>),
    /// The end of the content.
    Tail(&'a str),
    /// A number that is not known.
    Sum,
}

/// The content after `operation`, if it happens; `None` for a read.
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

/// The content that `operation` finds, or of an add the sum that it returns, if it happens; `None` if it does not look.
pub(super) fn seen(operation: &Operation) -> Option<Text<'_>> {
    match (operation.f, &operation.value) {
        (Function::Get, Value::Text(value)) => Some(value.as_deref()),
        (Function::Cas, Value::Pair([expected, _])) => Some(expected.as_deref()),
        (Function::Add, Value::Pair([_, sum])) => Some(sum.as_deref()),
        _ => None,
    }
}

/// Whether content that was `seen` can come from what was `made`.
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

/// Whether any of `operations` appends or adds, which makes content depend on more than the last write.
pub(super) fn grows(operations: &[&Operation]) -> bool {
    operations.iter().any(|operation| matches!(operation.f, Function::Append | Function::Add))
}

/// Every content that was seen, with the last moment at which it can have been.
pub(super) struct Sightings<'a> {
    last: BTreeMap<Text<'a>, usize>,
    grows: bool,
}

impl<'a> Sightings<'a> {
    /// The contents that `operations` saw.
    pub(super) fn new(operations: &[&'a Operation]) -> Self {
        let mut last = BTreeMap::new();
        for operation in operations {
            let Some(text) = seen(operation) else { continue };
            let until = operation.return_index.unwrap_or(usize::MAX);
            last.entry(text).and_modify(|last: &mut usize| *last = until.max(*last)).or_insert(until);
        }
        Self { last, grows: grows(operations) }
    }

    /// Whether an operation can have seen what was `made` by an operation invoked at `invoke`.
    pub(super) fn include(&self, made: Made<'_>, invoke: usize) -> bool {
        match made {
            Made::Value(value) if !self.grows => self.last.get(&value).is_some_and(|last| *last > invoke),
            _ => self.last.iter().any(|(text, last)| *last > invoke && shows(made, *text, self.grows)),
        }
    }
}

/// The operations that can decide the verdict: not those that failed, and of the unknown ones neither those that
/// change nothing nor those that no operation can have seen.
pub(super) fn relevant<'a>(operations: &[&'a Operation]) -> Vec<&'a Operation> {
    let mut kept: Vec<&Operation> = operations.to_vec();
    kept.retain(|operation| match operation.outcome {
        Outcome::Done => true,
        Outcome::Failed => false,
        // An add sees the sum that it leaves.
        Outcome::Unknown if operation.f == Function::Add => true,
        Outcome::Unknown => made(operation).is_some_and(|made| seen(operation).map(Made::Value) != Some(made)),
    });
    // A cas that is dropped no longer sees what it expected, which may free another: so again, until none goes.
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
