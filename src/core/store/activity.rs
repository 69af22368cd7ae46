//! Reports to Prophet which shards are idle and which keys are busy, so that it can order merges and splits.
//!
//! Invariant: a request only updates counters, and the number of sampled requests is bounded regardless of the load (by
//! construction).

use std::time::Duration;

use bytes::Bytes;

use super::{
    Send,
    context::Context,
    lifecycle::replica::{Replicas, ShardIdlePeriod},
};
use crate::{
    types::{Instant, Rng, ShardId},
    wire::{FrozenShard, Op, RangeOp, StoreActivityReport, TxnOp},
};

/// Keys longer than this many bytes are not sampled.
const SAMPLED_KEY_BYTES_MAX: usize = 4 << 10;
/// A store reports the keys that it has sampled from requests to Prophet once its request rate reaches the `split-load`
/// setting divided by this value. The threshold is lower than `split-load` because a shard's requests may be spread
/// over several stores.
const KEY_REPORT_THRESHOLD_DIVISOR: u64 = 16;

/// Measures the load on a store since its last report to Prophet: counts requests, samples keys and finds idle shards.
pub struct LoadMeter {
    /// When the current measurement period began. `None` until the first call of [`Self::report`].
    window_started_at: Option<Instant>,
    requests_since_report: u64,
    sampled_keys: Vec<(ShardId, Bytes)>,
    /// The sampling rate: on average, the key of one in this many requests is recorded, to measure how the load is
    /// distributed.
    requests_per_sample: u64,
    /// The value of `requests_since_report` at which the key of a request is next sampled.
    request_count_at_next_sample: u64,
    rng: Rng,
    /// The last shard in the previous report of idle shards. The next report resumes after it.
    last_reported_idle_shard: ShardId,
}

impl Default for LoadMeter {
    fn default() -> LoadMeter {
        LoadMeter {
            window_started_at: None,
            requests_since_report: 0,
            sampled_keys: Vec::new(),
            requests_per_sample: 1,
            request_count_at_next_sample: 0,
            rng: Rng::new(0),
            last_reported_idle_shard: ShardId::default(),
        }
    }
}

impl LoadMeter {
    /// Counts a request that this store serves, and occasionally samples its key.
    #[inline]
    pub fn record_request(&mut self, shard: ShardId, op: &Op) {
        let counts_as_load = match op {
            Op::Read(_) | Op::Write(_) | Op::Scan { .. } => true,
            Op::Txn(op) => !op.finishes_txn(),
            Op::Range(op) => matches!(**op, RangeOp::ListForWatch { .. }),
            Op::Export { .. } | Op::Split { .. } => false,
        };
        self.requests_since_report += u64::from(counts_as_load);
        if counts_as_load && self.requests_since_report >= self.request_count_at_next_sample {
            self.sample_request_key(shard, op);
        }
    }

    #[cold]
    fn sample_request_key(&mut self, shard: ShardId, op: &Op) {
        if self.sampled_keys.len() == StoreActivityReport::SAMPLES_MAX {
            self.sampled_keys.retain(|_| self.rng.between(0, 1) == 0);
            self.requests_per_sample *= 2;
        }
        if let Some(key) = client_key(op)
            && key.len() <= SAMPLED_KEY_BYTES_MAX
            && self.sampled_keys.len() < StoreActivityReport::SAMPLES_MAX
        {
            self.sampled_keys.push((shard, Bytes::copy_from_slice(key)));
        }
        // Randomise the stride: a fixed one could sample only one of two alternating keys.
        self.request_count_at_next_sample =
            self.requests_since_report + self.rng.between(1, 2 * self.requests_per_sample - 1);
    }

    /// Sends Prophet a sample of the recently requested keys and the list of idle shards, from which it decides on
    /// splits and merges. Does so at most once per `interval`.
    pub fn report(&mut self, interval: Duration, replicas: &mut Replicas, cx: &mut Context) {
        let measurement_period = cx.now.since(*self.window_started_at.get_or_insert(cx.now));
        if measurement_period < interval {
            return;
        }
        let request_count = std::mem::take(&mut self.requests_since_report);
        let mut sampled_keys = std::mem::take(&mut self.sampled_keys);
        (self.window_started_at, self.requests_per_sample, self.request_count_at_next_sample) = (Some(cx.now), 1, 0);
        let split_load = cx.config.settings.split_load as f64;
        if split_load == 0.0
            || ((request_count * KEY_REPORT_THRESHOLD_DIVISOR) as f64) < split_load * measurement_period.as_secs_f64()
        {
            sampled_keys.clear();
        }
        let idle_shards = self.idle_shards(replicas, cx);
        if !sampled_keys.is_empty() || !idle_shards.is_empty() {
            let activity = StoreActivityReport {
                store: cx.store_id,
                measurement_period,
                request_count,
                sampled_keys,
                idle_shard_versions: idle_shards,
            };
            cx.pending_output.send_before_commit.push(Send::LoadReport(Box::new(activity)));
        }
    }

