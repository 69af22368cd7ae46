//! The transactions that a shard has committed lately. A finished transaction leaves no row, so only this tells a
//! coordinator the outcome after its answer was lost. Each replica applies the log, so the next leader knows them too.
//!
//! They are in memory alone, and differ between replicas. So they shape answers, and never a change.

use std::collections::VecDeque;

use crate::{
    threshold::{Threshold, threshold},
    wire::TxnId,
};

/// How long a commit is remembered, in milliseconds of the shard's time. Its coordinator has given up by then.
const MILLIS: u64 = 10_000;
/// Blocks that are remembered. On a hot shard that is 64 times as many commits.
const BLOCKS_MAX: Threshold<usize> = threshold!("commit-blocks", 2048);
/// The newest blocks, among which a commit looks for its own. A second block for the same numbers only takes space.
const BLOCKS_SEARCHED: Threshold<usize> = threshold!("commit-blocks-searched", 16);

/// The recent commits of a shard.
#[derive(Clone, Debug, Default)]
pub(super) struct Commits {
    /// The oldest first.
    blocks: VecDeque<Block>,
    /// No other commit has left the shard at a later revision.
    floor: u64,
}

/// The commits among 64 consecutive tries of one coordinator.
#[derive(Clone, Debug)]
struct Block {
    first: TxnId,
    bits: u64,
    /// The shard's revision after the last of these commits.
    revision: u64,
    /// The shard's time then.
    time: u64,
}

/// Machines with the same replicated state are equal.
impl PartialEq for Commits {
    fn eq(&self, _: &Commits) -> bool {
        true
    }
}

impl Eq for Commits {}

/// The first id of the block of `id`, and the bit of `id`.
fn place(id: TxnId) -> (TxnId, u64) {
    let bit = id.number % u64::from(u64::BITS);
    (TxnId { number: id.number - bit, ..id }, 1 << bit)
}

impl Commits {
    /// Nothing is known of the time up to `revision`.
    pub fn since(revision: u64) -> Commits {
        Commits { blocks: VecDeque::new(), floor: revision }
    }

    /// Commits that have left their shard at up to `revision` may be missing.
    pub fn miss_up_to(&mut self, revision: u64) {
        self.floor = self.floor.max(revision);
    }

    pub fn add(&mut self, id: TxnId, revision: u64, time: u64) {
        let (first, bit) = place(id);
        if let Some(block) = self.blocks.iter_mut().rev().take(BLOCKS_SEARCHED.get()).find(|block| block.first == first)
        {
            *block = Block { first, bits: block.bits | bit, revision, time };
            return;
        }
        while let Some(oldest) = self.blocks.front()
            && (self.blocks.len() >= BLOCKS_MAX.get() || time.saturating_sub(oldest.time) > MILLIS)
        {
            self.miss_up_to(oldest.revision);
            self.blocks.pop_front();
        }
        self.blocks.push_back(Block { first, bits: bit, revision, time });
        self.blocks.shrink_to(4 * self.blocks.len());
    }

    /// Whether `id` has committed, which would have left the shard at `revision` or later. `None` if that is forgotten.
    pub fn outcome(&self, id: TxnId, revision: u64) -> Option<bool> {
        let (first, bit) = place(id);
        let is_found = self.blocks.iter().rev().any(|block| block.first == first && block.bits & bit != 0);
        (is_found || revision > self.floor).then_some(is_found)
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
    fn a_hot_key_keeps_its_outcomes_and_a_forgotten_commit_is_never_denied() {
        let mut commits = Commits::default();
        (2..100_000).for_each(|number| commits.add(id(number), number, 0));
        assert_eq!([1, 2].map(|number| commits.outcome(id(number), number)), [Some(false), Some(true)]);
        assert_eq!(commits.outcome(TxnId { incarnation: Incarnation(2), ..id(2) }, 2), Some(false));
        (100_000..200_000).for_each(|number| commits.add(id(number), number, 0));
        assert_eq!((commits.outcome(id(2), 2), commits.blocks.len()), (None, BLOCKS_MAX.get()));
        commits.add(id(300_000), 200_000, MILLIS + 1);
        assert_eq!([199_999, 200_000].map(|number| commits.outcome(id(number), number)), [None, Some(false)]);
    }
}
