//! Verifies the leader's rows before a replica is removed without a replacement. That replica may hold the last intact
//! copy of a value, so the leader first reads all of its own rows. This makes its node repair any corrupt values while
//! the other replica still has them.
//!
//! Moving a replica needs no such check, because the leader has already read all rows for the new replica's snapshot.

use std::collections::BTreeMap;

use crate::{
    engine::{EngineError, Table, View},
    probe::probe,
    store::{
        budget::CycleWorkBudget,
        context::Context,
        lifecycle::replica::Replicas,
        panic_guard::catch_replica_fault,
        readers::{ReadJobScheduler, job::BackgroundWork},
    },
    types::{Instant, ShardId},
    wire::OperatorCommand,
};

/// A leader's scan of its shard's rows for corrupt values. It must finish before the leader removes a voter, which may
/// hold the last intact copy of such a value. `conf_ver` identifies the membership from which the voter is to be
/// removed.
struct CorruptionScanBeforeRemoval {
    conf_ver: u64,
    /// Prophet's command to remove the voter, and the time at which this leader last received it.
    voter_removal_command: (OperatorCommand, Instant),
    progress: VoterRemovalScanProgress,
}

enum VoterRemovalScanProgress {
    /// The scan is in progress, and continues at this key.
    ResumeAt(Vec<u8>),
    /// The leader's check of its own rows has found corruption at or after this key. It resumes when Prophet repeats
    /// its command to remove the voter.
    PausedAtKey(Vec<u8>),
    Done,
}

/// The scans that leaders run before removing a voter that may hold the last intact copy of a value, by shard.
#[derive(Default)]
pub struct VoterRemovalScans(BTreeMap<ShardId, CorruptionScanBeforeRemoval>);

impl VoterRemovalScans {
    /// Returns whether the shard's leader may remove a voter as Prophet's `order` demands. It must first scan all its
    /// own rows for corruption, because that voter may hold the last intact copy of a value. If the scan is not done,
    /// starts or resumes it, and relies on Prophet to repeat the order.
    pub fn may_remove_voter(&mut self, order: OperatorCommand, now: Instant) -> bool {
        let OperatorCommand { shard, conf_ver, .. } = order;
        let progress = match self.0.remove(&shard).filter(|scan| scan.conf_ver == conf_ver) {
            Some(CorruptionScanBeforeRemoval { progress: VoterRemovalScanProgress::Done, .. }) => return true,
            Some(CorruptionScanBeforeRemoval {
                progress: VoterRemovalScanProgress::ResumeAt(key) | VoterRemovalScanProgress::PausedAtKey(key),
                ..
            }) => VoterRemovalScanProgress::ResumeAt(key),
            None => VoterRemovalScanProgress::ResumeAt(Vec::new()),
        };
        self.0.insert(shard, CorruptionScanBeforeRemoval { conf_ver, voter_removal_command: (order, now), progress });
        false
    }

    /// Continues the scans that verify the leader's rows before a replica is removed, within one ready cycle's budget.
    /// Returns Prophet's removal order for each scan that has just finished. An order that was last received over a
    /// tick ago is omitted, because Prophet may have cancelled it.
    pub fn continue_scans(
        &mut self,
        view: &View,
        readers: &mut ReadJobScheduler,
        replicas: &Replicas,
        cx: &Context,
    ) -> Result<Vec<OperatorCommand>, EngineError> {
        let mut ready_orders = Vec::new();
        self.0.retain(|shard, _| replicas.machine_if_leader(*shard).is_some());
        let mut budget = CycleWorkBudget::with_bytes(cx.config.snapshot_chunk_bytes);
        for (shard, scan) in &mut self.0 {
            let VoterRemovalScanProgress::ResumeAt(from) = &scan.progress else { continue };
            let range = &replicas.descriptor(*shard).expect("leader has a descriptor").range;
            let from = from.max(&range.start);
            let read = || {
                if !range.contains(from) {
                    return Ok(VoterRemovalScanProgress::Done);
                }
                for row in view.scan(Table::Data, from, &range.end)? {
                    let (key, row) = row?;
                    if budget.is_exhausted() {
                        return Ok(VoterRemovalScanProgress::ResumeAt(key));
                    }
                    budget.charge_row(key.len() + row.len());
                }
                probe!(Corruption, "a leader has read all its rows before a replica goes without a successor");
                Ok(VoterRemovalScanProgress::Done)
            };
            let rows = (view, &range.end[..], cx.config.snapshot_chunk_bytes);
            scan.progress = match readers
                .try_run_background_work(BackgroundWork::VoterRemovalScans, rows, || catch_replica_fault(read))
            {
                Ok(None) => break,
                Ok(Some(Ok(progress))) => progress,
                Ok(Some(Err(_))) => VoterRemovalScanProgress::PausedAtKey(from.clone()),
                Err(EngineError::CorruptValue(key)) => VoterRemovalScanProgress::PausedAtKey(key.into()),
                Err(error) => return Err(error),
            };
            let (order, received_at) = scan.voter_removal_command;
            if matches!(scan.progress, VoterRemovalScanProgress::Done)
                && cx.now.since(received_at) < cx.config.group.tick
            {
                ready_orders.push(order);
            }
        }
        Ok(ready_orders)
    }

    /// Returns whether any scan for corrupt values, which a leader runs before it removes a voter, can continue in the
    /// next ready cycle.
    #[inline]
    pub fn has_work(&self, readers: &ReadJobScheduler) -> bool {
        !self.0.is_empty()
            && !readers.is_waiting_for_prefetch(BackgroundWork::VoterRemovalScans)
            && self.0.values().any(|scan| matches!(scan.progress, VoterRemovalScanProgress::ResumeAt(_)))
    }
}
