//! Chooses the faults of runs by what earlier runs reached (`check/coverage.rs`). Most runs consist of [`episode`]s.
//! An episode that reached rare features becomes a parent, and later runs have variations of it.
//!
//! Invariant: the same runs, learnt in the same order, give the same choices.

mod episode;

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use matrixkv::types::Rng;

use self::episode::Episode;
use crate::{
    check::{Feature, Reached},
    knobs::{pick, seeded_rng},
    plan::{Plan, Profile},
    run::{Options, Report, Verdict},
    seed::Length,
};

/// The chance that a run is drawn from one of [`PROFILES`], which have the faults and knobs that episodes lack.
const ORDINARY: f64 = 0.2;

const PROFILES: [&str; 5] = ["all", "calm", "storm", "disk", "membership"];

/// The chance that an episode has no parent.
const FRESH: f64 = 0.3;

/// Episodes that are kept as parents: those with the rarest features.
const PARENTS_MAX: usize = 32;

/// The episodes of a run, each with its start.
type Episodes = Vec<(Duration, Episode)>;

/// Chooses runs.
#[derive(Clone, Debug, Default)]
pub struct Steering {
    /// How many runs reached each feature.
    runs: BTreeMap<Feature, u64>,
    parents: Vec<(Episode, Vec<Feature>)>,
}

impl Steering {
    /// The run of `seed`.
    fn choose(&self, seed: u64, length: Length) -> (Options, Episodes) {
        let rng = &mut seeded_rng(seed, "steering");
        if rng.chance(ORDINARY) {
            let profile = pick(rng, &PROFILES).parse().expect("the built-in profiles are valid");
            return (Options::of_profile(seed, length, &profile), Vec::new());
        }
        let (knobs, mut plan) = (episode::knobs(seed), Plan::empty(length.longest()));
        let episodes: Episodes = episode::starts(&plan).into_iter().map(|at| (at, self.next_episode(rng))).collect();
        for (at, episode) in &episodes {
            plan = episode.faults(&knobs, rng).into_iter().fold(plan, |plan, fault| plan.with(*at, fault));
        }
        (Options::of_plan(knobs, plan), episodes)
    }

    fn next_episode(&self, rng: &mut Rng) -> Episode {
        if self.parents.is_empty() || rng.chance(FRESH) {
            return Episode::draw(rng);
        }
        let (parent, _) = self.parents[rng.below(self.parents.len() as u64) as usize];
        parent.vary(rng)
    }

    /// A run that fails gives no parents: the same failure would come again and again.
    fn learn(&mut self, reports: &[Report]) {
        let passed = reports.iter().filter(|report| report.verdict() == Verdict::Passed);
        // The parents have not changed since these runs were chosen, so each seed gives its episodes again.
        let runs: Vec<_> = passed
            .map(|report| (self.choose(report.knobs.seed, report.plan.end_at.into()).1, &report.reached))
            .collect();
        runs.into_iter().for_each(|(episodes, reached)| self.add_parents(episodes, reached));
    }

    /// An episode gets the features that its run first reached during it.
    fn add_parents(&mut self, episodes: Episodes, reached: &Reached) {
        reached.keys().for_each(|feature| *self.runs.entry(*feature).or_default() += 1);
        for (start, episode) in episodes {
            let during = reached.iter().filter(|(_, at)| (start..start + episode::PERIOD).contains(*at));
            self.parents.push((episode, during.map(|(feature, _)| *feature).collect()));
        }
        // With the square, one rare feature counts for more than the many common ones of a run's first episode.
        let rarity =
            |features: &[Feature]| features.iter().map(|feature| 1.0 / self.runs[feature].pow(2) as f64).sum::<f64>();
        self.parents.sort_by(|(_, a), (_, b)| rarity(b).total_cmp(&rarity(a)));
        self.parents.truncate(PARENTS_MAX);
    }
}

/// Where runs come from.
#[derive(Clone, Debug)]
pub enum Source {
    /// Each seed draws its faults by this profile.
    Profile(Profile),
    /// As the first steered runs, before there is any coverage: for measuring what the coverage adds.
    Episodes,
    /// The coverage of earlier runs chooses the faults.
    Steered(Steering),
}

impl Source {
    /// The run of `seed`.
    pub fn options(&self, seed: u64, length: impl Into<Length>) -> Options {
        let length = length.into();
        match self {
            Source::Profile(profile) => Options::of_profile(seed, length, profile),
            Source::Episodes => Steering::default().choose(seed, length).0,
            Source::Steered(steering) => steering.choose(seed, length).0,
        }
    }

    /// The runs that were chosen since the last call are over.
    pub fn learn(&mut self, reports: &[Report]) {
        if let Source::Steered(steering) = self {
            steering.learn(reports);
        }
    }

    /// Its name on the command line.
    pub fn name(&self) -> &str {
        match self {
            Source::Profile(profile) => profile.name(),
            Source::Episodes => "episodes",
            Source::Steered(_) => "steered",
        }
    }
}

impl FromStr for Source {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "episodes" => Ok(Source::Episodes),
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
    use crate::{
        plan_file::{PlanFile, check},
        run::LENGTH,
    };

    #[test]
    fn the_episode_that_reached_something_rare_stays_a_parent() {
        let (mut steering, rng) = (Steering::default(), &mut Rng::new(1));
        let (common, rare) = (Episode::draw(rng), Episode::draw(rng));
        let (first, second) = (Duration::ZERO, episode::PERIOD);
        for run in 0..100 {
            let mut reached: Reached = (0..50).map(|feature| (feature, first)).collect();
            reached.extend((run == 60).then_some((50, second)));
            steering.add_parents(vec![(first, common), (second, rare)], &reached);
        }
        assert_eq!((steering.parents.len(), &steering.parents[0]), (PARENTS_MAX, &(rare, vec![50])));
        steering.parents.truncate(1);
        let repeated = (0..1000).filter(|_| steering.next_episode(rng) == rare).count();
        assert!((50..400).contains(&repeated), "{repeated} of 1000 episodes are their parent");
    }

    /// No seed repeats a steered run, so a failure is kept as a file.
    #[test]
    fn a_steered_run_is_a_valid_plan_file() {
        for seed in 0..20 {
            let Options { knobs, plan, .. } = Source::Episodes.options(seed, LENGTH);
            assert_eq!(check(&knobs, &plan), Ok(()), "seed {seed}");
            let file = PlanFile { about: None, bug: None, breaks: None, knobs, plan };
            let read = PlanFile::parse(&file.text().unwrap()).unwrap();
            assert!(read.knobs == file.knobs && read.plan == file.plan, "seed {seed}");
        }
    }
}
