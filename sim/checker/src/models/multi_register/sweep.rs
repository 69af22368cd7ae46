//! Sweeps through the responses in order, and keeps every configuration that explains the history so far. A
//! configuration is the values of the registers plus the pending transactions that have taken effect. A transaction is
//! placed only when a response requires it (Lowe, "Testing for linearizability", 2017).
//!
//! The work per response does not grow with the length of the history:
//! - A configuration holds only the registers on which the configurations disagree.
//! - All values that no transaction will read are treated as equal, and a write of them without a response is dropped.
//! - Identical writes without a response are counted, and a configuration that has used fewer of them replaces one that
//!   has used more.

use std::{
    collections::{BTreeMap, VecDeque},
    rc::Rc,
};

use super::transactions::{Cell, Register, Transaction, Transactions, UNSEEN};
use crate::linear::{Budget, Spent};

/// Extra steps granted per transaction, so that length alone never makes a history undecided.
const STEPS_EACH: u64 = 1000;

/// One configuration here takes as much memory as this many in the single-register search.
const CONFIGURATION_SIZE: usize = 16;

/// The minimum number of responses between two checkpoints of a `Hasty` sweep.
const ANSWERS_PER_COPY: usize = 12;

/// How a sweep treats writes without a response.
#[derive(Clone, Copy)]
pub enum Unknowns {
    /// Like `Once(1)`, but such a write takes effect only for a pending read, and only if a response has no other
    /// explanation. If the sweep gets stuck, it retries the last responses with all choices. Success proves
    /// linearizability.
    Hasty,
    /// Each write takes effect at most once, and each configuration keeps up to this many alternative sets of used
    /// writes. Success proves linearizability.
    Once(usize),
    /// Each write may take effect many times. This allows more than the model does, so failure proves a violation.
    Often,
}

/// The result of a sweep.
pub enum End {
    Ordered,
    /// No configuration explains the response to this call. The violation is certain unless a choice was dropped.
    Stuck {
        call: usize,
        is_certain: bool,
    },
    Spent(Spent),
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Configuration {
    /// The registers that differ from [`Sweep::common`].
    cells: BTreeMap<Register, Cell>,
    /// The pending transactions that have taken effect, in ascending order.
    placed: Vec<usize>,
}

/// How many writes of each `Group` have taken effect. It is shared, because most steps pass it on unchanged.
type Used = Rc<BTreeMap<usize, usize>>;

/// A group of identical writes without a response.
#[derive(Clone)]
struct Group {
    /// The index of the group's first write, which identifies the group.
    first: usize,
    count: usize,
}

/// The live configurations, each with the alternative sets of writes without a response that lead to it.
#[derive(Clone, Default)]
struct Frontier(BTreeMap<Configuration, Vec<Used>>);

#[derive(Clone)]
struct Sweep<'t> {
    transactions: &'t Transactions<'t>,
    unknowns: Unknowns,
    budget: Budget,
    /// The event index of the response being processed.
    now: usize,
    /// The number of responses explained so far. `begun` is the number of transactions invoked so far.
    explained: usize,
    begun: usize,
    frontier: Frontier,
    /// The sweep is hasty once this many responses are explained.
    hasty_from: usize,
    common: Vec<Cell>,
    /// Transactions that have been invoked and will succeed later.
    pending: Vec<usize>,
    groups: Rc<BTreeMap<&'t [(Register, Cell)], Group>>,
    /// Up to this event index, every group has a value that some transaction may still read.
    groups_last_until: usize,
    steps: u64,
    has_dropped: bool,
}

/// Searches for a linearization of `transactions`.
pub fn sweep<'t>(transactions: &'t Transactions<'t>, unknowns: Unknowns, budget: Budget) -> End {
    let all = &transactions.all;
    let is_hasty = matches!(unknowns, Unknowns::Hasty);
    let steps = budget.steps.saturating_add(STEPS_EACH * all.len() as u64);
    let mut sweep = Sweep {
        transactions,
        unknowns,
        budget: Budget { steps, configurations: budget.configurations / CONFIGURATION_SIZE, ..budget },
        now: 0,
        explained: 0,
        begun: 0,
        frontier: Frontier(BTreeMap::from([(Configuration::default(), vec![Used::default()])])),
        hasty_from: if is_hasty { 0 } else { usize::MAX },
        common: transactions.initial.clone(),
        pending: Vec::new(),
        groups: Rc::default(),
        groups_last_until: usize::MAX,
        steps: 0,
        has_dropped: false,
    };
    let mut answers: Vec<_> = all.iter().zip(0..).filter_map(|(one, place)| Some((one.ended?, place))).collect();
    answers.sort_unstable();
    // A checkpoint copies every register, so take checkpoints less often if there are many registers.
    let period = ANSWERS_PER_COPY.max(sweep.common.len() / 64);
    let mut copies = VecDeque::new();
    while let Some((now, answered)) = answers.get(sweep.explained).copied() {
        if is_hasty && sweep.explained.is_multiple_of(period) {
            copies.truncate(1);
            copies.push_front(sweep.clone());
        }
        if let Err(spent) = sweep.advance(now, answered) {
            return End::Spent(spent);
        }
        if sweep.frontier.0.is_empty() {
            let Some(copy) = copies.pop_back().filter(|_| sweep.explained > sweep.hasty_from) else {
                return End::Stuck { call: all[answered].call, is_certain: !is_hasty && !sweep.has_dropped };
            };
            sweep = Sweep { hasty_from: sweep.explained, steps: sweep.steps, ..copy };
            copies.clear();
        }
    }
    End::Ordered
}

