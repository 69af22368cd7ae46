//! Steers the search. For each feature the corpus keeps a few beginnings of schedules that reached it, and new
//! schedules begin like those of rare features.

use std::{collections::BTreeMap, sync::Arc};

use matrixkv::types::Rng;

use super::{
    mix::{any, pick},
    schedule::{Family, Features, Played},
};
use crate::check::Feature;

/// The share of schedules that owe nothing to earlier ones.
const FRESH: f64 = 0.5;
/// Of so many random features, the rarest is chosen.
const CANDIDATES: usize = 4;
/// Beginnings for each feature. A feature does not show all that matters, so a single one may lead nowhere.
const BEGINNINGS_MAX: usize = 6;
/// A longer beginning is not kept: schedules that grow in each generation would make the search slow.
const COMMANDS_MAX: usize = 200;

/// How a schedule begins.
#[derive(Clone)]
pub(super) enum Start {
    Fresh,
    /// Like so many commands of an earlier one.
    After(Arc<Played>, usize),
}

#[derive(Default)]
struct Entry {
    /// The newest last.
    beginnings: Vec<Start>,
    /// Schedules that reached the feature by themselves, or were begun from it.
    uses: u64,
}

#[derive(Default)]
pub(super) struct Corpus {
    entries: BTreeMap<(Family, Feature), Entry>,
    families: BTreeMap<Family, Vec<Feature>>,
}

impl Corpus {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// The features that a schedule reached while it repeated an earlier one are not its own.
    pub fn learn(&mut self, played: Played, features: Features) {
        let own = played.repeated + 1..=COMMANDS_MAX;
        let played = Arc::new(played);
        for ((family, feature), commands) in features.into_iter().filter(|(_, commands)| own.contains(commands)) {
            let entry = self.entries.entry((family, feature)).or_default();
            match entry.beginnings.len() {
                0 => self.families.entry(family).or_default().push(feature),
                BEGINNINGS_MAX => drop(entry.beginnings.remove(0)),
                _ => {}
            }
            entry.beginnings.push(Start::After(played.clone(), commands));
            entry.uses += 1;
        }
    }

    /// Each family has the same chance, however many features it has.
    pub fn choose(&mut self, rng: &mut Rng) -> Start {
        let families: Vec<_> = self.families.keys().copied().collect();
        let Some(family) = any(rng, &families).filter(|_| !rng.chance(FRESH)) else { return Start::Fresh };
        let candidates = (0..CANDIDATES).map(|_| (family, pick(rng, &self.families[&family])));
        let rarest = candidates.min_by_key(|feature| self.entries[feature].uses).expect("there are candidates");
        let entry = self.entries.get_mut(&rarest).expect("each listed feature has an entry");
        entry.uses += 1;
        pick(rng, &entry.beginnings)
    }
}
