//! Tests with random histories: long ones that are strictly serializable and then corrupted, and short ones for which
//! every serial order is tried.

use std::{assert_matches, collections::BTreeMap};

use fastrand::Rng;

use crate::history::Outcome;
use crate::transactions::{
    History, Verdict, check,
    transaction::{Action, Operation, Transaction, Value},
    violation::Level,
};

type Lists = BTreeMap<Value, Vec<Value>>;

/// Generates transactions that take effect serially, while each overlaps its neighbours in real time.
fn serial_history(count: usize, keys: i64, rng: &mut Rng) -> History {
    let mut lists = Lists::new();
    let mut transactions = Vec::new();
    for place in 0..count {
        let outcome = match rng.u8(..10) {
            0 => Outcome::Failed,
            1 => Outcome::Unknown,
            _ => Outcome::Done,
        };
        let operations = (0..rng.i64(1..4)).map(|number| Operation {
            key: Value::Number(rng.i64(0..keys) + keys * (place / 100) as i64),
            action: match rng.bool() {
                true => Action::Append(Value::Number(place as i64 * 10 + number)),
                false => Action::Read(Vec::new()),
            },
        });
        let mut operations: Vec<Operation> = operations.collect();
        if outcome == Outcome::Done || outcome == Outcome::Unknown && rng.bool() {
            act(&mut operations, &mut lists);
        }
        // Each transaction begins at an even index and ends at an odd one, on either side of the point where it takes
        // effect.
        let (began, end) = (8 * (place + 8) - 2 * rng.usize(..8), 8 * (place + 8) + 2 * rng.usize(..8) + 1);
        let ended = (outcome != Outcome::Unknown).then_some(end);
        transactions.push(Transaction { process: 0, line: place, outcome, began, ended, operations });
    }
    History { transactions }
}

/// Applies `operations` to `lists`, and fills in what they read.
fn act(operations: &mut [Operation], lists: &mut Lists) {
    for operation in operations {
        let list = lists.entry(operation.key.clone()).or_default();
        match &mut operation.action {
            Action::Append(element) => list.push(element.clone()),
            Action::Read(elements) => elements.clone_from(list),
            Action::Write(_) | Action::ReadRegister(_) => unreachable!("the keys are lists"),
        }
    }
}

/// Returns whether some order of `left`, starting from the state `lists`, explains all reads.
fn has_order(left: &[&Transaction], lists: &Lists, with_time: bool) -> bool {
    if left.iter().all(|one| one.outcome != Outcome::Done) {
        return true;
    }
    left.iter().enumerate().any(|(place, next)| {
        let is_over = |other: &&Transaction| other.ended.is_some_and(|end| end < next.began);
        if with_time && left.iter().any(is_over) {
            return false;
        }
        let (mut operations, mut lists) = (next.operations.clone(), lists.clone());
        act(&mut operations, &mut lists);
        let rest: Vec<_> = [&left[..place], &left[place + 1..]].concat();
        (next.outcome != Outcome::Done || operations == next.operations) && has_order(&rest, &lists, with_time)
    })
}

#[test]
fn verdicts_are_those_of_all_orders() {
    let mut counts = [0; 3];
    for seed in 0..10_000 {
        let mut rng = Rng::with_seed(seed);
        let mut history = serial_history(rng.usize(2..7), 2, &mut rng);
        for _ in 0..rng.usize(..6) {
            damage_somewhere(&mut history, &mut rng);
        }
        let happened: Vec<_> = history.transactions.iter().filter(|one| one.outcome != Outcome::Failed).collect();
        let [strict, serial] = [true, false].map(|with_time| has_order(&happened, &Lists::new(), with_time));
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

/// Corrupts the history: truncates a read, swaps two of its elements, or moves a transaction in time.
fn damage_somewhere(history: &mut History, rng: &mut Rng) {
    let place = rng.usize(..history.transactions.len());
    let transaction = &mut history.transactions[place];
    if rng.u8(..3) == 0 {
        let shift = 2 * rng.usize(..16);
        transaction.began += shift;
        transaction.ended = transaction.ended.map(|end| end + shift);
    }
    let operation = rng.usize(..transaction.operations.len());
    if let Action::Read(elements) = &mut transaction.operations[operation].action {
        match elements.len() {
            count @ 2.. if rng.bool() => elements.swap(rng.usize(..count), 0),
            _ => drop(elements.pop()),
        }
    }
}

/// Finds the elements that a transaction read and whose writer had ended before the reader began. Returns for each the
/// read's `[transaction, operation]` indexes, the element's index in the list, and the end of its writer.
fn settled_elements(history: &History) -> Vec<([usize; 2], usize, usize)> {
    let writers: BTreeMap<_, _> =
        history.writes().map(|(key, element, [writer, _])| ([key, element], writer)).collect();
    let mut found = Vec::new();
    for (place, operation) in history.operations() {
        let Action::Read(elements) = &operation.action else { continue };
        if history.transactions[place[0]].outcome != Outcome::Done {
            continue;
        }
        for (number, element) in elements.iter().enumerate() {
            let end = history.transactions[writers[&[&operation.key, element]]].ended;
            let end = end.filter(|end| *end < history.transactions[place[0]].began);
            found.extend(end.map(|end| (place, number, end)));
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
        let history = serial_history(1000, 5, &mut rng);
        let verdict = check(&history);
        assert_matches!(verdict, Verdict::StrictlySerializable { .. }, "seed {seed}: {verdict}");
        let elements = settled_elements(&history);
        let (place, number, end) = elements[rng.usize(..elements.len())];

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
        let later = elements.iter().find(|(other, later, other_end)| {
            let writer_began_later = *other_end > end + 40;
            *other == place && *later > number && writer_began_later
        });
        if let Some((_, later, _)) = later {
            let mut swapped = history.clone();
            list(&mut swapped, place).swap(number, *later);
            assert_matches!(check(&swapped), Verdict::Violation(_), "seed {seed}: a swap");
        }
    }
}
