//! The search for an order of one key's operations that explains all of their results.
//!
//! Wing and Gong's search in Lowe's form ("Testing for linearizability", 2017): place an operation that may come next,
//! go on, step back where nothing fits, and never enter the same configuration twice. A configuration is the set of
//! placed operations and the content of the key. Both levels and placements are vectors, so that the depth is bounded
//! by memory and not by the stack.
//!
//! Most of the speed comes from not choosing where a choice cannot matter:
//! - A read that finds the present content is placed at once: it changes nothing, so earlier is as good.
//! - A write all of whose readers could come right after it is a *whole block*. If no other operation needs the present
//!   content, it is placed at once. Otherwise it still goes before any other blind write: an order that has it
//!   elsewhere stays valid without it there. A value that no read saw is such a block. A read that began after another
//!   blind write, which came wholly after this one, is no reader of it.
//! - Of equal calls that could come next only the one that ends first is tried: swap them, and the order still holds.
//! - An operation without an answer is placed only where it changes the content and an operation that could come next
//!   finds the new content. Otherwise the order does as well without it.
//! - Content is not overwritten while an operation must still find it and no write is left to bring it back.
//! - With appends, the value of each of the next reads must begin with the content, or with the value of a write that
//!   may come before it.
//!
//! Where there is no order, each subset of the operations without an answer is a configuration of its own. So a search
//! that does not end soon is followed by one in which each of them may act any number of times. That allows more and
//! has few configurations, so if it finds no order, there is none.
//!
//! Limit: the set of placed operations is remembered as 128 bits, a fixed random number for each operation, combined by
//! exclusive or. Two sets could share one, and then a history could be called a violation that is none; with ten
//! million configurations the odds are below one in 10^24. A positive verdict does not depend on this: its order is
//! replayed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::budget::{Budget, Spent};
use super::list::{List, Span};
use super::model::{Call, Content, MISSING, Model, Step, plus};
use super::observe::{Made, grows, made, relevant, seen};
use crate::hash::HashSet;
use crate::history::Operation;

/// Events among which the search looks for a read that can no longer be explained.
const EVENTS_AHEAD: usize = 256;

/// Placements for each operation after which a search has not ended soon.
const STEPS_SOON: u64 = 4;

/// The result of a search, and the number of placements that it took.
pub(super) struct Answer {
    /// Whether there is an order; or what ran out first.
    pub(super) found: Result<bool, Spent>,
    pub(super) steps: u64,
    /// The last answer that the search came to without placing its operation.
    pub(super) reached: usize,
}

/// Searches for an order of `operations`, all of one key and in the order of their invocation.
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

/// The search in which an operation without an answer is never used up. The first of equal ones stands for all.
fn with_repeats(operations: &[&Operation], budget: Budget) -> Answer {
    let mut calls = BTreeSet::new();
    let mut operations = operations.to_vec();
    operations.retain(|one| one.return_index.is_some() || calls.insert((seen(one), made(one))));
    let mut search = Search { repeats_unknown: true, ..Search::new(&operations, budget) };
    Answer { found: search.run(), steps: search.placements, reached: search.reached }
}

/// One configuration on the way, and what may be placed from there.
struct Level {
    choices: Vec<usize>,
    tried: usize,
    trail: usize,
}

/// How many unplaced operations bear on one content.
#[derive(Clone, Copy, Default)]
struct Demand {
    /// Known to have found it.
    needed: u32,
    /// Would find it if they happen.
    hoped: u32,
    /// Can bring it about.
    makers: u32,
}

struct Search {
    model: Model,
    list: List,
    content: Content,
    demands: Vec<Demand>,
    /// For each step, when another blind write has come wholly after it.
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
            self.check_budget()?;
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

    /// Places the next choice, stepping back as far as it takes to find one.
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

    fn check_budget(&self) -> Result<(), Spent> {
        match self.budget {
            Budget { steps, .. } if self.placements >= steps => Err(Spent::Steps(steps)),
            Budget { configurations, .. } if self.memo.len() >= configurations => {
                Err(Spent::Configurations(configurations))
            }
            Budget { text_bytes, .. } if self.model.contents.bytes > text_bytes => Err(Spent::TextBytes(text_bytes)),
            Budget { until: Some(until), .. } if Instant::now() >= until => Err(Spent::Time),
            _ => Ok(()),
        }
    }

