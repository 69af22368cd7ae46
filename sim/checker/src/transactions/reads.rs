//! Detects reads that are impossible under any order of the transactions.

use super::{
    internal::internal,
    transaction::{Action, Workload},
    versions::{Versions, Write},
    violation::{
        Level::{self, ReadCommitted, ReadUncommitted},
        Violation,
    },
};
use crate::hash::{HashMap, HashSet};
use crate::history::Outcome;

/// The indexes of the transactions that show an anomaly, and the sentence that explains it.
type Found = Option<(Vec<usize>, String)>;
type Check = fn(&Versions<'_>) -> Found;

/// The name of each anomaly and the strongest level that allows it, the worst first.
const CHECKS: [(&str, Option<Level>, Check); 11] = [
    ("duplicate-elements", None, duplicate_elements),
    ("garbage-read", None, unknown_value),
    ("garbage-read", None, missing_initial_value),
    ("G1a", Some(ReadUncommitted), aborted_read),
    ("incompatible-order", Some(ReadUncommitted), reversed_appends),
    ("G1b", Some(ReadUncommitted), intermediate_read),
    ("incompatible-order", Some(ReadUncommitted), contradictory_reads),
    ("future-read", Some(ReadUncommitted), future_read),
    ("incompatible-order", Some(ReadUncommitted), skipped_append),
    ("internal", Some(ReadCommitted), |versions| internal(versions.history).map(|(place, why)| (vec![place], why))),
    ("lost-update", Some(ReadCommitted), lost_update),
];

/// Returns the worst anomaly in the history among those that `level` forbids.
pub fn worst(versions: &Versions<'_>, level: Level) -> Option<Violation> {
    CHECKS.iter().filter(|(_, weaker, _)| *weaker < Some(level)).find_map(|(anomaly, weaker, check)| {
        let (places, why) = check(versions)?;
        Some(Violation::new(versions.history, anomaly, *weaker, &places, why))
    })
}

/// Returns the past tense and the past participle of the workload's verb for a write.
fn verbs(versions: &Versions<'_>) -> (&'static str, &'static str) {
    match versions.workload {
        Workload::ListAppend => ("appended", "appended"),
        Workload::RwRegister => ("wrote", "written"),
    }
}

fn duplicate_elements(versions: &Versions<'_>) -> Found {
    versions.telling_reads().filter(|(_, read)| read.elements.len() > 1).find_map(|(key, read)| {
        let mut seen = HashSet::default();
        let element = read.elements.iter().filter(|one| !seen.insert(*one) && key.write(one).is_some()).min()?;
        let why = format!("T1 read {element} twice in key {}, and it was appended once", key.name);
        Some((vec![read.transaction], why))
    })
}

fn unknown_value(versions: &Versions<'_>) -> Found {
    let (wrote, _) = verbs(versions);
    versions.telling_reads().find_map(|(key, read)| {
        let value = read.elements.iter().find(|value| key.write(value).is_none())?;
        Some((vec![read.transaction], format!("T1 read {value} in key {}, which no transaction {wrote}", key.name)))
    })
}

fn missing_initial_value(versions: &Versions<'_>) -> Found {
    let initial = versions.initial?;
    let (key, read) = versions
        .reads()
        .find(|(_, read)| versions.history.operation(read.place()).action == Action::ReadRegister(None))?;
    Some((vec![read.transaction], format!("T1 found no value in key {}, which had {initial} at first", key.name)))
}

fn aborted_read(versions: &Versions<'_>) -> Found {
    let (_, written) = verbs(versions);
    let has_failed = |write: &Write| versions.history.transactions[write.transaction].outcome == Outcome::Failed;
    versions.telling_reads().find_map(|(key, read)| {
        let (value, write) =
            read.elements.iter().find_map(|value| Some((value, key.write(value).filter(has_failed)?)))?;
        let why = format!("T2 read {value} in key {}, but T1, which had {written} it, failed", key.name);
        Some((vec![write.transaction, read.transaction], why))
    })
}

/// Finds a read that shows two appends of one transaction in reverse order.
fn reversed_appends(versions: &Versions<'_>) -> Found {
    versions.keys.iter().find_map(|key| {
        let read = key.longest?;
        let is_reversed = |pair: &[Option<Write>]| match pair {
            [Some(one), Some(next)] => one.transaction == next.transaction && one.operation > next.operation,
            _ => false,
        };
        let place = key.order.windows(2).position(is_reversed)?;
        let (one, next) = (&read.elements[place], &read.elements[place + 1]);
        let why = format!("T2 read {one} before {next} in key {}, and T1 had appended {next} first", key.name);
        Some((vec![key.order[place]?.transaction, read.transaction], why))
    })
}

/// Finds a read that shows an append without the preceding append of the same transaction.
fn skipped_append(versions: &Versions<'_>) -> Found {
    versions.keys.iter().find_map(|key| {
        let read = key.longest?;
        let pair = key.writes.windows(2).find(|pair| pair[0].next.is_some() && !pair[0].is_read && pair[1].is_read)?;
        let element = |write: &Write| versions.history.operation(write.place()).action.written();
        let (first, second) = (element(&pair[0])?, element(&pair[1])?);
        let why = format!("T2 read {second} without {first} in key {}, and T1 had appended {first} first", key.name);
        Some((vec![pair[0].transaction, read.transaction], why))
    })
}

/// Finds a read that saw the state between two writes of another transaction.
fn intermediate_read(versions: &Versions<'_>) -> Found {
    let (_, written) = verbs(versions);
    versions.reads().find_map(|(key, read)| {
        let write = key.source(read).filter(|write| write.transaction != read.transaction)?;
        let next = versions.history.operation([write.transaction, write.next?]).action.written()?;
        let value = read.elements.last()?;
        let why = format!("T2 read key {} when T1 had {written} {value} to it and not yet {next}", key.name);
        Some((vec![write.transaction, read.transaction], why))
    })
}

/// Finds two reads of a list of which neither is a prefix of the other.
fn contradictory_reads(versions: &Versions<'_>) -> Found {
    versions.keys.iter().find_map(|key| {
        let longest = key.longest?;
        let read = key.contradictory.iter().min_by_key(|read| read.transaction == longest.transaction)?;
        let place = read.elements.iter().zip(longest.elements).position(|(one, other)| one != other)?;
        let (one, other) = (&read.elements[place], &longest.elements[place]);
        let mut places = vec![read.transaction, longest.transaction];
        places.dedup();
        let (number, key, second) = (place + 1, key.name, places.len());
        Some((places, format!("T1 read {one} as element {number} of key {key}, and T{second} read {other} there")))
    })
}

/// Finds a transaction that reads a value before it writes that value itself.
fn future_read(versions: &Versions<'_>) -> Found {
    let (wrote, _) = verbs(versions);
    versions.reads().find_map(|(key, read)| {
        let is_later = |write: &Option<Write>| {
            write.is_some_and(|write| write.transaction == read.transaction && write.operation > read.operation)
        };
        let place = match versions.workload {
            Workload::ListAppend => key.order[..read.elements.len()].iter().position(is_later)?,
            Workload::RwRegister => is_later(&key.source(read)).then_some(0)?,
        };
        let why = format!("T1 read {} in key {} before it {wrote} it", read.elements[place], key.name);
        Some((vec![read.transaction], why))
    })
}

/// Finds two transactions that read the same version of a key and then both wrote to it.
fn lost_update(versions: &Versions<'_>) -> Found {
    versions.keys.iter().find_map(|key| {
        let mut updates = HashMap::default();
        let mut reads = key.reads.iter().filter(|read| read.is_update);
        let (first, read) =
            reads.find_map(|read| Some((updates.insert(read.elements.last(), read.transaction)?, read)))?;
        let key = key.name;
        let why = match (versions.workload, read.elements.last().or(versions.initial)) {
            (Workload::ListAppend, Some(last)) => format!("read key {key} up to {last}, and then both appended"),
            (Workload::ListAppend, None) => format!("found key {key} empty, and then both appended"),
            (Workload::RwRegister, Some(value)) => format!("read {value} in key {key}, and then both wrote"),
            (Workload::RwRegister, None) => format!("found key {key} empty, and then both wrote"),
        };
        Some((vec![first, read.transaction], format!("T1 and T2 both {why} to it")))
    })
}
