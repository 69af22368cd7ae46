//! Hashes of a replica's state, for comparison with its peers. Under load, replicas are never queried at the same
//! applied index, so each also keeps the hashes at recent multiples of fixed strides.

use super::*;

/// The intervals of log indexes at which a hash of the state machine is kept for comparison between replicas. For each
/// interval, only the hash at its most recent multiple is kept.
const STATE_HASH_INDEX_INTERVALS: [u64; 3] = [32, 512, 8192];

/// The applied index and state hash for each of [`STATE_HASH_INDEX_INTERVALS`]. Both are zero until the first multiple is applied.
#[derive(Default)]
pub(super) struct RecentHashes([(u64, u64); STATE_HASH_INDEX_INTERVALS.len()]);

impl RecentHashes {
    /// Records the state hash after the entry at `index` is applied, if `index` is a multiple of one of the
    /// [`STATE_HASH_INDEX_INTERVALS`].
    #[inline]
    pub fn record(&mut self, index: u64, hash: impl FnOnce() -> u64) {
        let kept = STATE_HASH_INDEX_INTERVALS.iter().take_while(|stride| index.is_multiple_of(**stride)).count();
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
