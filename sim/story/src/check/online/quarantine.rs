//! No replica is out of service but those that the plan damaged: whatever else puts one there is a bug, also where the
//! cluster heals it by itself.

use std::collections::BTreeSet;

use matrixkv::types::{Fact, ShardId};

use super::{Check, Found, Invariant, Seen};

/// A part of the reason that a store gives for a damaged value.
const BAD_VALUE: &str = "is damaged on this disk";

/// The replicas that were damaged on purpose.
#[derive(Default)]
pub struct Quarantine {
    /// Damaged, and not destroyed yet.
    damaged: BTreeSet<(usize, ShardId)>,
    /// The nodes with a damaged value in a cluster that is too old to repair one. Such a cluster replaces the replica.
    with_bad_value: BTreeSet<usize>,
    /// The reasons for which damaged replicas went out of service.
    reasons: Vec<String>,
}

impl Check for Quarantine {
    fn fact(&mut self, Seen { node, fact, .. }: Seen) -> Found {
        match fact {
            // From here on it counts as any other replica that was damaged on purpose.
            Fact::Quarantined { shard, why, .. } if why.contains(BAD_VALUE) && self.with_bad_value.remove(&node) => {
                self.damaged.insert((node, *shard));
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

impl Quarantine {
    /// The replica of `shard` on `node` is to be damaged on purpose. False if another one is damaged and not replaced
    /// yet, since a shard needs its other replicas.
    pub fn damage(&mut self, node: usize, shard: ShardId) -> bool {
        let is_alone = self.damaged.is_empty();
        if is_alone {
            self.damaged.insert((node, shard));
        }
        is_alone
    }

    /// A value on `node` was damaged on purpose, in a cluster that cannot repair values.
    pub fn damage_value(&mut self, node: usize) {
        self.with_bad_value.insert(node);
    }

    /// Whether a damaged replica has gone out of service for this panic.
    pub fn explains(&self, panic: &str) -> bool {
        self.reasons.iter().filter_map(|why| why.split_once("panic: ")).any(|(_, why)| panic.starts_with(why))
    }

    /// Whether a replica is damaged on purpose and not replaced yet. The others of a quiet shard do not know so at
    /// once.
    pub fn is_damaged(&self) -> bool {
        !self.damaged.is_empty()
    }
}
