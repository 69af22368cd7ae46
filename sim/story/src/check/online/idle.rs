//! Checks for leaked work. Once the clients have stopped and the cluster is idle, no node may still hold a request, a
//! reservation or a partial snapshot.

use std::collections::BTreeMap;

use matrixkv::types::{NodeComponent, TraceEvent};

use super::{Check, Found, Seen};

/// Names and numbers of pending work.
type Counts = Vec<(&'static str, u64)>;

/// The counts that stay above zero while a merge waits for a lost member.
const OF_MERGES: &[&str] = &["merges", "frozen replicas", "grown replicas"];

/// The pending work of all nodes.
#[derive(Clone, Default)]
pub struct PendingWork {
    /// The last report, by node and component.
    last: BTreeMap<(usize, NodeComponent), Option<Counts>>,
}

impl Check for PendingWork {
    /// Records a component's pending work. One empty report proves that it has no leak, so later reports are ignored.
    fn on_event(&mut self, Seen { node, event, model, .. }: Seen) -> Found {
        let TraceEvent::PendingWorkCounts { component, counts } = event else { return None };
        let last = self.last.entry((node, *component)).or_default();
        if last.as_ref().is_none_or(|counts| !counts.is_empty()) {
            let shards = &model.shards;
            let is_excused = |what| OF_MERGES.contains(what) && shards.has_lost_replicas() && shards.has_stuck_merge();
            *last = Some(counts.iter().filter(|(what, _)| !is_excused(what)).copied().collect());
        }
        None
    }
}

impl PendingWork {
    /// Starts the check: from now on, each component of `nodes` must report once that it has no pending work.
    pub fn ask(&mut self, nodes: &[usize]) {
        let parts = nodes.iter().flat_map(|node| [NodeComponent::Store, NodeComponent::Rpcs].map(|part| (*node, part)));
        self.last = parts.map(|key| (key, None)).collect();
    }

    /// Describes the first component that has not yet reported that it has no pending work.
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
        let mut unfinished = Rig::<PendingWork>::default();
        let mut describe = |component, counts: &[(&'static str, u64)]| {
            unfinished.on_event(2, &TraceEvent::PendingWorkCounts { component, counts: counts.to_vec() });
            unfinished.check.leak()
        };
        assert_eq!(describe(NodeComponent::Store, &[]), None);
        unfinished.check.ask(&[2]);
        let mut describe = |component, counts: &[(&'static str, u64)]| {
            unfinished.on_event(2, &TraceEvent::PendingWorkCounts { component, counts: counts.to_vec() });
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
