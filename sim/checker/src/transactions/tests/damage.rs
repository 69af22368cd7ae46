//! Tests with random histories: long ones that are strictly serializable and then corrupted, and short ones for which
//! every serial order is tried.

use std::{assert_matches, collections::BTreeMap};

use fastrand::Rng;

use super::{
    oracle::{Oracle, short_history},
    store::Run,
};
use crate::{
    history::Outcome,
    transactions::{
        Action,
        Consistency::{Serializable, StrictSerializable},
        History, Level, Transaction, Value, Verdict, Workload, check,
    },
};

#[test]
fn verdicts_are_those_of_all_orders() {
    let mut counts = [0; 3];
    for seed in 0..10_000 {
        let mut history = short_history(Workload::ListAppend, seed, 6);
        delay_one(&mut history, &mut Rng::with_seed(!seed));
        let [strict, serial] = [StrictSerializable, Serializable].map(|model| Oracle::allows(&history, model));
        counts[usize::from(strict) + usize::from(serial)] += 1;
        match check(&history) {
            Verdict::StrictlySerializable { .. } => assert!(strict, "seed {seed}: {history:#?}"),
            Verdict::Violation(found) => {
                assert!(!strict, "seed {seed}: {found}");
                assert_eq!(found.weaker == Some(Level::Serializability), serial, "seed {seed}: {found}");
            }
        }
    }
    assert!(counts.iter().all(|count| *count > 300), "too few of a kind: {counts:?}");
}

/// Moves one transaction to a later time.
fn delay_one(history: &mut History, rng: &mut Rng) {
    let delayed = rng.usize(..history.transactions.len());
    for (index, one) in history.transactions.iter_mut().enumerate() {
        let delay = if index == delayed { rng.usize(..16) } else { 0 };
        // Beginnings become even and ends odd, so that the two never coincide.
        one.began = 2 * (one.began + delay);
        one.ended = one.ended.map(|end| 2 * (end + delay) + 1);
    }
}

/// Finds the elements that a transaction read and whose writer had ended before the reader began. Returns for each the
/// read's `[transaction, operation]` indexes, the element's index in the list, and its writer.
fn settled_elements(history: &History) -> Vec<([usize; 2], usize, &Transaction)> {
    let writers: BTreeMap<_, _> =
        history.writes().map(|(key, element, [writer, _])| ([key, element], writer)).collect();
    let mut found = Vec::new();
    for (place, operation) in history.operations() {
        let Action::Read(elements) = &operation.action else { continue };
        if history.transactions[place[0]].outcome != Outcome::Done {
            continue;
        }
        for (number, element) in elements.iter().enumerate() {
            let writer = &history.transactions[writers[&[&operation.key, element]]];
            if writer.ended.is_some_and(|end| end < history.transactions[place[0]].began) {
                found.push((place, number, writer));
            }
        }
    }
    found
}

/// Returns the list that an operation read.
fn list(history: &mut History, [transaction, operation]: [usize; 2]) -> &mut Vec<Value> {
    match &mut history.transactions[transaction].operations[operation].action {
        Action::Read(elements) => elements,
        _ => panic!("it is a read"),
    }
}

#[test]
fn one_damage_in_a_long_history_is_found() {
    for seed in 0..30 {
        let mut rng = Rng::with_seed(seed);
        let (workload, consistency) = (Workload::ListAppend, StrictSerializable);
        let history =
            Run { workload, consistency, transactions: 1000, clients: 4, keys: 5, keys_last: 100 }.history(seed);
        let verdict = check(&history);
        assert_matches!(verdict, Verdict::StrictlySerializable { .. }, "seed {seed}: {verdict}");
        let elements = settled_elements(&history);
        let (place, number, writer) = elements[rng.usize(..elements.len())];

        let mut stale = history.clone();
        list(&mut stale, place).truncate(number);
        assert_matches!(check(&stale), Verdict::Violation(_), "seed {seed}: a stale read");

        let mut lost = history.clone();
        let element = list(&mut lost, place)[number].clone();
        for operation in lost.transactions.iter_mut().flat_map(|one| &mut one.operations) {
            if let Action::Read(elements) = &mut operation.action {
                elements.retain(|one| *one != element);
            }
        }
        assert_matches!(check(&lost), Verdict::Violation(_), "seed {seed}: {element} is lost");

        // Two elements in one read, of which the second was appended after the writer of the first had ended.
        let later = elements.iter().find(|(other, later, later_writer)| {
            *other == place && *later > number && writer.ended < Some(later_writer.began)
        });
        if let Some((_, later, _)) = later {
            let mut swapped = history.clone();
            list(&mut swapped, place).swap(number, *later);
            assert_matches!(check(&swapped), Verdict::Violation(_), "seed {seed}: a swap");
        }
    }
}
