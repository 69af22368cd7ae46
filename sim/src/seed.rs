//! The knobs and the plan of a seed.
//!
//! A seed belongs to two [families](crate::workload::Family). Each shapes the cluster for a rare situation, and names
//! the faults that lead there. Random faults in a cluster with all features would seldom do so.

use std::time::Duration;

use matrixkv::types::Rng;

use crate::{
    knobs::{Knobs, pick, seeded_rng},
    plan::{Plan, Profile},
    workload::{self, Family},
};

/// The families of most seeds, and of the few in which many features meet.
const FAMILIES: usize = 2;
const MANY_FAMILIES: usize = 5;
const MANY: f64 = 0.03;

/// The length of a run is the longest one divided by one of these.
pub(crate) const DIVISORS: [u32; 3] = [1, SHORT, BEFORE_LASTING_FAULT];
const SHORT: u32 = 2;
const BEFORE_LASTING_FAULT: u32 = 8;

/// The kinds whose healing only a trial can judge.
const OF_CONNECTIONS: [&str; 6] = ["cut-link", "names-lag", "names-swap", "names-fail", "names-slow", "wrong-address"];

/// The run of `seed`, which takes `length` at most.
pub fn draw(seed: u64, length: Duration, profile: &Profile) -> (Knobs, Plan) {
    if let Some(knobs) = profile.lasting_knobs(seed) {
        // The checks of a lasting fault need a cluster that other faults have left whole.
        let plan = match profile.has_lasting_fault() {
            true => Plan::draw(&knobs, length, profile),
            false => Plan::empty(length / BEFORE_LASTING_FAULT),
        };
        return (knobs, plan);
    }
    let (mut knobs, mut rng) = (Knobs::draw(seed), seeded_rng(seed, "families"));
    workload::draw(&mut knobs);
    let families = draw_families(&mut rng);
    families.iter().for_each(|family| (family.knobs)(&mut knobs, &mut seeded_rng(seed, family.name)));
    workload::Etcd::add_to_some(&mut knobs);
    let knobs = knobs.with_enough_time();
    let kinds: Vec<_> = families.iter().flat_map(|family| family.faults).copied().collect();
    let sources = families.iter().flat_map(|family| family.sources).copied().collect();
    if rng.chance(profile.trial()) && !knobs.old_builds {
        let kinds = if rng.chance(0.3) { &OF_CONNECTIONS[..] } else { &kinds };
        return draw_trial(knobs.for_trial(), length / SHORT, profile, pick(&mut rng, kinds));
    }
    let divisor = if rng.chance(profile.short()) { SHORT } else { 1 };
    let (length, density) = (length / divisor, 1.0 / f64::from(divisor));
    let plan = if rng.chance(profile.aimed()) {
        // Nothing is demanded of the requests after the healing, so little time is left for them.
        let plan = Plan { heal_at: length * 9 / 10, ..Plan::empty(length) };
        plan.with_drawn_faults(&knobs, &profile.aimed_at(&kinds, sources, density))
    } else {
        Plan::draw(&knobs, length, profile)
    };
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
        for Family { name, faults, sources, .. } in workload::families() {
            assert!(!faults.is_empty(), "{name}");
            for fault in *faults {
                assert!(kinds.iter().any(|kind| kind.name == *fault), "{name}: {fault}");
            }
            for source in *sources {
                assert!(probes.iter().any(|probe| probe.file.contains(source)), "{name}: {source}");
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
}
