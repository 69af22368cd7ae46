//! Counts of facts.

use std::collections::BTreeMap;

use matrixkv::types::{Fact, Stale};

/// Numbers that the facts add up to.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Elections won.
    pub elections: u64,
    /// Transfers of a leadership that began.
    pub transfers: u64,
    /// Entries applied, on all replicas together.
    pub applied: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// Chunks of snapshots put aside.
    pub chunks: u64,
    /// Replicas opened, or created.
    pub opened: u64,
    /// Leaders that stepped down for want of an answered round.
    pub given_up: u64,
    /// Times that a leader had nothing to do and stopped ticking.
    pub quieted: u64,
    /// Splits applied, on all replicas together.
    pub splits: u64,
    /// Steps of merges, on all replicas together.
    pub merge_steps: u64,
    /// Ranges deleted, on all replicas together.
    pub ranges_deleted: u64,
    /// Replicas destroyed.
    pub destroyed: u64,
    /// Times that Prophet held a store for Down.
    pub stores_down: u64,
    /// Replicas put out of service.
    pub quarantined: u64,
    /// Messages that came too late, twice or too early.
    pub stale: BTreeMap<Stale, u64>,
}

impl Tally {
    pub(super) fn fact(&mut self, fact: &Fact) {
        match fact {
            Fact::BecameLeader { .. } => self.elections += 1,
            Fact::Transferring { .. } => self.transfers += 1,
            Fact::GaveUp { .. } => self.given_up += 1,
            Fact::WentQuiet { .. } => self.quieted += 1,
            Fact::Applied { .. } => self.applied += 1,
            Fact::Installed { .. } => self.snapshots += 1,
            Fact::Staged { .. } => self.chunks += 1,
            Fact::Opened { .. } => self.opened += 1,
            Fact::Split { .. } => self.splits += 1,
            Fact::Frozen { .. } | Fact::Absorbing { .. } | Fact::Merged { .. } => self.merge_steps += 1,
            Fact::RangeDeleted { .. } => self.ranges_deleted += 1,
            Fact::Destroyed { .. } => self.destroyed += 1,
            Fact::HeldDown { .. } => self.stores_down += 1,
            Fact::Quarantined { .. } => self.quarantined += 1,
            Fact::Stale { what, .. } => *self.stale.entry(*what).or_default() += 1,
            _ => {}
        }
    }
}