impl Sweep<'_> {
    /// Advances to the response of the transaction `answered`, which has the event index `now`.
    fn advance(&mut self, now: usize, answered: usize) -> Result<(), Spent> {
        self.now = now;
        while let Some(one) = self.transactions.all.get(self.begun).filter(|one| one.began < now) {
            match one.ended {
                Some(_) => self.pending.push(self.begun),
                None => {
                    let new = Group { first: self.begun, count: 0 };
                    Rc::make_mut(&mut self.groups).entry(&one.writes).or_insert(new).count += 1;
                    self.groups_last_until = self.groups_last_until.min(self.last_read(&one.writes));
                }
            }
            self.begun += 1;
        }
        if now > self.groups_last_until {
            self.forget_unread_groups();
        }
        let frontier = std::mem::take(&mut self.frontier);
        let mut next = Frontier::default();
        if self.is_hasty() && !self.groups.is_empty() {
            next = self.explain(frontier.clone(), answered, false)?;
        }
        if next.0.is_empty() {
            next = self.explain(frontier, answered, true)?;
        }
        self.frontier = self.share(next);
        self.pending.retain(|pending| *pending != answered);
        self.explained += 1;
        Ok(())
    }

    /// Returns the end of the last transaction that read one of `writes`.
    fn last_read(&self, writes: &[(Register, Cell)]) -> usize {
        writes.iter().map(|(_, cell)| self.transactions.last_read[*cell]).max().unwrap_or(0)
    }

    fn forget_unread_groups(&mut self) {
        let mut groups = Rc::unwrap_or_clone(std::mem::take(&mut self.groups));
        groups.retain(|writes, _| self.last_read(writes) >= self.now);
        self.groups_last_until = groups.keys().map(|writes| self.last_read(writes)).min().unwrap_or(usize::MAX);
        for used in self.frontier.0.values_mut().flatten() {
            Rc::make_mut(used).retain(|first, _| groups.contains_key(&self.transactions.all[*first].writes[..]));
        }
        self.groups = Rc::new(groups);
    }

    fn is_hasty(&self) -> bool {
        self.explained >= self.hasty_from
    }

    /// Returns the configurations reachable from `frontier` in which the transaction `answered` has taken effect.
    fn explain(&mut self, frontier: Frontier, answered: usize, with_unknown: bool) -> Result<Frontier, Spent> {
        let mut queue = VecDeque::new();
        for (configuration, choices) in frontier.0 {
            queue.extend(choices.into_iter().map(|used| (self.after(&configuration, &[]), used)));
        }
        let (mut seen, mut next) = (Frontier::default(), Frontier::default());
        while let Some((mut configuration, used)) = queue.pop_front() {
            self.budget.check(self.steps, seen.0.len() + queue.len(), 0)?;
            self.steps += 1;
            self.place_reads(&mut configuration);
            if let Ok(at) = configuration.placed.binary_search(&answered) {
                configuration.placed.remove(at);
                self.keep(&mut next, &configuration, &used);
            } else if self.keep(&mut seen, &configuration, &used) {
                self.known_successors(&configuration)
                    .into_iter()
                    .for_each(|successor| queue.push_front((successor, used.clone())));
                if with_unknown {
                    queue.extend(self.unknown_successors(&configuration, &used));
                }
            }
        }
        Ok(next)
    }

    /// Adds a configuration, unless `frontier` already has it with a subset of the `used` writes. Returns whether it
    /// was added.
    fn keep(&mut self, frontier: &mut Frontier, configuration: &Configuration, used: &Used) -> bool {
        let is_within = |part: &Used, whole: &Used| {
            Rc::ptr_eq(part, whole) || part.iter().all(|(group, count)| whole.get(group) >= Some(count))
        };
        let choices = frontier.0.entry(configuration.clone()).or_default();
        if choices.iter().any(|old| is_within(old, used)) {
            return false;
        }
        choices.retain(|old| !is_within(used, old));
        let total = |used: &Used| used.values().sum::<usize>();
        let at = choices.partition_point(|old| total(old) <= total(used));
        choices.insert(at, used.clone());
        let width = if let Unknowns::Once(width) = self.unknowns { width } else { 1 };
        self.has_dropped |= choices.len() > width;
        choices.truncate(width);
        at < width
    }

    fn cell(&self, configuration: &Configuration, register: Register) -> Cell {
        self.visible(*configuration.cells.get(&register).unwrap_or(&self.common[register]))
    }

    fn visible(&self, cell: Cell) -> Cell {
        if self.transactions.last_read[cell] >= self.now { cell } else { UNSEEN }
    }

    /// Returns the pending transactions that have not taken effect in `configuration`.
    fn unplaced<'a>(&'a self, configuration: &'a Configuration) -> impl Iterator<Item = (usize, &'a Transaction)> {
        let unplaced = self.pending.iter().filter(|place| configuration.placed.binary_search(place).is_err());
        unplaced.map(|place| (*place, &self.transactions.all[*place]))
    }

    fn fits(&self, configuration: &Configuration, one: &Transaction) -> bool {
        one.reads.iter().all(|(register, cell)| self.cell(configuration, *register) == *cell)
    }

    /// Places every pending read-only transaction that fits. It changes nothing, so placing it early never hurts.
    fn place_reads(&self, configuration: &mut Configuration) {
        let fitting =
            self.unplaced(configuration).filter(|(_, one)| one.writes.is_empty() && self.fits(configuration, one));
        let fitting: Vec<usize> = fitting.map(|(place, _)| place).collect();
        configuration.placed.extend(fitting);
        configuration.placed.sort_unstable();
    }

    fn after(&self, configuration: &Configuration, writes: &[(Register, Cell)]) -> Configuration {
        let mut next = configuration.clone();
        next.cells.extend(writes.iter().copied());
        next.cells.retain(|register, cell| {
            *cell = self.visible(*cell);
            *cell != self.visible(self.common[*register])
        });
        next
    }

    fn known_successors(&self, configuration: &Configuration) -> Vec<Configuration> {
        let fitting = self.unplaced(configuration).filter(|(_, one)| self.fits(configuration, one));
        let successors = fitting.map(|(place, one)| {
            let mut next = self.after(configuration, &one.writes);
            next.placed.insert(next.placed.partition_point(|other| *other < place), place);
            next
        });
        successors.collect()
    }

    /// Returns the configurations reached by applying one write without a response. A write to one register can be
    /// deferred until a pending transaction reads it. A write to several cannot, because another write may overwrite
    /// part of it first.
    fn unknown_successors(&self, configuration: &Configuration, used: &Used) -> Vec<(Configuration, Used)> {
        let is_new = |(register, cell): &(Register, Cell)| {
            self.visible(*cell) != UNSEEN && self.cell(configuration, *register) != *cell
        };
        let is_read = |write| self.unplaced(configuration).any(|(_, one)| one.reads.contains(write));
        let mut successors = Vec::new();
        for (writes, group) in self.groups.iter() {
            let is_left = used.get(&group.first).is_none_or(|count| *count < group.count);
            if is_left
                && writes.iter().any(|write| is_new(write) && (writes.len() > 1 && !self.is_hasty() || is_read(write)))
            {
                let mut used = used.clone();
                if !matches!(self.unknowns, Unknowns::Often) {
                    *Rc::make_mut(&mut used).entry(group.first).or_default() += 1;
                }
                successors.push((self.after(configuration, writes), used));
            }
        }
        successors
    }

    /// Moves the registers on which all configurations agree into [`Sweep::common`].
    fn share(&mut self, frontier: Frontier) -> Frontier {
        let mut configurations = frontier.0.keys();
        let mut shared = configurations.next().map(|first| first.cells.clone()).unwrap_or_default();
        configurations.for_each(|other| shared.retain(|register, cell| other.cells.get(register) == Some(cell)));
        shared.iter().for_each(|(register, cell)| self.common[*register] = *cell);
        let rest = frontier.0.into_iter().map(|(mut configuration, choices)| {
            configuration.cells.retain(|register, _| !shared.contains_key(register));
            (configuration, choices)
        });
        Frontier(rest.collect())
    }
}
