//! Reports to Prophet which shards are idle and which keys are busy, so that it can order merges and splits.
//!
//! Invariant: a request costs two counters. Only few are sampled, however many there are (by construction).

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use super::{
    Send,
    feature::{Context, Feature},
};
use crate::{
    planted,
    shard::Sums,
    types::{Instant, Rng, ShardId},
    wire::{Activity, Frozen, Op, RangeOp, TxnOp},
};

/// Longer keys are not sampled.
const KEY_BYTES_MAX: usize = 4 << 10;
/// Samples are reported from this part of `split-load` on: the requests of a shard may be spread over its replicas.
const REPORTED_PART: u64 = 16;

/// The use of a store since its last report.
pub struct Meter {
    since: Option<Instant>,
    requests: u64,
    samples: Vec<(ShardId, Bytes)>,
    /// One request in so many is sampled, on average.
    stride: u64,
    /// The number of the next one.
    next_sample: u64,
    rng: Rng,
    /// The sums of each small replica, and since when it has them. A merge is no change, and leaves no sums.
    unchanged: BTreeMap<ShardId, (Option<Sums>, Instant)>,
    /// The next report of idle shards begins after this one.
    last_idle: ShardId,
}

impl Default for Meter {
    fn default() -> Meter {
        Meter {
            since: None,
            requests: 0,
            samples: Vec::new(),
            stride: 1,
            next_sample: 0,
            rng: Rng::new(0),
            unchanged: BTreeMap::new(),
            last_idle: ShardId::default(),
        }
    }
}

impl Meter {
    /// Counts a request that this store serves.
    #[inline]
    pub fn count(&mut self, shard: ShardId, op: &Op) {
        let is_of_a_key = match op {
            Op::Read(_) | Op::Write(_) | Op::Scan { .. } => true,
            Op::Txn(op) => !op.is_ending(),
            Op::Range(op) => matches!(**op, RangeOp::List { .. }),
            Op::Export { .. } | Op::Split { .. } => false,
        };
        self.requests += u64::from(is_of_a_key);
        if is_of_a_key && self.requests >= self.next_sample {
            self.sample(shard, op);
        }
    }

    #[cold]
    fn sample(&mut self, shard: ShardId, op: &Op) {
        if self.samples.len() == Activity::SAMPLES_MAX {
            self.samples.retain(|_| self.rng.between(0, 1) == 0);
            self.stride *= 2;
        }
        if let Some(key) = client_key(op)
            && key.len() <= KEY_BYTES_MAX
            && self.samples.len() < Activity::SAMPLES_MAX
        {
            self.samples.push((shard, Bytes::copy_from_slice(key)));
        }
        // A fixed stride would see only one of two keys that take turns.
        self.next_sample = self.requests + self.rng.between(1, 2 * self.stride - 1);
    }

    /// The shard counts as changed just now.
    pub fn forget(&mut self, shard: ShardId) {
        self.unchanged.remove(&shard);
    }

    /// The shard has absorbed another one, and stays as idle as it was.
    pub fn keep_idle(&mut self, shard: ShardId) {
        self.unchanged.get_mut(&shard).into_iter().for_each(|(sums, _)| *sums = None);
    }

    /// Whether `shard` had no other sums at the last report.
    pub fn is_unchanged(&self, shard: ShardId, sums: Sums) -> bool {
        self.unchanged.get(&shard).is_none_or(|(before, _)| *before == Some(sums))
    }

    /// Reports to Prophet, at most once in `interval`.
    pub fn report(&mut self, interval: Duration, cx: &mut Context) {
        let window = cx.now.since(*self.since.get_or_insert(cx.now));
        if window < interval {
            return;
        }
        let (requests, mut samples) = (std::mem::take(&mut self.requests), std::mem::take(&mut self.samples));
        (self.since, self.stride, self.next_sample) = (Some(cx.now), 1, 0);
        let split_load = cx.config.settings.split_load as f64;
        if split_load == 0.0 || ((requests * REPORTED_PART) as f64) < split_load * window.as_secs_f64() {
            samples.clear();
        }
        let idle = self.idle_shards(cx);
        if !samples.is_empty() || !idle.is_empty() {
            let activity = Activity { store: cx.id, window, requests, samples, idle };
            cx.out.send_before_commit.push(Send::Activity(Box::new(activity)));
        }
    }

    /// Followers count too, so that a new leader need not begin anew.
    fn idle_shards(&mut self, cx: &Context) -> Vec<(ShardId, u64)> {
        let (merge_after, mut idle) = (cx.config.settings.merge_after, Vec::new());
        for (shard, group) in cx.replicas.groups() {
            let Some(machine) = group.machine().filter(|machine| machine.bytes() <= Frozen::BYTES_MAX) else {
                self.forget(shard);
                continue;
            };
            let (sums, since) = self.unchanged.entry(shard).or_insert((None, cx.now));
            if sums.replace(machine.sums()).is_some_and(|before| before != machine.sums()) {
                *since = cx.now;
            }
            let is_pinned = machine.is_pinned();
            planted!(MergePinned, let is_pinned = false);
            let stays = is_pinned || machine.shard().range.start.is_empty() || merge_after.is_zero();
            if group.leads() && !stays && !machine.is_unsettled() && cx.now.since(*since) >= merge_after {
                idle.push((shard, machine.shard().epoch.version));
            }
        }
        let first = idle.partition_point(|(shard, _)| *shard <= self.last_idle);
        idle.rotate_left(first);
        idle.truncate(Activity::IDLE_MAX);
        self.last_idle = idle.last().map(|(shard, _)| *shard).unwrap_or_default();
        idle
    }
}

/// The first key of `op` that a client has named. A transaction may be routed by its primary lock, whose name is new
/// each time: Prophet would take one hot key for many keys, and split the shard between that key and its primary locks.
fn client_key(op: &Op) -> Option<&[u8]> {
    let Op::Txn(txn) = op else { return Some(op.key()) };
    let primary = if let TxnOp::Lock(take) = &**txn { Some(&take.owner.primary) } else { None };
    txn.keys().filter(|key| Some(*key) != primary).min().map(|key| &key[..])
}

impl Feature for Meter {
    fn replica_gone(&mut self, shard: ShardId, _: &mut Context) {
        self.forget(shard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{Incarnation, StoreId},
        wire::{KeyUse, LockOwner, Program, Step, Take, TxnId},
    };

    #[test]
    fn a_transaction_is_sampled_under_its_first_key_and_never_under_its_primary_lock() {
        let id = TxnId { number: 1, store: StoreId(1), incarnation: Incarnation(1) };
        // The primary lock of a long key has only the beginning of that key, and so comes before it.
        let owner = LockOwner { id, primary: "cou!txn.1.1.1".into() };
        let lock = |keys: &[Bytes]| {
            let keys = keys.iter().map(|key| (key.clone(), KeyUse::UPDATE)).collect();
            TxnOp::Lock(Take { owner: owner.clone(), keys, waits: false, write_id: None, may_grow: true })
        };
        let program =
            Program { then: vec![Step::Get("order".into()), Step::Get("count".into())], ..Program::default() };
        let keys = [owner.primary.clone(), "count".into()];
        let mut meter = Meter::default();
        for op in [TxnOp::Commit(owner.clone(), program, Vec::new()), lock(&keys), lock(&keys[..1])] {
            meter.count(ShardId(1), &Op::Txn(op.into()));
        }
        assert_eq!(meter.samples, vec![(ShardId(1), Bytes::from("count")); 2]);
    }
}
