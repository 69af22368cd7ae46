//! Names the kind of a violation. A stale read and a lost write have the same three operations; only the rest of the
//! key's history shows whether the newer value was still there.

use std::collections::BTreeSet;

use super::{
    explain::{FROM_NOWHERE, STALE_READ, explain, newer, shown},
    observe::{Made, Text, made, seen},
};
use crate::history::{Function, Operation, Outcome};

/// Reads that must miss a write before it is called lost.
const READS_MIN: usize = 3;

/// The kind of the violation that `piece` shows. `all` are the operations of its key.
pub(super) fn classify(piece: &[Operation], all: &[&Operation]) -> &'static str {
    let why = explain(piece);
    let reader = &piece[why.wrong];
    let Some(found) = seen(reader) else { return why.name };
    let is_rival =
        |one: &&Operation| one.f == Function::Cas && one.outcome == Outcome::Done && seen(one) == Some(found);
    let sources = || all.iter().filter(|one| made(one) == Some(Made::Value(found)));
    match why.name {
        FROM_NOWHERE if sources().any(|one| one.outcome != Outcome::Failed) => "read from the future",
        FROM_NOWHERE if sources().next().is_some() => "read of a refused write",
        _ if reader.f == Function::Cas && piece.iter().filter(is_rival).count() > 1 => "lost update",
        STALE_READ => match newer(piece, reader, found).and_then(shown) {
            Some(None) if is_gone(None, reader, all) => "write that came back",
            Some(value) if is_gone(value, reader, all) => "lost write",
            _ => STALE_READ,
        },
        name => name,
    }
}

/// Whether no read finds `missed` from `reader` on until the next write, although every node is asked.
fn is_gone(missed: Text<'_>, reader: &Operation, all: &[&Operation]) -> bool {
    let later = all.iter().filter(|one| one.invoke_index >= reader.invoke_index && one.outcome != Outcome::Failed);
    let reads = later.take_while(|one| one.f == Function::Get).filter(|one| one.outcome == Outcome::Done);
    let agreeing = reads.clone().filter(|one| seen(one) == seen(reader));
    let nodes: BTreeSet<_> = agreeing.clone().map(|one| one.node).collect();
    reads.clone().all(|one| seen(one) != Some(missed))
        && agreeing.count() >= READS_MIN
        && all.iter().all(|one| nodes.contains(&one.node))
}
