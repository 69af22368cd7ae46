//! Tokens name the proposals and reads that wait in raft groups. [`super::requests::waiting`] keeps the requests of
//! clients by their tokens. The store's own proposals are listed here, so that each outcome goes to one feature.

use std::collections::BTreeMap;

use crate::types::ShardId;

/// The feature that waits for the outcome of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proposer {
    Expiry,
    Clock,
    Split,
    Freeze,
    ConfirmMerge,
    Sweep,
}

/// The tokens of a store. Each is issued once.
pub struct Tokens {
    last: u64,
    proposers: BTreeMap<u64, (ShardId, Proposer)>,
}

impl Default for Tokens {
    fn default() -> Tokens {
        Tokens { last: 1, proposers: BTreeMap::new() }
    }
}

impl Tokens {
    #[inline]
    pub fn issue(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    pub fn last(&self) -> u64 {
        self.last
    }

    /// The group of `shard` has taken a proposal under `token`.
    pub fn assign(&mut self, token: u64, shard: ShardId, proposer: Proposer) {
        assert!(token <= self.last, "{shard}: token {token} was not issued");
        let before = self.proposers.insert(token, (shard, proposer));
        assert!(before.is_none(), "{shard}: token {token} is used twice");
    }

    /// The proposal with this token has its outcome.
    pub fn take(&mut self, token: u64) -> Option<(ShardId, Proposer)> {
        self.proposers.remove(&token)
    }

    /// The shard of each pending proposal of `proposer`.
    pub fn pending(&self, proposer: Proposer) -> impl Iterator<Item = ShardId> {
        self.proposers.values().filter(move |(_, own)| *own == proposer).map(|(shard, _)| *shard)
    }

    /// The shard of each pending proposal.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.proposers.values().map(|(shard, _)| *shard)
    }

    /// The group of `shard` is gone, and reports no more outcomes.
    pub fn forget(&mut self, shard: ShardId) {
        self.proposers.retain(|_, (own, _)| *own != shard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outcome_finds_its_proposer_once_unless_the_replica_is_gone() {
        let mut tokens = Tokens::default();
        let [split, lost, _] = [(1, Proposer::Split), (2, Proposer::Sweep), (3, Proposer::Sweep)].map(|(shard, by)| {
            let token = tokens.issue();
            tokens.assign(token, ShardId(shard), by);
            token
        });
        tokens.forget(ShardId(2));
        assert!(tokens.pending(Proposer::Sweep).eq([ShardId(3)]));
        assert_eq!(tokens.take(split), Some((ShardId(1), Proposer::Split)));
        assert_eq!([tokens.take(split), tokens.take(lost)], [None, None]);
    }
}
