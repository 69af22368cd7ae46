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
    wire::{NodeSlownessReport, SlowStore, SlownessCause},
};

/// How long a latency report stays valid. A store reports every second while it has something to report.
const LATENCY_REPORT_TTL: Duration = Duration::from_secs(4);
/// How long a store's latency must exceed the limit before the store is marked slow. The delay gives all stores time to
/// report a cluster-wide slowdown, so that the first to report is not singled out.
const SLOW_MARK_DELAY: Duration = Duration::from_secs(4);
/// How long a slow store must be fast before the mark is cleared. Doubles with each relapse, up to
/// `PROBATION_DOUBLINGS_MAX` times.
const SLOW_STORE_PROBATION: Duration = Duration::from_secs(30);
const PROBATION_DOUBLINGS_MAX: u32 = 6;
/// After a store has not been slow for this long, its earlier slow periods no longer lengthen its
/// [`SLOW_STORE_PROBATION`].
const SLOW_HISTORY_RESET_AFTER: Duration = Duration::from_secs(3600);
/// When the `prefer-leaders` setting decides where leaders are placed, round-trip times up to this value do not mark a
/// store as slow. An administrator who sets that preference is assumed to accept the network latency that comes with
/// it.
const PREFERRED_LEADER_RTT_MAX: Duration = Duration::from_millis(150);
/// Fewer than half of the stores may be marked slow. At that limit, a further store replaces a marked one only if its
/// latency is this many times higher. Prevents flapping between stores with similar latencies.
const SLOW_STORE_HYSTERESIS_FACTOR: u32 = 2;

/// The administrator's preference about placing leaders on a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaderPreference {
    /// Neither `prefer-leaders` nor `avoid-leaders` applies to the store.
    Neutral,
    /// `prefer-leaders` selects this store, or leaders can go to another store that it selects. Either way, leader
    /// placement is the administrator's choice, so a moderate network latency does not mark this store slow.
    ExplicitlyConfigured,
    /// The store is listed in `avoid-leaders`.
    Avoided,
}

/// The Up stores, each with the leader preference that applies to it.
type LeaderPreferencesByStore = [(StoreId, LeaderPreference)];

/// The cause of a store's slowness, with the store's latency and the cluster's median latency.
type SlownessEvidence = (SlownessCause, (Duration, Duration));

/// A store whose latency has exceeded the limit, and that is marked slow or may be marked soon.
#[derive(Clone, Debug)]
struct SuspectedSlowStore {
    evidence: SlownessEvidence,
    first_exceeded_at: Instant,
    last_exceeded_at: Instant,
    /// When the store was marked slow, or `None` while it is only suspected.
    slow_since: Option<Instant>,
}

/// The slow-store detector: the latency reports of the stores, and which stores are suspected or marked slow.
#[derive(Clone, Debug, Default)]
pub(super) struct SlowStoreDetector {
    reports: BTreeMap<StoreId, (NodeSlownessReport, Instant)>,
    suspects: BTreeMap<StoreId, SuspectedSlowStore>,
    /// For each store, how often it was marked slow before, and when the last mark was cleared.
    slow_marking_history: BTreeMap<StoreId, (u32, Instant)>,
    /// The earliest time of the next attempt to transfer Prophet's own leadership.
    pub next_prophet_transfer_at: Instant,
}

impl SlowStoreDetector {
    pub fn record_report(&mut self, condition: NodeSlownessReport, now: Instant) {
        self.reports.insert(condition.store, (condition, now));
    }

    pub fn has_corrupt_file(&self, store: StoreId) -> bool {
        self.reports.get(&store).is_some_and(|(report, _)| report.has_corrupt_file)
    }

    /// Whether the store is marked slow, or is suspected and may be marked soon.
    pub fn is_suspect(&self, store: StoreId) -> bool {
        self.suspects.contains_key(&store)
    }

