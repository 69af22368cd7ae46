//! The knobs and the plan of a seed.
//!
//! A seed belongs to two [families](crate::workload::Family). Each shapes the cluster for a rare situation, and names
//! the faults that lead there. Random faults in a cluster with all features would seldom do so.

use std::{fmt, time::Duration};

use matrixkv::types::Rng;

use crate::{
    knobs::{Knobs, pick, seeded_rng},
    plan::{Plan, Profile},
    show,
    workload::{self, Family, Workload},
};

/// The simulated time of the longest seeds by default.
pub const LENGTH: Duration = Duration::from_secs(60);

/// The families of most seeds, and of the few in which many features meet.
const FAMILIES: usize = 2;
const MANY_FAMILIES: usize = 5;
const MANY: f64 = 0.03;

/// A seed that may choose its length divides the longest one by one of these.
const SHORT: u32 = 2;
const BEFORE_LASTING_FAULT: u32 = 8;

/// The kinds whose healing only a trial can judge.
const OF_CONNECTIONS: [&str; 6] = ["cut-link", "names-lag", "names-swap", "names-fail", "names-slow", "wrong-address"];

/// The simulated time of a seed's plan.
#[derive(Clone, Copy, Debug)]
pub enum Length {
    /// The seed takes this time or a part of it, since many short runs find more bugs than a few long ones.
    AtMost(Duration),
    /// Every seed takes this time, for example to reach a slow timer.
    Exactly(Duration),
}

impl Length {
    /// The meaning of `--seconds`, and of its absence.
    pub fn of_flag(seconds: Option<u64>) -> Length {
        seconds.map_or(Length::AtMost(LENGTH), |seconds| Length::Exactly(Duration::from_secs(seconds)))
    }

    /// The time of the longest seeds.
    pub fn longest(self) -> Duration {
        self.part(1)
    }

    /// The time of a seed that would divide the longest one by `divisor`.
    fn part(self, divisor: u32) -> Duration {
        match self {
            Length::AtMost(longest) => longest / divisor,
            Length::Exactly(length) => length,
        }
    }
}

impl From<Duration> for Length {
    fn from(longest: Duration) -> Length {
        Length::AtMost(longest)
    }
}

impl fmt::Display for Length {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Length::AtMost(longest) => write!(f, "up to {}", show::time(longest)),
            Length::Exactly(length) => write!(f, "{}", show::time(length)),
        }
    }
}

/// The run of `seed`. A plain duration is the longest time that it may take.
pub fn draw(seed: u64, length: impl Into<Length>, profile: &Profile) -> (Knobs, Plan) {
    let length = length.into();
    if let Some(knobs) = profile.lasting_knobs(seed) {
        // The checks of a lasting fault need a cluster that other faults have left whole.
        let plan = match profile.has_lasting_fault() {
            true => Plan::draw(&knobs, length.longest(), profile),
            false => Plan::empty(length.part(BEFORE_LASTING_FAULT)),
        };
        return (knobs, plan);
    }
    let (mut knobs, mut rng) = (Knobs::draw(seed), seeded_rng(seed, "families"));
    workload::draw(&mut knobs);
    let is_dense = workload::Etcd::has_own_seed(seed);
    let families = if is_dense { Vec::from_iter(workload::Etcd::FAMILIES) } else { draw_families(&mut rng) };
    families.iter().for_each(|family| (family.knobs)(&mut knobs, &mut seeded_rng(seed, family.name)));
    workload::Etcd::add_to_some(&mut knobs);
    let knobs = knobs.with_enough_time();
    let kinds: Vec<_> = families.iter().flat_map(|family| family.faults).copied().collect();
    let areas = families.iter().flat_map(|family| family.areas).copied().collect();
    if rng.chance(profile.trial()) && !knobs.old_builds && !is_dense {
        let kinds = if rng.chance(0.3) { &OF_CONNECTIONS[..] } else { &kinds };
        return draw_trial(knobs.for_trial(), length.part(SHORT), profile, pick(&mut rng, kinds));
    }
    let divisor = if rng.chance(profile.short()) { SHORT } else { 1 };
    let (length, density) = (length.part(divisor), 1.0 / f64::from(divisor));
    let mut plan = if rng.chance(profile.aimed()) {
        // Nothing is demanded of the requests after the healing, so little time is left for them.
        let plan = Plan { heal_at: length * 9 / 10, ..Plan::empty(length) };
        plan.with_drawn_faults(&knobs, &profile.aimed_at(&kinds, areas, density))
    } else {
        Plan::draw(&knobs, length, profile)
    };
    if is_dense {
        workload::Etcd::aim(&mut plan, &knobs, profile);
    }
    (knobs, plan)
}

/// Some families by their weights, in the order of their list.
fn draw_families(rng: &mut Rng) -> Vec<&'static Family> {
    let all = workload::families();
    let weighted = all.iter().enumerate().flat_map(|(place, family)| std::iter::repeat_n(place, family.weight));
    let (weighted, count) = (Vec::from_iter(weighted), if rng.chance(MANY) { MANY_FAMILIES } else { FAMILIES });
    let mut places = std::collections::BTreeSet::new();
    while places.len() < count {
        places.insert(pick(rng, &weighted));
    }
    places.into_iter().map(|place| all[place]).collect()
}

/// One fault, when the cluster has formed. The second half of the run is calm.
fn draw_trial(knobs: Knobs, length: Duration, profile: &Profile, kind: &str) -> (Knobs, Plan) {
    let mut plan = Plan { heal_at: length / 2, ..Plan::empty(length) };
    if profile.frequency(kind).is_some() {
        plan = plan.with_drawn_faults(&knobs, &profile.only(kind));
    }
    plan.faults.iter_mut().for_each(|timed| timed.at = timed.at.max(length / 6));
    (knobs, plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::Fault;

    #[test]
    fn each_family_names_faults_and_probes_that_exist() {
        let (kinds, probes) = (Fault::kinds(), matrixkv::probe::declared());
        for Family { name, faults, areas, .. } in workload::families() {
            assert!(!faults.is_empty(), "{name}");
            for fault in *faults {
                assert!(kinds.iter().any(|kind| kind.name == *fault), "{name}: {fault}");
            }
            for area in *areas {
                assert!(probes.iter().any(|probe| probe.area == *area), "{name}: {area:?}");
            }
        }
    }

    #[test]
    fn a_part_of_the_seeds_are_trials_and_few_are_long() {
        let length = Duration::from_secs(60);
        let runs: Vec<_> = (0..400).map(|seed| draw(seed, length, &Profile::all())).collect();
        let trials = runs.iter().filter(|(knobs, plan)| plan.is_trial(knobs) && !knobs.last_faults.is_empty()).count();
        let long = runs.iter().filter(|(_, plan)| plan.end_at == length).count();
        assert!((40..100).contains(&trials) && (40..120).contains(&long), "{trials} trials, {long} long runs");
    }

    /// The command in a report relies on this.
    #[test]
    fn a_seed_that_is_given_its_own_length_draws_the_same_run() {
        for seed in 0..100 {
            let own = draw(seed, Length::of_flag(None), &Profile::all());
            assert_eq!(draw(seed, Length::Exactly(own.1.end_at), &Profile::all()), own);
        }
    }
}
