//! Cuts a history that fails down to a piece that still fails and says why.
//!
//! Operations cannot be left out as one likes: without the write, any read of its value "fails". So a write goes
//! together with all operations that could have seen it, and those go with the operations that saw what they left. Then
//! the cut is honest: had the larger history an order, the smaller one would have it too, with the cut operations
//! struck out. A read does not see a write past another write that came wholly between the two.
//!
//! A piece is explained without the rest of the history, so it must not mislead: a read keeps the last writes of its
//! value, and every operation keeps the answer that it has in the history.
//!
//! The result has no operation to spare: leave out any, with those that saw it, and the rest can be explained. Halves
//! are tried, then quarters and so on, in four orders, and the smallest result is kept. Limit: this is not a search of
//! all subsets, so a piece of another shape could in rare cases be smaller still.

use std::collections::{BTreeMap, BTreeSet};

use super::budget::{Budget, Spent};
use super::observe::{Made, Text, grows, made, relevant, seen, shows};
use super::search::search;
use crate::history::{Function, Operation, Outcome};

/// How many operations before the violation are tried first; then twice as many, and so on.
const END_OPERATIONS_MIN: usize = 32;

/// If more operations than this do not fail by themselves, the whole history is cut down.
const END_OPERATIONS_MAX: usize = 1024;

/// How many answers after the last that the search came to are let in, to make it fail by itself.
const MARGINS: [usize; 4] = [0, 16, 64, 256];

/// The part of the budget that a single search may use; one that needs more counts as not failing.
const SEARCH_PART: u64 = 20;

/// A piece that has no order, and whether it is certain that no operation of it can go.
pub(super) type Piece = (Vec<Operation>, bool);

/// The smallest piece of `operations` without an order that was found. A search has found none for them, and got as far
/// as the answer at `reached`.
pub(super) fn minimise(operations: &[&Operation], reached: usize, budget: Budget) -> Piece {
    let operations = relevant(operations);
    let mut work = Work::new(budget);
    let start = work.failing_near(&operations, reached).unwrap_or_else(|| {
        work = Work::new(budget);
        operations.iter().copied().cloned().collect()
    });
    work.minimise_with_answers(start, &operations)
}

/// The same of `operations` of which nothing is known, if a few of them around `reached` fail by themselves.
pub(super) fn minimise_near(operations: &[&Operation], reached: usize, budget: Budget) -> Option<Piece> {
    let operations = relevant(operations);
    let mut work = Work::new(budget);
    let start = work.failing_near(&operations, reached)?;
    Some(work.minimise_with_answers(start, &operations))
}

/// The order in which operations are left out. Different orders end in different pieces, and the smallest is shown.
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
    /// The steps that all searches together still have.
    steps: u64,
    /// Whether a search ran out of its part since this was last put back.
    gave_up: bool,
}

impl Work {
    fn new(budget: Budget) -> Self {
        Self { budget, steps: budget.steps, gave_up: false }
    }

    /// Cuts down `start`, a failing part of `all`. A cut in time takes the answer from a pending cas or add. If the
    /// piece needs such an operation, the history is cut again after that answer, as long as the budget lasts.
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
                // Every key is missing at first, so a delete before all other operations says nothing.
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
            // The old piece is a part of this cut, so the cut has no order either.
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

    /// Whether `operations` certainly have no order.
    fn fail(&mut self, operations: &[&Operation]) -> bool {
        let steps = self.steps.min(self.budget.steps.div_ceil(SEARCH_PART));
        let answer = search(operations, Budget { steps, ..self.budget });
        self.gave_up |= answer.found.is_err();
        // One for the call itself, so that this ends even where nothing had to be placed.
        let spent = if answer.found == Err(Spent::Time) { u64::MAX } else { answer.steps + 1 };
        self.steps = self.steps.saturating_sub(spent);
        answer.found == Ok(false)
    }

    /// A few operations around the moment `reached` that fail by themselves. Most often there are such, and what
    /// follows is quick.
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

    /// The operations up to the first moment, from `earliest_end` on, at which it is clear that there is no order.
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

