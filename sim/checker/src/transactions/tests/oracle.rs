//! Compares the checker with an oracle that tries every commit order and every snapshot of a short history.

use std::collections::BTreeMap;

use fastrand::Rng;

use super::{WORKLOADS, judged, models, sentences, store::Run};
use crate::{
    history::Outcome,
    transactions::{
        Action, Consistency, Finding, History, Level, Operation, Transaction, Value, Workload, consistency::Timing,
        versions::Versions,
    },
};

/// All values that were written to each key, in their order.
type State = BTreeMap<Value, Vec<Value>>;

/// Implements the consistency models directly from their definitions, without a dependency graph.
pub struct Oracle<'h> {
    consistency: Consistency,
    /// The transactions that have committed so far.
    committed: Vec<&'h Transaction>,
    /// The state before the first commit, and after each.
    states: Vec<State>,
}

fn shows(state: &State, operation: &Operation) -> bool {
    let values = state.get(&operation.key).map_or(&[][..], Vec::as_slice);
    match &operation.action {
        Action::Read(elements) => elements == values,
        Action::ReadRegister(value) => value.as_ref() == values.last(),
        Action::Append(_) | Action::Write(_) => true,
    }
}

fn apply(state: &mut State, operation: &Operation) {
    if let Some(value) = operation.action.written() {
        state.entry(operation.key.clone()).or_default().push(value.clone());
    }
}

impl<'h> Oracle<'h> {
    pub fn allows(history: &'h History, consistency: Consistency) -> bool {
        if consistency == Consistency::ReadUncommitted {
            return is_read_uncommitted(history);
        }
        let left: Vec<_> = history.transactions.iter().filter(|one| one.outcome != Outcome::Failed).collect();
        Self { consistency, committed: Vec::new(), states: vec![State::new()] }.can_commit(&left)
    }

