//! D: each acknowledged write is there after everything is healed.
//!
//! A final read through each node closes the history, so the linearizability checker sees lost writes as well; this
//! check says it in one sentence. The value that is read must come from a write that no acknowledged one followed:
//! a write that began after another one was acknowledged replaces it, and what was replaced must not come back. Keys
//! that were appended or added to are left to the linearizability checker.

use std::collections::BTreeMap;

use super::Finding;
use crate::history::{Event, Function, HistoryError, Operation, Outcome, Value, operations};

/// Looks at the reads that were asked at or after `from` (nanoseconds of the run). The first lost write of each such
/// read.
pub fn check(history: &[Event], from: u64) -> Result<Vec<Finding>, HistoryError> {
    let operations = operations(history)?;
    let finals = operations.iter().filter(|operation| is_final_read(operation, from));
    let mut writes: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for write in operations.iter().filter(|operation| is_write_that_may_have_happened(operation)) {
        writes.entry(&write.key).or_default().push(write);
    }
    Ok(finals.filter_map(|read| lost(read, writes.get(read.key.as_str())?)).collect())
}

fn is_final_read(operation: &Operation, from: u64) -> bool {
    operation.f == Function::Get && operation.outcome == Outcome::Done && operation.invoke_time >= from
}

/// The value of the key after this write; `None` for "missing".
fn written(operation: &Operation) -> Option<&String> {
    match &operation.value {
        Value::Text(Some(text)) if operation.f == Function::Set => Some(text),
        Value::Pair([_, new]) => new.as_ref(),
        _ => None,
    }
}

fn is_write_that_may_have_happened(operation: &Operation) -> bool {
    operation.f != Function::Get && operation.outcome != Outcome::Failed
}

/// The fault of `read`, if there is one, given all `writes` of its key.
fn lost(read: &Operation, writes: &[&Operation]) -> Option<Finding> {
    let Value::Text(found) = &read.value else { return None };
    if writes.iter().any(|write| matches!(write.f, Function::Append | Function::Add)) {
        return None;
    }
    let possible = |write: &&&Operation| written(write) == found.as_ref() && replaced_by(write, read, writes).is_none();
    if writes.iter().any(|write| possible(&write)) {
        return None;
    }
    // Nothing was ever acknowledged before the read: a key that never was is missing.
    let acknowledged = writes.iter().rev().find(|write| returned_before(write, read))?;
    Some(Finding::new("an acknowledged write is lost, and no later one explains the read", [acknowledged, read]))
}

fn returned_before(operation: &Operation, later: &Operation) -> bool {
    operation.return_index.is_some_and(|index| index < later.invoke_index)
}

/// The acknowledged write that came after `write` was over and before `read` began.
fn replaced_by<'a>(write: &Operation, read: &Operation, writes: &[&'a Operation]) -> Option<&'a Operation> {
    writes.iter().copied().find(|later| returned_before(write, later) && returned_before(later, read))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::EventType;

    /// Events by hand: process, type, function, value.
    fn history(lines: &[(u64, EventType, Function, Option<&str>)]) -> Vec<Event> {
        let event =
            |(time, (process, event_type, f, value)): (usize, &(u64, EventType, Function, Option<&str>))| Event {
                process: *process,
                event_type: *event_type,
                f: *f,
                key: "k".into(),
                value: Value::Text(value.map(String::from)),
                time: time as u64,
                node: Some(0),
            };
        lines.iter().enumerate().map(event).collect()
    }

    use EventType::{Info, Invoke, Ok as Done};
    use Function::{Get, Set};

    #[test]
    fn an_acknowledged_write_that_is_gone_is_reported() {
        let lines = [
            (1, Invoke, Set, Some("a")),
            (1, Done, Set, Some("a")),
            (1, Invoke, Set, Some("b")),
            (1, Done, Set, Some("b")),
            (2, Invoke, Get, None),
            (2, Done, Get, Some("a")),
        ];
        let described = check(&history(&lines), 4).unwrap();
        assert_eq!(described.len(), 1);
        assert!(
            described[0].message.contains("write is lost") && described[0].operations.len() == 2,
            "{}",
            described[0].message
        );
    }

    #[test]
    fn a_write_of_unknown_outcome_explains_what_is_read() {
        let lines = [
            (1, Invoke, Set, Some("a")),
            (1, Info, Set, Some("a")),
            (3, Invoke, Set, Some("b")),
            (3, Done, Set, Some("b")),
            (2, Invoke, Get, None),
            (2, Done, Get, Some("a")),
        ];
        assert!(check(&history(&lines), 4).unwrap().is_empty());
    }

    #[test]
    fn a_key_that_was_never_written_is_missing() {
        let lines = [(2, Invoke, Get, None), (2, Done, Get, None)];
        assert!(check(&history(&lines), 0).unwrap().is_empty());
    }

    #[test]
    fn a_missing_key_after_an_acknowledged_write_is_reported() {
        let lines =
            [(1, Invoke, Set, Some("a")), (1, Done, Set, Some("a")), (2, Invoke, Get, None), (2, Done, Get, None)];
        assert_eq!(check(&history(&lines), 2).unwrap().len(), 1);
    }
}
