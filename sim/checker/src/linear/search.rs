//! Searches for a linearization of one key's operations.
//!
//! This is Wing and Gong's search as refined by Lowe ("Testing for linearizability", 2017): place an operation that may
//! come next, continue, backtrack when nothing fits, and never visit a configuration twice. A configuration is the set
//! of placed operations plus the content of the key. The search is iterative, so its depth is bounded by memory and not
//! by the stack.
//!
//! Most of the speed comes from not branching where the choice cannot matter:
//! - A read of the current content is placed immediately. It changes nothing, so placing it early never hurts.
//! - A write whose readers could all come right after it is a *whole block*. If no other operation needs the current
//!   content, the write is placed immediately. Otherwise it still goes before any other blind write, because a
//!   linearization that has the block elsewhere stays valid when it is moved. A write that no read observed is such a
//!   block. A read does not count as a reader of this write if another blind write came entirely between the two.
//! - Among identical calls that could come next, only the one that ends first is tried. Swapping two of them keeps a
//!   linearization valid.
//! - An operation without a response is placed only if it changes the content, and an operation that could come next
//!   observes the new content. Otherwise the linearization is just as valid without it.
//! - Content is not overwritten while an operation still has to observe it and no remaining write can restore it.
//! - With appends, the result of each upcoming read must begin with the current content, or with the value of a write
//!   that may precede that read.
//!
//! If no linearization exists, every subset of the operations without a response is a separate configuration to visit.
//! So a search that does not finish quickly is followed by a relaxed one, in which each such operation may take effect
//! any number of times. The relaxed search has few configurations and allows more histories, so if it finds no
//! linearization, there is none.
//!
//! Limit: the set of placed operations is stored as a 128-bit hash, the XOR of a fixed random number for each
//! operation. A collision could cause a false violation, but with ten million configurations the odds are below one in
//! 10^24. A positive verdict does not depend on the hash, because its linearization is verified by replay.

use std::collections::{BTreeMap, BTreeSet};

use super::budget::{Budget, Spent};
use super::list::List;
use super::model::{Call, Content, MISSING, Model, Step, plus};
use super::observe::{BlindWrites, Made, grows, made, relevant, seen};
use crate::hash::HashSet;
use crate::history::Operation;

/// How many events the search looks ahead for a read that can no longer be explained.
const EVENTS_AHEAD: usize = 256;

/// Placements per operation that the first search may use before the relaxed search is tried.
const STEPS_SOON: u64 = 4;

/// The result of a search, and the number of placements that it took.
pub(super) struct Answer {
    /// Whether a linearization exists, or the limit that was reached first.
    pub(super) found: Result<bool, Spent>,
    pub(super) steps: u64,
    /// The index of the furthest response that the search reached without having placed its operation.
    pub(super) reached: usize,
}

/// Searches for a linearization of `operations`, which must be on one key and in invocation order.
pub(super) fn search(operations: &[&Operation], budget: Budget) -> Answer {
    let operations = relevant(operations);
    if grows(&operations) || operations.iter().all(|one| one.return_index.is_some()) {
        return exact(&operations, budget);
    }
    let soon = exact(&operations, Budget { steps: budget.steps.min(STEPS_SOON * operations.len() as u64), ..budget });
    if !matches!(soon.found, Err(Spent::Steps(steps)) if steps < budget.steps) {
        return soon;
    }
    let repeated = with_repeats(&operations, budget);
    let spent = soon.steps + repeated.steps;
    let last = if repeated.found == Ok(false) { Answer { steps: 0, ..repeated } } else { exact(&operations, budget) };
    Answer { steps: spent + last.steps, ..last }
}

fn exact(operations: &[&Operation], budget: Budget) -> Answer {
    let mut search = Search::new(operations, budget);
    let found = search.run();
    if found == Ok(true) {
        let order: Vec<&Operation> = search.trail.iter().map(|(step, _)| operations[*step]).collect();
        assert_explains(operations, &order);
    }
    Answer { found, steps: search.placements, reached: search.reached }
}

