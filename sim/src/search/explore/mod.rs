//! The schedule explorer: a seeded search for bugs that need messages in one exact order. A schedule is a story (see
//! [`crate::story`]) that is generated while it runs: [`moves`] chooses each command from the current state of the
//! stores. [`corpus`] keeps the prefixes that reached rare states, and later schedules continue from them. [`shrink()`]
//! minimises a failing schedule into a short story.
//!
//! Invariant: the schedules depend on the seed alone, and not on the number of jobs.

mod corpus;
mod mix;
mod moves;
mod schedule;
mod shrink;

use matrixkv::{
    planted::{Bug, plant},
    probe::ProbeHitCounts,
    types::Rng,
};

pub use self::shrink::shrink;
use self::{
    corpus::{Corpus, Start},
    schedule::Outcome,
};
use crate::{check::Violation, knobs::seeded_rng, search};

/// Number of schedules that run between two updates of the corpus. It is fixed, so that results do not depend on the
/// number of jobs.
pub const ROUND: u64 = 50;

/// The settings of a search.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The seed that determines all schedules.
    pub seed: u64,
    /// A bug to plant.
    pub bug: Option<Bug>,
    /// How many schedules run at a time.
    pub jobs: usize,
    /// Whether schedules continue from earlier ones that reached rare states.
    pub is_steered: bool,
}

/// A schedule that violates an invariant.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The schedule's number in the search, starting at 1.
    pub number: u64,
    /// The schedule's commands.
    pub lines: Vec<String>,
    /// The first violation found.
    pub violation: Violation,
}

/// A search in progress.
pub struct Search {
    options: Options,
    rng: Rng,
    corpus: Corpus,
    /// Number of schedules that have run.
    pub schedules: u64,
    /// Number of schedules for which the linearizability checker ran out of budget.
    pub undecided: u64,
    /// The number of schedules that reached each probe.
    pub probes: ProbeHitCounts,
}

impl Search {
    /// Creates a search with an empty corpus.
    pub fn new(options: Options) -> Search {
        let rng = seeded_rng(options.seed, "explore");
        Search { options, rng, corpus: Corpus::default(), schedules: 0, undecided: 0, probes: ProbeHitCounts::new() }
    }

    /// Returns the number of distinct coverage features that schedules have reached: situations, and sequences of them.
    pub fn situations(&self) -> usize {
        self.corpus.len()
    }

    /// Runs [`ROUND`] schedules, and returns the first that fails.
    pub fn round(&mut self) -> Option<Failure> {
        let starts: Vec<_> = (0..ROUND).map(|_| (self.next_start(), self.rng.fork())).collect();
        let outcomes = search::map(&(0..ROUND), self.options.jobs, |place| {
            let (start, rng) = &starts[place as usize];
            plant(self.options.bug);
            moves::play(start, rng.clone(), self.options.bug.is_some())
        });
        outcomes.into_values().fold(None, |first, outcome| first.or(self.learn(outcome)))
    }

    fn next_start(&mut self) -> Start {
        if self.options.is_steered { self.corpus.choose(&mut self.rng) } else { Start::Fresh }
    }

    fn learn(&mut self, outcome: Outcome) -> Option<Failure> {
        self.schedules += 1;
        self.undecided += u64::from(outcome.is_undecided);
        outcome.probes.iter().for_each(|probe| *self.probes.entry(probe).or_default() += 1);
        if let Some(violation) = outcome.violation {
            return Some(Failure { number: self.schedules, lines: outcome.played.lines, violation });
        }
        self.corpus.learn(outcome.played, outcome.features);
        None
    }
}
