//! Checks that no replica serves a stale read. A read must be served from a view that includes every entry that any
//! leader had committed when the read arrived. Unlike a check of the client history, this detects a stale view even if
//! the key has not changed, or no client has seen the change.
//!
//! A shard must not serve a read that arrives after it is frozen, since its neighbour may have changed the keys by
//! then.

use std::collections::BTreeMap;

use matrixkv::types::{ShardId, TraceEvent};

use super::{Check, Found, Invariant, Seen};

/// The highest commit index of a shard, and the node whose leader has reported it.
#[derive(Clone, Copy, Default)]
struct Commit {
    index: u64,
    node: usize,
    /// Whether a committed entry has frozen the shard.
    is_frozen: bool,
}

/// The pending reads, with the commit index that each must see.
#[derive(Clone, Default)]
pub struct Reads {
    commits: BTreeMap<ShardId, Commit>,
    /// How many times each shard has permanently lost its quorum.
    losses: BTreeMap<ShardId, u64>,
    /// The pending reads by node and token. The entry of a refused read is not removed.
    waiting: BTreeMap<(usize, u64), Commit>,
}

impl Check for Reads {
    /// Forgets the node's pending reads. A restarted node reuses tokens, and a local read is served without being
    /// accepted first, so it could match a stale entry.
    fn started(&mut self, node: usize) {
        self.waiting.retain(|(own, _), _| *own != node);
    }

    fn on_event(&mut self, Seen { node, event, .. }: Seen) -> Found {
        match *event {
            TraceEvent::Committed { shard, index, .. } if self.commit(shard).index < index => {
                self.commits.insert(shard, Commit { index, node, ..self.commit(shard) });
            }
            TraceEvent::ShardFrozen { ref shard, .. }
                if shard.epoch.quorum_loss_count() >= *self.losses.get(&shard.id).unwrap_or(&0) =>
            {
                self.commits.entry(shard.id).or_default().is_frozen = true;
            }
            // A shard that has lost all its replicas starts a new log.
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
        reads.on_event(0, &committed(8));
        reads.on_event(1, &TraceEvent::ReadAccepted { shard, token: 1 });
        reads.on_event(2, &committed(9));
        reads.on_event(0, &committed(8));
        reads.on_event(1, &TraceEvent::ReadAccepted { shard, token: 2 });
        assert_eq!(reads.on_event(1, &answered(1, 8)), None);
        assert!(reads.on_event(1, &answered(2, 8)).is_some());
    }
}