    pub fn slow_store(&self, store: StoreId, now: Instant) -> Option<SlowStore> {
        let SuspectedSlowStore { evidence: (cause, latency_and_peer_median), last_exceeded_at, slow_since, .. } =
            *self.suspects.get(&store)?;
        let doublings =
            self.slow_marking_history.get(&store).map_or(0, |(count, _)| PROBATION_DOUBLINGS_MAX.min(*count));
        let probation = (SLOW_STORE_PROBATION * (1 << doublings)).saturating_sub(now.since(last_exceeded_at));
        Some(SlowStore {
            store,
            cause,
            latency_and_peer_median,
            slow_for: now.since(slow_since?),
            remaining_probation: probation,
        })
    }

    pub fn slow_stores(&self, now: Instant) -> Vec<SlowStore> {
        self.suspects.keys().filter_map(|store| self.slow_store(*store, now)).collect()
    }

    /// Returns the stores whose latency currently exceeds the limit, each with the first cause found.
    fn stores_over_latency_limit(&self, stores: &LeaderPreferencesByStore) -> BTreeMap<StoreId, SlownessEvidence> {
        let mut found = BTreeMap::new();
        for (nth, cause) in SlownessCause::ALL.into_iter().enumerate() {
            let delay =
                |store| self.reports.get(store).map_or(Duration::ZERO, |(report, _)| report.delay_by_cause[nth]);
            let mut median_delay = median(stores.iter().map(|(store, _)| delay(store)));
            if cause == SlownessCause::Network {
                // Suppose that most stores are listed in `avoid-leaders` and share one remote site. Their short round
                // trips to each other would set the median, and all other stores would look slow. So also compute the
                // median without the avoided stores, and use the higher of the two.
                let wanted = stores.iter().filter(|(_, preference)| *preference != LeaderPreference::Avoided);
                median_delay = median_delay.max(median(wanted.map(|(store, _)| delay(store))));
            }
            for (store, preference) in stores {
                let floor = match (cause, preference) {
                    (SlownessCause::Network, LeaderPreference::Avoided) => continue,
                    (SlownessCause::Network, LeaderPreference::ExplicitlyConfigured) => PREFERRED_LEADER_RTT_MAX,
                    _ => cause.slow_delay_threshold(),
                };
                let limit = floor.max(median_delay * NodeSlownessReport::SLOW_LATENCY_FACTOR);
                // Halve the latency limit for a store that is already marked slow. Without this hysteresis, a store
                // whose latency is near the limit would flap between slow and normal.
                let is_slow = self.suspects.get(store).is_some_and(|suspect| suspect.slow_since.is_some());
                if delay(store) > if is_slow { limit / 2 } else { limit } {
                    found.entry(*store).or_insert((cause, (delay(store), median_delay)));
                }
            }
        }
        found
    }

    /// Re-evaluates `stores`, which must be all Up stores. Returns the changes: `Some` for a store newly marked slow,
    /// and `None` for one whose mark was cleared.
    pub fn evaluate(&mut self, stores: &LeaderPreferencesByStore, now: Instant) -> Vec<(StoreId, Option<SlowStore>)> {
        self.reports.retain(|_, (_, at)| now.since(*at) <= LATENCY_REPORT_TTL);
        let found = self.stores_over_latency_limit(stores);
        self.suspects.retain(|store, suspect| suspect.slow_since.is_some() || found.contains_key(store));
        self.slow_marking_history
            .retain(|store, (_, at)| self.suspects.contains_key(store) || now.since(*at) < SLOW_HISTORY_RESET_AFTER);
        for (&store, &evidence) in &found {
            let new = SuspectedSlowStore { evidence, first_exceeded_at: now, last_exceeded_at: now, slow_since: None };
            let suspect = self.suspects.entry(store).or_insert(new);
            (suspect.evidence, suspect.last_exceeded_at) = (evidence, now);
        }
        let is_avoided = |store| stores.contains(&(store, LeaderPreference::Avoided));
        let mut changes = Vec::new();
        for SlowStore { store, cause, remaining_probation, .. } in self.slow_stores(now) {
            if remaining_probation.is_zero() || cause == SlownessCause::Network && is_avoided(store) {
                self.clear_slow_mark(store, now);
                changes.push((store, None));
            }
        }
        // The latency that leaders on the store would suffer now. It counts as zero for a store in `avoid-leaders`,
        // because that store leads no shard anyway, so marking it slow gains nothing.
        let leader_latency = |store: &StoreId| match found.get(store) {
            Some((_, (delay, _))) if !is_avoided(*store) => *delay,
            _ => Duration::ZERO,
        };
        let is_due = |suspect: &SuspectedSlowStore| {
            suspect.slow_since.is_none() && now.since(suspect.first_exceeded_at) >= SLOW_MARK_DELAY
        };
        let due = self.suspects.iter().filter(|(_, suspect)| is_due(suspect));
        let Some(worst) = due.map(|(store, _)| *store).max_by_key(leader_latency) else { return changes };
        let slow = self.slow_stores(now);
        if 2 * (slow.len() + 1) >= stores.len() {
            let mildest = slow.iter().map(|slow| slow.store).min_by_key(leader_latency);
            let Some(mildest) = mildest
                .filter(|mildest| leader_latency(mildest) * SLOW_STORE_HYSTERESIS_FACTOR < leader_latency(&worst))
            else {
                return changes;
            };
            // Fewer than half of the stores may be marked as slow, so unmark the least slow one (`mildest`) to make
            // room for `worst`. If `mildest` is still over the latency limit, keep it as a suspect, so that balancing
            // moves no leaders to it.
            if found.contains_key(&mildest) {
                self.suspects.entry(mildest).and_modify(|suspect| suspect.slow_since = None);
            } else {
                self.clear_slow_mark(mildest, now);
            }
            changes.push((mildest, None));
        }
        self.suspects.entry(worst).and_modify(|suspect| suspect.slow_since = Some(now));
        changes.push((worst, self.slow_store(worst, now)));
        changes
    }

