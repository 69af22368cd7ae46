//! Chooses the seeds of a hunt. The situations take their turns by their shares, and every third run goes to the one that
//! is nearest to what the hunt has hardly reached. Only the choice depends on earlier runs, so a seed repeats by itself.

use std::collections::BTreeMap;

use matrixkv::{buggify, probe};

use super::{SITUATIONS, Situation};
use crate::record::Counters;

/// One run in so many is steered.
const STEERED_EVERY: u64 = 3;

/// A probe is rare until so many runs have reached it.
const RARE_RUNS: u64 = 3;

/// The state of one hunt.
pub struct Steering {
    first_seed: u64,
    runs: u64,
    by_situation: BTreeMap<&'static str, Tried>,
}

#[derive(Default)]
struct Tried {
    last_seed: Option<u64>,
    steered: u32,
    counters: Counters,
}

impl Steering {
    /// A hunt that uses the seeds from `first_seed` on.
    pub fn new(first_seed: u64) -> Steering {
        let by_situation = SITUATIONS.iter().map(|situation| (situation.name, Tried::default())).collect();
        Steering { first_seed, runs: 0, by_situation }
    }

    /// The next seed. `all` has the counters of the whole hunt.
    pub fn next(&mut self, all: &Counters) -> u64 {
        self.runs += 1;
        let promise = |situation: &Situation| {
            let tried = &self.by_situation[situation.name];
            // A gap that a situation cannot close must not keep the hunt there.
            gaps_near(situation, &tried.counters, all) as f64 / f64::from(1 + tried.steered)
        };
        let steered = self.runs.is_multiple_of(STEERED_EVERY).then(|| {
            let promises = SITUATIONS.iter().map(|situation| (promise(situation), situation));
            promises.max_by(|a, b| a.0.total_cmp(&b.0)).expect("there are situations").1
        });
        let name =
            steered.unwrap_or_else(|| Situation::of(self.first_seed + self.runs - self.runs / STEERED_EVERY - 1)).name;
        let tried = self.by_situation.get_mut(name).expect("each situation is listed");
        tried.steered += u32::from(steered.is_some());
        let unused = tried.last_seed.map_or(self.first_seed, |last| last + 1)..;
        *tried
            .last_seed
            .insert(unused.into_iter().find(|seed| Situation::of(*seed).name == name).expect("it has a share"))
    }

    /// The run of `seed` has these counters.
    pub fn learn(&mut self, seed: u64, counters: &Counters) {
        self.by_situation
            .get_mut(Situation::of(seed).name)
            .expect("each situation is listed")
            .counters
            .add_all(counters);
    }
}

/// The number of probes, sites, faults and audits that `situation` aims at and that no run has reached, and of the rare
/// probes that its `own` runs have reached.
fn gaps_near(situation: &Situation, own: &Counters, all: &Counters) -> usize {
    let areas = situation.areas();
    let probes = probe::all_probes().into_iter().filter(|probe| match all.reaches(probe.description).runs {
        0 => areas.contains(&probe.subsystem),
        runs => runs < RARE_RUNS && own.reaches(probe.description).runs > 0,
    });
    let sites =
        buggify::all_sites().into_iter().filter(|site| areas.contains(&site.subsystem) && all.strikes(site.name) == 0);
    let faults = situation.families().flat_map(|family| family.faults).filter(|kind| all.faults(kind) == 0);
    let audits = situation.audits.iter().filter(|audit| all.get(audit) == 0);
    probes.count() + sites.count() + faults.count() + audits.count()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_hunt_turns_to_its_gaps_and_repeats_no_seed() {
        let mut all = Counters::default();
        let is_reached = |probe: &probe::Probe| probe.subsystem != probe::Subsystem::Users;
        for probe in probe::all_probes().into_iter().filter(is_reached) {
            all.probe(probe.description, 1);
        }
        buggify::all_sites().iter().for_each(|site| all.strike(site.name, 1));
        crate::fault::Fault::kinds().iter().for_each(|kind| all.fault(kind.name));
        SITUATIONS.iter().flat_map(|situation| situation.audits).for_each(|audit| all.add(*audit, 1));
        let mut steering = Steering::new(17);
        let seeds = Vec::from_iter((0..30).map(|_| steering.next(&all)));
        assert!(seeds.iter().filter(|seed| Situation::of(**seed).name == "users").count() >= 10);
        assert_eq!(BTreeSet::from_iter(&seeds).len(), seeds.len());
    }
}
