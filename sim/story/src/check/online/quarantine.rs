//! No replica is out of service but those that the plan damaged: whatever else puts one there is a bug, also where the
//! cluster heals it by itself.

use matrixkv::types::TraceEvent;

use super::{Check, Found, Invariant, Seen};

/// The reasons for which damaged replicas went out of service.
#[derive(Clone, Default)]
pub struct Quarantine(Vec<String>);

impl Check for Quarantine {
    /// The model learns from the fact itself which replica has a damaged value.
    fn after_fact(&mut self, Seen { node, fact, model, .. }: Seen) -> Found {
        let TraceEvent::Quarantined { shard, replica, reason } = fact else { return None };
        if !model.intents.damage.replicas.contains(&(node, *shard)) {
            let message = format!("{replica} of {shard} on node{node}, which no fault had damaged: {reason}");
            return Some((Invariant::Quarantined, message));
        }
        self.0.push(reason.clone());
        None
    }
}

impl Quarantine {
    /// Whether a damaged replica has gone out of service for this panic.
    pub fn explains(&self, panic: &str) -> bool {
        self.0.iter().filter_map(|why| why.split_once("panic: ")).any(|(_, why)| panic.starts_with(why))
    }
}
