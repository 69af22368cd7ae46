//! Verifies that the explanation of a register violation, which is derived from a few operations, is true of the whole
//! history.

use matrixkv_checker::{
    history::{Function, Operation, Outcome, Value},
    linear::{Verdict, explain},
};

/// Returns the value that `operation` observed, if it observes one.
fn found(operation: &Operation) -> Option<&Option<String>> {
    match (operation.f, &operation.value) {
        (Function::Get, Value::Text(value)) | (Function::Cas, Value::Pair([value, _])) => Some(value),
        _ => None,
    }
}

/// Returns the value that `operation` wrote, if it is known and may have changed the register.
fn written(operation: &Operation) -> Option<&Option<String>> {
    match (operation.f, &operation.value) {
        (Function::Set | Function::Delete, Value::Text(value)) | (Function::Add, Value::Pair([_, value])) => {
            Some(value)
        }
        (Function::Cas, Value::Pair([expected, new])) if expected != new => Some(new),
        _ => None,
    }
}

fn precedes(one: &Operation, other: &Operation) -> bool {
    one.return_index.is_some_and(|end| end < other.invoke_index)
}

/// Asserts that the minimised fragment, the kind and the explanation of `verdict` are true of `history`.
pub fn assert_true_of(verdict: &Verdict, history: &[Operation]) {
    let Verdict::Violation { key, kind, shortest, .. } = verdict else { panic!("{verdict}") };
    let all: Vec<&Operation> = history.iter().filter(|one| one.key == *key).collect();
    assert!(shortest.iter().all(|one| all.contains(&one)), "the piece changes an operation\n{verdict}");
    let why = explain(shortest);
    let reader = &shortest[why.wrong];
    let writes = || all.iter().filter(|one| *one != &reader && written(one).is_some() && written(one) == found(reader));
    let earlier = || writes().filter(|one| !precedes(reader, one));
    let sources: Vec<_> = earlier().filter(|one| one.outcome != Outcome::Failed).collect();
    let is_true = match *kind {
        "value from nowhere" => earlier().count() == 0 && writes().all(|one| one.outcome == Outcome::Failed),
        "read from the future" => earlier().count() == 0 && writes().count() > 0,
        "read of a refused write" => sources.is_empty() && earlier().count() > 0,
        "lost update" => {
            let rivals = all.iter().filter(|one| one.outcome == Outcome::Done && found(one) == found(reader));
            rivals.filter(|one| written(one).is_some()).count() > 1
        }
        "lost append" | "lost add" => {
            let overwrites = |one: &Operation| matches!(one.f, Function::Set | Function::Delete | Function::Cas);
            let is_outside = |one: &Operation| precedes(one, &shortest[0]) || precedes(reader, one);
            all.iter().all(|one| !overwrites(one) || one.outcome == Outcome::Failed || is_outside(one))
        }
        _ => true,
    };
    assert!(is_true, "the kind is untrue\n{verdict}");
    if verdict.to_string().contains("before any write of it") {
        assert!(earlier().count() == 0, "the value was written before\n{verdict}");
    }
    if why.name == "stale read" {
        // No write of the value began after the operation that is said to have replaced it.
        let shows_other = |one: &Operation| written(one).or(found(one)) != found(reader);
        let is_last = |newer: &Operation| {
            sources
                .iter()
                .all(|source| precedes(source, newer) || found(newer) == found(reader) && !precedes(newer, source))
        };
        let is_replaced = shortest.iter().any(|one| precedes(one, reader) && shows_other(one) && is_last(one));
        assert!(is_replaced, "the value was written again\n{verdict}");
    }
}