    /// Returns the locally led shards that are idle and small enough to merge, with their epoch versions. Followers
    /// track idle time too, so that a new leader need not start from zero.
    fn idle_shards(&mut self, replicas: &mut Replicas, cx: &Context) -> Vec<(ShardId, u64)> {
        let merge_after = cx.config.settings.merge_after;
        let mut idle = Vec::new();
        for replica in replicas.iter_mut() {
            let Some(machine) =
                replica.machine().filter(|machine| machine.size_bytes() <= FrozenShard::MERGEABLE_BYTES_MAX)
            else {
                replica.idle_period = None;
                continue;
            };
            let stats = machine.stats();
            let unchanged =
                replica.idle_period.filter(|period| period.last_seen_stats.is_none_or(|before| before == stats));
            let idle_since = unchanged.map_or(cx.now, |period| period.idle_since);
            let is_unmergeable =
                machine.is_start_boundary_pinned() || machine.shard().range.start.is_empty() || merge_after.is_zero();
            if replica.is_leader()
                && !is_unmergeable
                && !machine.has_pending_merge_or_deletion()
                && cx.now.since(idle_since) >= merge_after
            {
                idle.push((replica.shard, machine.shard().epoch.version));
            }
            replica.idle_period = Some(ShardIdlePeriod { last_seen_stats: Some(stats), idle_since });
        }
        let first = idle.partition_point(|(shard, _)| *shard <= self.last_reported_idle_shard);
        idle.rotate_left(first);
        idle.truncate(StoreActivityReport::IDLE_SHARDS_MAX);
        self.last_reported_idle_shard = idle.last().map(|(shard, _)| *shard).unwrap_or_default();
        idle
    }
}

/// Returns the smallest key of `op` that the client specified, ignoring a transaction's primary lock.
///
/// Each transaction has a new primary lock key. If that were sampled, Prophet would mistake one hot key for many keys,
/// and split the shard between the hot key and its primary locks.
fn client_key(op: &Op) -> Option<&[u8]> {
    let Op::Txn(txn) = op else { return Some(op.key()) };
    let primary = if let TxnOp::Lock(lock) = &**txn { Some(&lock.owner.primary) } else { None };
    txn.keys().filter(|key| Some(*key) != primary).min().map(|key| &key[..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{Incarnation, StoreId},
        wire::{KeyUse, LockOwner, LockRequest, Program, Step, TxnId},
    };

    #[test]
    fn samples_first_client_key_not_primary_lock() {
        let id = TxnId { number: 1, store: StoreId(1), incarnation: Incarnation(1) };
        // The key of a primary lock is a client key plus a suffix, and a long client key is truncated first. This one
        // is built from `cou`, so it sorts before its client key `count`.
        let owner = LockOwner { id, primary: "cou!txn.1.1.1".into() };
        let lock = |keys: &[Bytes]| {
            let keys = keys.iter().map(|key| (key.clone(), KeyUse::UPDATE)).collect();
            TxnOp::Lock(LockRequest {
                owner: owner.clone(),
                keys,
                waits_on_conflict: false,
                key_and_write_id: None,
                may_use_more_disk: true,
            })
        };
        let program =
            Program { then: vec![Step::Get("order".into()), Step::Get("count".into())], ..Program::default() };
        let keys = [owner.primary.clone(), "count".into()];
        let mut meter = LoadMeter::default();
        for op in [TxnOp::Commit(owner.clone(), program, Vec::new()), lock(&keys), lock(&keys[..1])] {
            meter.record_request(ShardId(1), &Op::Txn(op.into()));
        }
        assert_eq!(meter.sampled_keys, vec![(ShardId(1), Bytes::from("count")); 2]);
    }
}
