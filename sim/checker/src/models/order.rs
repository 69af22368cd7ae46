//! The search for a linearizable order of the calls on a counter, a bank or a queue.
//!
//! The search is depth-first, and never enters a configuration twice (Lowe, "Testing for linearizability", 2017). A
//! configuration is the set of placed calls and the state of the [`Object`]. Calls are tried in the order of their
//! answers, so the history of a correct store needs little backtracking.
//!
//! Calls without an answer stay available for ever, and each subset of them is a configuration. So the search first
//! places such a call only where the object finds it useful, and takes back only its last few choices. Where it gets
//! stuck it tries again with looser [`Limits`]. Only an attempt that no limit has cut short proves a violation.
//!
//! Limit: as in the search of a register, a configuration is remembered only by its fingerprint.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash},
    time::Instant,
};

use super::Call;
use crate::hash::HashSet;
use crate::linear::{Budget, List, Spent};

/// The calls that the first attempt may take back.
const WINDOW_MIN: usize = 16;

/// The most detours that are tried before the window grows.
const DETOURS_MAX: usize = 2;

/// Steps that each call adds to the budget, so that the length of a history alone leaves it decided.
const STEPS_PER_CALL: u64 = 100;

/// Configurations that each call adds to the budget, for the same reason.
const CONFIGURATIONS_PER_CALL: usize = 4;

/// A sequential object. A call is named by its index in the slice that [`search`] gets.
pub trait Object {
    /// Applies `call`. Returns false, and changes nothing, if its answer is impossible in the present state.
    fn apply(&mut self, call: usize) -> bool;

    /// Reverts `call`, which is the last one that was applied.
    fn undo(&mut self, call: usize);

    /// Tells apart the states that different orders of the same calls leave.
    fn fingerprint(&self) -> u64;

    /// Whether `call` would leave the present state as it is.
    fn is_observation(&self, call: usize) -> bool;

    /// Calls of one class have the same effect and the same answer.
    fn class(&self, call: usize) -> usize;

    /// The rank of a call without an answer, lowest first, or `None` if it seems to help none of the `pending` calls.
    fn usefulness(&self, call: usize, pending: &[usize]) -> Option<u128>;

    /// Whether the observation `call` can succeed neither now nor after any other calls.
    fn is_hopeless(&self, _call: usize) -> bool {
        false
    }
}

/// The result of a search.
pub enum Order {
    Found,
    /// The history up to the answer of this call has no order.
    Impossible(usize),
    Spent(Spent),
}

/// Looks for an order of `calls`, which are sorted by invocation. None of them has failed.
pub fn search(calls: &[&Call], object: &mut dyn Object, budget: Budget) -> Order {
    let budget = Budget {
        steps: budget.steps.saturating_add(STEPS_PER_CALL * calls.len() as u64),
        configurations: budget.configurations.saturating_add(CONFIGURATIONS_PER_CALL * calls.len()),
        ..budget
    };
    let mut rng = fastrand::Rng::with_seed(0);
    let mut search = Search {
        calls,
        list: available_calls(calls, object),
        object,
        fingerprints: calls.iter().map(|_| rng.u128(..)).collect(),
        trail: Vec::new(),
        placed: 0,
        unplaced: calls.iter().filter(|call| call.is_done()).count(),
        steps: 0,
        stuck: None,
        is_exhaustive: false,
    };
    let mut limits = Limits::FIRST;
    loop {
        match (search.attempt(&mut limits, budget), search.stuck) {
            (Ok(true), _) => return Order::Found,
            (Ok(false), Some(call)) if search.is_exhaustive => return Order::Impossible(call),
            (Ok(false), _) => {}
            (Err(spent), _) => return Order::Spent(spent),
        }
        let window = limits.window;
        limits = limits.loosened(calls.len());
        for _ in window..limits.window.min(window + search.trail.len()) {
            search.take_back();
        }
    }
}

/// What an attempt may do.
#[derive(Clone, Copy)]
struct Limits {
    /// How far it may go back from the deepest configuration.
    window: usize,
    /// How many useless calls without an answer it may place between two observations.
    detours: usize,
}

impl Limits {
    const FIRST: Self = Self { window: WINDOW_MIN, detours: 0 };

    fn loosened(self, calls: usize) -> Self {
        match self {
            Self { detours: ..DETOURS_MAX, .. } => Self { detours: self.detours + 1, ..self },
            Self { window, .. } if window < calls => Self { window: 4 * window, detours: 0 },
            Self { window, .. } => Self { window: 2 * window, detours: usize::MAX },
        }
    }
}

/// The list of all calls. Of the equal calls without an answer, it offers one at a time.
fn available_calls(calls: &[&Call], object: &dyn Object) -> List {
    let mut list = List::new(&Vec::from_iter(calls.iter().map(|call| (call.began(), call.span.return_index))));
    let mut last_of_class = BTreeMap::new();
    for call in (0..calls.len()).filter(|call| !calls[*call].is_done()) {
        if let Some(earlier) = last_of_class.insert(object.class(call), call) {
            list.queue(earlier, call);
        }
    }
    list
}

