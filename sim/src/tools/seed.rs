//! The knobs and the plan of a seed.
//!
//! A [focused](crate::focus) seed has one situation. A mixed seed belongs to two [families](crate::workload::Family).
//! Each shapes the cluster for a rare situation, and names the faults that lead there. Random faults in a cluster with
//! all features would seldom do so.

use matrixkv::types::Rng;

pub use crate::plan::{LENGTH, Length};
use crate::{
    focus::Situation,
    knobs::{Knobs, pick, seeded_rng},
    plan::{OF_CONNECTIONS, Plan, Profile},
    workload::{self, Family, Workload},
};

/// The families of most seeds, and of the few in which many features meet.
const FAMILIES: usize = 2;
const MANY_FAMILIES: usize = 5;
const MANY: f64 = 0.03;

/// A seed that may choose its length divides the longest one by one of these.
const SHORT: u32 = 2;
const BEFORE_LASTING_FAULT: u32 = 8;

/// The run of `seed`. A plain duration is the longest time that it may take.
pub fn draw(seed: u64, length: impl Into<Length>, profile: &Profile) -> (Knobs, Plan) {
    let length = length.into();
    if profile.is_focused() {
        return Situation::of(seed).draw(seed, length);
    }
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
    if !is_dense {
        workload::Backups::add_to_some(&mut knobs);
    }
    workload::Etcd::add_to_some(&mut knobs);
    let knobs = knobs.with_enough_time();
    let kinds: Vec<_> = families.iter().flat_map(|family| family.faults).copied().collect();
    let areas = families.iter().flat_map(|family| family.areas).copied().collect();
    if rng.chance(profile.trial()) && !knobs.old_builds && !is_dense {
        let kinds = if rng.chance(0.3) { &OF_CONNECTIONS[..] } else { &kinds };
        let knobs = knobs.for_trial();
        let plan = Plan::draw_trial(&knobs, length.part(SHORT), profile, pick(&mut rng, kinds));
        return (knobs, plan);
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::fault::Fault;

    #[test]
    fn each_family_names_faults_and_probes_that_exist() {
        let (kinds, probes) = (Fault::kinds(), matrixkv::probe::all_probes());
        for Family { name, faults, areas, .. } in workload::families() {
            assert!(!faults.is_empty(), "{name}");
            for fault in *faults {
                assert!(kinds.iter().any(|kind| kind.name == *fault), "{name}: {fault}");
            }
            for area in *areas {
                assert!(probes.iter().any(|probe| probe.subsystem == *area), "{name}: {area:?}");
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
