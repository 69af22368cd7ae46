//! Counts who makes the load of a node, and keeps its latest slow requests.
//!
//! Invariants:
//! - memory is bounded: a table keeps only its busiest names, and only the beginning of a long one
//!   (test `the_busiest_are_found_among_many_and_forgotten_later`);
//! - under load most requests cost one atomic addition, since only a sample is counted (by construction).

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;

use crate::{
    types::{Instant, ShardId},
    wire::{Busy, ShardLoad, SlowRequest, Top},
};

/// Requests count in the period in which they end, and in the next one.
const PERIOD: Duration = Duration::from_secs(10);
/// So many requests of a period are all counted. Of later ones ever fewer are, and at least one in `STRIDE_MAX`.
const EXACT_REQUESTS: u64 = 1024;
const STRIDE_MAX: u64 = 128;
/// A request with so many bytes is always counted.
const LONG_BYTES: u64 = 64 << 10;
/// A table with more names keeps only the `NAMES_KEPT` busiest by requests, and as many by bytes.
const NAMES_MAX: usize = 1024;
const NAMES_KEPT: usize = 128;
/// The same for a report.
const NAMES_REPORTED: usize = 32;
const NAME_BYTES_MAX: usize = 128;
const SLOW_REQUESTS_MAX: usize = 128;

/// Requests and bytes, by name.
#[derive(Clone, Default)]
struct Table(BTreeMap<Bytes, (u64, u64)>);

impl Table {
    fn add(&mut self, name: &[u8], (requests, bytes): (u64, u64)) {
        let name = shortened(name);
        if let Some(counts) = self.0.get_mut(name) {
            *counts = (counts.0 + requests, counts.1 + bytes);
            return;
        }
        if self.0.len() >= NAMES_MAX {
            *self = self.busiest(NAMES_KEPT);
        }
        self.0.insert(Bytes::copy_from_slice(name), (requests, bytes));
    }

    fn busiest(&self, count: usize) -> Table {
        let mut all: Vec<_> = self.0.iter().map(|(name, counts)| (name.clone(), *counts)).collect();
        all.sort_by_key(|(_, (requests, _))| Reverse(*requests));
        let mut kept: BTreeMap<_, _> = all.iter().take(count).cloned().collect();
        all.sort_by_key(|(_, (_, bytes))| Reverse(*bytes));
        kept.extend(all.into_iter().take(count));
        Table(kept)
    }
}

fn shortened(name: &[u8]) -> &[u8] {
    &name[..name.len().min(NAME_BYTES_MAX)]
}

#[derive(Default)]
struct Period {
    began: Instant,
    /// Users, addresses and keys.
    tables: [Table; 3],
    /// Requests by shard.
    shards: BTreeMap<ShardId, u64>,
}

#[derive(Default)]
struct Counts {
    current: Period,
    before: Option<Period>,
    slow: VecDeque<SlowRequest>,
    slow_so_far: u64,
}

impl Counts {
    /// The time that the periods cover.
    fn window(&self, now: Instant) -> Duration {
        now.since(self.before.as_ref().unwrap_or(&self.current).began)
    }
}

/// The usage of a node.
#[derive(Default)]
pub(crate) struct Usage {
    /// Requests in the current period.
    seen: AtomicU64,
    counts: Mutex<Counts>,
}

