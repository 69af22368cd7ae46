//! Explains a dependency cycle in words.

use super::{
    graph::{Edge, Graph, Kind},
    rule::{Rule, Shape},
};
use crate::hash::HashMap;
use crate::transactions::{
    consistency::Timing,
    transaction::{Action, or_nil},
    versions::Versions,
    violation::Violation,
};

/// Builds the violation for `cycle`, which was found in `graph` under `rule`.
pub fn violation(versions: &Versions<'_>, graph: &Graph, rule: Rule, cycle: Vec<Edge>) -> Violation {
    let mut cycle = stale_read(versions, graph, rule, &cycle).unwrap_or(cycle);
    // Rotate a real-time or process edge to the end, because it is what the operations contradict. Without such an
    // edge, start at the earliest transaction.
    let time = cycle.iter().position(|edge| matches!(edge.kind, Kind::RealTime | Kind::Process));
    let last = time.or_else(|| (0..cycle.len()).min_by_key(|place| cycle[*place].to)).unwrap_or(0);
    cycle.rotate_left(last + 1);
    let names = (1..=cycle.len()).zip((2..=cycle.len()).chain([1]));
    let order: Vec<String> = cycle.iter().zip(names).map(|(edge, names)| reason(versions, edge, names)).collect();
    let mut why = match &order[..] {
        [one, other] => format!("{one}, but {other}"),
        all => format!("each of {} transactions came before the next, and the last before the first", all.len()),
    };
    if cycle.iter().any(|edge| is_inferred(versions, edge)) {
        why += "; any other order of the writes has an anomaly too";
    }
    let places: Vec<usize> = cycle.iter().map(|edge| edge.from).collect();
    Violation { order, ..Violation::new(versions.history, rule.name(&cycle), rule.weaker, &places, why) }
}

/// Rewrites a cycle without read-write edges as a stale read, if possible. Such a cycle may depend on a version that
/// was inferred to be newer than another only because its reader followed the other's writer. The rest of the cycle
/// shows that the version is older, so the reader is at fault.
fn stale_read(versions: &Versions<'_>, graph: &Graph, rule: Rule, cycle: &[Edge]) -> Option<Vec<Edge>> {
    if rule.shape < Shape::Apart || cycle.iter().any(|edge| edge.kind == Kind::ReadWrite) {
        return None;
    }
    let key = |edge: &Edge| &versions.history.operation([edge.from, edge.operations[0]]).key;
    let reads_of = |writer| graph.leaving(writer).iter().filter(|edge| edge.kind == Kind::WriteRead);
    cycle.iter().filter(|edge| edge.kind == Kind::WriteWrite).find_map(|edge| {
        let seen: HashMap<usize, Edge> = reads_of(edge.from).map(|read| (read.to, *read)).collect();
        reads_of(edge.to).filter(|read| key(read) == key(edge)).find_map(|stale| {
            let before = seen.get(&stale.to).copied().or_else(|| in_time(versions, rule, edge.from, stale.to))?;
            let operations = [stale.operations[1], edge.operations[0]];
            Some(vec![before, Edge { from: stale.to, to: edge.from, kind: Kind::ReadWrite, operations }])
        })
    })
}

/// Returns the real-time or process edge between two transactions, if `rule` has one.
fn in_time(versions: &Versions<'_>, rule: Rule, from: usize, to: usize) -> Option<Edge> {
    let [one, other] = [from, to].map(|place| &versions.history.transactions[place]);
    let end = one.ended?;
    let kind = match rule.timing {
        Timing::RealTime if end < other.began => Kind::RealTime,
        Timing::Process if one.process == other.process && from < to => Kind::Process,
        _ => return None,
    };
    Some(Edge { from, to, kind, operations: [0, 0] })
}

/// Returns whether `edge` depends on an inferred order of two writes that no read shows directly.
fn is_inferred(versions: &Versions<'_>, edge: &Edge) -> bool {
    if !matches!(edge.kind, Kind::WriteWrite | Kind::ReadWrite) {
        return false;
    }
    let first = versions.history.operation([edge.from, edge.operations[0]]);
    match &first.action {
        Action::Append(element) => versions.write(&first.key, element).is_some_and(|append| !append.is_read),
        Action::Read(_) => false,
        Action::Write(_) => true,
        Action::ReadRegister(value) => value.as_ref() != versions.initial,
    }
}

/// Explains `edge` in words. `one` and `other` are the numbers of its two transactions in the report.
fn reason(versions: &Versions<'_>, edge: &Edge, (one, other): (usize, usize)) -> String {
    match edge.kind {
        Kind::RealTime => return format!("T{one} had ended before T{other} began"),
        Kind::Process => return format!("the same client ran T{one} before T{other}"),
        _ => {}
    }
    let first = versions.history.operation([edge.from, edge.operations[0]]);
    let second = versions.history.operation([edge.to, edge.operations[1]]);
    let key = &first.key;
    match (&first.action, &second.action) {
        (Action::Append(before), Action::Append(after)) => {
            format!("T{other} appended {after} to key {key} after T{one} had appended {before}")
        }
        (Action::Write(before), Action::Write(after)) => {
            format!("T{other} wrote {after} to key {key} after T{one} had written {before}")
        }
        (Action::Append(element), _) => format!("T{other} read {element} in key {key}, which T{one} had appended"),
        (Action::Write(value), _) => format!("T{other} read {value} in key {key}, which T{one} had written"),
        (_, Action::Append(element)) => format!("T{other} appended {element} to key {key} after T{one} had read it"),
        (Action::ReadRegister(found), Action::Write(value)) => {
            let write = found.as_ref().and_then(|found| versions.write(key, found));
            let line = write.map(|write| versions.history.transactions[write.transaction].line + 1);
            let origin = line.map_or(String::new(), |line| format!(" (written on line {line})"));
            format!(
                "T{other} wrote {value} to key {key} after T{one} had read {} there{origin}",
                or_nil(found.as_ref())
            )
        }
        _ => unreachable!("two reads have no order"),
    }
}
