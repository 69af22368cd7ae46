//! Short histories, on which every order of the commits and every snapshot is tried.

use std::collections::BTreeMap;

use fastrand::Rng;

use super::{WORKLOADS, judged, store::Run};
use crate::{
    history::Outcome,
    transactions::{
        Action, Consistency, Finding, History, Level, Operation, Transaction, Value, Workload, consistency::Timing,
    },
};

/// All values that were written to each key, in their order.
type State = BTreeMap<Value, Vec<Value>>;

/// The definitions of the consistency models, with no graph in them.
struct Oracle<'h> {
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
    fn allows(history: &'h History, consistency: Consistency) -> bool {
        let left: Vec<_> = history.transactions.iter().filter(|one| one.outcome != Outcome::Failed).collect();
        Self { consistency, committed: Vec::new(), states: vec![State::new()] }.can_commit(&left)
    }

    /// Whether all of `left` that were done can commit in some order, with any of the others among them.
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
            Level::ReadCommitted | Level::ReadUncommitted => self.reads_committed_states(next),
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

    /// Whether each read shows a committed state, or one that the transaction has made itself by then.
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

/// Gives one read another result, from the values that any transaction wrote to its key.
fn damage(history: &mut History, rng: &mut Rng) {
    let reads = history.operations().filter(|(_, operation)| operation.action.found().is_some());
    let Some([transaction, operation]) = rng.choice(reads.map(|(place, _)| place).collect::<Vec<_>>()) else { return };
    let key = &history.operation([transaction, operation]).key;
    let values: Vec<Value> = history.writes().filter(|write| write.0 == key).map(|write| write.1.clone()).collect();
    let other = rng.choice(values).filter(|_| rng.u8(..4) > 0);
    match &mut history.transactions[transaction].operations[operation].action {
        Action::ReadRegister(value) => *value = other,
        Action::Read(elements) => match (rng.u8(..6), elements.len()) {
            (0, count @ 2..) => elements.swap(rng.usize(..count), 0),
            (1, count @ 1..) => drop(elements.remove(rng.usize(..count))),
            (2, _) => elements.extend(other),
            (_, count) => elements.truncate(rng.usize(..=count)),
        },
        Action::Append(_) | Action::Write(_) => unreachable!("it is a read"),
    }
}

/// A history of a correct store with up to two damages.
fn short_history(workload: Workload, seed: u64, transactions_max: usize) -> History {
    let mut rng = Rng::with_seed(seed);
    let mut history = Run {
        workload,
        consistency: rng.choice(Consistency::ALL).unwrap(),
        transactions: rng.usize(3..=transactions_max),
        clients: rng.usize(1..4),
        keys: rng.i64(1..4),
        keys_last: usize::MAX,
    }
    .history(seed);
    (0..rng.usize(..3)).for_each(|_| damage(&mut history, &mut rng));
    history
}

fn compare(workload: Workload, seeds: u64, transactions_max: usize) {
    let mut counts = [[0; 2]; Consistency::ALL.len()];
    for seed in 0..seeds {
        let history = short_history(workload, seed, transactions_max);
        let allowed = Consistency::ALL.map(|consistency| Oracle::allows(&history, consistency));
        for (place, consistency) in Consistency::ALL.into_iter().enumerate() {
            let report = judged(&history, consistency);
            let context = || format!("seed {seed}, {consistency}: {report}\n{}", lines(&history));
            counts[place][usize::from(allowed[place])] += 1;
            match &report.finding {
                Finding::Valid => assert!(allowed[place] && report.is_complete, "{}", context()),
                Finding::Violation(found) => {
                    assert!(!allowed[place], "{}", context());
                    // The level that the violation is said to leave is the strongest that holds.
                    for (model, is_allowed) in Consistency::ALL.into_iter().zip(allowed) {
                        let (level, timing) = model.parts();
                        let is_left = Some(level) <= found.weaker;
                        let is_judged = timing == Timing::Free && level <= consistency.parts().0;
                        assert!(!is_judged || is_left == is_allowed, "{model}, {}", context());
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

/// A long history is not searched, and its windows may part the transactions that matter.
#[test]
fn short_histories_keep_their_verdicts_within_long_ones() {
    for seed in 0..100 {
        let short = short_history(Workload::RwRegister, seed, 6);
        let long = padded(&short, seed as usize);
        for consistency in Consistency::ALL {
            let report = judged(&long, consistency);
            let is_valid = matches!(report.finding, Finding::Valid);
            assert_eq!(is_valid, Oracle::allows(&short, consistency), "seed {seed}: {report}\n{}", lines(&short));
        }
    }
}

/// `short` among 200 writes of other keys, of which so many come `before` it.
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
