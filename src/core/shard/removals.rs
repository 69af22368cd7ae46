//! The last removals of keys in a shard. A missing key has no version, so only these show that it came and went.
//!
//! They are in memory alone, and differ between replicas. So they shape answers, and never a change.

use std::collections::VecDeque;

use xxhash_rust::xxh3::xxh3_64;

use crate::threshold::{Threshold, threshold};

/// Removals that are remembered.
const REMOVALS_MAX: Threshold<usize> = threshold!("remembered-removals", 256);

/// These removals.
#[derive(Clone, Debug, Default)]
pub(super) struct Removals {
    /// The hash of each key and the revision of its removal. The keys of a deleted range come when they are swept.
    last: VecDeque<(u64, u64)>,
    /// No other removal has a later revision.
    floor: u64,
}

/// Machines with the same replicated state are equal.
impl PartialEq for Removals {
    fn eq(&self, _: &Removals) -> bool {
        true
    }
}

impl Eq for Removals {}

impl Removals {
    /// Nothing is known of the time up to `revision`.
    pub fn since(revision: u64) -> Removals {
        Removals { last: VecDeque::new(), floor: revision }
    }

    pub fn add(&mut self, key: &[u8], revision: u64) {
        if self.last.len() == REMOVALS_MAX.get()
            && let Some((_, oldest)) = self.last.pop_front()
        {
            self.floor = self.floor.max(oldest);
        }
        self.last.push_back((xxh3_64(key), revision));
    }

    /// Without the removals after `revision`.
    pub fn up_to(mut self, revision: u64) -> Removals {
        self.last.retain(|(_, removed)| *removed <= revision);
        Removals { floor: self.floor.min(revision), ..self }
    }

    /// `key` was not removed after this revision.
    pub fn latest(&self, key: &[u8]) -> u64 {
        let hash = xxh3_64(key);
        self.last.iter().rev().find(|(removed, _)| *removed == hash).map_or(self.floor, |(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_keys_count_only_when_they_are_forgotten() {
        let mut removals = Removals::since(7);
        removals.add(b"gone", 8);
        assert_eq!((removals.latest(b"gone"), removals.latest(b"other")), (8, 7));
        (0..=REMOVALS_MAX.get() as u64).for_each(|number| removals.add(&number.to_be_bytes(), 9 + number));
        assert_eq!((removals.latest(b"gone"), removals.latest(b"other")), (9, 9));
    }
}
