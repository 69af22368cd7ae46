//! Hashes of a replica's state, for a comparison with its peers. Under load no two replicas are asked at the same
//! index, so each keeps those of the last round indexes too.

use super::*;

/// One hash is kept for the last multiple of each.
const STRIDES: [u64; 3] = [32, 512, 8192];

/// Index and hash for each of [`STRIDES`]; zeros until there is one.
#[derive(Default)]
pub(super) struct RecentHashes([(u64, u64); STRIDES.len()]);

impl RecentHashes {
    /// The entry at `index` is applied.
    #[inline]
    pub fn note(&mut self, index: u64, hash: impl FnOnce() -> u64) {
        let kept = STRIDES.iter().take_while(|stride| index.is_multiple_of(**stride)).count();
        if kept > 0 {
            self.0[..kept].fill((index, hash()));
        }
    }
}

impl<M: Machine> Group<M> {
    /// Recent indexes, each with the hash of the machine after that entry.
    pub(crate) fn hashes(&self) -> Vec<(u64, u64)> {
        let present = self.machine.as_ref().map(|machine| (self.row.applied, machine.data_hash()));
        present.into_iter().chain(self.hashes.0).filter(|(index, _)| *index > 0).collect()
    }
}
