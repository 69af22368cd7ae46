//! Steers the search. A feature is a probe, two probes close together, three facts in a row, or two kinds of messages
//! that may meet at a store. For each the corpus keeps the shortest beginning of a schedule that reached it, and new
//! schedules begin like those of the rarest features.

use std::{collections::BTreeMap, sync::Arc};

use matrixkv::types::Rng;

use super::schedule::{Features, Played};
use crate::check::Feature;

/// The share of schedules that owe nothing to earlier ones.
const FRESH: f64 = 0.5;
/// Of so many random features, the rarest is chosen.
const CANDIDATES: usize = 12;
/// A longer beginning is not kept: schedules that grow in each generation would make the search slow.
const COMMANDS_MAX: usize = 200;

/// How a schedule begins.
pub(super) enum Start {
    Fresh,
    /// Like so many commands of an earlier one.
    After(Arc<Played>, usize),
}

struct Entry {
    played: Arc<Played>,
    commands: usize,
    /// Schedules that reached the feature, or were begun from it.
    uses: u64,
}

#[derive(Default)]
pub(super) struct Corpus {
    entries: Vec<Entry>,
    places: BTreeMap<Feature, usize>,
}

impl Corpus {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn learn(&mut self, played: Played, features: Features) {
        let played = Arc::new(played);
        for (feature, commands) in features.into_iter().filter(|(_, commands)| *commands <= COMMANDS_MAX) {
            let place = *self.places.entry(feature).or_insert(self.entries.len());
            if place == self.entries.len() {
                self.entries.push(Entry { played: played.clone(), commands, uses: 0 });
            }
            let entry = &mut self.entries[place];
            entry.uses += 1;
            if commands <= entry.commands {
                (entry.played, entry.commands) = (played.clone(), commands);
            }
        }
    }

    pub fn choose(&mut self, rng: &mut Rng) -> Start {
        if self.entries.is_empty() || rng.chance(FRESH) {
            return Start::Fresh;
        }
        let candidates = (0..CANDIDATES).map(|_| rng.below(self.entries.len() as u64) as usize);
        let rarest = candidates.min_by_key(|place| self.entries[*place].uses).expect("there are candidates");
        let entry = &mut self.entries[rarest];
        entry.uses += 1;
        Start::After(entry.played.clone(), entry.commands)
    }
}
