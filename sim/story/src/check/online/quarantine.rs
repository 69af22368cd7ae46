//! Checks that only replicas corrupted by the plan are quarantined. Any other quarantine is a bug, even if the cluster
//! repairs the replica by itself.

use matrixkv::types::TraceEvent;

use super::{Check, Found, Invariant, Seen};

/// The reasons for which corrupted replicas were quarantined.
#[derive(Clone, Default)]
pub struct Quarantine(Vec<String>);

impl Check for Quarantine {
    /// Runs after the model is updated, because the model may learn from this very event which replica is corrupt.
    fn after_event(&mut self, Seen { node, event, model, .. }: Seen) -> Found {
        let TraceEvent::Quarantined { shard, replica, reason } = event else { return None };
        if !model.intents.damage.replicas.contains(&(node, *shard)) {
            let message = format!("{replica} of {shard} on node{node}, which no fault had damaged: {reason}");
            return Some((Invariant::Quarantined, message));
        }
        self.0.push(reason.clone());
        None
    }
}

impl Quarantine {
    /// Returns whether a deliberately corrupted replica was quarantined because of this panic.
    pub fn explains(&self, panic: &str) -> bool {
        self.0.iter().filter_map(|why| why.split_once("panic: ")).any(|(_, why)| panic.starts_with(why))
    }
}
