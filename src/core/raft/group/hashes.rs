//! Hashes of a replica's state, for comparison with its peers. Two hashes are comparable only at the same applied
//! index, and under load the replicas are never at the same index when they are queried. Each replica therefore also
//! keeps its hash at the last log index that was a multiple of each of a few fixed intervals.

use super::*;

/// Replicas keep hashes of their state machine at log indexes that are multiples of these numbers, so that they can be
/// compared at the same index. For each number, only the hash at its most recent multiple is kept.
const STATE_HASH_INDEX_INTERVALS: [u64; 3] = [32, 512, 8192];

/// One log index and state hash for each interval in [`STATE_HASH_INDEX_INTERVALS`], recorded at the last applied index
/// that was a multiple of that interval. Both are zero until such an index has been applied.
#[derive(Default)]
pub(super) struct RecentStateHashes([(u64, u64); STATE_HASH_INDEX_INTERVALS.len()]);

impl RecentStateHashes {
    /// Records the state hash after the entry at `index` is applied, if `index` is a multiple of one of the
    /// [`STATE_HASH_INDEX_INTERVALS`].
    #[inline]
    pub fn record(&mut self, index: u64, hash: impl FnOnce() -> u64) {
        let kept = STATE_HASH_INDEX_INTERVALS.iter().take_while(|interval| index.is_multiple_of(**interval)).count();
        if kept > 0 {
            self.0[..kept].fill((index, hash()));
        }
    }
}

impl<M: Machine> Group<M> {
    /// Returns recent applied indexes, each with the hash of the state machine at that index.
    pub(crate) fn recent_state_hashes(&self) -> Vec<(u64, u64)> {
        let current = self.machine.as_ref().map(|machine| (self.apply_state.applied, machine.data_hash()));
        current.into_iter().chain(self.recent_state_hashes.0).filter(|(index, _)| *index > 0).collect()
    }
}