    /// Returns whether all successful transactions in `left` can commit in some order, together with any subset of the
    /// others.
    fn can_commit(&mut self, left: &[&'h Transaction]) -> bool {
        left.iter().all(|one| one.outcome != Outcome::Done)
            || left.iter().enumerate().any(|(place, next)| {
                if left.iter().any(|other| self.must_see(next, other)) || !self.can_be_next(next) {
                    return false;
                }
                let mut state = self.states[self.committed.len()].clone();
                next.operations.iter().for_each(|operation| apply(&mut state, operation));
                self.states.push(state);
                self.committed.push(next);
                let is_possible = self.can_commit(&[&left[..place], &left[place + 1..]].concat());
                self.states.pop();
                self.committed.pop();
                is_possible
            })
    }

    fn must_see(&self, one: &Transaction, other: &Transaction) -> bool {
        let has_ended = other.ended.is_some_and(|end| end < one.began);
        match self.consistency.parts().1 {
            Timing::Free => false,
            Timing::Process => has_ended && one.process == other.process,
            Timing::RealTime => has_ended,
        }
    }

    fn can_be_next(&self, next: &Transaction) -> bool {
        let latest = self.committed.len();
        match self.consistency.parts().0 {
            Level::Serializability => self.has_snapshot(next, latest),
            Level::SnapshotIsolation => (0..=latest).any(|snapshot| self.has_snapshot(next, snapshot)),
            Level::ReadCommitted => self.reads_committed_states(next),
            Level::ReadUncommitted => unreachable!("its reads need no committed state"),
        }
    }

    fn has_snapshot(&self, next: &Transaction, snapshot: usize) -> bool {
        let mut state = self.states[snapshot].clone();
        let latest = &self.states[self.committed.len()];
        let mut writes = next.operations.iter().filter(|operation| operation.action.written().is_some());
        writes.all(|write| state.get(&write.key) == latest.get(&write.key))
            && !self.committed[snapshot..].iter().any(|missed| self.must_see(next, missed))
            && next.operations.iter().all(|operation| {
                apply(&mut state, operation);
                next.outcome != Outcome::Done || shows(&state, operation)
            })
    }

    /// Returns whether each read sees a committed state, or a state that the transaction itself has produced by then.
    fn reads_committed_states(&self, next: &Transaction) -> bool {
        let mut states = self.states.clone();
        next.outcome != Outcome::Done
            || next.operations.iter().all(|operation| {
                let mut state = states[states.len() - 1].clone();
                apply(&mut state, operation);
                states.push(state);
                states.iter().any(|state| shows(state, operation))
            })
    }
}

/// Returns whether the history satisfies read uncommitted: each read contains only values written to its key, each at
/// most once, and some order of the acknowledged transactions matches the order of their appends in the lists. A list
/// whose reads disagree on those appends imposes no order.
fn is_read_uncommitted(history: &History) -> bool {
    let is_done = |transaction: &usize| history.transactions[*transaction].outcome == Outcome::Done;
    let writer = |key: &Value, value: &Value| {
        history.writes().find(|write| write.0 == key && write.1 == value).map(|(_, _, [writer, _])| writer)
    };
    let mut lists: BTreeMap<&Value, Vec<Vec<&Value>>> = BTreeMap::new();
    for (_, Operation { key, action }) in history.operations().filter(|(place, _)| is_done(&place[0])) {
        let found = action.found().unwrap_or_default();
        if found.iter().enumerate().any(|(at, value)| writer(key, value).is_none() || found[..at].contains(value)) {
            return false;
        }
        if matches!(action, Action::Read(_)) {
            let acknowledged = found.iter().filter(|value| writer(key, value).is_some_and(|writer| is_done(&writer)));
            lists.entry(key).or_default().push(acknowledged.collect());
        }
    }
    // The writer of each element of the longest read.
    let mut shown = BTreeMap::new();
    for (key, reads) in lists {
        let longest = reads.iter().max_by_key(|read| read.len()).unwrap();
        if reads.iter().all(|read| longest.starts_with(read)) {
            shown.insert(key, longest.iter().map(|value| writer(key, value).unwrap()).collect());
        }
    }
    can_append(history, &Vec::from_iter((0..history.transactions.len()).filter(is_done)), &shown)
}

/// Returns whether the transactions `left` can run serially, so that each list gets its writers in the order `shown`.
fn can_append(history: &History, left: &[usize], shown: &BTreeMap<&Value, Vec<usize>>) -> bool {
    left.is_empty()
        || left.iter().enumerate().any(|(place, next)| {
            let mut shown = shown.clone();
            let mut appends =
                history.transactions[*next].operations.iter().filter(|one| one.action.written().is_some());
            let fits = appends.all(|append| {
                shown.get_mut(&append.key).is_none_or(|writers| writers.is_empty() || writers.remove(0) == *next)
            });
            fits && can_append(history, &[&left[..place], &left[place + 1..]].concat(), &shown)
        })
}

/// Returns whether the stronger levels infer an order of appends from reads that read uncommitted does not trust.
fn may_have_rollbacks(history: &History) -> bool {
    let versions = Versions::new(history, None);
    let mut transactions = history.transactions.iter().zip(&versions.happened);
    versions.keys.iter().any(|key| !key.contradictory.is_empty())
        || transactions.any(|(one, happened)| *happened && one.outcome == Outcome::Unknown)
}

/// Changes the result of one read, usually to values that some transaction wrote to its key.
fn corrupt(history: &mut History, rng: &mut Rng) {
    let reads = history.operations().filter(|(_, operation)| operation.action.found().is_some());
    let Some([transaction, operation]) = rng.choice(reads.map(|(place, _)| place).collect::<Vec<_>>()) else { return };
    let key = &history.operation([transaction, operation]).key;
    let values: Vec<Value> = history.writes().filter(|write| write.0 == key).map(|write| write.1.clone()).collect();
    let other = rng.choice(values).filter(|_| rng.u8(..4) > 0);
    let is_garbage = rng.u8(..12) == 0;
    let other = if is_garbage { Some(Value::Number(-1)) } else { other };
    match &mut history.transactions[transaction].operations[operation].action {
        Action::ReadRegister(value) => *value = other,
        Action::Read(elements) if is_garbage => elements.extend(other),
        Action::Read(elements) => match (rng.u8(..6), elements.len()) {
            (0, count @ 2..) => elements.swap(rng.usize(..count), 0),
            (1, count @ 1..) => drop(elements.remove(rng.usize(..count))),
            (2, _) => elements.extend(other),
            (_, count) => elements.truncate(rng.usize(..=count)),
        },
        Action::Append(_) | Action::Write(_) => unreachable!("it is a read"),
    }
}

/// Generates a history of a correct store, and corrupts up to two of its reads.
pub fn short_history(workload: Workload, seed: u64, transactions_max: usize) -> History {
    let mut rng = Rng::with_seed(seed);
    let mut history = Run {
        workload,
        consistency: *rng.choice(Consistency::VARIANTS).unwrap(),
        transactions: rng.usize(3..=transactions_max),
        clients: rng.usize(1..4),
        keys: rng.i64(1..4),
        keys_last: usize::MAX,
    }
    .history(seed);
    (0..rng.usize(..3)).for_each(|_| corrupt(&mut history, &mut rng));
    history
}

fn compare(workload: Workload, seeds: u64, transactions_max: usize) {
    let mut counts = [[0; 2]; Consistency::VARIANTS.len()];
    for seed in 0..seeds {
        let history = short_history(workload, seed, transactions_max);
        let allowed: Vec<bool> = models().map(|consistency| Oracle::allows(&history, consistency)).collect();
        let is_unclear = |model| model == Consistency::ReadUncommitted && may_have_rollbacks(&history);
        for (place, consistency) in models().enumerate() {
            let report = judged(&history, consistency);
            let context = || format!("seed {seed}, {consistency}: {report}\n{}", lines(&history));
            counts[place][usize::from(allowed[place])] += 1;
            match &report.finding {
                Finding::Valid => {
                    assert!(allowed[place] && (report.is_complete || is_unclear(consistency)), "{}", context())
                }
                Finding::Violation(found) => {
                    assert!(!allowed[place] && sentences::is_true(found, &history), "{}", context());
                    // The level that the violation reports as not violated must be the strongest one that holds.
                    for (model, is_allowed) in models().zip(&allowed).filter(|(model, _)| !is_unclear(*model)) {
                        let (level, timing) = model.parts();
                        let is_left = Some(level) <= found.weaker;
                        let is_judged = timing == Timing::Free && level <= consistency.parts().0;
                        assert!(!is_judged || is_left == *is_allowed, "{model}, {}", context());
                    }
                }
                Finding::Undecided(_) => assert!(history.transactions.iter().all(|one| one.outcome != Outcome::Done)),
            }
        }
    }
    assert!(counts.iter().flatten().all(|count| *count > seeds / 30), "too few of a kind: {counts:?}");
}

fn lines(history: &History) -> String {
    history.transactions.iter().map(|one| format!("{}..{:?} {one}\n", one.began, one.ended)).collect()
}

#[test]
fn verdicts_on_lists_are_those_of_the_definitions() {
    compare(Workload::ListAppend, 1000, 6);
}

#[test]
fn verdicts_on_registers_are_those_of_the_definitions() {
    compare(Workload::RwRegister, 1000, 6);
}

/// Corrupting a single read seldom creates a dirty write, so this test swaps two appends in all reads.
#[test]
fn dirty_writes_are_those_of_the_definition() {
    let mut counts = [0; 2];
    for seed in 0..1000 {
        let mut rng = Rng::with_seed(seed);
        let (workload, consistency) = (Workload::ListAppend, Consistency::ReadUncommitted);
        let run = Run { workload, consistency, transactions: 7, clients: 2, keys: 2, keys_last: usize::MAX };
        let mut history = run.history(seed);
        assert!(!matches!(judged(&history, consistency).finding, Finding::Violation(_)), "seed {seed}");
        let values: Vec<Value> =
            history.writes().filter(|write| *write.0 == Value::Number(0)).map(|write| write.1.clone()).collect();
        let [Some(one), Some(other)] = [0, 1].map(|_| rng.choice(&values)) else { continue };
        for operation in history.transactions.iter_mut().flat_map(|one| &mut one.operations) {
            let Action::Read(elements) = &mut operation.action else { continue };
            for element in elements.iter_mut().filter(|element| [one, other].contains(&&**element)) {
                *element = if element == one { other.clone() } else { one.clone() };
            }
        }
        let report = judged(&history, consistency);
        let is_dirty = matches!(&report.finding, Finding::Violation(found) if found.anomaly == "G0");
        assert_eq!(is_dirty, !is_read_uncommitted(&history), "seed {seed}: {report}\n{}", lines(&history));
        counts[usize::from(is_dirty)] += 1;
    }
    assert!(counts.iter().all(|count| *count > 50), "too few of a kind: {counts:?}");
}

/// A long history is not searched exhaustively, and its windows may separate the transactions that matter.
#[test]
fn short_histories_keep_their_verdicts_within_long_ones() {
    for seed in 0..100 {
        let short = short_history(Workload::RwRegister, seed, 6);
        let long = padded(&short, seed as usize);
        for consistency in models() {
            let report = judged(&long, consistency);
            let is_valid = matches!(report.finding, Finding::Valid);
            assert_eq!(is_valid, Oracle::allows(&short, consistency), "seed {seed}: {report}\n{}", lines(&short));
        }
    }
}

/// Embeds `short` among 200 writes to other keys, with `before` of them ahead of it.
fn padded(short: &History, before: usize) -> History {
    let write = |line: usize| {
        let operations =
            vec![Operation { key: Value::Text(format!(":k{line}")), action: Action::Write(Value::Number(1)) }];
        Transaction { process: 100, line, outcome: Outcome::Done, began: 0, ended: Some(usize::MAX), operations }
    };
    let mut transactions: Vec<Transaction> = (0..200).map(write).collect();
    transactions.splice(before..before, short.transactions.iter().cloned());
    History { transactions }
}

#[test]
#[ignore = "takes half a minute; run by `just soak`"]
fn verdicts_on_many_histories_are_those_of_the_definitions() {
    WORKLOADS.into_iter().for_each(|workload| compare(workload, 20_000, 8));
}