/// Runs the relaxed search, in which an operation without a response may take effect repeatedly. Among identical such
/// operations, only the first is kept.
fn with_repeats(operations: &[&Operation], budget: Budget) -> Answer {
    let mut calls = BTreeSet::new();
    let mut operations = operations.to_vec();
    operations.retain(|one| one.return_index.is_some() || calls.insert((seen(one), made(one))));
    let mut search = Search { repeats_unknown: true, ..Search::new(&operations, budget) };
    Answer { found: search.run(), steps: search.placements, reached: search.reached }
}

/// One frame of the backtracking stack: a configuration and the operations that may be placed next.
struct Level {
    choices: Vec<usize>,
    tried: usize,
    trail: usize,
}

/// Counts the unplaced operations that observe or produce one content.
#[derive(Clone, Copy, Default)]
struct Demand {
    /// Completed operations that observed the content.
    needed: u32,
    /// Operations with an unknown outcome that would observe the content if they took effect.
    hoped: u32,
    /// Operations that can write the content.
    makers: u32,
}

struct Search {
    model: Model,
    list: List,
    content: Content,
    demands: Vec<Demand>,
    /// For each step, the earliest completion of a blind write that came entirely after it.
    covers: Vec<usize>,
    marks: Vec<u128>,
    placed: Vec<bool>,
    placed_marks: u128,
    known_left: usize,
    levels: Vec<Level>,
    trail: Vec<(usize, Content)>,
    memo: HashSet<u128>,
    placements: u64,
    reached: usize,
    budget: Budget,
    repeats_unknown: bool,
}

impl Search {
    fn new(operations: &[&Operation], budget: Budget) -> Self {
        let model = Model::new(operations);
        let spans: Vec<_> = model.steps.iter().map(|step| step.span).collect();
        let mut random = fastrand::Rng::with_seed(0);
        let mut search = Self {
            list: List::new(&spans),
            content: MISSING,
            demands: vec![Demand::default(); model.contents.count()],
            covers: covers(&model),
            marks: spans.iter().map(|_| random.u128(..)).collect(),
            placed: vec![false; spans.len()],
            placed_marks: 0,
            known_left: model.steps.iter().filter(|step| step.is_known()).count(),
            levels: Vec::new(),
            trail: Vec::new(),
            memo: HashSet::default(),
            placements: 0,
            reached: 0,
            budget,
            repeats_unknown: false,
            model,
        };
        (0..spans.len()).for_each(|step| search.count(step, 1));
        let mut last_of_call = BTreeMap::new();
        for (later, step) in search.model.steps.iter().enumerate().filter(|(_, step)| !step.is_known()) {
            if let Some(earlier) = last_of_call.insert(step.call, later) {
                search.list.queue(earlier, later);
            }
        }
        search
    }

    fn run(&mut self) -> Result<bool, Spent> {
        if self.is_hopeless() {
            return Ok(false);
        }
        loop {
            self.settle();
            if self.known_left == 0 {
                return Ok(true);
            }
            self.budget.check(self.placements, self.memo.len(), self.model.contents.bytes)?;
            self.reached = self.reached.max(self.first_return());
            if self.memo.insert(self.configuration()) && !self.is_misled() {
                let choices = self.choices();
                self.levels.push(Level { choices, tried: 0, trail: self.trail.len() });
            }
            if !self.try_next() {
                return Ok(false);
            }
        }
    }

    /// Places the next untried choice, backtracking as far as necessary. Returns false if no choice is left.
    fn try_next(&mut self) -> bool {
        while let Some(level) = self.levels.last_mut() {
            let (choice, trail) = (level.choices.get(level.tried).copied(), level.trail);
            level.tried += 1;
            self.step_back(trail);
            match choice {
                Some(choice) => {
                    self.place(choice);
                    return true;
                }
                None => _ = self.levels.pop(),
            }
        }
        false
    }

