//! Classifies a violation. A stale read and a lost write minimise to the same three operations, and only the rest of
//! the key's history shows whether the newer value survived.

use std::collections::BTreeSet;

use super::{
    explain::{FROM_NOWHERE, IMPOSSIBLE_READ, LOST_ADD, LOST_APPEND, REFUSED_WRITE, STALE_READ, explain, newer, shown},
    observe::{Made, Text, made, seen},
};
use crate::history::{Function, Operation, Outcome};

/// The number of reads that must miss a write before it is reported as lost.
const READS_MIN: usize = 3;

/// Returns the kind of violation that `piece` shows. `all` holds every operation on its key.
pub(super) fn classify(piece: &[Operation], all: &[&Operation]) -> &'static str {
    let why = explain(piece);
    let reader = &piece[why.wrong];
    let Some(found) = seen(reader) else { return why.name };
    let writes = || all.iter().filter(|one| writes_anew(one, found));
    let is_earlier = |write: &Operation| Some(write.invoke_index) < reader.return_index;
    match why.name {
        FROM_NOWHERE if writes().any(|one| one.outcome == Outcome::Failed && is_earlier(one)) => REFUSED_WRITE,
        FROM_NOWHERE if writes().any(|one| one.outcome != Outcome::Failed) => "read from the future",
        LOST_APPEND | LOST_ADD if may_be_overwritten(piece, all) => IMPOSSIBLE_READ,
        _ if reader.f == Function::Cas && is_lost_update(piece, found) => "lost update",
        STALE_READ => match newer(piece, reader, found).and_then(shown) {
            Some(None) if is_gone(None, reader, all) => "write that came back",
            Some(value) if is_gone(value, reader, all) => "lost write",
            _ => STALE_READ,
        },
        name => name,
    }
}

/// Returns whether `operation` writes `value`, other than by a cas that also expects `value`.
fn writes_anew(operation: &Operation, value: Text<'_>) -> bool {
    made(operation) == Some(Made::Value(value)) && (operation.f != Function::Cas || seen(operation) != Some(value))
}

/// Returns whether several cas operations replaced `found`, and they outnumber the writes of `found`.
fn is_lost_update(piece: &[Operation], found: Text<'_>) -> bool {
    let swaps = piece.iter().filter(|one| one.f == Function::Cas && one.outcome == Outcome::Done);
    let rivals = swaps.filter(|one| seen(one) == Some(found) && shown(one) != Some(found)).count();
    let sources = piece.iter().filter(|one| writes_anew(one, found)).count() + usize::from(found.is_none());
    rivals > sources.max(1)
}

/// Returns whether an operation outside `piece` may have legitimately overwritten one of its appends or adds.
fn may_be_overwritten(piece: &[Operation], all: &[&Operation]) -> bool {
    let end = piece.iter().filter_map(|one| one.return_index).max();
    let only_grows = |one: &Operation| match one.f {
        Function::Get => true,
        Function::Append | Function::Add => {
            piece.iter().any(|other| other.f == one.f) && !one.addition().is_some_and(|(by, _)| by.starts_with('-'))
        }
        Function::Set | Function::Delete | Function::Cas => false,
    };
    let is_during = |one: &Operation| {
        Some(one.invoke_index) < end && one.return_index.is_none_or(|answer| answer > piece[0].invoke_index)
    };
    all.iter().any(|one| one.outcome != Outcome::Failed && is_during(one) && !only_grows(one))
}

/// Returns whether the value `missed` is permanently gone from `reader` onwards. That requires that the reads until the
/// next write cover every node and all agree with `reader`, and that no later operation sees `missed` before it is
/// written again.
fn is_gone(missed: Text<'_>, reader: &Operation, all: &[&Operation]) -> bool {
    let later = all.iter().filter(|one| one.invoke_index >= reader.invoke_index && one.outcome != Outcome::Failed);
    let reads = later.clone().take_while(|one| one.f == Function::Get).filter(|one| one.outcome == Outcome::Done);
    let nodes: BTreeSet<_> = reads.clone().map(|one| one.node).collect();
    let written_again = later.clone().find(|one| writes_anew(one, missed)).map_or(usize::MAX, |one| one.invoke_index);
    let mut until_then = later.filter(|one| one.return_index.is_some_and(|end| end < written_again));
    reads.clone().all(|one| seen(one) == seen(reader))
        && reads.count() >= READS_MIN
        && all.iter().all(|one| nodes.contains(&one.node))
        && until_then.all(|one| seen(one) != Some(missed))
}
