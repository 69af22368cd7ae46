//! No leak: once the clients have stopped and nothing moves, no node has a request, a reservation or half a snapshot
//! left.

use std::collections::BTreeMap;

use matrixkv::types::{NodeComponent, TraceEvent};

use super::{Check, Found, Seen};

/// Names and numbers of pending work.
type Counts = Vec<(&'static str, u64)>;

/// The counts that stay while a merge waits for a member that is lost.
const OF_MERGES: &[&str] = &["merges", "frozen replicas", "grown replicas"];

/// The pending work of all nodes.
#[derive(Clone, Default)]
pub struct Unfinished {
    /// The last report, by node and part.
    last: BTreeMap<(usize, NodeComponent), Option<Counts>>,
}

impl Check for Unfinished {
    /// A part that had nothing once has no leak.
    fn fact(&mut self, Seen { node, fact, model, .. }: Seen) -> Found {
        let TraceEvent::PendingWorkCounts { component, counts } = fact else { return None };
        let last = self.last.entry((node, *component)).or_default();
        if last.as_ref().is_none_or(|counts| !counts.is_empty()) {
            let shards = &model.shards;
            let is_excused = |what| OF_MERGES.contains(what) && shards.has_lost_replicas() && shards.has_stuck_merge();
            *last = Some(counts.iter().filter(|(what, _)| !is_excused(what)).copied().collect());
        }
        None
    }
}

impl Unfinished {
    /// From now on each part of `nodes` has to report once that it has no unfinished work.
    pub fn ask(&mut self, nodes: &[usize]) {
        let parts = nodes.iter().flat_map(|node| [NodeComponent::Store, NodeComponent::Rpcs].map(|part| (*node, part)));
        self.last = parts.map(|key| (key, None)).collect();
    }

    /// The first part that has not, in words.
    pub fn leak(&self) -> Option<String> {
        let ((node, part), last) =
            self.last.iter().find(|(_, last)| last.as_ref().is_none_or(|last| !last.is_empty()))?;
        let Some(counts) = last else {
            return Some(format!("node{node} has not reported the unfinished work of its {part:?}"));
        };
        let counts: Vec<_> = counts.iter().map(|(what, count)| format!("{what}: {count}")).collect();
        Some(format!("node{node} still has {}", counts.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::online::tests::Rig;

    #[test]
    fn a_count_that_stays_is_a_leak() {
        let mut unfinished = Rig::<Unfinished>::default();
        let mut describe = |component, counts: &[(&'static str, u64)]| {
            unfinished.fact(2, &TraceEvent::PendingWorkCounts { component, counts: counts.to_vec() });
            unfinished.check.leak()
        };
        assert_eq!(describe(NodeComponent::Store, &[]), None);
        unfinished.check.ask(&[2]);
        let mut describe = |component, counts: &[(&'static str, u64)]| {
            unfinished.fact(2, &TraceEvent::PendingWorkCounts { component, counts: counts.to_vec() });
            unfinished.check.leak()
        };
        assert!(describe(NodeComponent::Store, &[("splits", 1)]).unwrap().contains("node2 still has splits: 1"));
        assert!(
            describe(NodeComponent::Store, &[]).unwrap().contains("has not reported the unfinished work of its Rpcs")
        );
        assert_eq!(describe(NodeComponent::Rpcs, &[]), None);
        assert_eq!(describe(NodeComponent::Store, &[("splits", 1)]), None);
    }
}
