//! Tracks the fencing state that each node has persisted about the data directories of other nodes. A node need only
//! reject a stale directory if it knows of a newer one, so faults that restore an old directory wait until it does.

use std::collections::BTreeMap;

use matrixkv::types::{Incarnation, StoreId, TraceEvent};

/// The last [`TraceEvent::FencingStatePersisted`] of each node.
#[derive(Clone, Default)]
pub struct FencingStates(BTreeMap<usize, Saved>);

#[derive(Clone)]
struct Saved {
    own: Incarnation,
    admitted: Vec<Incarnation>,
    gone: Vec<StoreId>,
}

impl FencingStates {
    /// Records a trace event of `node`.
    pub(super) fn on_event(&mut self, node: usize, event: &TraceEvent) {
        if let TraceEvent::FencingStatePersisted { own, admitted, gone } = event {
            self.0.insert(node, Saved { own: *own, admitted: admitted.clone(), gone: gone.clone() });
        }
    }

    /// Forgets the state of `node`, which has exited and may restart with another data directory.
    pub(super) fn ended(&mut self, node: usize) {
        self.0.remove(&node);
    }

    /// Returns whether `node` has persisted the current incarnation of `other`.
    pub fn knows_incarnation(&self, node: usize, other: usize) -> bool {
        self.0.get(&node).zip(self.0.get(&other)).is_some_and(|(saved, other)| saved.admitted.contains(&other.own))
    }

    /// Returns whether `node` has persisted that all these stores are gone.
    pub fn knows_as_gone(&self, node: usize, stores: &[u64]) -> bool {
        self.0.get(&node).is_some_and(|saved| stores.iter().all(|store| saved.gone.contains(&StoreId(*store))))
    }
}
