//! What some runs have not tested.

use std::{collections::BTreeSet, fmt};

use matrixkv::{buggify, probe};

use super::SITUATIONS;
use crate::{plan::Profile, record::Counters};

/// The names of all that the runs never reached.
pub struct Gaps {
    /// Rare situations in the server's code.
    pub probes: BTreeSet<&'static str>,
    /// Sites of faults at inner calls.
    pub sites: BTreeSet<&'static str>,
    /// Kinds of faults that were never drawn, or always skipped.
    pub faults: BTreeSet<&'static str>,
    /// The counters of audits.
    pub audits: BTreeSet<&'static str>,
}

impl Gaps {
    /// The gaps of the runs whose counters add up to these.
    pub fn of(counters: &Counters) -> Gaps {
        let probes = probe::all_probes().into_iter().map(|probe| probe.description);
        let sites = buggify::all_sites().into_iter().map(|site| site.name);
        let audits = SITUATIONS.iter().flat_map(|situation| situation.audits).copied();
        Gaps {
            probes: probes.filter(|probe| counters.reaches(probe).runs == 0).collect(),
            sites: sites.filter(|site| counters.strikes(site) == 0).collect(),
            faults: Profile::all().kinds().filter(|kind| counters.faults(kind) == 0).collect(),
            audits: audits.filter(|audit| counters.get(audit) == 0).collect(),
        }
    }
}

impl fmt::Display for Gaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (title, names) in [
            ("probes that were never reached", &self.probes),
            ("sites that never struck", &self.sites),
            ("faults that never happened", &self.faults),
            ("audits that never counted", &self.audits),
        ] {
            writeln!(f, "{title}: {}", names.len())?;
            names.iter().try_for_each(|name| writeln!(f, "  {name}"))?;
        }
        Ok(())
    }
}
