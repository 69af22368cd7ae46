//! No replica is out of service but those that the plan damaged: whatever else puts one there is a bug, also where the
//! cluster heals it by itself.

use std::collections::BTreeSet;

use matrixkv::types::{Fact, ShardId};

use super::{Found, Invariant};

/// A part of the reason that a store gives for a damaged value.
const BAD_VALUE: &str = "is damaged on this disk";

/// The replicas that were damaged on purpose.
#[derive(Default)]
pub struct Quarantine {
    /// Damaged, and not destroyed yet.
    damaged: BTreeSet<(usize, ShardId)>,
    was_damaged: bool,
    /// The nodes with a damaged value in a cluster that is too old to repair one. Such a cluster replaces the replica.
    with_bad_value: BTreeSet<usize>,
    /// The reasons for which damaged replicas went out of service.
    reasons: Vec<String>,
}

impl Quarantine {
    /// One at a time, so that the shard has its other replicas.
    pub(super) fn damage(&mut self, node: usize, shard: ShardId) -> bool {
        let is_alone = self.damaged.is_empty();
        if is_alone {
            self.damaged.insert((node, shard));
            self.was_damaged = true;
        }
        is_alone
    }

    pub(super) fn damage_value(&mut self, node: usize) {
        self.with_bad_value.insert(node);
    }

    pub(super) fn was_damaged(&self) -> bool {
        self.was_damaged
    }

    /// Whether a damaged replica has gone out of service for this panic.
    pub(super) fn explains(&self, panic: &str) -> bool {
        self.reasons.iter().filter_map(|why| why.split_once("panic: ")).any(|(_, why)| panic.starts_with(why))
    }

    pub(super) fn is_damaged(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// `node` reports `fact`.
    pub(super) fn fact(&mut self, node: usize, fact: &Fact) -> Found {
        match fact {
            // From here on it counts as any other replica that was damaged on purpose.
            Fact::Quarantined { shard, why, .. } if why.contains(BAD_VALUE) && self.with_bad_value.remove(&node) => {
                self.damaged.insert((node, *shard));
                self.was_damaged = true;
                None
            }
            Fact::Quarantined { shard, replica, why } if !self.damaged.contains(&(node, *shard)) => Some((
                Invariant::Quarantined,
                format!("{replica} of {shard} on node{node}, which no fault had damaged: {why}"),
            )),
            Fact::Quarantined { why, .. } => {
                self.reasons.push(why.clone());
                None
            }
            Fact::Destroyed { shard, .. } => {
                self.damaged.remove(&(node, *shard));
                None
            }
            _ => None,
        }
    }
}
