//! Load-based scheduling: splits a shard that receives a large share of the requests, and spreads the leaders of busy
//! shards across stores. Request rates are estimated from key samples that the stores report.
//!
//! Invariants:
//! - a split must give each half a fair share of the requests that arrived after the split key was chosen, so neither a
//!   single hot key nor sequential keys cause a split;
//! - a leader moves only if both stores end up with less load than the source had, so no move is undone.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Prophet, activity::SplitCandidate, checker::OperatorDraft, operator::OperatorKind, scheduler};
use crate::{
    probe::probe,
    types::{ShardId, StoreId},
    wire::{HotKey, SplitOrMergeCommand, StoreActivityReport},
};

/// Number of consecutive heartbeat intervals that a shard must exceed `split-load` before it is split.
const HOT_ROUNDS_BEFORE_SPLIT: u32 = 5;
/// Fraction of `split-load` at which a shard counts as busy. A busy shard is not merged, and its leader is placed so as
/// to balance the stores' request rates.
const BUSY_SHARD_LOAD_FRACTION: f64 = 0.25;
/// A shard is split only if its request rate exceeds this multiple of the average rate per store.
const HOT_SHARD_FACTOR: f64 = 1.5;
/// Minimum fraction of a shard's requests that each half of a split must receive.
const SPLIT_SIDE_LOAD_FRACTION_MIN: f64 = 0.25;
/// After a leader transfer, the target's request rate must be at most this fraction of the source's rate before it. The
/// margin allows for sampling error.
const TARGET_LOAD_FRACTION_MAX: f64 = 0.8;

/// Returns the key that divides the requests most evenly, or `None` if one side would get less than
/// `SPLIT_SIDE_LOAD_FRACTION_MIN` of `rate`.
fn median_split_key(keys: &BTreeMap<Bytes, f64>, rate: f64) -> Option<Bytes> {
    let smaller_halves = keys.iter().scan(0.0, |before: &mut f64, (key, key_rate)| {
        let smaller = before.min(rate - *before);
        *before += key_rate;
        Some((smaller, key))
    });
    let (smaller, key) = smaller_halves.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (smaller >= rate * SPLIT_SIDE_LOAD_FRACTION_MIN).then(|| key.clone())
}

impl Prophet {
    /// Records a store's report of request samples and idle shards. Returns the splits and merges that the store must
    /// start for the shards it leads.
    pub(super) fn handle_activity(&mut self, mut activity: StoreActivityReport) -> Vec<SplitOrMergeCommand> {
        let store = activity.store;
        if !self.leader_state.view().stores.contains_key(&store) {
            return Vec::new();
        }
        let mut commands = self.schedule_merges(store, &std::mem::take(&mut activity.idle_shard_versions));
        match activity.sampled_keys.is_empty() {
            true => drop(self.leader_state.view_mut().request_rates.activity_reports_by_store.remove(&store)),
            false => drop(
                self.leader_state
                    .view_mut()
                    .request_rates
                    .activity_reports_by_store
                    .insert(store, (activity, self.now)),
            ),
        }
        let view = self.leader_state.view_mut();
        let leader = |shard| view.shards.get(&shard).and_then(|heartbeat| heartbeat.route.leader);
        let is_led =
            |command: &mut SplitOrMergeCommand| leader(command.shard).is_some_and(|leader| leader.store == store);
        for command in view.request_rates.pending_splits.extract_if(.., is_led).collect::<Vec<_>>() {
            probe!(SplitsAndMerges, "Prophet orders a split by load");
            let rate = self
                .leader_state
                .view()
                .request_rates
                .busy_shard_request_rates
                .get(&command.shard)
                .copied()
                .unwrap_or_default();
            self.record_decision(format!(
                "{} is split by load: it receives {rate:.0} requests a second",
                command.shard
            ));
            self.leader_state.view_mut().request_rates.split_candidates.remove(&command.shard);
            commands.push(command);
        }
        commands
    }

