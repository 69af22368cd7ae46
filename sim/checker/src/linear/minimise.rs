//! Minimises a non-linearizable history to a small fragment that still fails and shows why.
//!
//! Operations cannot be removed arbitrarily: without a write, any read of its value would "fail". So a write is removed
//! together with all operations that could have observed it, and so on transitively. This makes the reduction sound: if
//! the larger history had a linearization, deleting the removed operations from it would give one for the smaller
//! history. A read cannot observe a write if another write came entirely between the two.
//!
//! The fragment is explained without the rest of the history, so it must not mislead: a read keeps the last writes of
//! its value, and every operation keeps the response that it has in the history.
//!
//! The result is locally minimal: removing any operation, together with its observers, makes the rest linearizable. The
//! minimiser tries to remove halves, then quarters and so on, in four different orders, and keeps the smallest result.
//! The minimiser does not search all subsets, so in rare cases a smaller fragment may exist.

use std::collections::{BTreeMap, BTreeSet};

use super::budget::{Budget, Spent};
use super::observe::{BlindWrites, Made, Text, grows, made, relevant, seen, shows};
use super::search::{Answer, search};
use crate::history::{Function, Operation, Outcome};

/// How many operations before the violation are tried first. The number then doubles until they fail by themselves.
const END_OPERATIONS_MIN: usize = 32;

/// The limit for that doubling. If this many operations do not fail by themselves, the whole history is minimised.
const END_OPERATIONS_MAX: usize = 1024;

/// How many responses beyond the furthest one that the search reached are included, in successive attempts to get a
/// failing prefix.
const MARGINS: [usize; 4] = [0, 16, 64, 256];

/// A single search may use the budget divided by this number. A search that needs more counts as not failing.
const SEARCH_PART: u64 = 20;

/// A non-linearizable fragment, and whether it is certain that no operation can be removed from it.
pub(super) type Piece = (Vec<Operation>, bool);

/// Returns the smallest non-linearizable fragment that it can find in `operations`, whose `search` found no
/// linearization. If that search exhausted its budget, returns `None` unless a few operations around the point where it
/// got stuck fail by themselves.
pub(super) fn minimise(operations: &[&Operation], search: &Answer, budget: Budget) -> Option<Piece> {
    let operations = relevant(operations);
    let mut work = Work::new(budget);
    if let Some(start) = work.failing_near(&operations, search.reached) {
        return Some(work.minimise_with_answers(start, &operations));
    }
    let whole = || operations.iter().copied().cloned().collect();
    (search.found == Ok(false)).then(|| Work::new(budget).minimise_with_answers(whole(), &operations))
}

/// The order in which operations are removed. Different orders give different fragments, and the smallest is reported.
#[derive(Clone, Copy)]
struct Order {
    reads_first: bool,
    from_end: bool,
}

impl Order {
    const ALL: [Self; 4] = [
        Self { reads_first: true, from_end: false },
        Self { reads_first: true, from_end: true },
        Self { reads_first: false, from_end: false },
        Self { reads_first: false, from_end: true },
    ];
}

struct Work {
    budget: Budget,
    /// The remaining step budget, shared by all searches.
    steps: u64,
    /// Whether a search has exhausted its share of the budget since this flag was last reset.
    gave_up: bool,
}

impl Work {
    fn new(budget: Budget) -> Self {
        Self { budget, steps: budget.steps, gave_up: false }
    }

