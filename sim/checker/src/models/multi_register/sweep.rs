//! Goes through the answers in their order, and keeps every configuration that explains the history so far: the values
//! of the registers, and the pending transactions that have acted. A transaction is placed only when an answer needs
//! it (Lowe, "Testing for linearizability", 2017).
//!
//! The work for one answer does not grow with the history:
//! - A configuration holds only the registers on which the configurations disagree.
//! - Values that no transaction will read are all the same, and a write of them without an answer is forgotten.
//! - Equal writes without an answer are counted, and a configuration that has used fewer of them replaces one that has
//!   used more.

use std::{
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    time::Instant,
};

use super::transactions::{Cell, Register, Transaction, Transactions, UNSEEN};
use crate::linear::{Budget, Spent};

/// Steps that each transaction adds to the budget, so that the length of a history alone leaves it decided.
const STEPS_EACH: u64 = 1000;

/// A configuration here takes the memory of so many in the search of one register.
const CONFIGURATION_SIZE: usize = 16;

/// Answers between two copies of a hasty sweep, at least.
const ANSWERS_PER_COPY: usize = 12;

/// The treatment of writes without an answer.
#[derive(Clone, Copy)]
pub enum Unknowns {
    /// As `Once(1)`, but each acts only for a pending read, and only if an answer has no other explanation. Where that
    /// fails, the last answers are explained again with all choices. An order is a proof.
    Hasty,
    /// Each acts at most once, and so many choices of them are kept for each configuration. An order is a proof.
    Once(usize),
    /// Each may act many times. That allows more than the model does, so the lack of an order is a proof.
    Often,
}

/// The result of a sweep.
pub enum End {
    Ordered,
    /// No configuration explains the answer to this call. That is certain unless a choice was dropped.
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
    /// The pending transactions that have acted, ascending.
    placed: Vec<usize>,
}

/// How many of each group of equal writes without an answer have acted. Most steps pass it on unchanged.
type Used = Rc<BTreeMap<usize, usize>>;

/// Equal writes without an answer.
#[derive(Clone)]
struct Group {
    /// The first of them, which names the group.
    first: usize,
    count: usize,
}

/// Configurations, each with the choices of writes without an answer that lead to it.
#[derive(Clone, Default)]
struct Frontier(BTreeMap<Configuration, Vec<Used>>);

#[derive(Clone)]
struct Sweep<'t> {
    transactions: &'t Transactions<'t>,
    unknowns: Unknowns,
    budget: Budget,
    /// The place of the answer that is explained now.
    now: usize,
    /// Answers that are explained, and transactions that have begun.
    explained: usize,
    begun: usize,
    frontier: Frontier,
    /// The number of answers from which on the sweep is hasty.
    hasty_from: usize,
    common: Vec<Cell>,
    /// Transactions that have begun and will be done.
    pending: Vec<usize>,
    groups: Rc<BTreeMap<&'t [(Register, Cell)], Group>>,
    /// Up to this place a transaction may read a value of each group.
    groups_last_until: usize,
    steps: u64,
    has_dropped: bool,
}

/// Looks for an order of `transactions`.
pub fn sweep<'t>(transactions: &'t Transactions<'t>, unknowns: Unknowns, budget: Budget) -> End {
    let all = &transactions.all;
    let is_hasty = matches!(unknowns, Unknowns::Hasty);
    let mut sweep = Sweep {
        transactions,
        unknowns,
        budget: Budget { steps: budget.steps.saturating_add(STEPS_EACH * all.len() as u64), ..budget },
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
    // A copy has every register, so with many of them copies are rarer.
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
    /// Goes on to the answer to the transaction `answered`, which has the place `now`.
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

    /// The end of the last transaction that read one of `writes`.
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

    /// The configurations that follow from `frontier` and in which `answered` has acted.
    fn explain(&mut self, frontier: Frontier, answered: usize, with_unknown: bool) -> Result<Frontier, Spent> {
        let mut queue = VecDeque::new();
        for (configuration, choices) in frontier.0 {
            queue.extend(choices.into_iter().map(|used| (self.after(&configuration, &[]), used)));
        }
        let (mut seen, mut next) = (Frontier::default(), Frontier::default());
        while let Some((mut configuration, used)) = queue.pop_front() {
            self.spend(seen.0.len() + queue.len())?;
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

    fn spend(&mut self, configurations: usize) -> Result<(), Spent> {
        self.steps += 1;
        let most = self.budget.configurations / CONFIGURATION_SIZE;
        match self.budget {
            Budget { steps, .. } if self.steps > steps => Err(Spent::Steps(steps)),
            _ if configurations > most => Err(Spent::Configurations(most)),
            Budget { until: Some(until), .. } if Instant::now() >= until => Err(Spent::Time),
            _ => Ok(()),
        }
    }

    /// Adds a configuration, unless it is there with a choice that is as good. Returns whether it was added.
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

    /// The pending transactions that have not acted in `configuration`.
    fn unplaced<'a>(&'a self, configuration: &'a Configuration) -> impl Iterator<Item = (usize, &'a Transaction)> {
        let unplaced = self.pending.iter().filter(|place| configuration.placed.binary_search(place).is_err());
        unplaced.map(|place| (*place, &self.transactions.all[*place]))
    }

    fn fits(&self, configuration: &Configuration, one: &Transaction) -> bool {
        one.reads.iter().all(|(register, cell)| self.cell(configuration, *register) == *cell)
    }

    /// A transaction that only reads changes nothing, so it acts as soon as it fits.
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

    /// A write of one register can wait until a pending transaction reads it. One of several cannot, since another
    /// write may replace a part of it before.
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
