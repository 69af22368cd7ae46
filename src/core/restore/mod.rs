//! Restores a whole cluster from volume snapshots that were taken at different times. Each data directory has then lost
//! votes and entries that it had acknowledged, so no raft group may simply resume.
//!
//! 1. All nodes start with `restored = NAME`, and ask each other what their data directories contain
//!    ([`RestorePlanWaiter`]). They run neither their stores nor Prophet, and modify nothing.
//! 2. Once every store is waiting or declared lost, and an administrator has accepted every loss, the node with
//!    Prophet's most up-to-date log decides on a plan. Each node persists the plan, and only then clears the fencing
//!    state of [`crate::fencing`].
//! 3. The deciding member of Prophet continues alone, with ids beyond all earlier ones (`prophet::survivor`). The other
//!    members rejoin.
//! 4. Replicas with a lower id no longer participate, so every shard has lost its quorum. `prophet::recovery` recovers
//!    each shard from its most up-to-date log.
//!
//! Invariants:
//! - a restore has exactly one plan: the deciding node is determined by the set of stores declared lost, on which all
//!   others agree first, and no node accepts a plan from a store that it considers lost;
//! - a plan is durable before it is announced, and every later step can be derived from it after a crash;
//! - a data directory accepts only a plan that lists one of its own runs (incarnations), so a copy from before the
//!   restore is still detected as stale.

mod losses;
mod wait;

use serde::{Deserialize, Serialize};
pub use wait::{RestorePlanWaiter, RestoreWaitOutcome};

use crate::{
    types::StoreId,
    wire::{RestorePlan, RestoreQueryReply, RestoreStateQuery},
};

/// A data directory's persisted record of cluster restores.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RestoreHistory {
    /// The restore names with which this data directory has already been started. An administrator begins a restore by
    /// setting `restored` to a new name, so a name in this list does not begin another one.
    pub used_restore_names: Vec<String>,
    /// The plan of the last restore in which this data directory took part.
    pub plan: Option<RestorePlan>,
}

/// A node's state in the protocol that restores a cluster from volume snapshots.
#[derive(Default)]
pub struct NodeRestoreState {
    /// This data directory's record of the restores that it has taken part in, as last written to disk.
    pub persisted_record: RestoreHistory,
    /// The state of the wait for a restore plan. `None` unless the node is waiting.
    pub plan_waiter: Option<RestorePlanWaiter>,
    /// Whether the last restore was already complete when the node started, meaning that no replica from before that
    /// restore was left. If so, the setting `restored` did not trigger a restore on this start, even if the volumes
    /// were rolled back to snapshots again.
    pub was_restored_before_startup: bool,
}

impl NodeRestoreState {
    /// Returns the response of the store `own` to another node's query about a restore.
    pub fn respond(&mut self, own: StoreId, RestoreStateQuery { name, from }: RestoreStateQuery) -> RestoreQueryReply {
        match (&mut self.plan_waiter, &self.persisted_record.plan) {
            (Some(wait), _) if wait.restore_name() == name => {
                RestoreQueryReply::WaitingForSameRestore(Box::new(wait.handle_restore_query(from)))
            }
            (_, Some(plan)) if plan.restore_name == name => RestoreQueryReply::PlanDecided(own, Box::new(plan.clone())),
            _ if self.persisted_record.used_restore_names.contains(&name) => RestoreQueryReply::NameAlreadyUsed(own),
            _ => RestoreQueryReply::NotInThisRestore(own),
        }
    }
}
