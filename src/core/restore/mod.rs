//! Brings a whole cluster back from snapshots of its volumes, which were taken at different moments. Each folder has
//! then forgotten votes and entries that it had promised, so no raft group may simply go on.
//!
//! 1. All nodes start with `restored = NAME`, and ask each other what their folders have ([`Wait`]). They run neither
//!    their stores nor Prophet, and change nothing.
//! 2. When every store waits or is given up, and an administrator has accepted each loss, the node with Prophet's latest
//!    log decides on a plan. Each node saves it, and only then drops the memory and the refusal of [`crate::admission`].
//! 3. That member goes on alone, with ids beyond all earlier ones (`prophet::survivor`). The others join again.
//! 4. Replicas with a lower id take part in nothing, so every shard has lost its majority. `prophet::recovery` continues
//!    each from its latest log.
//!
//! Invariants:
//! - a restore has one plan: the deciding node follows from the set of given-up stores, on which all others agree first,
//!   and no node takes a plan from a store that it has given up;
//! - a plan is durable before it is told, and each later step follows from it after a crash;
//! - a folder takes only a plan that names one of its own runs, so a copy from before the restore stays an old copy.

mod losses;
mod wait;

use serde::{Deserialize, Serialize};
pub use wait::{Outcome, Wait};

use crate::{
    types::StoreId,
    wire::{RestoreAnswer, RestorePlan, RestoreQuestion},
};

/// A folder's row about restores.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// The names for which this folder does not wait.
    pub used: Vec<String>,
    /// The last restore in which it has taken part.
    pub plan: Option<RestorePlan>,
}

/// A node's part in restores.
#[derive(Default)]
pub struct Restore {
    /// As the disk has it.
    pub record: RestoreRecord,
    /// Present while the node waits.
    pub wait: Option<Wait>,
    /// Whether the folder had no replica from before its last restore left when the node started. So this start has
    /// restored nothing, even if snapshots were put back.
    pub was_over_at_start: bool,
}

impl Restore {
    /// The answer of the store `own`.
    pub fn answer(&mut self, own: StoreId, RestoreQuestion { name, from }: RestoreQuestion) -> RestoreAnswer {
        match (&mut self.wait, &self.record.plan) {
            (Some(wait), _) if wait.name() == name => RestoreAnswer::Waiting(Box::new(wait.answer(from))),
            (_, Some(plan)) if plan.name == name => RestoreAnswer::Decided(own, Box::new(plan.clone())),
            _ if self.record.used.contains(&name) => RestoreAnswer::Used(own),
            _ => RestoreAnswer::NotWaiting(own),
        }
    }
}