    /// The name of where the search stands. The content is spread over all bits, so that it meets no mark.
    fn configuration(&self) -> u128 {
        const SPREAD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        self.placed_marks ^ (u128::from(self.content) + 1).wrapping_mul(SPREAD)
    }

    /// Places whatever can as well be placed now.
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
        // Operations that began after a blind write had ended, which is still to be placed, cannot find the present
        // content.
        let is_blind = |step: usize| matches!(self.model.steps[step].call, Call::Write(_));
        let end = self.list.events().find(|(step, is_return)| *is_return && is_blind(*step));
        let end = end.and_then(|(step, _)| self.model.steps[step].span.1).unwrap_or(usize::MAX);
        if self.is_awaited(self.content, end) { None } else { self.whole_block() }
    }

    /// A write that is known to have happened, all of whose readers could follow at once.
    fn whole_block(&self) -> Option<usize> {
        self.list.available().find(|step| match self.model.steps[*step] {
            Step { call: Call::Write(content), span: (_, Some(_)), .. } => {
                !self.is_awaited(content, self.covers[*step])
            }
            _ => false,
        })
    }

    /// Whether an operation that began before `end` may find `content`, apart from reads that could come next.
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

    /// Whether an operation that is left finds `content`.
    fn is_wanted(&self, content: Content) -> bool {
        let Demand { needed, hoped, .. } = self.demands[content as usize];
        needed + hoped > 0
    }

    /// Operations worth placing next, the most urgent first, those without an answer last.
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

    /// Operations that could come next. Of equal calls only the one that ends first: the others can take its place
    /// later.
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

    /// Whether an unknown operation that leaves `next` is worth considering.
    fn is_of_use(&self, next: Content) -> bool {
        let finds = |step: &Step| match step.call {
            Call::Read(found) => found == next,
            Call::Cas(expected, _) => expected == next,
            Call::Write(_) | Call::Append(_) | Call::Add(..) => false,
        };
        next != self.content && (self.model.grows || self.list.available().any(|step| finds(&self.model.steps[step])))
    }

    /// Whether the present content, once overwritten by `call`, would be missed for ever.
    fn is_last_chance(&self, call: Call) -> bool {
        if self.model.grows {
            return false;
        }
        let Demand { needed, makers, .. } = self.demands[self.content as usize];
        // A known cas that is placed now has found what it needed. An unknown one was never counted as needing it.
        let served = matches!(call, Call::Cas(..)) as u32;
        needed > served && (makers == 0 || self.comes_too_late(self.content, call))
    }

    /// Whether the first that needs `content`, other than by `call`, ends before an operation begins that can leave it.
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

    /// Whether an operation found a value that no write can have left.
    fn is_hopeless(&self) -> bool {
        let missed = |content: usize, demand: &Demand| demand.needed > 0 && demand.makers == 0 && content != 0;
        !self.model.grows && self.demands.iter().enumerate().any(|(content, demand)| missed(content, demand))
    }

    /// Whether appending can no longer lead to what one of the next reads found.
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

    /// Adds `step` to the demands, or takes it out.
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

/// For each step, the first answer to a blind write that was invoked after the step had ended.
fn covers(model: &Model) -> Vec<usize> {
    let mut ends: Vec<Span> = Vec::new();
    for step in model.steps.iter().rev() {
        let (Call::Write(_), (invoke, Some(end))) = (step.call, step.span) else { continue };
        let least = ends.last().and_then(|(_, least)| *least).map_or(end, |least| end.min(least));
        ends.push((invoke, Some(least)));
    }
    ends.reverse();
    let cover =
        |answer: usize| ends.get(ends.partition_point(|(invoke, _)| *invoke < answer)).and_then(|(_, end)| *end);
    model.steps.iter().map(|step| step.span.1.and_then(cover).unwrap_or(usize::MAX)).collect()
}

/// Replays an order on a plain string, with none of the search's shortcuts.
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

    /// An operation that begins as the one at `place`, and overlaps some of the next.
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
