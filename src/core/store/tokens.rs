//! Tokens identify the proposals and reads that are pending in raft groups. [`super::requests::waiting`] maps tokens to
//! client requests. This module tracks the store's internal proposals, so that each outcome reaches the right job.

use std::collections::BTreeMap;

use crate::types::ShardId;

/// The job that made an internal proposal and is waiting for its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InternalProposer {
    KeyExpiry,
    ClockUpdate,
    Split,
    FreezeForMerge,
    ConfirmMerge,
    TombstoneSweep,
}

/// Issues unique tokens for proposals and reads, and tracks which job made each internal proposal.
pub struct RequestTokenAllocator {
    last_issued_token: u64,
    proposers: BTreeMap<u64, (ShardId, InternalProposer)>,
}

impl Default for RequestTokenAllocator {
    fn default() -> RequestTokenAllocator {
        RequestTokenAllocator { last_issued_token: 1, proposers: BTreeMap::new() }
    }
}

impl RequestTokenAllocator {
    #[inline]
    pub fn issue(&mut self) -> u64 {
        self.last_issued_token += 1;
        self.last_issued_token
    }

    pub fn last_issued_token(&self) -> u64 {
        self.last_issued_token
    }

    /// Records that the raft group of `shard` accepted a proposal from `proposer` under `token`.
    pub fn record_proposer(&mut self, token: u64, shard: ShardId, proposer: InternalProposer) {
        assert!(token <= self.last_issued_token, "{shard}: token {token} was not issued");
        let before = self.proposers.insert(token, (shard, proposer));
        assert!(before.is_none(), "{shard}: token {token} is used twice");
    }

    /// Removes the proposal with `token` once its outcome is known, and returns its shard and proposer.
    pub fn take(&mut self, token: u64) -> Option<(ShardId, InternalProposer)> {
        self.proposers.remove(&token)
    }

    /// Returns the shard of each pending proposal of `proposer`.
    pub fn shards_awaiting_outcome(&self, proposer: InternalProposer) -> impl Iterator<Item = ShardId> {
        self.proposers.values().filter(move |(_, own)| *own == proposer).map(|(shard, _)| *shard)
    }

    /// Returns the shard of each pending internal proposal.
    pub fn shards_with_pending_proposals(&self) -> impl Iterator<Item = ShardId> {
        self.proposers.values().map(|(shard, _)| *shard)
    }

    /// Drops the pending proposals of `shard`, whose raft group is gone and will report no more outcomes.
    pub fn remove_shard(&mut self, shard: ShardId) {
        self.proposers.retain(|_, (own, _)| *own != shard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposer_is_returned_once_unless_replica_is_gone() {
        let mut tokens = RequestTokenAllocator::default();
        let [split, lost, _] = [
            (1, InternalProposer::Split),
            (2, InternalProposer::TombstoneSweep),
            (3, InternalProposer::TombstoneSweep),
        ]
        .map(|(shard, by)| {
            let token = tokens.issue();
            tokens.record_proposer(token, ShardId(shard), by);
            token
        });
        tokens.remove_shard(ShardId(2));
        assert!(tokens.shards_awaiting_outcome(InternalProposer::TombstoneSweep).eq([ShardId(3)]));
        assert_eq!(tokens.take(split), Some((ShardId(1), InternalProposer::Split)));
        assert_eq!([tokens.take(split), tokens.take(lost)], [None, None]);
    }
}
