//! The counts of the latest lists. Each page of a list has the count of all keys from there on, so without these a list
//! would take quadratic time. The count of a committed revision never changes.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};

use matrixkv_base::types::KeyRange;

/// Counts that a keyspace remembers on each node.
const COUNTS_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Counts(Mutex<VecDeque<Count>>);

#[derive(Clone)]
pub(crate) struct Count {
    /// The generation and the revision.
    pub at: (u64, i64),
    pub range: KeyRange,
    pub keys: i64,
}

impl Counts {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Count>> {
        self.0.lock().expect("no holder panics")
    }

    /// The count of the shortest range that differs from `range` at most by an earlier start.
    pub fn nearest(&self, at: (u64, i64), range: &KeyRange) -> Option<Count> {
        let fits = |count: &&Count| count.at == at && count.range.end == range.end && count.range.start <= range.start;
        self.lock().iter().filter(fits).max_by_key(|count| &count.range.start).cloned()
    }

    pub fn add(&self, count: Count) {
        let mut counts = self.lock();
        counts.truncate(COUNTS_MAX - 1);
        counts.push_front(count);
    }
}
