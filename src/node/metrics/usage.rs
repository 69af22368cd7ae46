//! Tracks the users, client addresses and keys that cause the most load on a node, and keeps its latest slow requests.
//!
//! Invariants:
//! - memory is bounded: a table keeps only its busiest names, and truncates long names (test
//!   `busiest_names_are_found_among_many_and_expire`);
//! - under load, most requests cost a single atomic addition, because only a sample of them is counted (by
//!   construction).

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
use matrixkv_base::{
    types::{Instant, ShardId},
    wire::{ShardLoad, SlowRequest, TopEntry, TopUsageReport},
};

/// Length of one counting period. A request is reported during the period in which it finishes, and during the next
/// one.
const USAGE_COUNTING_PERIOD: Duration = Duration::from_secs(10);
/// Number of requests per period that are counted exactly. Later ones are sampled at a decreasing rate.
const UNSAMPLED_REQUESTS_PER_PERIOD: u64 = 1024;
/// Lowest sampling rate: on average, at least one in this many requests is counted.
const SAMPLING_STRIDE_MAX: u64 = 128;
/// Requests of at least this many bytes are always counted, never sampled.
const LARGE_REQUEST_BYTES: u64 = 64 << 10;
/// When a [`UsageByClientOrKey`] reaches this many names (users, addresses or keys), it is pruned to its busiest ones.
const USAGE_TABLE_ENTRIES_MAX: usize = 1024;
/// Pruning a [`UsageByClientOrKey`] keeps this many users, addresses or keys with the most requests, and this many with
/// the most bytes.
const BUSIEST_ENTRIES_KEPT: usize = 128;
/// A `ctl top` report lists this many of the busiest users, addresses and keys by request count, as many by bytes, and
/// as many slow requests.
const TOP_ENTRIES_REPORTED: usize = 32;
const TRACKED_NAME_BYTES_MAX: usize = 128;
const SLOW_REQUESTS_MAX: usize = 128;

/// Request count and byte count for each name (a user, a client address or a key).
#[derive(Clone, Default)]
struct UsageByClientOrKey(BTreeMap<Bytes, (u64, u64)>);

impl UsageByClientOrKey {
    fn add(&mut self, name: &[u8], (requests, bytes): (u64, u64)) {
        let name = truncate_name(name);
        if let Some(counts) = self.0.get_mut(name) {
            *counts = (counts.0 + requests, counts.1 + bytes);
            return;
        }
        if self.0.len() >= USAGE_TABLE_ENTRIES_MAX {
            *self = self.busiest(BUSIEST_ENTRIES_KEPT);
        }
        self.0.insert(Bytes::copy_from_slice(name), (requests, bytes));
    }

    fn busiest(&self, count: usize) -> UsageByClientOrKey {
        let mut all: Vec<_> = self.0.iter().map(|(name, counts)| (name.clone(), *counts)).collect();
        all.sort_by_key(|(_, (requests, _))| Reverse(*requests));
        let mut kept: BTreeMap<_, _> = all.iter().take(count).cloned().collect();
        all.sort_by_key(|(_, (_, bytes))| Reverse(*bytes));
        kept.extend(all.into_iter().take(count));
        UsageByClientOrKey(kept)
    }
}

fn truncate_name(name: &[u8]) -> &[u8] {
    &name[..name.len().min(TRACKED_NAME_BYTES_MAX)]
}

#[derive(Default)]
struct UsagePeriod {
    started_at: Instant,
    /// The counts by user, by client address and by key, in this order.
    usage_tables: [UsageByClientOrKey; 3],
    /// Request count for each shard.
    requests_by_shard: BTreeMap<ShardId, u64>,
}

#[derive(Default)]
struct UsageCounts {
    current_period: UsagePeriod,
    previous_period: Option<UsagePeriod>,
    slow_requests: VecDeque<SlowRequest>,
    next_slow_request_id: u64,
}

impl UsageCounts {
    /// Returns the time span that the current and the previous period cover.
    fn measured_duration(&self, now: Instant) -> Duration {
        now.since(self.previous_period.as_ref().unwrap_or(&self.current_period).started_at)
    }
}

/// Tracks the busiest users, client addresses, keys and shards of a node, and its slow requests.
#[derive(Default)]
pub(crate) struct UsageTracker {
    /// Number of requests in the current period, including those that were not sampled.
    period_requests: AtomicU64,
    counts: Mutex<UsageCounts>,
}

