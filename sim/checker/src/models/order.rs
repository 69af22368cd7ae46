//! Searches for a linearization of the calls on a counter, a bank or a queue.
//!
//! The search is depth-first, and never visits a configuration twice (Lowe, "Testing for linearizability", 2017). A
//! configuration is the set of placed calls plus the state of the [`Object`]. Calls are tried in the order of their
//! responses, so the history of a correct store needs little backtracking.
//!
//! Calls without a response stay available forever, and each subset of them is a separate configuration. So at first
//! the search places such a call only if the object considers it useful, and backtracks only over its last few choices.
//! If it gets stuck, it retries with looser [`Limits`]. Only an attempt that no limit has cut short proves a violation.
//!
//! Limit: as in the register search, a visited configuration is remembered only by its hash.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash},
};

use super::Call;
use crate::hash::HashSet;
use crate::linear::{Budget, List, Spent};

/// How many calls the first attempt may backtrack over.
const WINDOW_MIN: usize = 16;

/// The most detours that are tried before the window grows.
const DETOURS_MAX: usize = 2;

/// Extra steps granted per call, so that length alone never makes a history undecided.
const STEPS_PER_CALL: u64 = 100;

/// Configurations that each call adds to the budget, for the same reason.
const CONFIGURATIONS_PER_CALL: usize = 4;

/// A sequential object. A call is identified by its index in the slice passed to [`search`].
pub trait Object {
    /// Applies `call`. Returns false, and changes nothing, if its response is impossible in the current state.
    fn apply(&mut self, call: usize) -> bool;

    /// Reverts `call`, which is the last one that was applied.
    fn undo(&mut self, call: usize);

    /// Returns a hash that distinguishes the states produced by different orders of the same calls.
    fn fingerprint(&self) -> u64;

    /// Returns whether `call` would leave the current state unchanged.
    fn is_observation(&self, call: usize) -> bool;

    /// Ranks a call without a response, where lower ranks are tried first. Returns `None` if it seems to help none of
    /// the `pending` calls.
    fn usefulness(&self, call: usize, pending: &[usize]) -> Option<u128>;

    /// Whether the observation `call` can succeed neither now nor after any other calls.
    fn is_hopeless(&self, _call: usize) -> bool {
        false
    }
}

/// The result of a search.
pub enum Order {
    Found,
    /// The history up to this call's response is not linearizable.
    Impossible(usize),
    Spent(Spent),
}

/// Searches for a linearization of `calls`, which must be sorted by invocation and must not include failed calls.
/// `classes` is the result of [`classes`] for these calls.
pub fn search(calls: &[&Call], classes: &[usize], object: &mut dyn Object, budget: Budget) -> Order {
    let budget = Budget {
        steps: budget.steps.saturating_add(STEPS_PER_CALL * calls.len() as u64),
        configurations: budget.configurations.saturating_add(CONFIGURATIONS_PER_CALL * calls.len()),
        ..budget
    };
    let mut rng = fastrand::Rng::with_seed(0);
    let mut search = Search {
        calls,
        classes,
        list: available_calls(calls, classes),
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

/// The limits of one search attempt.
#[derive(Clone, Copy)]
struct Limits {
    /// How far the attempt may backtrack from its deepest configuration.
    window: usize,
    /// How many seemingly useless calls without a response the attempt may place between two observations.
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

/// Builds the list of all calls. Identical calls without a response are queued, so that only one is available at a
/// time.
fn available_calls(calls: &[&Call], classes: &[usize]) -> List {
    let mut list = List::new(&Vec::from_iter(calls.iter().map(|call| (call.began(), call.span.return_index))));
    let mut last_of_class = BTreeMap::new();
    for call in (0..calls.len()).filter(|call| !calls[*call].is_done()) {
        if let Some(earlier) = last_of_class.insert(classes[call], call) {
            list.queue(earlier, call);
        }
    }
    list
}

/// Returns the equivalence class of each call. Calls with equal `steps` have the same effect and the same response.
pub fn classes(steps: &[impl Ord]) -> Vec<usize> {
    let mut classes = BTreeMap::new();
    steps.iter().map(|step| number(&mut classes, step)).collect()
}

/// Numbers values in the order in which they are first seen.
pub fn number<T: Ord>(numbers: &mut BTreeMap<T, usize>, value: T) -> usize {
    let next = numbers.len();
    *numbers.entry(value).or_insert(next)
}

/// Returns a hash that is the same in every run, for [`Object::fingerprint`].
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
    classes: &'s [usize],
    object: &'s mut dyn Object,
    list: List,
    /// A random number for each call.
    fingerprints: Vec<u128>,
    /// The placed calls in order. `placed` is the XOR of their fingerprints.
    trail: Vec<usize>,
    placed: u128,
    /// The number of calls with a response that are not placed yet.
    unplaced: usize,
    steps: u64,
    /// Among the calls at which the search got stuck, the one with the latest response.
    stuck: Option<usize>,
    /// Whether the current attempt started from the beginning of the history and has skipped no choice.
    is_exhaustive: bool,
}

impl Search<'_> {
    /// Tries to extend the trail to a full linearization. After a failure, the trail ends one window before its deepest
    /// point. Resets `limits` to the tightest ones as soon as this attempt gets further than all earlier ones.
    fn attempt(&mut self, limits: &mut Limits, budget: Budget) -> Result<bool, Spent> {
        let start = self.trail.len();
        let mut deepest = start;
        let stuck_before = self.stuck;
        self.is_exhaustive = start == 0;
        let mut visited = HashSet::default();
        // The untried choices of the first configuration, and of the one after each call that this attempt has placed.
        let mut untried = vec![self.choices(limits.detours, limits.detours).into_iter()];
        while self.unplaced > 0 {
            budget.check(self.steps, visited.len(), 0)?;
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

    /// Returns the calls to try in the current configuration, best first. Placing an observation resets the allowed
    /// detours to `all_detours`.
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
        // An observation that fits changes nothing, so placing it now never hurts.
        for &call in &pending {
            if self.object.is_observation(call) && self.object.apply(call) {
                self.object.undo(call);
                return vec![Choice { call, detours: all_detours }];
            }
        }
        // Among identical calls, try only the one that ends first. Swapping two of them keeps a linearization valid.
        let mut classes = BTreeSet::new();
        let mut choices = Vec::new();
        for &call in &pending {
            if !self.object.is_observation(call) && classes.insert(self.classes[call]) {
                choices.push(Choice { call, detours });
            }
        }
        choices.sort_by_cached_key(|choice| self.object.usefulness(choice.call, &pending).is_none());
        let unanswered = unanswered.into_iter().filter(|call| !classes.contains(&self.classes[*call]));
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
