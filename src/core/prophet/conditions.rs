//! Finds the stores that are much slower than their peers.
//!
//! Invariants:
//! - a delay counts only beside the median of the other stores, so a cluster that is equally slow has no slow store;
//! - fewer than half of the stores are slow;
//! - a slow store has to be quick for a while before it leads again, and twice as long after each relapse.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    types::{Instant, StoreId},
    wire::{Condition, SlowCause, SlowStore},
};

/// A store reports each second while there is something to report.
const REPORT_COUNTS_FOR: Duration = Duration::from_secs(4);
/// A store is slow after it has been suspected for this time. Peers that slow down with it have reported by then.
const SUSPECTED_FOR: Duration = Duration::from_secs(4);
/// The time for which a slow store has to be quick, and the number of times that it doubles.
const PROBATION: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u32 = 6;
/// A store that was not slow for this time has no relapse.
const FORGIVEN_AFTER: Duration = Duration::from_secs(3600);
/// An administrator who prefers a store for leaders is taken to know of a distance up to this one.
const PREFERRED_ROUND_TRIP_MAX: Duration = Duration::from_millis(150);

/// A cause, with the store's delay and the usual one.
type Finding = (SlowCause, (Duration, Duration));

#[derive(Clone, Debug)]
struct Suspect {
    finding: Finding,
    first_found: Instant,
    last_found: Instant,
    /// The time of the verdict, if there is one.
    slow_since: Option<Instant>,
}

/// The conditions of the stores, and the verdicts.
#[derive(Clone, Debug, Default)]
pub(super) struct Conditions {
    reports: BTreeMap<StoreId, (Condition, Instant)>,
    suspects: BTreeMap<StoreId, Suspect>,
    /// The number of earlier verdicts, and the end of the last one.
    relapses: BTreeMap<StoreId, (u32, Instant)>,
    /// The time of the next try to move Prophet's own leader.
    pub next_hand_over: Instant,
}

impl Conditions {
    pub fn hear(&mut self, condition: Condition, now: Instant) {
        self.reports.insert(condition.store, (condition, now));
    }

    pub fn has_damaged_file(&self, store: StoreId) -> bool {
        self.reports.get(&store).is_some_and(|(report, _)| report.has_damaged_file)
    }

    /// Whether the store is slow, or may be so soon.
    pub fn is_suspect(&self, store: StoreId) -> bool {
        self.suspects.contains_key(&store)
    }

    pub fn verdict(&self, store: StoreId, now: Instant) -> Option<SlowStore> {
        let Suspect { finding: (cause, delays), last_found, slow_since, .. } = *self.suspects.get(&store)?;
        let doublings = self.relapses.get(&store).map_or(0, |(count, _)| DOUBLINGS_MAX.min(*count));
        let probation = (PROBATION * (1 << doublings)).saturating_sub(now.since(last_found));
        Some(SlowStore { store, cause, delays, since: now.since(slow_since?), probation })
    }

    pub fn verdicts(&self, now: Instant) -> Vec<SlowStore> {
        self.suspects.keys().filter_map(|store| self.verdict(*store, now)).collect()
    }

    /// The first cause for which each of `stores` is slow now. The flag says whether it is preferred for leaders.
    fn findings(&self, stores: &[(StoreId, bool)]) -> BTreeMap<StoreId, Finding> {
        let mut found = BTreeMap::new();
        for (nth, cause) in SlowCause::ALL.into_iter().enumerate() {
            let delay = |store| self.reports.get(store).map_or(Duration::ZERO, |(report, _)| report.delays[nth]);
            let mut all: Vec<_> = stores.iter().map(|(store, _)| delay(store)).collect();
            all.sort_unstable();
            for (store, is_preferred) in stores {
                // The upper median without the slowest store.
                let usual = all[(all.len() - 1) / 2];
                let is_wanted_far = *is_preferred && cause == SlowCause::Network;
                let floor = if is_wanted_far { PREFERRED_ROUND_TRIP_MAX } else { cause.floor() };
                let limit = floor.max(usual * Condition::SLOW_FACTOR);
                // A delay near the limit must not end and begin a verdict again and again.
                let is_slow = self.suspects.get(store).is_some_and(|suspect| suspect.slow_since.is_some());
                if delay(store) > if is_slow { limit / 2 } else { limit } {
                    found.entry(*store).or_insert((cause, (delay(store), usual)));
                }
            }
        }
        found
    }