    /// Minimises `start`, a failing part of `all`. Truncating the history drops the response of a pending cas or add.
    /// If the fragment needs such an operation, the history is truncated again after that response, for as long as the
    /// budget lasts.
    fn minimise_with_answers(&mut self, mut start: Vec<Operation>, all: &[&Operation]) -> Piece {
        let original = |one: &Operation| all[all.partition_point(|other| other.invoke_index < one.invoke_index)];
        let mut earliest_end = 0;
        let mut earlier = None;
        loop {
            let (mut piece, is_minimal) = self.minimise(start, earliest_end);
            if !is_minimal {
                return (earlier.unwrap_or(piece), false);
            }
            let opened = piece.iter().filter(|one| one.return_index.is_none());
            let Some(answer) = opened.filter_map(|one| original(one).return_index).max() else {
                // Every key is initially missing, so a delete that precedes all other operations is redundant.
                while let [first, second, ..] = &piece[..]
                    && first.f == Function::Delete
                    && first.return_index.is_some_and(|end| end < second.invoke_index)
                {
                    piece.remove(0);
                }
                return (piece, is_minimal);
            };
            earliest_end = answer;
            earlier = Some(piece);
            // The longer prefix contains the previous fragment, so it is not linearizable either.
            start = self.failing_near(all, answer).unwrap_or_else(|| cut(all, answer));
        }
    }

    fn minimise(&mut self, operations: Vec<Operation>, earliest_end: usize) -> Piece {
        let cut = self.failing_prefix(&operations.iter().collect::<Vec<_>>(), earliest_end);
        let start = relevant(&cut.iter().collect::<Vec<_>>());
        let pieces = Order::ALL.map(|order| self.shrink(start.clone(), order));
        let (shortest, is_minimal) = pieces.into_iter().min_by_key(|(piece, _)| piece.len()).expect("four orders");
        (shortest.into_iter().cloned().collect(), is_minimal)
    }

    /// Returns whether `operations` are certainly not linearizable.
    fn fail(&mut self, operations: &[&Operation]) -> bool {
        let steps = self.steps.min(self.budget.steps.div_ceil(SEARCH_PART));
        let answer = search(operations, Budget { steps, ..self.budget });
        self.gave_up |= answer.found.is_err();
        // Charge one step for the call itself, so that minimisation terminates even if no search places anything.
        let spent = if answer.found == Err(Spent::Time) { u64::MAX } else { answer.steps + 1 };
        self.steps = self.steps.saturating_sub(spent);
        answer.found == Ok(false)
    }

    /// Looks for a few operations around the index `reached` that fail by themselves. They usually exist, and make the
    /// rest of the minimisation fast.
    fn failing_near(&mut self, operations: &[&Operation], reached: usize) -> Option<Vec<Operation>> {
        let ends = ends(operations);
        let place = ends.partition_point(|end| *end < reached);
        for margin in MARGINS {
            let cut = cut(operations, *ends.get(place + margin)?);
            let piece = self.failing_end(&relevant(&cut.iter().collect::<Vec<_>>()));
            if let Some(piece) = piece {
                return Some(piece.into_iter().cloned().collect());
            }
        }
        None
    }

    /// Returns the shortest prefix that is provably not linearizable and ends at or after `earliest_end`.
    fn failing_prefix(&mut self, operations: &[&Operation], earliest_end: usize) -> Vec<Operation> {
        let mut ends = ends(operations);
        ends.retain(|end| *end >= earliest_end);
        let (mut passing, mut failing) = (0, ends.len().saturating_sub(1));
        while passing < failing {
            let middle = (passing + failing) / 2;
            let cut = prefix(operations, ends[middle], |_| true);
            match self.fail(&cut.iter().collect::<Vec<_>>()) {
                true => failing = middle,
                false => passing = middle + 1,
            }
        }
        let end = ends.get(failing).copied().unwrap_or(usize::MAX);
        let cut = cut(operations, end);
        match self.fail(&cut.iter().collect::<Vec<_>>()) {
            true => cut,
            false => operations.iter().copied().cloned().collect(),
        }
    }

