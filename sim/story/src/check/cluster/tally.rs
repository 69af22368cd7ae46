//! Counts of trace events.

use std::collections::BTreeMap;

use matrixkv::types::{StaleMessageKind, TraceEvent};

/// Counts of trace events, by kind.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Elections won.
    pub elections: u64,
    /// Leadership transfers started.
    pub transfers: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// Snapshot chunks staged.
    pub chunks: u64,
    /// Replicas opened, or created.
    pub opened: u64,
    /// Leaders that stepped down because no quorum responded.
    pub given_up: u64,
    /// Times that an idle leader quiesced.
    pub quieted: u64,
    /// Splits applied, on all replicas together.
    pub splits: u64,
    /// Steps of merges, on all replicas together.
    pub merge_steps: u64,
    /// Replicas destroyed.
    pub destroyed: u64,
    /// Times that Prophet proposed to mark a store as Down.
    pub stores_down: u64,
    /// Replicas quarantined.
    pub quarantined: u64,
    /// Messages that came too late, twice or too early.
    pub stale: BTreeMap<StaleMessageKind, u64>,
}

impl Tally {
    pub(super) fn on_event(&mut self, event: &TraceEvent) {
        match event {
            TraceEvent::BecameLeader { .. } => self.elections += 1,
            TraceEvent::TransferringLeader { .. } => self.transfers += 1,
            TraceEvent::SteppedDown { .. } => self.given_up += 1,
            TraceEvent::Quiesced { .. } => self.quieted += 1,
            TraceEvent::SnapshotInstalled { .. } => self.snapshots += 1,
            TraceEvent::ChunkStaged { .. } => self.chunks += 1,
            TraceEvent::ReplicaOpened { .. } => self.opened += 1,
            TraceEvent::Split { .. } => self.splits += 1,
            TraceEvent::ShardFrozen { .. } | TraceEvent::ShardMerging { .. } | TraceEvent::Merged { .. } => {
                self.merge_steps += 1
            }
            TraceEvent::ReplicaDestroyed { .. } => self.destroyed += 1,
            TraceEvent::StoreDownProposed { .. } => self.stores_down += 1,
            TraceEvent::Quarantined { .. } => self.quarantined += 1,
            TraceEvent::StaleMessage { kind, .. } => *self.stale.entry(*kind).or_default() += 1,
            _ => {}
        }
    }
}
