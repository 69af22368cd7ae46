//! Reads that are impossible whatever the order of the transactions.

use std::collections::BTreeMap;

use super::{
    internal::{future_read, internal},
    transaction::{Action, History, Operation, Value},
    versions::{Append, Read, Versions},
    violation::{
        Level::{ReadCommitted, ReadUncommitted},
        Violation,
    },
};
use crate::history::Outcome;

type Check = fn(&History, &Versions<'_>) -> Option<Violation>;

const CHECKS: [Check; 9] = [
    duplicate_elements,
    unknown_element,
    aborted_read,
    reversed_appends,
    intermediate_read,
    incompatible_order,
    |history, _| future_read(history),
    |history, _| internal(history),
    lost_update,
];

/// The first violation that breaks the weakest level.
pub fn worst(history: &History, versions: &Versions<'_>) -> Option<Violation> {
    CHECKS.iter().filter_map(|check| check(history, versions)).min_by_key(|violation| violation.weaker)
}

fn duplicate_elements(history: &History, versions: &Versions<'_>) -> Option<Violation> {
    versions.telling_reads().find_map(|(key, read)| {
        let mut elements: Vec<&Value> = read.elements.iter().collect();
        elements.sort_unstable();
        let pair = elements.windows(2).find(|pair| pair[0] == pair[1])?;
        let why = format!("T1 read {} twice in key {key}, and it was appended once", pair[0]);
        Some(Violation::new(history, "duplicate-elements", None, &[read.transaction], why))
    })
}

fn unknown_element(history: &History, versions: &Versions<'_>) -> Option<Violation> {
    versions.telling_reads().find_map(|(key, read)| {
        let element = read.elements.iter().find(|element| !versions.appends.contains_key(&[key, element]))?;
        let why = format!("T1 read {element} in key {key}, which no transaction appended");
        Some(Violation::new(history, "garbage-read", None, &[read.transaction], why))
    })
}

fn aborted_read(history: &History, versions: &Versions<'_>) -> Option<Violation> {
    versions.telling_reads().find_map(|(key, read)| {
        let writers =
            read.elements.iter().filter_map(|element| Some((element, versions.appends.get(&[key, element])?)));
        let failed = |transaction: usize| history.transactions[transaction].outcome == Outcome::Failed;
        let (element, append) = writers.into_iter().find(|(_, append)| failed(append.transaction))?;
        let why = format!("T2 read {element} in key {key}, but T1, which had appended it, failed");
        Some(Violation::new(history, "G1a", Some(ReadUncommitted), &[append.transaction, read.transaction], why))
    })
}

/// Two appends of one transaction that a read shows in the other order.
fn reversed_appends(history: &History, versions: &Versions<'_>) -> Option<Violation> {
    versions.keys.iter().find_map(|(key, of_key)| {
        let read = of_key.longest?;
        let is_reversed = |pair: &[Option<Append>]| match pair {
            [Some(one), Some(next)] => one.transaction == next.transaction && one.operation > next.operation,
            _ => false,
        };
        let place = of_key.order.windows(2).position(is_reversed)?;
        let (one, next) = (&read.elements[place], &read.elements[place + 1]);
        let why = format!("T2 read {one} before {next} in key {key}, and T1 had appended {next} first");
        let transactions = [of_key.order[place]?.transaction, read.transaction];
        Some(Violation::new(history, "incompatible-order", Some(ReadUncommitted), &transactions, why))
    })
}

/// A read between two appends of another transaction.
fn intermediate_read(history: &History, versions: &Versions<'_>) -> Option<Violation> {
    let reads = versions.keys.iter().flat_map(|(key, of_key)| of_key.reads.iter().map(move |read| (key, of_key, read)));
    reads.into_iter().find_map(|(key, of_key, read)| {
        let append = of_key.order[..read.elements.len()].last().copied()??;
        let later = &history.transactions[append.transaction].operations[append.operation + 1..];
        let next = first_append(later, key).filter(|_| append.transaction != read.transaction)?;
        let element = read.elements.last()?;
        let why = format!("T2 read key {key} when T1 had appended {element} to it and not yet {next}");
        Some(Violation::new(history, "G1b", Some(ReadUncommitted), &[append.transaction, read.transaction], why))
    })
}

/// Two reads of which neither continues the other. Two of one transaction are another violation, see `internal`.
fn incompatible_order(history: &History, versions: &Versions<'_>) -> Option<Violation> {
    versions.keys.iter().find_map(|(key, of_key)| {
        let longest = of_key.longest?;
        let read = of_key.contradictory.iter().find(|read| read.transaction != longest.transaction)?;
        let place = read.elements.iter().zip(longest.elements).position(|(one, other)| one != other)?;
        let (one, other) = (&read.elements[place], &longest.elements[place]);
        let why = format!("T1 read {one} as element {} of key {key}, and T2 read {other} there", place + 1);
        let transactions = [read.transaction, longest.transaction];
        Some(Violation::new(history, "incompatible-order", Some(ReadUncommitted), &transactions, why))
    })
}

/// Two transactions that read the same version of a key and then appended to it.
fn lost_update(history: &History, versions: &Versions<'_>) -> Option<Violation> {
    versions.keys.iter().find_map(|(key, of_key)| {
        let mut updates: BTreeMap<usize, usize> = BTreeMap::new();
        let mut reads = of_key.reads.iter().filter(|read| is_update(history, key, read));
        let (first, second, read) = reads.find_map(|read| {
            let first = *updates.entry(read.elements.len()).or_insert(read.transaction);
            (first != read.transaction).then_some((first, read.transaction, read))
        })?;
        let why = match read.elements.last() {
            Some(last) => format!("T1 and T2 both read key {key} up to {last}, and then both appended to it"),
            None => format!("T1 and T2 both found key {key} empty, and then both appended to it"),
        };
        Some(Violation::new(history, "lost-update", Some(ReadCommitted), &[first, second], why))
    })
}

/// Whether the transaction appended to the key after this read, and not before.
fn is_update(history: &History, key: &Value, read: &Read<'_>) -> bool {
    let (before, after) = history.transactions[read.transaction].operations.split_at(read.operation);
    first_append(before, key).is_none() && first_append(after, key).is_some()
}

/// The first element that one of `operations` appends to `key`.
fn first_append<'h>(operations: &'h [Operation], key: &Value) -> Option<&'h Value> {
    operations.iter().find_map(|one| match &one.action {
        Action::Append(element) if one.key == *key => Some(element),
        _ => None,
    })
}