    /// The last few operations, with those that may have left what they saw, if they fail by themselves.
    fn failing_end<'a>(&mut self, operations: &[&'a Operation]) -> Option<Vec<&'a Operation>> {
        let grows = grows(operations);
        // Each value that was seen brings all of its writes along, which are most of a history with few values. So the
        // values of fewer operations are tried first.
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

    /// Leaves out pieces, ever smaller ones, until no operation can go; and whether that is certain.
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

    /// Tries once to leave out each run of `piece` operations.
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

/// The places of all answers.
fn ends(operations: &[&Operation]) -> Vec<usize> {
    let mut ends: Vec<usize> = operations.iter().filter_map(|operation| operation.return_index).collect();
    ends.sort_unstable();
    ends
}

/// The history up to the event at `end`. A blind write that was answered later may keep its answer, since it fits
/// wherever it stands. A cas or an add may not, since what it finds may have been written later.
fn cut(operations: &[&Operation], end: usize) -> Vec<Operation> {
    prefix(operations, end, |operation| matches!(operation.f, Function::Get | Function::Cas | Function::Add))
}

/// The history up to the event at `end`. Operations that were answered later are unknown if `is_open`.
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

/// `kept` without those that are to be `gone` and the operations that could have seen one that goes.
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

/// Whether `operation` depends on one of the writes that go, of which `visible` has the values.
fn sees(operation: &Operation, visible: &BTreeMap<Made<'_>, Vec<Reach>>, grows: bool) -> bool {
    let Some(found) = seen(operation) else { return false };
    let until = operation.return_index.unwrap_or(usize::MAX);
    let depends_on = |made: Made<'_>, reaches: &[Reach]| {
        // With appends every read may have seen a delete, but only one that found nothing is explained by it.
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

/// The moments that decide which readers of its value depend on a write.
struct Reach {
    /// Its invocation.
    from: usize,
    /// The first moment by which another write has come wholly after it, so that no read sees it any more.
    covered: usize,
    /// The first invocation of a write of the same value that comes wholly after it. A read that ends earlier keeps
    /// this write, or it would be shown as if its value had been written only long ago, or never.
    renewed: usize,
}

/// The writes that hide earlier operations from later ones.
struct Shadows<'a> {
    /// For each blind write that stays, its invocation, and the first answer of one invoked then or later.
    ends: Vec<(usize, usize)>,
    /// The invocations of the writes of each value, also of those that go: their readers depend on them in turn.
    writes: BTreeMap<Text<'a>, Vec<usize>>,
}

impl<'a> Shadows<'a> {
    fn new(kept: &[&'a Operation], gone: &[bool]) -> Self {
        let is_blind = |operation: &Operation| matches!(operation.f, Function::Set | Function::Delete);
        let staying = kept.iter().zip(gone).filter(|(_, gone)| !**gone).map(|(operation, _)| *operation);
        let mut ends: Vec<(usize, usize)> = Vec::new();
        for operation in staying.rev().filter(|operation| is_blind(operation)) {
            let Some(end) = operation.return_index else { continue };
            let least = ends.last().map_or(end, |(_, least)| end.min(*least));
            ends.push((operation.invoke_index, least));
        }
        ends.reverse();
        let mut writes: BTreeMap<Text<'_>, Vec<usize>> = BTreeMap::new();
        for operation in kept {
            if let Some(Made::Value(value)) = made(operation)
                && seen(operation) != Some(value)
            {
                writes.entry(value).or_default().push(operation.invoke_index);
            }
        }
        Self { ends, writes }
    }

    fn reach(&self, write: &Operation, made: Made<'_>) -> Reach {
        let mut reach = Reach { from: write.invoke_index, covered: usize::MAX, renewed: usize::MAX };
        let (Some(answer), Made::Value(value)) = (write.return_index, made) else { return reach };
        if let Some((_, least)) = self.ends.get(self.ends.partition_point(|(invoke, _)| *invoke <= answer)) {
            reach.covered = *least;
        }
        let writes = self.writes.get(&value).map_or(&[][..], Vec::as_slice);
        if let Some(next) = writes.get(writes.partition_point(|invoke| *invoke <= answer)) {
            reach.renewed = *next;
        }
        reach
    }
}