    fn first_return(&self) -> usize {
        let first = self.list.events().find(|(_, is_return)| *is_return);
        first.and_then(|(step, _)| self.model.steps[step].span.1).expect("a known operation is left")
    }

    /// Returns the hash of the current configuration. The content is spread over all bits, so that it does not collide
    /// with an operation's mark.
    fn configuration(&self) -> u128 {
        const SPREAD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        self.placed_marks ^ (u128::from(self.content) + 1).wrapping_mul(SPREAD)
    }

    /// Places every operation that can be placed now without branching.
    fn settle(&mut self) {
        while let Some(step) = self.fitting_read().or_else(|| self.settled_block()) {
            self.place(step);
        }
    }

    fn fitting_read(&self) -> Option<usize> {
        let fits = |step: &Step| step.is_known() && step.call == Call::Read(self.content);
        self.list.available().find(|step| fits(&self.model.steps[*step]))
    }

    fn settled_block(&self) -> Option<usize> {
        if self.model.grows {
            return None;
        }
        // An operation cannot observe the current content if it began after the end of a blind write that is still
        // unplaced.
        let is_blind = |step: usize| matches!(self.model.steps[step].call, Call::Write(_));
        let end = self.list.events().find(|(step, is_return)| *is_return && is_blind(*step));
        let end = end.and_then(|(step, _)| self.model.steps[step].span.1).unwrap_or(usize::MAX);
        if self.is_awaited(self.content, end) { None } else { self.whole_block() }
    }

    /// Returns a completed write whose readers could all be placed right after it, if there is one.
    fn whole_block(&self) -> Option<usize> {
        self.list.available().find(|step| match self.model.steps[*step] {
            Step { call: Call::Write(content), span: (_, Some(_)), .. } => {
                !self.is_awaited(content, self.covers[*step])
            }
            _ => false,
        })
    }

    /// Returns whether an operation that began before `end` may observe `content`, ignoring reads that could come next.
    fn is_awaited(&self, content: Content, end: usize) -> bool {
        let Demand { needed, hoped, .. } = self.demands[content as usize];
        if needed + hoped == 0 {
            return false;
        }
        let mut is_available = true;
        for (step, is_return) in self.list.events() {
            is_available &= !is_return;
            let Step { call, span: (invoke, answer), .. } = self.model.steps[step];
            match call {
                _ if is_return => {}
                _ if invoke >= end => return false,
                Call::Read(found) if found == content && !is_available => return true,
                Call::Cas(found, left) if found == content && (answer.is_some() || self.is_wanted(left)) => {
                    return true;
                }
                _ => {}
            }
        }
        false
    }

    /// Returns whether any unplaced operation observes `content`.
    fn is_wanted(&self, content: Content) -> bool {
        let Demand { needed, hoped, .. } = self.demands[content as usize];
        needed + hoped > 0
    }

    /// Returns the operations worth placing next, ordered by response time. Those without a response come last.
    fn choices(&mut self) -> Vec<usize> {
        let block = if self.model.grows { None } else { self.whole_block() };
        let block = block.map(|step| self.model.steps[step].call);
        let mut choices = self.most_urgent();
        choices.retain(|step| {
            let Step { call, span: (_, answer) } = self.model.steps[*step];
            if matches!(call, Call::Write(_)) && block.is_some_and(|block| block != call) {
                return false;
            }
            let Some(next) = self.model.next(self.content, call) else { return false };
            let is_loss = next != self.content && self.is_last_chance(call);
            !is_loss && (answer.is_some() || self.is_of_use(next))
        });
        choices
    }

    /// Returns the operations that could come next. Among identical calls it keeps only the one that ends first,
    /// because the others can still be placed later.
    fn most_urgent(&self) -> Vec<usize> {
        let urgency = |step: usize| (self.model.steps[step].span.1.unwrap_or(usize::MAX), step);
        let mut first: BTreeMap<Call, usize> = BTreeMap::new();
        for step in self.list.available() {
            let best = first.entry(self.model.steps[step].call).or_insert(step);
            *best = if urgency(step) < urgency(*best) { step } else { *best };
        }
        let mut steps: Vec<usize> = first.into_values().collect();
        steps.sort_unstable_by_key(|step| urgency(*step));
        steps
    }

