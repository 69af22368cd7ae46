//! Tracks the keys that were recently removed from a shard. A missing key has no version, so this is the only way to
//! detect that a key was created and removed again between two reads.
//!
//! The record exists only in memory and differs between replicas. It may therefore affect responses, but never
//! replicated state.

use std::collections::VecDeque;

use xxhash_rust::xxh3::xxh3_64;

use crate::threshold::{Threshold, threshold};

/// The maximum number of removals that a replica tracks.
const REMOVALS_MAX: Threshold<usize> = threshold!("remembered-removals", 256);

/// The most recent key removals in a shard, with their revisions.
#[derive(Clone, Debug, Default)]
pub(super) struct Removals {
    /// The hash of each removed key and the revision of its removal. Keys under a range tombstone are added when they
    /// are swept.
    last: VecDeque<(u64, u64)>,
    /// An upper bound for the revisions of all removals that are not tracked.
    floor: u64,
}

/// Always equal, so that comparing two state machines considers only their replicated state.
impl PartialEq for Removals {
    fn eq(&self, _: &Removals) -> bool {
        true
    }
}

impl Eq for Removals {}

impl Removals {
    /// Creates an empty record, in which removals up to `revision` are unknown.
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

    /// Drops the removals after `revision`, for a rollback.
    pub fn up_to(mut self, revision: u64) -> Removals {
        self.last.retain(|(_, removed)| *removed <= revision);
        Removals { floor: self.floor.min(revision), ..self }
    }

    /// Returns an upper bound for the revision at which `key` was last removed.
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
