//! Scenarios turn a seed into the knobs and the plan of a run.
//!
//! Most runs are [crossed](crossed::CROSSED): small, short and busy, with many [features] at once. The *directed*
//! scenarios cover what those runs miss, such as bounds in time, faults that are never healed, and lost disks. A
//! [`Profile`] gives the scenarios their weights.
//!
//! To add a scenario, write a file with a [`Scenario`], and name it in the list below.

mod coverage;
mod crossed;
mod draft;
mod faults;
pub mod features;

pub use self::coverage::Coverage;
use self::draft::Draft;
pub use crate::plan::{LENGTH, Length};
use crate::{
    knobs::{Knobs, seeded_rng},
    plan::{Plan, Profile},
};

/// A kind of run.
pub struct Scenario {
    /// Its name in reports.
    pub name: &'static str,
    /// Sets the knobs of the draft, and returns the plan.
    draw: fn(&mut Draft) -> Plan,
    /// The counters that show that its faults happened and that its checks reached a verdict.
    pub audits: &'static [&'static str],
}

macro_rules! directed {
    ($($file:ident::{$($scenario:ident),*},)*) => {
        $(mod $file;)*

        /// The directed scenarios, which consecutive seeds take in turn.
        pub const DIRECTED: &[&Scenario] = &[$($(&$file::$scenario,)*)*];
    };
}

directed! {
    failover::{FAILOVER, CONNECTIONS, FAULTY_MINORITY},
    lasting::{SLOW_NODE, BAD_DISK, LAST_COPY},
    random::{RANDOM},
    corruption::{CORRUPTION},
    wide::{WIDE},
    placement::{PLACEMENT},
    membership::{REMOVAL, LOST_DISK, DISASTER},
    keyspace::{KEYSPACE, LAGGING_READERS},
    upgrade::{UPGRADE},
    copies::{DRILL, OLD_COPIES, VOLUME_SNAPSHOTS},
    settings::{SETTINGS},
    ageing::{AGEING},
    bulk::{BULK},
    defaults::{DEFAULTS},
}

impl Scenario {
    /// The scenario of `seed` under `profile`.
    pub fn of(seed: u64, profile: &Profile) -> &'static Scenario {
        choose(seed, profile).0
    }
}

/// The knobs and the plan of `seed`. A plain duration is the longest time that the plan may take.
pub fn draw(seed: u64, length: impl Into<Length>, profile: &Profile) -> (Knobs, Plan) {
    let (scenario, turn) = choose(seed, profile);
    let mut draft = Draft::new(seed, turn, length.into(), profile);
    let plan = (scenario.draw)(&mut draft);
    (draft.knobs, plan)
}

/// Returns the scenario of `seed`, and the number by which that scenario picks among its variants.
fn choose(seed: u64, profile: &Profile) -> (&'static Scenario, u64) {
    if profile.has_lasting_fault() {
        return (&lasting::ANY_LASTING_FAULT, seed);
    }
    // Directed scenarios rotate, because chance would leave one out for hundreds of seeds. The first seed is not
    // directed, so that it shows a typical run.
    if profile.directed_every > 0 && seed % profile.directed_every == profile.directed_every - 1 {
        let (number, count) = (seed / profile.directed_every, DIRECTED.len() as u64);
        return (DIRECTED[(number % count) as usize], number / count);
    }
    let by_chance = [
        (&lasting::BAD_DISK, profile.lasting_disk_fault),
        (&lasting::SLOW_NODE, profile.lasting_slow_fault),
        (&failover::FAILOVER, profile.trial),
        (&crossed::CROSSED, profile.aimed),
    ];
    let chosen = by_chance.into_iter().find(|(scenario, chance)| seeded_rng(seed, scenario.name).chance(*chance));
    (chosen.map_or(&random::RANDOM, |(scenario, _)| scenario), seed)
}