    fn clear_slow_mark(&mut self, store: StoreId, now: Instant) {
        self.suspects.remove(&store);
        let count = self.slow_marking_history.get(&store).map_or(0, |(count, _)| *count);
        self.slow_marking_history.insert(store, (count + 1, now));
    }
}

/// Returns the median of `delays`, or zero if there are none. For an even count, this is the lower of the two middle
/// values.
fn median(delays: impl Iterator<Item = Duration>) -> Duration {
    let mut all: Vec<_> = delays.collect();
    all.sort_unstable();
    all.get(all.len().saturating_sub(1) / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use LeaderPreference::{Avoided, ExplicitlyConfigured, Neutral};

    use super::*;

    /// A test store: its leader preference, sync latency in ms, and round-trip time in ms.
    type TestStore = (LeaderPreference, u64, u64);

    /// Simulates `seconds` seconds of reports from `stores`, and returns the ids of the stores marked slow at the end.
    fn simulate_reports(
        detector: &mut SlowStoreDetector,
        now: &mut Instant,
        stores: &[TestStore],
        seconds: u32,
    ) -> Vec<u64> {
        let placed: Vec<_> = (0..).map(StoreId).zip(stores.iter().map(|(preference, ..)| *preference)).collect();
        for _ in 0..seconds {
            *now = *now + Duration::from_secs(1);
            for ((store, _), (_, sync, round_trip)) in placed.iter().zip(stores) {
                let delay_by_cause = [0, *sync, *round_trip].map(Duration::from_millis);
                detector
                    .record_report(NodeSlownessReport { store: *store, delay_by_cause, has_corrupt_file: false }, *now);
            }
            detector.evaluate(&placed, *now);
        }
        detector.slow_stores(*now).iter().map(|slow| slow.store.0).collect()
    }

    /// Simulates reports from stores with the given sync latencies in ms and no network latency. Returns the slow
    /// stores.
    fn simulate_sync_latencies(
        detector: &mut SlowStoreDetector,
        now: &mut Instant,
        syncs: &[u64],
        seconds: u32,
    ) -> Vec<u64> {
        simulate_reports(detector, now, &Vec::from_iter(syncs.iter().map(|sync| (Neutral, *sync, 0))), seconds)
    }

    const FAST: TestStore = (Neutral, 1, 1);

    #[test]
    fn expected_network_latency_is_not_slow() {
        let slow = |stores: &[TestStore]| {
            simulate_reports(&mut SlowStoreDetector::default(), &mut Instant::default(), stores, 10)
        };
        assert_eq!(slow(&[FAST, FAST, (Neutral, 1, 30)]), [2]);
        assert!(slow(&[FAST, FAST, (Avoided, 1, 300)]).is_empty());
        assert!(slow(&[FAST, FAST, (ExplicitlyConfigured, 1, 30)]).is_empty());
        assert_eq!(slow(&[FAST, FAST, (ExplicitlyConfigured, 1, 300)]), [2]);
        assert!(
            slow(&[(Neutral, 1, 30), (Avoided, 1, 1), (Avoided, 1, 1)]).is_empty(),
            "the avoided stores share a remote site"
        );
        assert!(slow(&[(Neutral, 1, 30), (Neutral, 0, 0), (Avoided, 1, 30)]).is_empty(), "the near peer is down");
        assert_eq!(slow(&[FAST, FAST, (Avoided, 200, 30)]), [2], "its disk still counts");
    }

    #[test]
    fn avoid_leaders_setting_clears_slow_mark_of_distant_store() {
        let detector = &mut SlowStoreDetector::default();
        let now = &mut Instant::default();
        assert_eq!(simulate_reports(detector, now, &[FAST, FAST, (Neutral, 1, 30)], 10), [2]);
        assert!(simulate_reports(detector, now, &[FAST, FAST, (Avoided, 1, 30)], 1).is_empty());
    }

    #[test]
    fn slow_mark_moves_to_a_much_slower_store() {
        let distant = (Neutral, 1, 30);
        let slow_disk = (Neutral, 200, 1);
        let avoided = (Avoided, 900, 1);
        // Each case holds the third store's initial state, its later state, and the first store's later state. The
        // third store is marked slow, and then the first becomes slower. Meanwhile the third keeps its high network
        // latency (case 1), stays slow but is in `avoid-leaders` (case 2), or recovers (case 3).
        let cases = [(distant, distant, slow_disk), (avoided, avoided, distant), (slow_disk, FAST, slow_disk)];
        for (before, after, slower) in cases {
            let detector = &mut SlowStoreDetector::default();
            let now = &mut Instant::default();
            assert_eq!(simulate_reports(detector, now, &[FAST, FAST, before], 10), [2]);
            assert_eq!(simulate_reports(detector, now, &[slower, FAST, after], 5), [0], "{after:?}");
            for _ in 0..60 {
                assert_eq!(simulate_reports(detector, now, &[slower, FAST, after], 1), [0], "{after:?}");
                assert_eq!(detector.is_suspect(StoreId(2)), after != FAST);
            }
        }
    }

    #[test]
    fn slow_mark_does_not_flap_between_similar_stores() {
        let detector = &mut SlowStoreDetector::default();
        let now = &mut Instant::default();
        assert_eq!(simulate_reports(detector, now, &[FAST, FAST, (Neutral, 1, 60)], 10), [2]);
        assert_eq!(simulate_reports(detector, now, &[(Neutral, 90, 1), FAST, (Neutral, 1, 60)], 60), [2]);
    }

    #[test]
    fn only_a_minority_with_fast_peers_is_marked_slow() {
        let slow = |syncs: &[u64], seconds| {
            simulate_sync_latencies(&mut SlowStoreDetector::default(), &mut Instant::default(), syncs, seconds)
        };
        assert_eq!(slow(&[1, 900, 2], 10), [1]);
        assert_eq!(slow(&[1, 900, 2, 500, 1], 10), [1, 3]);
        for syncs in [&[300, 900, 400][..], &[1, 900, 900], &[1, 30, 1], &[1, 900]] {
            assert!(slow(syncs, 10).is_empty(), "{syncs:?}");
        }
        assert!(slow(&[1, 900, 2], 3).is_empty(), "a hiccup moves no leader");
    }

    #[test]
    fn probation_doubles_each_time_a_store_is_marked_slow_again() {
        let detector = &mut SlowStoreDetector::default();
        let now = &mut Instant::default();
        for probation in [30, 60, 120] {
            assert_eq!(simulate_sync_latencies(detector, now, &[1, 900, 1], 10), [1]);
            assert_eq!(simulate_sync_latencies(detector, now, &[1, 1, 1], probation - 1), [1]);
            assert!(simulate_sync_latencies(detector, now, &[1, 1, 1], 1).is_empty());
        }
    }
}
