//! Linearizability, at its cause: a read is answered from a view that has all entries which any leader had committed
//! when the read arrived. A stale view is found even if the key has not changed meanwhile, or no client has heard of
//! the change.
//!
//! A frozen shard answers no read that arrives later, since its neighbour may have changed the keys by then.

use std::collections::BTreeMap;

use matrixkv::types::{ShardId, TraceEvent};

use super::{Check, Found, Invariant, Seen};

/// The highest commit index of a shard, and the node whose leader has reported it.
#[derive(Clone, Copy, Default)]
struct Commit {
    index: u64,
    node: usize,
    /// Whether one of the entries has frozen the shard.
    is_frozen: bool,
}

/// The reads that wait, with the commit index that each must see.
#[derive(Clone, Default)]
pub struct Reads {
    commits: BTreeMap<ShardId, Commit>,
    /// How often each shard has lost its majority for good.
    losses: BTreeMap<ShardId, u64>,
    /// By node and token. A refused read stays.
    waiting: BTreeMap<(usize, u64), Commit>,
}

impl Check for Reads {
    /// A new incarnation issues the tokens again, and a local read is answered without having been taken.
    fn started(&mut self, node: usize) {
        self.waiting.retain(|(own, _), _| *own != node);
    }

    fn fact(&mut self, Seen { node, fact, .. }: Seen) -> Found {
        match *fact {
            TraceEvent::Committed { shard, index, .. } if self.commit(shard).index < index => {
                self.commits.insert(shard, Commit { index, node, ..self.commit(shard) });
            }
            TraceEvent::ShardFrozen { ref shard, .. }
                if shard.epoch.quorum_loss_count() >= *self.losses.get(&shard.id).unwrap_or(&0) =>
            {
                self.commits.entry(shard.id).or_default().is_frozen = true;
            }
            // A shard of which no replica is left begins a new log.
            TraceEvent::DescriptorChanged { ref shard, .. }
                if shard.epoch.quorum_loss_count() > *self.losses.get(&shard.id).unwrap_or(&0) =>
            {
                self.losses.insert(shard.id, shard.epoch.quorum_loss_count());
                self.commits.remove(&shard.id);
            }
            TraceEvent::ReadAccepted { shard, token } => drop(self.waiting.insert((node, token), self.commit(shard))),
            TraceEvent::ReadServed { shard, replica, token, applied } => {
                let Commit { index, node: leader, is_frozen } = self.waiting.remove(&(node, token))?;
                if applied >= index {
                    let message = || format!("{shard}: {replica} on node{node} answers a read although it is frozen");
                    return is_frozen.then(|| (Invariant::Linearizable, message()));
                }
                let message = format!(
                    "{shard}: {replica} on node{node} answers a read from index {applied}, although node{leader} had \
                     committed index {index} before the read arrived"
                );
                return Some((Invariant::Linearizable, message));
            }
            _ => {}
        }
        None
    }
}

impl Reads {
    fn commit(&self, shard: ShardId) -> Commit {
        self.commits.get(&shard).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::types::ReplicaId;

    use super::*;
    use crate::check::online::tests::Rig;

    #[test]
    fn a_read_must_see_what_was_committed_before_it_and_nothing_later() {
        let (shard, replica) = (ShardId(3), ReplicaId(1));
        let committed = |index| TraceEvent::Committed { shard, replica, index, term: 6, voters: Vec::new() };
        let answered = |token, applied| TraceEvent::ReadServed { shard, replica, token, applied };
        let mut reads = Rig::<Reads>::default();
        reads.fact(0, &committed(8));
        reads.fact(1, &TraceEvent::ReadAccepted { shard, token: 1 });
        reads.fact(2, &committed(9));
        reads.fact(0, &committed(8));
        reads.fact(1, &TraceEvent::ReadAccepted { shard, token: 2 });
        assert_eq!(reads.fact(1, &answered(1, 8)), None);
        assert!(reads.fact(1, &answered(2, 8)).is_some());
    }
}
