//! Guides the search by coverage. For each coverage feature the corpus keeps a few schedule prefixes that reached it,
//! and new schedules start with the prefixes of rare features.

use std::{collections::BTreeMap, sync::Arc};

use matrixkv::types::Rng;

use super::{
    mix::{any, pick},
    schedule::{FeatureKind, Features, Played},
};
use crate::check::Feature;

/// Fraction of schedules that start from scratch.
const FRESH: f64 = 0.5;
/// Number of features sampled at random, of which the rarest is chosen.
const CANDIDATES: usize = 4;
/// Maximum number of prefixes per feature. A feature does not capture all relevant state, so a single prefix may lead
/// nowhere.
const BEGINNINGS_MAX: usize = 6;
/// Maximum length of a prefix. Schedules that grew with each generation would slow the search down.
const COMMANDS_MAX: usize = 200;

/// How a schedule begins.
#[derive(Clone)]
pub(super) enum Start {
    Fresh,
    /// With this many commands of an earlier schedule.
    After(Arc<Played>, usize),
}

#[derive(Default)]
struct Entry {
    /// Prefixes that reached the feature, oldest first.
    beginnings: Vec<Start>,
    /// Number of schedules that reached the feature on their own, or started from one of its prefixes.
    uses: u64,
}

#[derive(Default)]
pub(super) struct Corpus {
    entries: BTreeMap<(FeatureKind, Feature), Entry>,
    by_kind: BTreeMap<FeatureKind, Vec<Feature>>,
}

impl Corpus {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Adds the prefixes with which a schedule reached its features. Skips features that it reached while replaying an
    /// earlier schedule.
    pub fn learn(&mut self, played: Played, features: Features) {
        let own = played.repeated + 1..=COMMANDS_MAX;
        let played = Arc::new(played);
        for ((kind, feature), commands) in features.into_iter().filter(|(_, commands)| own.contains(commands)) {
            let entry = self.entries.entry((kind, feature)).or_default();
            match entry.beginnings.len() {
                0 => self.by_kind.entry(kind).or_default().push(feature),
                BEGINNINGS_MAX => drop(entry.beginnings.remove(0)),
                _ => {}
            }
            entry.beginnings.push(Start::After(played.clone(), commands));
            entry.uses += 1;
        }
    }

    /// Chooses how the next schedule starts. Each kind of feature is equally likely, however many features it has.
    pub fn choose(&mut self, rng: &mut Rng) -> Start {
        let kinds: Vec<_> = self.by_kind.keys().copied().collect();
        let Some(kind) = any(rng, &kinds).filter(|_| !rng.chance(FRESH)) else { return Start::Fresh };
        let candidates = (0..CANDIDATES).map(|_| (kind, pick(rng, &self.by_kind[&kind])));
        let rarest = candidates.min_by_key(|feature| self.entries[feature].uses).expect("there are candidates");
        let entry = self.entries.get_mut(&rarest).expect("each listed feature has an entry");
        entry.uses += 1;
        pick(rng, &entry.beginnings)
    }
}