    /// Returns whether it is worth placing an operation with an unknown outcome that would store `next`.
    fn is_of_use(&self, next: Content) -> bool {
        let finds = |step: &Step| match step.call {
            Call::Read(found) => found == next,
            Call::Cas(expected, _) => expected == next,
            Call::Write(_) | Call::Append(_) | Call::Add(..) => false,
        };
        next != self.content && (self.model.grows || self.list.available().any(|step| finds(&self.model.steps[step])))
    }

    /// Returns whether `call` would overwrite content that another operation still needs, and that cannot be restored
    /// in time.
    fn is_last_chance(&self, call: Call) -> bool {
        if self.model.grows {
            return false;
        }
        let Demand { needed, makers, .. } = self.demands[self.content as usize];
        // Discount `call` itself: a completed cas placed now has observed what it needed. A cas with an unknown outcome
        // was never counted in `needed`.
        let served = matches!(call, Call::Cas(..)) as u32;
        needed > served && (makers == 0 || self.comes_too_late(self.content, call))
    }

    /// Returns whether the first operation that needs `content`, other than `except`, ends before any write of
    /// `content` begins.
    fn comes_too_late(&self, content: Content, except: Call) -> bool {
        for (step, is_return) in self.list.events() {
            match self.model.steps[step].call {
                Call::Write(left) | Call::Cas(_, left) if left == content && !is_return => return false,
                Call::Read(found) if found == content && is_return => return true,
                call @ Call::Cas(found, _) if found == content && is_return && call != except => return true,
                _ => {}
            }
        }
        false
    }

    /// Returns whether an operation observed a value that no write can have stored.
    fn is_hopeless(&self) -> bool {
        let missed = |content: usize, demand: &Demand| demand.needed > 0 && demand.makers == 0 && content != 0;
        !self.model.grows && self.demands.iter().enumerate().any(|(content, demand)| missed(content, demand))
    }

    /// Returns whether appends can no longer produce the result of one of the upcoming reads.
    fn is_misled(&self) -> bool {
        if !self.model.grows {
            return false;
        }
        let mut beginnings = vec![self.content];
        for (step, is_return) in self.list.events().take(EVENTS_AHEAD) {
            let is_reachable = |found| beginnings.iter().any(|part| self.model.contents.extends(found, *part));
            match self.model.steps[step].call {
                Call::Read(found) if is_return && !is_reachable(found) => return true,
                Call::Write(left) | Call::Cas(_, left) if !is_return => beginnings.push(left),
                Call::Add(..) => return false,
                _ => {}
            }
        }
        false
    }

    fn place(&mut self, step: usize) {
        let call = self.model.steps[step].call;
        let next = self.model.next(self.content, call).expect("only what fits is placed");
        self.trail.push((step, self.content));
        self.content = next;
        self.placements += 1;
        if self.is_used_up(step) {
            self.list.lift(step);
            self.mark(step, true);
        }
    }

    fn is_used_up(&self, step: usize) -> bool {
        !self.repeats_unknown || self.model.steps[step].is_known()
    }

    fn step_back(&mut self, trail: usize) {
        while self.trail.len() > trail {
            let (step, content) = self.trail.pop().expect("longer than trail");
            self.content = content;
            if self.is_used_up(step) {
                self.list.restore(step);
                self.mark(step, false);
            }
        }
    }

    fn mark(&mut self, step: usize, placed: bool) {
        assert!(self.placed[step] != placed, "an operation is placed once");
        self.placed[step] = placed;
        self.placed_marks ^= self.marks[step];
        let by = if placed { -1 } else { 1 };
        self.count(step, by);
        if self.model.steps[step].is_known() {
            self.known_left = self.known_left.strict_add_signed(by as isize);
        }
    }

