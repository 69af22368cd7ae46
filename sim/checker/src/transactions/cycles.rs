//! Cycles of transactions, each of which came before the next. The kinds of their edges name the anomaly (Adya, Liskov
//! and O'Neil, 2000).

use super::{
    components::components,
    dependencies::dependencies,
    graph::{Edge, Graph, Kind},
    shortest::Component,
    transaction::{Action, History},
    versions::Versions,
    violation::{
        Level::{self, ReadCommitted, ReadUncommitted, Serializability, SnapshotIsolation},
        Violation,
    },
};

/// Which edges a cycle may have.
#[derive(Clone, Copy)]
struct Rule {
    weaker: Option<Level>,
    write_read: bool,
    read_write: ReadWrites,
    real_time: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadWrites {
    Never,
    /// Not one directly after another: snapshot isolation forbids such a cycle (Cerone and Gotsman, 2018).
    Apart,
    Any,
}

/// The worst cycles first. The last rule allows all edges.
const RULES: [Rule; 8] = [
    Rule { weaker: None, write_read: false, read_write: ReadWrites::Never, real_time: false },
    Rule { weaker: Some(ReadUncommitted), write_read: true, read_write: ReadWrites::Never, real_time: false },
    Rule { weaker: Some(ReadCommitted), write_read: true, read_write: ReadWrites::Apart, real_time: false },
    Rule { weaker: Some(SnapshotIsolation), write_read: true, read_write: ReadWrites::Any, real_time: false },
    Rule { weaker: Some(Serializability), write_read: false, read_write: ReadWrites::Never, real_time: true },
    Rule { weaker: Some(Serializability), write_read: true, read_write: ReadWrites::Never, real_time: true },
    Rule { weaker: Some(Serializability), write_read: true, read_write: ReadWrites::Apart, real_time: true },
    Rule { weaker: Some(Serializability), write_read: true, read_write: ReadWrites::Any, real_time: true },
];

/// The worst cycle of a history, if it has one.
pub fn worst(history: &History, versions: &Versions<'_>) -> Option<Violation> {
    let graph = dependencies(history, versions);
    let has_cycle = |rule: Rule| !components(2 * graph.nodes(), |place| rule.places(&graph, place)).is_empty();
    if !has_cycle(RULES[RULES.len() - 1]) {
        return None;
    }
    let transactions = history.transactions.len();
    RULES.iter().find_map(|rule| Some(violation(history, rule, shortest_cycle(&graph, *rule, transactions)?)))
}

impl Rule {
    /// The places to which the edges lead that leave `place`. A place is a node, twice: the second stands for the node
    /// after a read-write edge.
    fn next<'g>(self, graph: &'g Graph, place: usize) -> impl Iterator<Item = (usize, &'g Edge)> + use<'g> {
        let (node, after_read_write) = (place / 2, place % 2 == 1);
        let edges = graph.leaving(node).iter();
        edges.filter_map(move |edge| Some((2 * edge.to + usize::from(self.follow(edge, after_read_write)?), edge)))
    }

    fn places<'g>(self, graph: &'g Graph, place: usize) -> impl Iterator<Item = usize> + use<'g> {
        self.next(graph, place).map(|(next, _)| next)
    }

    /// Whether `edge` leads to the second place of its node, `None` if it may not be followed.
    fn follow(self, edge: &Edge, after_read_write: bool) -> Option<bool> {
        match (edge.kind, self.read_write) {
            (Kind::WriteWrite, _) => Some(false),
            (Kind::WriteRead, _) => self.write_read.then_some(false),
            (Kind::RealTime, _) => self.real_time.then_some(false),
            (Kind::ReadWrite, ReadWrites::Never) => None,
            (Kind::ReadWrite, ReadWrites::Apart) => (!after_read_write).then_some(true),
            (Kind::ReadWrite, ReadWrites::Any) => Some(false),
            (Kind::Rest, _) => Some(after_read_write),
        }
    }

    /// Elle's name for a cycle of these edges.
    fn name(self, cycle: &[Edge]) -> &'static str {
        let read_writes = cycle.iter().filter(|edge| edge.kind == Kind::ReadWrite).count();
        let names = match (self.read_write, read_writes) {
            (ReadWrites::Never, _) if !self.write_read => ["G0", "G0-realtime"],
            (ReadWrites::Never, _) => ["G1c", "G1c-realtime"],
            (ReadWrites::Apart, 1) => ["G-single", "G-single-realtime"],
            (ReadWrites::Apart, _) => ["G-nonadjacent", "G-nonadjacent-realtime"],
            (ReadWrites::Any, _) => ["G2-item", "G2-item-realtime"],
        };
        names[usize::from(self.real_time)]
    }
}

/// The shortest cycle of edges that `rule` allows; of several the one whose component begins first.
fn shortest_cycle(graph: &Graph, rule: Rule, transactions: usize) -> Option<Vec<Edge>> {
    let components = components(2 * graph.nodes(), |place| rule.places(graph, place));
    let cycles = components.iter().map(|places| {
        let number = |place| places.binary_search(&place).ok();
        let next =
            |place: &usize| rule.next(graph, *place).filter_map(|(next, edge)| Some((number(next)?, edge))).collect();
        let is_transaction = |number: &usize| places[*number] / 2 < transactions;
        let transactions = (0..places.len()).filter(is_transaction).collect();
        Component { next: places.iter().map(next).collect(), transactions }.shortest_cycle()
    });
    cycles.min_by_key(Vec::len)
}

fn violation(history: &History, rule: &Rule, mut cycle: Vec<Edge>) -> Violation {
    // Real time comes last, since it is what the operations contradict. Otherwise the first transaction comes first.
    let real_time = cycle.iter().position(|edge| edge.kind == Kind::RealTime);
    let last = real_time.or_else(|| (0..cycle.len()).min_by_key(|place| cycle[*place].to)).unwrap_or(0);
    cycle.rotate_left(last + 1);
    let names = (1..=cycle.len()).zip((2..=cycle.len()).chain([1]));
    let order: Vec<String> = cycle.iter().zip(names).map(|(edge, names)| reason(history, edge, names)).collect();
    let why = match &order[..] {
        [one, other] => format!("{one}, but {other}"),
        all => format!("each of {} transactions came before the next, and the last before the first", all.len()),
    };
    let places: Vec<usize> = cycle.iter().map(|edge| edge.from).collect();
    Violation { order, ..Violation::new(history, rule.name(&cycle), rule.weaker, &places, why) }
}

/// Why the transaction with the name `one` came before `other`.
fn reason(history: &History, edge: &Edge, (one, other): (usize, usize)) -> String {
    if edge.kind == Kind::RealTime {
        return format!("T{one} had ended before T{other} began");
    }
    let [first, second] = [(edge.from, edge.operations[0]), (edge.to, edge.operations[1])]
        .map(|(transaction, operation)| &history.transactions[transaction].operations[operation]);
    let key = &first.key;
    match (&first.action, &second.action) {
        (Action::Append(before), Action::Append(after)) => {
            format!("T{other} appended {after} to key {key} after T{one} had appended {before}")
        }
        (Action::Append(element), Action::Read(_)) => {
            format!("T{other} read {element} in key {key}, which T{one} had appended")
        }
        (_, Action::Append(element)) => format!("T{other} appended {element} to key {key} after T{one} had read it"),
        (Action::Read(_), Action::Read(_)) => unreachable!("two reads have no order"),
    }
}
