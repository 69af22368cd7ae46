//! What each node has saved about the data folders of others. A node is only bound to refuse a folder that it knows
//! better, so the faults that bring old folders back wait for this.

use std::collections::BTreeMap;

use matrixkv::types::{Incarnation, StoreId, TraceEvent};

/// The last [`TraceEvent::FencingStatePersisted`] of each node.
#[derive(Clone, Default)]
pub struct Folders(BTreeMap<usize, Saved>);

#[derive(Clone)]
struct Saved {
    own: Incarnation,
    admitted: Vec<Incarnation>,
    gone: Vec<StoreId>,
}

impl Folders {
    /// `node` reports `fact`.
    pub(super) fn fact(&mut self, node: usize, fact: &TraceEvent) {
        if let TraceEvent::FencingStatePersisted { own, admitted, gone } = fact {
            self.0.insert(node, Saved { own: *own, admitted: admitted.clone(), gone: gone.clone() });
        }
    }

    /// `node` has ended, and may start again with another folder.
    pub(super) fn ended(&mut self, node: usize) {
        self.0.remove(&node);
    }

    /// Whether `node` has saved the present incarnation of `other`.
    pub fn knows_incarnation(&self, node: usize, other: usize) -> bool {
        self.0.get(&node).zip(self.0.get(&other)).is_some_and(|(saved, other)| saved.admitted.contains(&other.own))
    }

    /// Whether `node` has saved that all these stores are gone.
    pub fn knows_as_gone(&self, node: usize, stores: &[u64]) -> bool {
        self.0.get(&node).is_some_and(|saved| stores.iter().all(|store| saved.gone.contains(&StoreId(*store))))
    }
}