    /// Adds `step` to the demand counts if `by` is 1, or removes it if `by` is -1.
    fn count(&mut self, step: usize, by: i32) {
        let Step { call, .. } = self.model.steps[step];
        let (found, left) = match call {
            Call::Read(found) => (Some(found), None),
            Call::Write(left) => (None, Some(left)),
            Call::Cas(found, left) => (Some(found), Some(left)),
            Call::Append(_) | Call::Add(..) => (None, None),
        };
        let is_known = self.model.steps[step].is_known();
        if let Some(found) = found {
            let demand = &mut self.demands[found as usize];
            let count = if is_known { &mut demand.needed } else { &mut demand.hoped };
            *count = count.strict_add_signed(by);
        }
        if let Some(left) = left {
            let makers = &mut self.demands[left as usize].makers;
            *makers = makers.strict_add_signed(by);
        }
    }
}

/// Returns, for each step, the earliest response to a blind write that was invoked after the step had ended.
fn covers(model: &Model) -> Vec<usize> {
    let writes = model.steps.iter().filter(|step| matches!(step.call, Call::Write(_)));
    let writes = BlindWrites::new(writes.map(|step| step.span));
    model.steps.iter().map(|step| step.span.1.map_or(usize::MAX, |end| writes.first_end_after(end))).collect()
}

/// Verifies a linearization by replaying it on a plain string, without any of the search's shortcuts.
fn assert_explains(operations: &[&Operation], order: &[&Operation]) {
    let known = |operations: &[&Operation]| operations.iter().filter(|one| one.return_index.is_some()).count();
    assert_eq!(known(operations), known(order), "every operation that was done is in the order");
    let mut content: Option<String> = None;
    let mut begun = 0;
    for operation in order {
        begun = begun.max(operation.invoke_index);
        assert!(operation.return_index.is_none_or(|answer| answer > begun), "placed after one that came later");
        if let Some((number, sum)) = operation.addition() {
            content = plus(content.as_deref(), number);
            assert!(content.is_some() && (sum.is_none() || sum == content.as_deref()), "the sum differs");
            continue;
        }
        assert!(seen(operation).is_none_or(|found| found == content.as_deref()), "found what was not there");
        match made(operation) {
            None => {}
            Some(Made::Sum) => unreachable!("adds are handled earlier"),
            Some(Made::Value(value)) => content = value.map(str::to_string),
            Some(Made::Tail(tail)) => content.get_or_insert_default().push_str(tail),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Function, Outcome, Value};

    /// Returns a random operation that is the `place`-th to begin, and may overlap the next few.
    fn random(place: usize, rng: &mut fastrand::Rng) -> Operation {
        let [a, b] = [0, 1].map(|_| Some(rng.u8(..3).to_string()));
        let (f, value) = match rng.u8(..3) {
            0 => (Function::Get, Value::Text(a)),
            1 => (Function::Set, Value::Text(a)),
            _ => (Function::Cas, Value::Pair([a, b])),
        };
        let return_index = rng.bool().then(|| 100 * (place + rng.usize(..3)) + 1 + place);
        let outcome = if return_index.is_some() { Outcome::Done } else { Outcome::Unknown };
        let (key, invoke_index) = (String::new(), 100 * place);
        Operation {
            process: 0,
            node: None,
            key,
            f,
            value,
            outcome,
            invoke_index,
            return_index,
            invoke_time: 0,
            return_time: None,
        }
    }

    #[test]
    fn repeats_allow_every_history_that_has_an_order() {
        let mut counts = [0, 0];
        for seed in 0..5000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let all: Vec<Operation> = (0..14).map(|place| random(place, &mut rng)).collect();
            let operations = relevant(&all.iter().collect::<Vec<_>>());
            let is_allowed = with_repeats(&operations, Budget::default()).found.unwrap();
            assert!(is_allowed || exact(&operations, Budget::default()).found == Ok(false), "seed {seed}");
            counts[usize::from(is_allowed)] += 1;
        }
        assert!(counts.iter().all(|count| *count > 500), "{counts:?}");
    }
}
