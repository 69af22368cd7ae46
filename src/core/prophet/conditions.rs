//! Detects stores that are much slower than their peers.
//!
//! Invariants:
//! - a store's latency is compared with the median of the other stores, so a uniformly slow cluster has no slow store;
//! - fewer than half of the stores are marked slow. At that limit, a much slower store displaces a marked one;
//! - unless displaced, a slow store must be fast for a probation period before it leads again, and the period doubles
//!   after each relapse;
//! - a store listed in `avoid-leaders` is never marked slow for network latency.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    types::{Instant, StoreId},
    wire::{Condition, SlowCause, SlowStore},
};

/// How long a latency report stays valid. A store reports every second while it has something to report.
const REPORT_COUNTS_FOR: Duration = Duration::from_secs(4);
/// How long a store must be suspected before it is marked slow. Peers that slow down at the same time have reported by
/// then.
const SUSPECTED_FOR: Duration = Duration::from_secs(4);
/// How long a slow store must be fast before the mark is cleared. Doubles with each relapse, up to `DOUBLINGS_MAX`
/// times.
const PROBATION: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u32 = 6;
/// A store's relapse count is reset after it has not been slow for this long.
const FORGIVEN_AFTER: Duration = Duration::from_secs(3600);
/// Round-trip times up to this value do not make a store slow when `prefer-leaders` applies. An administrator who sets
/// that preference is assumed to know about such distances.
const PREFERRED_ROUND_TRIP_MAX: Duration = Duration::from_millis(150);
/// How many times higher a store's latency must be to displace a store that is marked slow. Prevents flapping between
/// stores with similar latencies.
const DISPLACING_FACTOR: u32 = 2;

/// The administrator's preference about placing leaders on a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    /// No preference applies.
    Free,
    /// `prefer-leaders` decides whether the store leads.
    ByPreference,
    /// The store is listed in `avoid-leaders`.
    Avoided,
}

/// The Up stores, each with the leader preference that applies to it.
type Stores = [(StoreId, Placement)];

/// The cause of a store's slowness, with the store's latency and the cluster's median latency.
type Finding = (SlowCause, (Duration, Duration));

#[derive(Clone, Debug)]
struct Suspect {
    finding: Finding,
    first_found: Instant,
    last_found: Instant,
    /// When the store was marked slow, or `None` while it is only suspected.
    slow_since: Option<Instant>,
}

/// The slow-store detector: the latency reports of the stores, and which stores are suspected or marked slow.
#[derive(Clone, Debug, Default)]
pub(super) struct Conditions {
    reports: BTreeMap<StoreId, (Condition, Instant)>,
    suspects: BTreeMap<StoreId, Suspect>,
    /// For each store, how often it was marked slow before, and when the last mark was cleared.
    relapses: BTreeMap<StoreId, (u32, Instant)>,
    /// The earliest time of the next attempt to transfer Prophet's own leadership.
    pub next_hand_over: Instant,
}

impl Conditions {
    pub fn hear(&mut self, condition: Condition, now: Instant) {
        self.reports.insert(condition.store, (condition, now));
    }

    pub fn has_damaged_file(&self, store: StoreId) -> bool {
        self.reports.get(&store).is_some_and(|(report, _)| report.has_damaged_file)
    }

    /// Whether the store is marked slow, or is suspected and may be marked soon.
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

    /// Returns the stores whose latency currently exceeds the limit, each with the first cause found.
    fn findings(&self, stores: &Stores) -> BTreeMap<StoreId, Finding> {
        let mut found = BTreeMap::new();
        for (nth, cause) in SlowCause::ALL.into_iter().enumerate() {
            let delay = |store| self.reports.get(store).map_or(Duration::ZERO, |(report, _)| report.delays[nth]);
            let mut usual = median(stores.iter().map(|(store, _)| delay(store)));
            if cause == SlowCause::Network {
                // If most stores are avoided and in one remote site, all other stores measure long round trips. Compare
                // against those others too.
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
                // Hysteresis: halve the limit for a slow store, so that a latency near the limit does not cause
                // flapping.
                let is_slow = self.suspects.get(store).is_some_and(|suspect| suspect.slow_since.is_some());
                if delay(store) > if is_slow { limit / 2 } else { limit } {
                    found.entry(*store).or_insert((cause, (delay(store), usual)));
                }
            }
        }
        found
    }

    /// Re-evaluates `stores`, which must be all Up stores. Returns the changes: `Some` for a store newly marked slow,
    /// and `None` for one whose mark was cleared.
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
        // The latency that leaders on the store would suffer now. Zero for an avoided store, which leads nothing
        // whether or not it is marked slow.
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
            // A displaced store that is still slow remains a suspect, so that it receives no leaders.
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

/// Returns the upper median of `delays` after dropping the longest one, or zero if there are none.
fn median(delays: impl Iterator<Item = Duration>) -> Duration {
    let mut all: Vec<_> = delays.collect();
    all.sort_unstable();
    all.get(all.len().saturating_sub(1) / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    use Placement::{Avoided, ByPreference, Free};

    /// A test store: its leader preference, sync latency in ms, and round-trip time in ms.
    type Store = (Placement, u64, u64);

    /// Simulates `seconds` seconds of reports from `stores`, and returns the ids of the stores marked slow at the end.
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

    /// Simulates reports from stores with the given sync latencies in ms and no network latency. Returns the slow
    /// stores.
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
