//! Tracks the keys that were recently removed from a shard. A missing key has no version, so this is the only way to
//! detect that a key was created and removed again between two reads.
//!
//! The record exists only in memory and differs between replicas. It may therefore affect responses, but never
//! replicated state.

use std::collections::VecDeque;

use xxhash_rust::xxh3::xxh3_64;

use crate::threshold::{Threshold, threshold};

/// The maximum number of recently removed keys that a replica remembers, each with the revision of its removal.
const TRACKED_KEY_REMOVALS_MAX: Threshold<usize> = threshold!("remembered-removals", 256);

/// The most recent key removals in a shard, with their revisions.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentKeyRemovals {
    /// The hash of each removed key and the revision of its removal. Keys under a range tombstone are added when their
    /// rows are physically removed.
    key_hashes_and_revisions: VecDeque<(u64, u64)>,
    /// The revision up to which removals may have been forgotten. All removals at later revisions are tracked.
    untracked_up_to_revision: u64,
}

/// Always equal, so that comparing two state machines considers only their replicated state.
impl PartialEq for RecentKeyRemovals {
    fn eq(&self, _: &RecentKeyRemovals) -> bool {
        true
    }
}

impl Eq for RecentKeyRemovals {}

impl RecentKeyRemovals {
    /// Creates an empty record of recently removed keys. It knows nothing about the removals up to and including
    /// `revision`.
    pub fn starting_after_revision(revision: u64) -> RecentKeyRemovals {
        RecentKeyRemovals { key_hashes_and_revisions: VecDeque::new(), untracked_up_to_revision: revision }
    }

    pub fn add(&mut self, key: &[u8], revision: u64) {
        if self.key_hashes_and_revisions.len() == TRACKED_KEY_REMOVALS_MAX.get()
            && let Some((_, oldest)) = self.key_hashes_and_revisions.pop_front()
        {
            self.untracked_up_to_revision = self.untracked_up_to_revision.max(oldest);
        }
        self.key_hashes_and_revisions.push_back((xxh3_64(key), revision));
    }

    /// Forgets the key removals that were recorded after `revision`. Used when the changes after that revision are
    /// rolled back.
    pub fn truncate_after(mut self, revision: u64) -> RecentKeyRemovals {
        self.key_hashes_and_revisions.retain(|(_, removed)| *removed <= revision);
        RecentKeyRemovals { untracked_up_to_revision: self.untracked_up_to_revision.min(revision), ..self }
    }

    /// Returns an upper bound for the revision at which `key` was last removed.
    pub fn last_removal_revision(&self, key: &[u8]) -> u64 {
        let hash = xxh3_64(key);
        self.key_hashes_and_revisions
            .iter()
            .rev()
            .find(|(removed, _)| *removed == hash)
            .map_or(self.untracked_up_to_revision, |(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_removal_revision_rises_only_when_entries_are_evicted() {
        let mut removals = RecentKeyRemovals::starting_after_revision(7);
        removals.add(b"gone", 8);
        assert_eq!((removals.last_removal_revision(b"gone"), removals.last_removal_revision(b"other")), (8, 7));
        (0..=TRACKED_KEY_REMOVALS_MAX.get() as u64).for_each(|number| removals.add(&number.to_be_bytes(), 9 + number));
        assert_eq!((removals.last_removal_revision(b"gone"), removals.last_removal_revision(b"other")), (9, 9));
    }
}
