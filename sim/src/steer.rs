//! Chooses the faults of runs by what earlier runs reached (`check/coverage.rs`). A run that reached what few
//! others did becomes a parent: the next ones have its mixture of faults, and other random numbers.
//!
//! Invariant: the same runs, learnt in the same order, give the same choices.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use matrixkv::types::Rng;

use crate::{
    check::Feature,
    knobs::{Knobs, seeded_rng},
    plan::{Plan, Profile},
    run::{Options, Report, Verdict},
};

/// The chance that a run has no parent, but is drawn from one of [`FIRST`].
const FRESH: f64 = 0.2;

/// The profiles of runs without a parent.
const FIRST: [&str; 5] = ["all", "calm", "storm", "disk", "membership"];

/// Runs that can be parents. The poorest is forgotten for a better one.
const PARENTS_MAX: usize = 200;

/// So many are looked at, and the best of them becomes a parent.
const CANDIDATES: usize = 6;

/// Chooses runs.
#[derive(Clone, Debug, Default)]
pub struct Steering {
    /// How many runs reached each.
    reached: BTreeMap<Feature, u64>,
    parents: Vec<Parent>,
}

#[derive(Clone, Debug)]
struct Parent {
    knobs: Knobs,
    plan: Plan,
    reached: Vec<Feature>,
}

impl Steering {
    /// The run of `seed`.
    pub fn choose(&self, seed: u64, length: Duration) -> Options {
        let mut rng = seeded_rng(seed, "steering");
        let drawn = Knobs::draw(seed);
        let parent = if rng.chance(FRESH) { None } else { self.parent(&mut rng) };
        let (knobs, profile) = match parent {
            None => (drawn, FIRST[rng.below(FIRST.len() as u64) as usize].parse().expect("our own profiles are sound")),
            Some(Parent { knobs, plan, .. }) => {
                let knobs = if rng.chance(0.5) { drawn } else { Knobs { seed, ..knobs.clone() } };
                (knobs, Profile::like(plan))
            }
        };
        let plan = Plan::draw(&knobs, length, &profile);
        Options::of_plan(knobs, plan)
    }

    /// The run of `report` is over. A run that fails is no parent: the same failure would come again and again.
    pub fn learn(&mut self, report: &Report) {
        if report.verdict() != Verdict::Passed {
            return;
        }
        for feature in &report.reached {
            *self.reached.entry(*feature).or_default() += 1;
        }
        let reached = report.reached.iter().copied().collect();
        self.parents.push(Parent { knobs: report.knobs.clone(), plan: report.plan.clone(), reached });
        if self.parents.len() > PARENTS_MAX {
            let values = self.parents.iter().map(|parent| self.value(parent));
            let (poorest, _) = values.enumerate().min_by(|(_, a), (_, b)| a.total_cmp(b)).expect("there are some");
            self.parents.swap_remove(poorest);
        }
    }

    fn parent(&self, rng: &mut Rng) -> Option<&Parent> {
        let any = |_| self.parents.get(rng.below(self.parents.len().max(1) as u64) as usize);
        (0..CANDIDATES).filter_map(any).max_by(|a, b| self.value(a).total_cmp(&self.value(b)))
    }

    /// A feature that few runs reached counts for more.
    fn value(&self, parent: &Parent) -> f64 {
        parent.reached.iter().map(|feature| 1.0 / self.reached[feature] as f64).sum()
    }
}

/// Where runs come from.
#[derive(Clone, Debug)]
pub enum Source {
    /// Each seed draws its faults by this profile.
    Profile(Profile),
    /// The coverage of earlier runs chooses the faults.
    Steered(Steering),
}

impl Source {
    /// The run of `seed`.
    pub fn options(&self, seed: u64, length: Duration) -> Options {
        match self {
            Source::Profile(profile) => Options::of_profile(seed, length, profile),
            Source::Steered(steering) => steering.choose(seed, length),
        }
    }

    /// The run of `report` is over.
    pub fn learn(&mut self, report: &Report) {
        if let Source::Steered(steering) = self {
            steering.learn(report);
        }
    }

    /// Its name on the command line.
    pub fn name(&self) -> &str {
        match self {
            Source::Profile(profile) => profile.name(),
            Source::Steered(_) => "steered",
        }
    }
}

impl FromStr for Source {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "steered" => Ok(Source::Steered(Steering::default())),
            _ => text.parse().map(Source::Profile),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::LENGTH;

    #[test]
    fn the_run_that_reached_something_rare_is_varied_most() {
        let parent = |seed, reached| Parent { knobs: Knobs::draw(seed), plan: Plan::empty(LENGTH), reached };
        let parents = vec![parent(0, vec![1, 2]), parent(1, vec![3]), parent(2, vec![1, 2])];
        let steering = Steering { reached: [(1, 50), (2, 50), (3, 1)].into(), parents };
        let mut rng = Rng::new(1);
        let rare = (0..100).filter(|_| steering.parent(&mut rng).unwrap().knobs.seed == 1).count();
        assert!((80..100).contains(&rare), "{rare} of 100");
    }
}