    /// Returns the last few operations, plus the writes that they may have observed, if those fail by themselves.
    fn failing_end<'a>(&mut self, operations: &[&'a Operation]) -> Option<Vec<&'a Operation>> {
        let grows = grows(operations);
        // Each observed value pulls in all of its writes, which is most of the history if there are few distinct
        // values. So start with the values that the fewest operations observed, counting from the end.
        let mut count = 1;
        while count <= END_OPERATIONS_MAX {
            let start = operations.len().checked_sub(count.max(END_OPERATIONS_MIN))?;
            let found: BTreeSet<Text<'_>> = operations.iter().rev().take(count).filter_map(|one| seen(one)).collect();
            let is_seen = |made: Made<'_>| found.iter().any(|found| shows(made, *found, grows));
            let is_gone = |(place, one): (usize, &&Operation)| place < start && !made(one).is_some_and(is_seen);
            let rest = without(operations, operations.iter().enumerate().map(is_gone).collect());
            if self.fail(&rest) {
                return Some(rest);
            }
            count *= 2;
        }
        None
    }

    /// Removes ever smaller chunks until no operation can be removed. Returns the remaining operations, and whether
    /// they are certain to be minimal.
    fn shrink<'a>(&mut self, mut kept: Vec<&'a Operation>, order: Order) -> (Vec<&'a Operation>, bool) {
        let mut reads_only = order.reads_first;
        let mut piece = kept.len().div_ceil(2);
        while self.steps > 0 {
            let before = kept.len();
            self.gave_up = false;
            kept = self.leave_out(kept, piece, order, reads_only);
            match piece {
                0 | 1 if reads_only => (reads_only, piece) = (false, kept.len().div_ceil(2)),
                0 | 1 if kept.len() == before => return (kept, !self.gave_up && self.steps > 0),
                0 | 1 => {}
                _ => piece /= 2,
            }
        }
        (kept, false)
    }

    /// Makes one pass that tries to remove each chunk of `piece` consecutive operations.
    fn leave_out<'a>(
        &mut self,
        mut kept: Vec<&'a Operation>,
        piece: usize,
        order: Order,
        reads_only: bool,
    ) -> Vec<&'a Operation> {
        let mut runs = kept.clone();
        runs.retain(|operation| !reads_only || operation.f == Function::Get);
        if order.from_end {
            runs.reverse();
        }
        for run in runs.chunks(piece.max(1)) {
            let names: BTreeSet<usize> = run.iter().map(|operation| operation.invoke_index).collect();
            let gone: Vec<bool> = kept.iter().map(|operation| names.contains(&operation.invoke_index)).collect();
            if self.steps == 0 || !gone.contains(&true) {
                continue;
            }
            let rest = without(&kept, gone);
            if self.fail(&rest) {
                kept = rest;
            }
        }
        kept
    }
}

/// Returns the indexes of all responses, sorted.
fn ends(operations: &[&Operation]) -> Vec<usize> {
    let mut ends: Vec<usize> = operations.iter().filter_map(|operation| operation.return_index).collect();
    ends.sort_unstable();
    ends
}

/// Truncates the history at the event `end`. A blind write may keep a later response, because it is valid at any
/// position. A cas or an add may not, because the value that it observed may have been written after `end`.
fn cut(operations: &[&Operation], end: usize) -> Vec<Operation> {
    prefix(operations, end, |operation| matches!(operation.f, Function::Get | Function::Cas | Function::Add))
}

/// Truncates the history at the event `end`. An operation that completes later gets an unknown outcome if `is_open`
/// returns true for it.
fn prefix(operations: &[&Operation], end: usize, is_open: impl Fn(&Operation) -> bool) -> Vec<Operation> {
    let mut cut: Vec<Operation> = operations.iter().copied().filter(|one| one.invoke_index < end).cloned().collect();
    for operation in &mut cut {
        if operation.return_index.is_some_and(|answer| answer > end) && is_open(operation) {
            operation.outcome = Outcome::Unknown;
            (operation.return_index, operation.return_time) = (None, None);
        }
    }
    cut
}

