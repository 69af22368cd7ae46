//! Finds the stores that are much slower than their peers.
//!
//! Invariants:
//! - a delay counts only beside the median of the other stores, so a cluster that is equally slow has no slow store;
//! - fewer than half of the stores are slow. Beyond that, a much slower store takes the place of another;
//! - otherwise a slow store has to be quick for a while before it leads again, and twice as long after each relapse;
//! - no distance makes a store slow that `avoid-leaders` names.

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
/// An administrator who prefers some stores for leaders is taken to know of distances up to this one.
const PREFERRED_ROUND_TRIP_MAX: Duration = Duration::from_millis(150);
/// A store takes the verdict of another if its delay is so many times as long. Similar delays must not take turns.
const DISPLACING_FACTOR: u32 = 2;

/// The administrator's wish about leaders on a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    /// There is none.
    Free,
    /// `prefer-leaders` decides whether the store leads.
    ByPreference,
    /// `avoid-leaders` names the store.
    Avoided,
}

/// The stores that are in use.
type Stores = [(StoreId, Placement)];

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

    /// The first cause for which each of `stores` is slow now.
    fn findings(&self, stores: &Stores) -> BTreeMap<StoreId, Finding> {
        let mut found = BTreeMap::new();
        for (nth, cause) in SlowCause::ALL.into_iter().enumerate() {
            let delay = |store| self.reports.get(store).map_or(Duration::ZERO, |(report, _)| report.delays[nth]);
            let mut usual = median(stores.iter().map(|(store, _)| delay(store)));
            if cause == SlowCause::Network {
                // If most stores are avoided and far away together, all others measure long round trips.
                let wanted = stores.iter().filter(|(_, placement)| *placement != Placement::Avoided);
                usual = usual.max(median(wanted.map(|(store, _)| delay(store))));
            }
            for (store, placement) in stores {
                let floor = match (cause, placement) {
                    (SlowCause::Network, Placement::Avoided) => continue,
                    (SlowCause::Network, Placement::ByPreference) => PREFERRED_ROUND_TRIP_MAX,
                    _ => cause.floor(),
                };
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
    pub fn judge(&mut self, stores: &Stores, now: Instant) -> Vec<(StoreId, Option<SlowStore>)> {
        self.reports.retain(|_, (_, at)| now.since(*at) <= REPORT_COUNTS_FOR);
        let found = self.findings(stores);
        self.suspects.retain(|store, suspect| suspect.slow_since.is_some() || found.contains_key(store));
        self.relapses.retain(|store, (_, at)| self.suspects.contains_key(store) || now.since(*at) < FORGIVEN_AFTER);
        for (&store, &finding) in &found {
            let new = Suspect { finding, first_found: now, last_found: now, slow_since: None };
            let suspect = self.suspects.entry(store).or_insert(new);
            (suspect.finding, suspect.last_found) = (finding, now);
        }
        let is_avoided = |store| stores.contains(&(store, Placement::Avoided));
        let mut news = Vec::new();
        for SlowStore { store, cause, probation, .. } in self.verdicts(now) {
            if probation.is_zero() || cause == SlowCause::Network && is_avoided(store) {
                self.end_verdict(store, now);
                news.push((store, None));
            }
        }
        // The delay that leaders would have on the store now. An avoided store leads nothing with or without a verdict.
        let harm = |store: &StoreId| match found.get(store) {
            Some((_, (delay, _))) if !is_avoided(*store) => *delay,
            _ => Duration::ZERO,
        };
        let is_due =
            |suspect: &Suspect| suspect.slow_since.is_none() && now.since(suspect.first_found) >= SUSPECTED_FOR;
        let due = self.suspects.iter().filter(|(_, suspect)| is_due(suspect));
        let Some(worst) = due.map(|(store, _)| *store).max_by_key(harm) else { return news };
        let slow = self.verdicts(now);
        if 2 * (slow.len() + 1) >= stores.len() {
            let mildest = slow.iter().map(|slow| slow.store).min_by_key(harm);
            let Some(mildest) = mildest.filter(|mildest| harm(mildest) * DISPLACING_FACTOR < harm(&worst)) else {
                return news;
            };
            // While it is slow it stays a suspect, and so takes no leaders.
            if found.contains_key(&mildest) {
                self.suspects.entry(mildest).and_modify(|suspect| suspect.slow_since = None);
            } else {
                self.end_verdict(mildest, now);
            }
            news.push((mildest, None));
        }
        self.suspects.entry(worst).and_modify(|suspect| suspect.slow_since = Some(now));
        news.push((worst, self.verdict(worst, now)));
        news
    }

    fn end_verdict(&mut self, store: StoreId, now: Instant) {
        self.suspects.remove(&store);
        let count = self.relapses.get(&store).map_or(0, |(count, _)| *count);
        self.relapses.insert(store, (count + 1, now));
    }
}

/// The upper median without the longest delay; zero of none.
fn median(delays: impl Iterator<Item = Duration>) -> Duration {
    let mut all: Vec<_> = delays.collect();
    all.sort_unstable();
    all.get(all.len().saturating_sub(1) / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    use Placement::{Avoided, ByPreference, Free};

    /// A store with the milliseconds of its syncs and of its round trips.
    type Store = (Placement, u64, u64);

    /// Lets the stores report for so many seconds. Gives the slow ones at the end.
    fn run(conditions: &mut Conditions, now: &mut Instant, stores: &[Store], seconds: u32) -> Vec<u64> {
        let placed: Vec<_> = (0..).map(StoreId).zip(stores.iter().map(|(placement, ..)| *placement)).collect();
        for _ in 0..seconds {
            *now = *now + Duration::from_secs(1);
            for ((store, _), (_, sync, round_trip)) in placed.iter().zip(stores) {
                let delays = [0, *sync, *round_trip].map(Duration::from_millis);
                conditions.hear(Condition { store: *store, delays, has_damaged_file: false }, *now);
            }
            conditions.judge(&placed, *now);
        }
        conditions.verdicts(*now).iter().map(|slow| slow.store.0).collect()
    }

    /// As [`run`], for near stores with these syncs.
    fn report(conditions: &mut Conditions, now: &mut Instant, syncs: &[u64], seconds: u32) -> Vec<u64> {
        run(conditions, now, &Vec::from_iter(syncs.iter().map(|sync| (Free, *sync, 0))), seconds)
    }

    const QUICK: Store = (Free, 1, 1);

    #[test]
    fn a_distance_that_the_administrator_knows_of_is_not_slow() {
        let slow = |stores: &[Store]| run(&mut Conditions::default(), &mut Instant::default(), stores, 10);
        assert_eq!(slow(&[QUICK, QUICK, (Free, 1, 30)]), [2]);
        assert!(slow(&[QUICK, QUICK, (Avoided, 1, 300)]).is_empty());
        assert!(slow(&[QUICK, QUICK, (ByPreference, 1, 30)]).is_empty());
        assert_eq!(slow(&[QUICK, QUICK, (ByPreference, 1, 300)]), [2]);
        assert!(slow(&[(Free, 1, 30), (Avoided, 1, 1), (Avoided, 1, 1)]).is_empty(), "the avoided ones are away");
        assert!(slow(&[(Free, 1, 30), (Free, 0, 0), (Avoided, 1, 30)]).is_empty(), "the near peer is down");
        assert_eq!(slow(&[QUICK, QUICK, (Avoided, 200, 30)]), [2], "its disk still counts");
    }

    #[test]
    fn avoiding_a_distant_store_ends_its_verdict_at_once() {
        let (conditions, now) = (&mut Conditions::default(), &mut Instant::default());
        assert_eq!(run(conditions, now, &[QUICK, QUICK, (Free, 1, 30)], 10), [2]);
        assert!(run(conditions, now, &[QUICK, QUICK, (Avoided, 1, 30)], 1).is_empty());
    }

    #[test]
    fn no_verdict_hides_a_much_slower_store() {
        let (distant, slow_disk) = ((Free, 1, 30), (Free, 200, 1));
        let avoided = (Avoided, 900, 1);
        // The third store is distant, or avoided with a slow disk, or on probation.
        let cases = [(distant, distant, slow_disk), (avoided, avoided, distant), (slow_disk, QUICK, slow_disk)];
        for (before, after, slower) in cases {
            let (conditions, now) = (&mut Conditions::default(), &mut Instant::default());
            assert_eq!(run(conditions, now, &[QUICK, QUICK, before], 10), [2]);
            assert_eq!(run(conditions, now, &[slower, QUICK, after], 5), [0], "{after:?}");
            for _ in 0..60 {
                assert_eq!(run(conditions, now, &[slower, QUICK, after], 1), [0], "{after:?}");
                assert_eq!(conditions.is_suspect(StoreId(2)), after != QUICK);
            }
        }
    }

    #[test]
    fn stores_with_similar_delays_do_not_take_turns() {
        let (conditions, now) = (&mut Conditions::default(), &mut Instant::default());
        assert_eq!(run(conditions, now, &[QUICK, QUICK, (Free, 1, 60)], 10), [2]);
        assert_eq!(run(conditions, now, &[(Free, 90, 1), QUICK, (Free, 1, 60)], 60), [2]);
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
