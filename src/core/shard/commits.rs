//! Tracks the transactions that a shard has recently committed. A finished transaction leaves no row, so this is the
//! only way for a coordinator to learn the outcome after a lost response. Every replica applies the log, so the next
//! leader knows these commits too.
//!
//! The record exists only in memory and differs between replicas. It may therefore affect responses, but never
//! replicated state.

use std::collections::VecDeque;

use crate::{
    threshold::{Threshold, threshold},
    wire::TxnId,
};

/// How long a shard remembers that a transaction has committed, in milliseconds, not counting time in which the shard
/// cannot accept writes. By then, the transaction's coordinator has stopped asking for the outcome.
const COMMIT_RECORD_RETENTION_MILLIS: u64 = 10_000;
/// The maximum number of bitmaps of committed transactions that a shard retains. Each bitmap records up to 64 commits.
const COMMIT_BITMAPS_MAX: Threshold<usize> = threshold!("commit-blocks", 2048);
/// When a transaction commits, this many of the newest bitmaps of committed transactions are searched for the one that
/// covers its id. A miss only wastes space on a duplicate bitmap.
const COMMIT_BITMAPS_SEARCHED_MAX: Threshold<usize> = threshold!("commit-blocks-searched", 16);

/// The transactions that a shard has recently committed, so that a coordinator can learn the outcome after a lost
/// response.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentCommits {
    /// Which transactions have recently committed, as bitmaps that each cover 64 consecutive transaction ids of one
    /// coordinator. Oldest first.
    committed_txn_bitmaps: VecDeque<CommittedTxnBitmap>,
    /// The shard revision after which the bitmaps are complete. They may lack transactions that committed at or before
    /// it.
    untracked_up_to_revision: u64,
}

/// A bitmap of which of 64 consecutive transaction ids of one coordinator have committed.
#[derive(Clone, Debug)]
struct CommittedTxnBitmap {
    /// The first of the 64 transaction ids that the bitmap covers.
    first_txn_id: TxnId,
    committed_txn_bits: u64,
    /// The shard's revision after the last commit in this bitmap.
    last_commit_revision: u64,
    /// The shard's service time (its clock minus outages) at the last commit in this bitmap, in milliseconds.
    last_commit_time: u64,
}

/// Any two values compare as equal. `RecentCommits` is not replicated, and so must not affect the comparison of two
/// state machines.
impl PartialEq for RecentCommits {
    fn eq(&self, _: &RecentCommits) -> bool {
        true
    }
}

impl Eq for RecentCommits {}

/// Returns the first id of the [`CommittedTxnBitmap`] that covers `id`, and the bit mask for `id` in that bitmap.
fn bitmap_start_and_mask(id: TxnId) -> (TxnId, u64) {
    let bit = id.number % u64::from(u64::BITS);
    (TxnId { number: id.number - bit, ..id }, 1 << bit)
}

impl RecentCommits {
    /// Creates an empty record of recent commits. It knows nothing about the commits up to and including `revision`.
    pub fn starting_after(revision: u64) -> RecentCommits {
        RecentCommits { committed_txn_bitmaps: VecDeque::new(), untracked_up_to_revision: revision }
    }

    /// Notes that transactions which committed at or before `revision` may be missing from `committed_txn_bitmaps`.
    pub fn mark_untracked_up_to(&mut self, revision: u64) {
        self.untracked_up_to_revision = self.untracked_up_to_revision.max(revision);
    }

    pub fn add(&mut self, id: TxnId, revision: u64, service_time: u64) {
        let (first_txn_id, bit) = bitmap_start_and_mask(id);
        if let Some(bitmap) = self
            .committed_txn_bitmaps
            .iter_mut()
            .rev()
            .take(COMMIT_BITMAPS_SEARCHED_MAX.get())
            .find(|bitmap| bitmap.first_txn_id == first_txn_id)
        {
            *bitmap = CommittedTxnBitmap {
                first_txn_id,
                committed_txn_bits: bitmap.committed_txn_bits | bit,
                last_commit_revision: revision,
                last_commit_time: service_time,
            };
            return;
        }
        while let Some(oldest) = self.committed_txn_bitmaps.front()
            && (self.committed_txn_bitmaps.len() >= COMMIT_BITMAPS_MAX.get()
                || service_time.saturating_sub(oldest.last_commit_time) > COMMIT_RECORD_RETENTION_MILLIS)
        {
            self.mark_untracked_up_to(oldest.last_commit_revision);
            self.committed_txn_bitmaps.pop_front();
        }
        self.committed_txn_bitmaps.push_back(CommittedTxnBitmap {
            first_txn_id,
            committed_txn_bits: bit,
            last_commit_revision: revision,
            last_commit_time: service_time,
        });
        self.committed_txn_bitmaps.shrink_to(4 * self.committed_txn_bitmaps.len());
    }

    /// Returns whether transaction `id` has committed. `revision` is the lowest shard revision at which it could have
    /// done so. Returns `None` if the commit is not found and the tracked commits do not reach back to `revision`.
    pub fn has_txn_committed(&self, id: TxnId, revision: u64) -> Option<bool> {
        let (first, bit) = bitmap_start_and_mask(id);
        let is_found = self
            .committed_txn_bitmaps
            .iter()
            .rev()
            .any(|bitmap| bitmap.first_txn_id == first && bitmap.committed_txn_bits & bit != 0);
        (is_found || revision > self.untracked_up_to_revision).then_some(is_found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, StoreId};

    fn id(number: u64) -> TxnId {
        TxnId { number, store: StoreId(1), incarnation: Incarnation(1) }
    }

    #[test]
    fn evicted_commit_is_reported_as_unknown() {
        let mut commits = RecentCommits::default();
        (2..100_000).for_each(|number| commits.add(id(number), number, 0));
        assert_eq!([1, 2].map(|number| commits.has_txn_committed(id(number), number)), [Some(false), Some(true)]);
        assert_eq!(commits.has_txn_committed(TxnId { incarnation: Incarnation(2), ..id(2) }, 2), Some(false));
        (100_000..200_000).for_each(|number| commits.add(id(number), number, 0));
        assert_eq!(
            (commits.has_txn_committed(id(2), 2), commits.committed_txn_bitmaps.len()),
            (None, COMMIT_BITMAPS_MAX.get())
        );
        commits.add(id(300_000), 200_000, COMMIT_RECORD_RETENTION_MILLIS + 1);
        assert_eq!([199_999, 200_000].map(|number| commits.has_txn_committed(id(number), number)), [None, Some(false)]);
    }
}