    /// Evaluates the activity reports once per shard heartbeat interval, to find hot shards to split and busy leaders
    /// to move.
    pub(super) fn schedule_by_load(&mut self) {
        let Some(cluster) =
            self.scheduling_view().filter(|_| self.now >= self.leader_state.view().request_rates.next_load_check_at)
        else {
            return;
        };
        let split_load = cluster.settings.split_load as f64;
        let merge_after = cluster.settings.merge_after;
        let now = self.now;
        let interval = self.shard_heartbeat_interval();
        let stores = cluster.usable_stores().count() as f64;
        let view = self.leader_state.view_mut();
        let request_rates = &mut view.request_rates;
        request_rates.next_load_check_at = now + interval;
        request_rates
            .activity_reports_by_store
            .retain(|_, (report, at)| split_load > 0.0 && now.since(*at) <= report.measurement_period * 2);
        request_rates.last_busy_at.retain(|_, at| now.since(*at) <= merge_after + interval * HOT_ROUNDS_BEFORE_SPLIT);
        let rates = request_rates.key_rates();
        let mut earlier_candidates = std::mem::take(&mut request_rates.split_candidates);
        let total: f64 = rates.values().flat_map(BTreeMap::values).sum();
        (request_rates.busy_shard_request_rates, request_rates.hot_keys, request_rates.pending_splits) =
            Default::default();
        for (shard, keys) in rates {
            let rate: f64 = keys.values().sum();
            let Some(heartbeat) = view.shards.get(&shard).filter(|_| rate >= split_load * BUSY_SHARD_LOAD_FRACTION)
            else {
                continue;
            };
            request_rates.busy_shard_request_rates.insert(shard, rate);
            request_rates.last_busy_at.insert(shard, now);
            if rate < split_load {
                continue;
            }
            let hottest = keys.iter().find(|(key, key_rate)| 2.0 * **key_rate > rate && !key.is_empty());
            request_rates.hot_keys.extend(hottest.map(|(key, key_rate)| HotKey {
                key: key.clone(),
                shard,
                per_second: *key_rate as u64,
            }));
            let version = heartbeat.route.shard.epoch.version;
            let choose = || {
                median_split_key(&keys, rate).map(|key| SplitCandidate {
                    key,
                    epoch_version: version,
                    chosen_at: now,
                    consecutive_hot_rounds: 0,
                })
            };
            let earlier = earlier_candidates.remove(&shard).filter(|candidate| candidate.epoch_version == version);
            let Some(mut candidate) = earlier.or_else(choose) else { continue };
            candidate.consecutive_hot_rounds += 1;
            if candidate.consecutive_hot_rounds >= HOT_ROUNDS_BEFORE_SPLIT
                && rate * stores > total * HOT_SHARD_FACTOR
                && let Some(fraction) = request_rates.lighter_side_load_fraction(shard, &candidate)
            {
                if fraction < SPLIT_SIDE_LOAD_FRACTION_MIN {
                    // The candidate split key no longer divides the load evenly enough, so drop it. The next round
                    // chooses a new one.
                    continue;
                }
                request_rates.pending_splits.push(SplitOrMergeCommand {
                    shard,
                    epoch_version: version,
                    split_key: Some(candidate.key.clone()),
                });
            }
            request_rates.split_candidates.insert(shard, candidate);
        }
        request_rates.hot_keys.sort_by_key(|hot| std::cmp::Reverse(hot.per_second));
        if let Some((shard, draft)) = self.plan_hot_leader_transfer().filter(|_| self.is_ready_to_schedule()) {
            probe!(SplitsAndMerges, "Prophet moves the leader of a busy shard");
            let _ = self.start_operator(shard, draft);
        }
    }

    /// Returns the leader transfer that takes the most request load off the busiest store. Only one such transfer runs
    /// at a time, because the stores' load samples reflect a transfer only after a delay.
    fn plan_hot_leader_transfer(&self) -> Option<(ShardId, OperatorDraft)> {
        let cluster = self
            .scheduling_view()
            .filter(|cluster| cluster.exhausted_limit_name(OperatorKind::BalanceLeaders).is_none())?;
        let mut busy = Vec::new();
        let mut led: BTreeMap<StoreId, f64> = cluster.usable_stores().map(|store| (store, 0.0)).collect();
        for (shard, rate) in &self.leader_state.view().request_rates.busy_shard_request_rates {
            let heartbeat = self
                .leader_state
                .view()
                .shards
                .get(shard)
                .filter(|_| self.leader_state.view().operators.get(*shard).is_none())?;
            let leader = heartbeat.route.leader?.store;
            *led.get_mut(&leader)? += rate;
            busy.push((heartbeat, leader, *rate));
        }
        busy.retain(|(heartbeat, ..)| scheduler::balance_blocker(&cluster, heartbeat).is_none());
        let moves = busy.iter().flat_map(|(heartbeat, source, rate)| {
            let eligible =
                heartbeat.route.shard.voters().filter(|peer| heartbeat.caught_up_replicas.contains(&peer.replica));
            let eligible = eligible.filter(|peer| cluster.penalty_blocking_leader_move(*source, peer.store).is_none());
            eligible.filter_map(|peer| {
                Some((led[source], led.get(&peer.store)? + *rate, heartbeat.route.shard.id, *source, peer))
            })
        });
        let gains = moves.filter(|(before, after, ..)| *after <= before * TARGET_LOAD_FRACTION_MAX);
        let (before, _, shard, source, target) = gains.max_by(|a, b| a.0.total_cmp(&b.0).then(b.1.total_cmp(&a.1)))?;
        let reason =
            format!("{source} leads {before:.0} requests a second, {} leads {:.0}", target.store, led[&target.store]);
        Some((
            shard,
            OperatorDraft {
                transfer_to: Some(target.replica),
                ..OperatorDraft::new(OperatorKind::BalanceLeaders, reason)
            },
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_split_key_needs_requests_on_both_sides() {
        let split = |rates: &[f64]| {
            let keys = (b'a'..).zip(rates).map(|(key, rate)| (Bytes::from(vec![key]), *rate)).collect();
            median_split_key(&keys, rates.iter().sum())
        };
        assert_eq!(split(&[1.0, 1.0, 1.0, 1.0]), Some("c".into()));
        assert_eq!(split(&[6.0, 1.0, 1.0, 1.0]), Some("b".into()));
        assert_eq!(split(&[1.0, 8.0, 1.0]), None);
        assert_eq!(split(&[5.0]), None);
    }
}
