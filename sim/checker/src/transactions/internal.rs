//! Reads that contradict the other operations of their own transaction.

use std::collections::BTreeMap;

use super::{
    transaction::{Action, History, Operation, Value},
    violation::{
        Level::{ReadCommitted, ReadUncommitted},
        Violation,
    },
};
use crate::history::Outcome;

/// The state of a key as a transaction knows it from its own operations.
#[derive(Default)]
struct Known<'h> {
    /// The list that it read last.
    read: Option<&'h [Value]>,
    /// The elements that it appended since.
    appended: Vec<&'h Value>,
}

impl Known<'_> {
    /// Why it cannot find `elements` now.
    fn objection(&self, elements: &[Value]) -> Option<String> {
        let start = elements.len().saturating_sub(self.appended.len());
        if !elements[start..].iter().eq(self.appended.iter().copied()) {
            return Some(format!("without {} at the end, which it had appended itself", self.appended.last()?));
        }
        let is_other = self.read.is_some_and(|read| *read != elements[..start]);
        is_other.then(|| "again and found other elements there".into())
    }
}

/// A transaction that does not find what it read or appended before.
pub fn internal(history: &History) -> Option<Violation> {
    find(history, |known, operation| match &operation.action {
        Action::Read(elements) => Some(format!("T1 read key {} {}", operation.key, known.objection(elements)?)),
        Action::Append(_) => None,
    })
    .map(|(place, why)| Violation::new(history, "internal", Some(ReadCommitted), &[place], why))
}

/// A transaction that reads an element and appends it later.
pub fn future_read(history: &History) -> Option<Violation> {
    find(history, |known, operation| match &operation.action {
        Action::Append(element) if known.read.is_some_and(|read| read.contains(element)) => {
            Some(format!("T1 read {element} in key {} before it appended it", operation.key))
        }
        _ => None,
    })
    .map(|(place, why)| Violation::new(history, "future-read", Some(ReadUncommitted), &[place], why))
}

/// The first transaction with an operation that is wrong, given what the transaction knows of the key by then.
fn find(history: &History, wrong: impl Fn(&Known<'_>, &Operation) -> Option<String>) -> Option<(usize, String)> {
    let done = history.transactions.iter().enumerate().filter(|(_, one)| one.outcome == Outcome::Done);
    done.into_iter().find_map(|(place, transaction)| {
        let mut keys: BTreeMap<&Value, Known<'_>> = BTreeMap::new();
        transaction.operations.iter().find_map(|operation| {
            let known = keys.entry(&operation.key).or_default();
            let why = wrong(known, operation);
            match &operation.action {
                Action::Append(element) => known.appended.push(element),
                Action::Read(elements) => *known = Known { read: Some(elements), appended: Vec::new() },
            }
            why.map(|why| (place, why))
        })
    })
}
