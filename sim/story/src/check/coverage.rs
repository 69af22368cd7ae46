//! The coverage of a story: which sequences of trace events occurred in a shard. The explorer uses it to compare
//! schedules.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{ShardId, TraceEvent};

/// A sequence of trace events that a run can reach, encoded as a number.
pub type Feature = u64;

/// The features of a run, each with the time at which the run first reached it.
pub type Reached = BTreeMap<Feature, Duration>;

/// The number of consecutive trace events that make up a feature.
const IN_A_ROW: usize = 3;

/// Collects what a run reaches.
#[derive(Default)]
pub(crate) struct Coverage {
    reached: Reached,
    /// The kind and node of the last trace events of each shard.
    last: BTreeMap<ShardId, [(u8, usize); IN_A_ROW]>,
}

impl Coverage {
    pub(crate) fn on_event(&mut self, node: usize, at: Duration, event: &TraceEvent) {
        let Some((shard, kind)) = kind(event) else { return };
        let last = self.last.entry(shard).or_insert([(0, node); IN_A_ROW]);
        last.rotate_left(1);
        last[IN_A_ROW - 1] = (kind, node);
        // Record only which events share a node, so that the feature does not depend on node ids.
        let [first, second, third] = last.map(|(kind, node)| (u64::from(kind), node));
        let same = [first.1 == second.1, second.1 == third.1, first.1 == third.1].map(u64::from);
        let row = [first.0, second.0, third.0, same[0], same[1], same[2]];
        self.reached.entry(row.into_iter().fold(0, |number, part| number << 8 | part)).or_insert(at);
    }

    pub(crate) fn take(&mut self) -> Reached {
        std::mem::take(&mut self.reached)
    }
}

/// Returns the shard of a trace event and a nonzero number for its kind, or `None` for routine events.
fn kind(event: &TraceEvent) -> Option<(ShardId, u8)> {
    let (shard, kind) = match event {
        TraceEvent::ReplicaOpened { shard, index: 0, .. } => (shard, 1),
        TraceEvent::ReplicaOpened { shard, .. } => (shard, 2),
        TraceEvent::VoteAboutToPersist { shard, .. } => (shard, 3),
        TraceEvent::BecameLeader { shard, .. } => (shard, 4),
        TraceEvent::TransferringLeader { shard, .. } => (shard, 5),
        TraceEvent::SteppedDown { shard, .. } => (shard, 6),
        TraceEvent::ChunkStaged { shard, .. } => (shard, 7),
        TraceEvent::InstallingSnapshot { shard, .. } => (shard, 8),
        TraceEvent::SnapshotInstalled { shard, .. } => (shard, 9),
        TraceEvent::SplitProposed { shard } => (shard, 10),
        TraceEvent::Split { left, .. } => (&left.id, 11),
        TraceEvent::ReplicaDestroyed { shard, .. } => (shard, 12),
        TraceEvent::Quarantined { shard, .. } => (shard, 13),
        TraceEvent::StaleMessage { shard, kind: what } => (shard, 14 + *what as u8),
        TraceEvent::DescriptorChanged { shard, .. } => (&shard.id, 32 + shard.peers.len().min(15) as u8),
        TraceEvent::OperatorEnded { is_done, .. } => (&ShardId::METADATA, 48 + u8::from(*is_done)),
        TraceEvent::ShardFrozen { shard, .. } => (&shard.id, 50),
        TraceEvent::ShardMerging { shard, .. } => (shard, 51),
        TraceEvent::Merged { left, .. } => (&left.id, 52),
        _ => return None,
    };
    Some((*shard, kind))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::fixtures::*;

    #[test]
    fn the_order_and_the_nodes_count() {
        let reached = |trace_events: &[(usize, u64)]| {
            let mut coverage = Coverage::default();
            for (node, index) in trace_events {
                coverage.on_event(*node, Duration::from_secs(1), &opened(SHARD, 1 + *node as u64, *index, 0));
            }
            coverage.take()
        };
        let one = reached(&[(1, 0), (2, 7)]);
        assert_eq!(one, reached(&[(0, 0), (3, 9)]), "the same pattern under other ids");
        for other in [reached(&[(1, 7), (2, 0)]), reached(&[(1, 0), (1, 7)])] {
            assert_ne!(one, other);
        }
    }
}
