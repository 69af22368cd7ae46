//! Caches the key counts of recent range reads. Each page of a paginated read reports the number of all remaining keys,
//! so without the cache the read would take quadratic time. A count at a committed revision never changes.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};

use matrixkv_base::types::KeyRange;

/// The maximum number of key counts that a node caches per keyspace.
const CACHED_KEY_COUNTS_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct KeyCountCache(Mutex<VecDeque<RangeKeyCount>>);

/// The number of keys that a range had at one revision.
#[derive(Clone)]
pub(crate) struct RangeKeyCount {
    /// The keyspace's generation and the revision at which the keys were counted.
    pub generation_and_revision: (u64, i64),
    pub range: KeyRange,
    pub keys: i64,
}

impl KeyCountCache {
    fn lock(&self) -> MutexGuard<'_, VecDeque<RangeKeyCount>> {
        self.0.lock().expect("lock poisoned")
    }

    /// Returns the cached key count from which the count of `range` is cheapest to derive: that of the smallest cached
    /// range which contains `range` and has the same end. Only counts taken at `generation_and_revision` are
    /// considered.
    pub fn smallest_enclosing_count(
        &self,
        generation_and_revision: (u64, i64),
        range: &KeyRange,
    ) -> Option<RangeKeyCount> {
        let fits = |count: &&RangeKeyCount| {
            count.generation_and_revision == generation_and_revision
                && count.range.end == range.end
                && count.range.start <= range.start
        };
        self.lock().iter().filter(fits).max_by_key(|count| &count.range.start).cloned()
    }

    pub fn add(&self, count: RangeKeyCount) {
        let mut counts = self.lock();
        counts.truncate(CACHED_KEY_COUNTS_MAX - 1);
        counts.push_front(count);
    }
}