impl UsageTracker {
    fn lock(&self) -> MutexGuard<'_, UsageCounts> {
        self.counts.lock().expect("lock poisoned")
    }

    /// Locks the counts, and first starts a new period if the current one has expired.
    fn lock_current_counts(&self, now: Instant) -> MutexGuard<'_, UsageCounts> {
        let mut counts = self.lock();
        let age = now.since(counts.current_period.started_at);
        if age >= USAGE_COUNTING_PERIOD {
            let ended = std::mem::replace(
                &mut counts.current_period,
                UsagePeriod { started_at: now, ..UsagePeriod::default() },
            );
            counts.previous_period = (age < 2 * USAGE_COUNTING_PERIOD).then_some(ended);
            self.period_requests.store(0, Relaxed);
        }
        counts
    }

    /// Counts a request under its user, client address and key, skipping empty names. `shard` is called only if the
    /// request is sampled.
    #[inline]
    pub fn record_request(&self, now: Instant, names: [&[u8]; 3], bytes: u64, shard: impl FnOnce() -> Option<ShardId>) {
        let number = self.period_requests.fetch_add(1, Relaxed);
        let stride = if bytes >= LARGE_REQUEST_BYTES {
            1
        } else {
            (number / UNSAMPLED_REQUESTS_PER_PERIOD + 1).min(SAMPLING_STRIDE_MAX)
        };
        // Choose the requests to sample by a hash of their sequence number. Simply taking every n-th request would
        // never see some clients if several of them take strict turns.
        if (number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32).is_multiple_of(stride) {
            // Look up the shard before locking the usage counts. The lookup takes the router's mutex, and the two
            // mutexes must not be nested.
            let shard = shard();
            let mut counts = self.lock_current_counts(now);
            if let Some(shard) = shard {
                *counts.current_period.requests_by_shard.entry(shard).or_default() += stride;
            }
            let named = counts.current_period.usage_tables.iter_mut().zip(names).filter(|(_, name)| !name.is_empty());
            named.for_each(|(table, name)| table.add(name, (stride, stride * bytes)));
        }
    }

    /// Adds a request to the slow log, and assigns it the next id.
    pub fn record_slow_request(&self, request: SlowRequest) {
        let (key, mut counts) = (Bytes::copy_from_slice(truncate_name(&request.key)), self.lock());
        let id = counts.next_slow_request_id;
        counts.next_slow_request_id += 1;
        counts.slow_requests.truncate(SLOW_REQUESTS_MAX - 1);
        counts.slow_requests.push_front(SlowRequest { id, key, ..request });
    }

    /// Returns the logged slow requests, newest first.
    pub fn slow_requests(&self) -> Vec<SlowRequest> {
        self.lock().slow_requests.iter().cloned().collect()
    }

    pub fn clear_slow_requests(&self) {
        self.lock().slow_requests.clear();
    }

    pub fn top(&self, now: Instant) -> TopUsageReport {
        let counts = self.lock_current_counts(now);
        let busiest = std::array::from_fn(|nth| {
            let mut table = counts.current_period.usage_tables[nth].busiest(BUSIEST_ENTRIES_KEPT);
            let before = counts
                .previous_period
                .iter()
                .flat_map(|before| before.usage_tables[nth].busiest(BUSIEST_ENTRIES_KEPT).0);
            before.for_each(|(name, counts)| table.add(&name, counts));
            let to_entry =
                |(name, (requests, bytes))| TopEntry { name, request_count: requests, transferred_bytes: bytes };
            table.busiest(TOP_ENTRIES_REPORTED).0.into_iter().map(to_entry).collect()
        });
        TopUsageReport {
            measurement_period: counts.measured_duration(now),
            busiest_users_addresses_keys: busiest,
            slow_requests: counts.slow_requests.iter().take(TOP_ENTRIES_REPORTED).cloned().collect(),
        }
    }

    pub fn shard_load(&self, now: Instant) -> ShardLoad {
        let counts = self.lock_current_counts(now);
        let mut requests = counts.current_period.requests_by_shard.clone();
        for (shard, more) in counts.previous_period.iter().flat_map(|before| &before.requests_by_shard) {
            *requests.entry(*shard).or_default() += more;
        }
        ShardLoad {
            measurement_period: counts.measured_duration(now),
            requests_by_shard: requests.into_iter().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busiest_names_are_found_among_many_and_expire() {
        let usage = UsageTracker::default();
        let now = Instant::default();
        for number in 0..400_000_u32 {
            let key = if number % 4 == 0 { b"hot".to_vec() } else { number.to_be_bytes().repeat(50) };
            usage.record_request(now, [b"", [b"a", b"b"][number as usize % 2], &key], 10, || Some(ShardId(1)));
        }
        usage.record_request(now, [b"", b"c", b"long"], 1 << 30, || None);
        assert!(usage.lock().current_period.usage_tables[2].0.len() <= USAGE_TABLE_ENTRIES_MAX);
        let [users, addresses, keys] = usage.top(now + USAGE_COUNTING_PERIOD).busiest_users_addresses_keys;
        let requests = |all: &[TopEntry], name: &[u8]| all.iter().find(|busy| busy.name == name).unwrap().request_count;
        assert!(users.is_empty() && keys.iter().all(|key| key.name.len() <= TRACKED_NAME_BYTES_MAX));
        assert!(requests(&addresses, b"a").abs_diff(200_000) < 20_000);
        assert!(requests(&keys, b"hot").abs_diff(100_000) < 15_000 && requests(&keys, b"long") == 1);
        let [(ShardId(1), of_shard)] = usage.shard_load(now + USAGE_COUNTING_PERIOD).requests_by_shard[..] else {
            panic!("one shard is used")
        };
        assert!(of_shard.abs_diff(400_000) < 40_000);
        assert!(usage.top(now + 2 * USAGE_COUNTING_PERIOD).busiest_users_addresses_keys.iter().all(Vec::is_empty));
    }
}
