//! Prophet adds a voter before it removes one. A shard that has had as many voters as it is to have
//! never has fewer again, unless an administrator asked for that, or one of its replicas is out of service: that one
//! may have to go before its own store can take the next one.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::types::{Epoch, Fact, Shard, ShardId};

use super::{Check, Found, Invariant, Seen};
use crate::show;

/// How many voters each shard has, by its newest descriptor.
#[derive(Default)]
pub struct Members {
    /// Voters that a shard is to have; 0 where nothing is demanded.
    wanted: usize,
    newest: BTreeMap<ShardId, (Epoch, usize)>,
    /// Shards of which a replica may go first, and what was split off them.
    may_shrink: BTreeSet<ShardId>,
}

impl Check for Members {
    fn fact(&mut self, Seen { fact, .. }: Seen) -> Found {
        match fact {
            Fact::Described { shard, .. } => self.described(shard),
            Fact::Quarantined { shard, .. } => {
                self.may_shrink.insert(*shard);
                None
            }
            Fact::Split { left, right, .. } => {
                if self.may_shrink.contains(&left.id) {
                    self.may_shrink.insert(right.id);
                }
                self.described(left).or_else(|| self.described(right))
            }
            Fact::Merged { left, .. } => self.described(left),
            _ => None,
        }
    }
}

impl Members {
    /// Each shard is to have so many voters.
    pub fn want(&mut self, voters: usize) {
        self.wanted = voters;
    }

    /// The number may be lowered to this one. An operator that was begun then may outlast a higher number.
    pub fn want_at_most(&mut self, voters: usize) {
        self.wanted = self.wanted.min(voters);
    }

    /// An administrator asks to remove a replica of this shard.
    pub fn may_shrink(&mut self, shard: ShardId) {
        self.may_shrink.insert(shard);
    }

    fn described(&mut self, shard: &Shard) -> Found {
        let voters = shard.voters().count();
        let before = self.newest.get(&shard.id).copied();
        if before.is_some_and(|(epoch, _)| !epoch.is_older_than(shard.epoch)) {
            return None;
        }
        self.newest.insert(shard.id, (shard.epoch, voters));
        // A shard that has lost its majority for good goes on with one replica.
        let is_recovered = |epoch: Epoch| epoch.losses() < shard.epoch.losses();
        let is_short =
            |(epoch, before): &(Epoch, usize)| *before >= self.wanted && voters < self.wanted && !is_recovered(*epoch);
        let (_, before) = before.filter(is_short)?;
        let message = || {
            format!("{voters} voters are left of {before}, and no administrator asked for that: {}", show::shard(shard))
        };
        (!self.may_shrink.contains(&shard.id)).then(|| (Invariant::Ranges, message()))
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::types::{KeyRange, Peer, PeerRole, ReplicaId, StoreId};

    use super::*;
    use crate::check::online::tests::Rig;

    fn described(conf_ver: u64, voters: u64) -> Fact {
        let peer = |n| Peer { replica: ReplicaId(n), store: StoreId(n), role: PeerRole::Voter };
        let epoch = Epoch { conf_ver, version: 1 };
        let peers = (1..=voters).map(peer).collect();
        let shard = Shard { id: ShardId(1), range: KeyRange { start: vec![], end: vec![] }, epoch, peers };
        Fact::Described { replica: ReplicaId(1), shard, voters: None }
    }

    #[test]
    fn a_fully_replicated_shard_stays_so() {
        let mut members = Rig::<Members>::default();
        members.check.want(3);
        for (conf_ver, voters) in [(1, 1), (2, 2), (1, 1), (3, 3), (4, 4), (5, 3)] {
            assert_eq!(members.fact(0, &described(conf_ver, voters)), None);
        }
        assert_eq!(members.fact(0, &described(2, 2)), None, "a stale descriptor is ignored");
        assert!(members.fact(0, &described(6, 2)).is_some());
        members.fact(0, &described(7, 3));
        members.check.may_shrink(ShardId(1));
        assert_eq!(members.fact(0, &described(8, 2)), None, "an administrator asked for it");
    }
}
