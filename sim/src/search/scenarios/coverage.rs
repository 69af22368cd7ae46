//! What a set of runs has tested, and what it never reached.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use matrixkv::{buggify, probe};

use super::{DIRECTED, Scenario, features};
use crate::{plan::Profile, record::Counters};

/// The sums over some runs.
#[derive(Default)]
pub struct Coverage {
    /// The counters of all runs together.
    pub counters: Counters,
    runs_by_scenario: BTreeMap<&'static str, u64>,
    /// The runs that have judged each feature.
    runs_by_feature: BTreeMap<&'static str, u64>,
    /// The probes that something other than a cluster has reached.
    other_probes: BTreeSet<&'static str>,
}

impl Coverage {
    /// Adds a run of `scenario` with these `counters`.
    pub fn add(&mut self, scenario: &Scenario, counters: &Counters) {
        self.counters.add_all(counters);
        *self.runs_by_scenario.entry(scenario.name).or_default() += 1;
        for feature in features::ALL.iter().filter(|feature| counters.get(feature.audits[0]) > 0) {
            *self.runs_by_feature.entry(feature.name).or_default() += 1;
        }
    }

    /// Counts these probes as reached.
    pub fn add_probes(&mut self, probes: impl IntoIterator<Item = &'static str>) {
        self.other_probes.extend(probes);
    }

    /// The kinds of faults that were never drawn, or always skipped.
    pub fn missing_faults(&self) -> BTreeSet<&'static str> {
        Profile::all().kinds().filter(|kind| self.counters.faults(kind) == 0).collect()
    }

    /// The audits of features and scenarios that never counted.
    pub fn missing_audits(&self) -> BTreeSet<&'static str> {
        let of_features = features::ALL.iter().flat_map(|feature| feature.audits);
        let audits = of_features.chain(DIRECTED.iter().flat_map(|scenario| scenario.audits));
        audits.copied().filter(|audit| self.counters.get(audit) == 0).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let probes = probe::all_probes().into_iter().map(|probe| probe.description);
        let probes =
            probes.filter(|probe| self.counters.reaches(probe).runs == 0 && !self.other_probes.contains(probe));
        let sites = buggify::all_sites().into_iter().map(|site| site.name);
        let scenarios = DIRECTED.iter().map(|scenario| scenario.name);
        for (title, names) in [
            ("probes that were never reached", probes.collect()),
            ("sites that never struck", sites.filter(|site| self.counters.strikes(site) == 0).collect()),
            ("faults that never happened", self.missing_faults()),
            ("audits that never counted", self.missing_audits()),
            ("scenarios that never ran", scenarios.filter(|name| !self.runs_by_scenario.contains_key(name)).collect()),
        ] {
            writeln!(f, "{title}: {}", names.len())?;
            names.iter().try_for_each(|name| writeln!(f, "  {name}"))?;
        }
        writeln!(f, "runs that judged each feature:")?;
        for feature in features::ALL {
            writeln!(f, "  {:>6}  {}", self.runs_by_feature.get(feature.name).unwrap_or(&0), feature.name)?;
        }
        Ok(())
    }
}