/// Returns `kept` without the operations marked in `gone` and, transitively, those that could have observed them.
fn without<'a>(kept: &[&'a Operation], mut gone: Vec<bool>) -> Vec<&'a Operation> {
    let grows = grows(kept);
    let shadows = Shadows::new(kept, &gone);
    let mut fresh: Vec<usize> = (0..kept.len()).filter(|place| gone[*place]).collect();
    while !fresh.is_empty() {
        let mut visible: BTreeMap<Made<'_>, Vec<Reach>> = BTreeMap::new();
        for place in fresh.drain(..) {
            let Some(made) = made(kept[place]) else { continue };
            visible.entry(made).or_default().push(shadows.reach(kept[place], made));
        }
        for (place, operation) in kept.iter().enumerate().filter(|_| !visible.is_empty()) {
            if !gone[place] && sees(operation, &visible, grows) {
                gone[place] = true;
                fresh.push(place);
            }
        }
    }
    kept.iter().zip(&gone).filter(|(_, gone)| !**gone).map(|(operation, _)| *operation).collect()
}

/// Returns whether `operation` depends on one of the removed writes, which `visible` lists by value.
fn sees(operation: &Operation, visible: &BTreeMap<Made<'_>, Vec<Reach>>, grows: bool) -> bool {
    let Some(found) = seen(operation) else { return false };
    let until = operation.return_index.unwrap_or(usize::MAX);
    let depends_on = |made: Made<'_>, reaches: &[Reach]| {
        // With appends, every read may have observed a delete, but only a read that found nothing needs one to explain
        // it.
        let needs_last_write = made != Made::Value(None) || found.is_none();
        let is_needed =
            |reach: &Reach| operation.invoke_index < reach.covered || needs_last_write && until < reach.renewed;
        reaches.iter().any(|reach| until > reach.from && is_needed(reach))
    };
    match grows {
        false => visible.get(&Made::Value(found)).is_some_and(|reaches| depends_on(Made::Value(found), reaches)),
        true => visible.iter().any(|(made, reaches)| shows(*made, found, grows) && depends_on(*made, reaches)),
    }
}

/// The history indexes that determine which readers of a value depend on a given write of it.
struct Reach {
    /// The write's invocation.
    from: usize,
    /// The earliest completion of another write that came entirely after this one. Reads invoked later cannot observe
    /// this write.
    covered: usize,
    /// The first invocation of a write of the same value that comes entirely after this one. A read that ends earlier
    /// needs this write, or its value would appear to have been written only long ago, or never.
    renewed: usize,
}

/// The writes that hide earlier operations from later ones.
struct Shadows<'a> {
    /// The blind writes that remain.
    blind: BlindWrites,
    /// The invocations of the writes of each value. Removed writes are included, because their readers depend on them
    /// in turn.
    writes: BTreeMap<Text<'a>, Vec<usize>>,
}

impl<'a> Shadows<'a> {
    fn new(kept: &[&'a Operation], gone: &[bool]) -> Self {
        let is_blind = |operation: &Operation| matches!(operation.f, Function::Set | Function::Delete);
        let staying = kept.iter().zip(gone).filter(|(_, gone)| !**gone).map(|(operation, _)| *operation);
        let spans = staying.filter(|one| is_blind(one)).map(|one| (one.invoke_index, one.return_index));
        let mut writes: BTreeMap<Text<'_>, Vec<usize>> = BTreeMap::new();
        for operation in kept {
            if let Some(Made::Value(value)) = made(operation)
                && seen(operation) != Some(value)
            {
                writes.entry(value).or_default().push(operation.invoke_index);
            }
        }
        Self { blind: BlindWrites::new(spans), writes }
    }

    fn reach(&self, write: &Operation, made: Made<'_>) -> Reach {
        let mut reach = Reach { from: write.invoke_index, covered: usize::MAX, renewed: usize::MAX };
        let (Some(answer), Made::Value(value)) = (write.return_index, made) else { return reach };
        reach.covered = self.blind.first_end_after(answer);
        let writes = self.writes.get(&value).map_or(&[][..], Vec::as_slice);
        if let Some(next) = writes.get(writes.partition_point(|invoke| *invoke <= answer)) {
            reach.renewed = *next;
        }
        reach
    }
}