/// Numbers values in the order in which they are first seen, as [`Object::class`] needs them.
pub fn number<T: Ord>(numbers: &mut BTreeMap<T, usize>, value: T) -> usize {
    let next = numbers.len();
    *numbers.entry(value).or_insert(next)
}

/// A hash that is the same in every run, for [`Object::fingerprint`].
pub fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// A call that may be placed next, and the detours that remain after it.
#[derive(Clone, Copy)]
struct Choice {
    call: usize,
    detours: usize,
}

struct Search<'s> {
    calls: &'s [&'s Call<'s>],
    object: &'s mut dyn Object,
    list: List,
    /// A random number for each call.
    fingerprints: Vec<u128>,
    /// The placed calls in their order, and the exclusive or of their numbers.
    trail: Vec<usize>,
    placed: u128,
    /// The calls with an answer that are not placed.
    unplaced: usize,
    steps: u64,
    /// The call with the latest answer at which a configuration got stuck.
    stuck: Option<usize>,
    /// Whether the present attempt began with the history, and has left out no choice.
    is_exhaustive: bool,
}

impl Search<'_> {
    /// Tries to complete the trail. After a failure the trail ends a window before its deepest point. The `limits` are
    /// tightened again as soon as the attempt gets further than all before it.
    fn attempt(&mut self, limits: &mut Limits, budget: Budget) -> Result<bool, Spent> {
        let start = self.trail.len();
        let mut deepest = start;
        let stuck_before = self.stuck;
        self.is_exhaustive = start == 0;
        let mut visited = HashSet::default();
        // The untried choices of the first configuration, and of the one after each call that this attempt has placed.
        let mut untried = vec![self.choices(limits.detours, limits.detours).into_iter()];
        while self.unplaced > 0 {
            if self.steps > budget.steps {
                return Err(Spent::Steps(budget.steps));
            }
            if visited.len() > budget.configurations {
                return Err(Spent::Configurations(budget.configurations));
            }
            if budget.until.is_some_and(|until| Instant::now() >= until) {
                return Err(Spent::Time);
            }
            let depth = self.trail.len();
            let Some(choice) = untried[depth - start].next() else {
                if depth == start || depth + limits.window <= deepest {
                    self.is_exhaustive &= depth == 0;
                    return Ok(false);
                }
                untried.pop();
                self.take_back();
                continue;
            };
            let call = choice.call;
            if !self.object.apply(call) {
                continue;
            }
            if !visited.insert((self.placed ^ self.fingerprints[call], self.object.fingerprint())) {
                self.object.undo(call);
                continue;
            }
            self.trail.push(call);
            self.list.lift(call);
            self.placed ^= self.fingerprints[call];
            self.unplaced -= usize::from(self.calls[call].is_done());
            deepest = deepest.max(depth + 1);
            if self.stuck != stuck_before {
                *limits = Limits::FIRST;
            }
            untried.push(self.choices(choice.detours.min(limits.detours), limits.detours).into_iter());
        }
        Ok(true)
    }

    fn take_back(&mut self) {
        let call = self.trail.pop().expect("a call is placed");
        self.object.undo(call);
        self.list.restore(call);
        self.placed ^= self.fingerprints[call];
        self.unplaced += usize::from(self.calls[call].is_done());
    }

    /// The calls to try in the present configuration, the best first. An observation restores `all_detours`.
    fn choices(&mut self, detours: usize, all_detours: usize) -> Vec<Choice> {
        let (mut pending, unanswered): (Vec<_>, Vec<_>) =
            self.list.available().partition(|call| self.calls[*call].is_done());
        self.steps += (pending.len() + unanswered.len()) as u64;
        pending.sort_unstable_by_key(|call| self.calls[*call].ended());
        let hopeless = pending.iter().find(|call| self.object.is_hopeless(**call));
        let stuck = hopeless.or(pending.first()).copied();
        self.stuck = self.stuck.into_iter().chain(stuck).max_by_key(|call| self.calls[*call].ended());
        if hopeless.is_some() {
            return Vec::new();
        }
        // An observation that fits changes nothing, so no order is better off with it later.
        for &call in &pending {
            if self.object.is_observation(call) && self.object.apply(call) {
                self.object.undo(call);
                return vec![Choice { call, detours: all_detours }];
            }
        }
        // The search tries only the equal call that ends first: swap two of them, and an order still holds.
        let mut classes = BTreeSet::new();
        let mut choices = Vec::new();
        for &call in &pending {
            if !self.object.is_observation(call) && classes.insert(self.object.class(call)) {
                choices.push(Choice { call, detours });
            }
        }
        choices.sort_by_cached_key(|choice| self.object.usefulness(choice.call, &pending).is_none());
        let unanswered = unanswered.into_iter().filter(|call| !classes.contains(&self.object.class(*call)));
        let mut ranked: Vec<_> = unanswered.map(|call| (self.object.usefulness(call, &pending), call)).collect();
        ranked.sort_unstable_by_key(|(rank, call)| (rank.is_none(), *rank, *call));
        for (rank, call) in ranked {
            match detours.checked_sub(usize::from(rank.is_none())) {
                Some(detours) => choices.push(Choice { call, detours }),
                None => self.is_exhaustive = false,
            }
        }
        choices
    }
}