impl Usage {
    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().expect("no holder panics")
    }

    fn lock_at(&self, now: Instant) -> MutexGuard<'_, Counts> {
        let mut counts = self.lock();
        let age = now.since(counts.current.began);
        if age >= PERIOD {
            let ended = std::mem::replace(&mut counts.current, Period { began: now, ..Period::default() });
            counts.before = (age < 2 * PERIOD).then_some(ended);
            self.seen.store(0, Relaxed);
        }
        counts
    }

    /// Counts a request with its user, address and key. Empty names are left out. Only a request of the sample is asked
    /// for its `shard`.
    #[inline]
    pub fn count(&self, now: Instant, names: [&[u8]; 3], bytes: u64, shard: impl FnOnce() -> Option<ShardId>) {
        let number = self.seen.fetch_add(1, Relaxed);
        let stride = if bytes >= LONG_BYTES { 1 } else { (number / EXACT_REQUESTS + 1).min(STRIDE_MAX) };
        // Clients that take turns would always be missed by every second request.
        if (number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32).is_multiple_of(stride) {
            // This takes the router's lock, which must not wait behind that of the counts.
            let shard = shard();
            let mut counts = self.lock_at(now);
            if let Some(shard) = shard {
                *counts.current.shards.entry(shard).or_default() += stride;
            }
            let named = counts.current.tables.iter_mut().zip(names).filter(|(_, name)| !name.is_empty());
            named.for_each(|(table, name)| table.add(name, (stride, stride * bytes)));
        }
    }

    /// Keeps a slow request, under the next id.
    pub fn add_slow(&self, request: SlowRequest) {
        let (key, mut counts) = (Bytes::copy_from_slice(shortened(&request.key)), self.lock());
        let id = counts.slow_so_far;
        counts.slow_so_far += 1;
        counts.slow.truncate(SLOW_REQUESTS_MAX - 1);
        counts.slow.push_front(SlowRequest { id, key, ..request });
    }

    /// The latest first.
    pub fn slow(&self) -> Vec<SlowRequest> {
        self.lock().slow.iter().cloned().collect()
    }

    pub fn forget_slow(&self) {
        self.lock().slow.clear();
    }

    pub fn top(&self, now: Instant) -> Top {
        let counts = self.lock_at(now);
        let busiest = std::array::from_fn(|nth| {
            let mut table = counts.current.tables[nth].busiest(NAMES_KEPT);
            let before = counts.before.iter().flat_map(|before| before.tables[nth].busiest(NAMES_KEPT).0);
            before.for_each(|(name, counts)| table.add(&name, counts));
            let busy = |(name, (requests, bytes))| Busy { name, requests, bytes };
            table.busiest(NAMES_REPORTED).0.into_iter().map(busy).collect()
        });
        Top { window: counts.window(now), busiest, slow: counts.slow.iter().take(NAMES_REPORTED).cloned().collect() }
    }

    pub fn shard_load(&self, now: Instant) -> ShardLoad {
        let counts = self.lock_at(now);
        let mut requests = counts.current.shards.clone();
        for (shard, more) in counts.before.iter().flat_map(|before| &before.shards) {
            *requests.entry(*shard).or_default() += more;
        }
        ShardLoad { window: counts.window(now), requests: requests.into_iter().collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_are_found_among_many_and_forgotten_later() {
        let (usage, now) = (Usage::default(), Instant::default());
        for number in 0..400_000_u32 {
            let key = if number % 4 == 0 { b"hot".to_vec() } else { number.to_be_bytes().repeat(50) };
            usage.count(now, [b"", [b"a", b"b"][number as usize % 2], &key], 10, || Some(ShardId(1)));
        }
        usage.count(now, [b"", b"c", b"long"], 1 << 30, || None);
        assert!(usage.lock().current.tables[2].0.len() <= NAMES_MAX);
        let [users, addresses, keys] = usage.top(now + PERIOD).busiest;
        let requests = |all: &[Busy], name: &[u8]| all.iter().find(|busy| busy.name == name).unwrap().requests;
        assert!(users.is_empty() && keys.iter().all(|key| key.name.len() <= NAME_BYTES_MAX));
        assert!(requests(&addresses, b"a").abs_diff(200_000) < 20_000);
        assert!(requests(&keys, b"hot").abs_diff(100_000) < 15_000 && requests(&keys, b"long") == 1);
        let [(ShardId(1), of_shard)] = usage.shard_load(now + PERIOD).requests[..] else { panic!("one shard is used") };
        assert!(of_shard.abs_diff(400_000) < 40_000);
        assert!(usage.top(now + 2 * PERIOD).busiest.iter().all(Vec::is_empty));
    }
}