    /// Judges `stores`, which are all that are in use. Gives those with a new verdict, or with none any more.
    pub fn judge(&mut self, stores: &[(StoreId, bool)], now: Instant) -> Vec<(StoreId, Option<SlowStore>)> {
        self.reports.retain(|_, (_, at)| now.since(*at) <= REPORT_COUNTS_FOR);
        let found = self.findings(stores);
        self.suspects.retain(|store, suspect| suspect.slow_since.is_some() || found.contains_key(store));
        self.relapses.retain(|store, (_, at)| self.suspects.contains_key(store) || now.since(*at) < FORGIVEN_AFTER);
        for (store, finding) in found {
            let new = Suspect { finding, first_found: now, last_found: now, slow_since: None };
            let suspect = self.suspects.entry(store).or_insert(new);
            (suspect.finding, suspect.last_found) = (finding, now);
        }
        let mut news = Vec::new();
        for SlowStore { store, .. } in self.verdicts(now).into_iter().filter(|slow| slow.probation.is_zero()) {
            self.suspects.remove(&store);
            let count = self.relapses.get(&store).map_or(0, |(count, _)| *count);
            self.relapses.insert(store, (count + 1, now));
            news.push((store, None));
        }
        let is_minority = 2 * (self.verdicts(now).len() + 1) < stores.len();
        let is_due =
            |suspect: &Suspect| suspect.slow_since.is_none() && now.since(suspect.first_found) >= SUSPECTED_FOR;
        let due = self.suspects.iter_mut().filter(|(_, suspect)| is_minority && is_due(suspect));
        if let Some((&store, suspect)) = due.max_by_key(|(_, suspect)| suspect.finding.1.0) {
            suspect.slow_since = Some(now);
            news.push((store, self.verdict(store, now)));
        }
        news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets stores report these syncs, in milliseconds, for so many seconds. Gives the slow ones at the end.
    fn report(conditions: &mut Conditions, now: &mut Instant, syncs: &[u64], seconds: u32) -> Vec<u64> {
        let stores: Vec<_> = (0..syncs.len() as u64).map(|store| (StoreId(store), false)).collect();
        for _ in 0..seconds {
            *now = *now + Duration::from_secs(1);
            for ((store, _), sync) in stores.iter().zip(syncs) {
                let delays = [Duration::ZERO, Duration::from_millis(*sync), Duration::ZERO];
                conditions.reports.insert(*store, (Condition { store: *store, delays, has_damaged_file: false }, *now));
            }
            conditions.judge(&stores, *now);
        }
        conditions.verdicts(*now).iter().map(|slow| slow.store.0).collect()
    }

    #[test]
    fn only_a_minority_is_slow_and_only_beside_quick_peers() {
        let slow = |syncs: &[u64], seconds| report(&mut Conditions::default(), &mut Instant::default(), syncs, seconds);
        assert_eq!(slow(&[1, 900, 2], 10), [1]);
        assert_eq!(slow(&[1, 900, 2, 500, 1], 10), [1, 3]);
        for syncs in [&[300, 900, 400][..], &[1, 900, 900], &[1, 30, 1], &[1, 900]] {
            assert!(slow(syncs, 10).is_empty(), "{syncs:?}");
        }
        assert!(slow(&[1, 900, 2], 3).is_empty(), "a hiccup moves no leader");
    }

    #[test]
    fn each_relapse_doubles_the_probation() {
        let (conditions, now) = (&mut Conditions::default(), &mut Instant::default());
        for probation in [30, 60, 120] {
            assert_eq!(report(conditions, now, &[1, 900, 1], 10), [1]);
            assert_eq!(report(conditions, now, &[1, 1, 1], probation - 1), [1]);
            assert!(report(conditions, now, &[1, 1, 1], 1).is_empty());
        }
    }
}
