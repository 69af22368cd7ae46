//! Proposes range deletions in the shards that this store leads. A deletion at first only hides its keys, so this
//! module also proposes the commands that later remove the hidden rows.
//!
//! Invariant: a deletion ends before the first key that is locked, or that an earlier command in the log may lock
//! (asserted, story `the_deletion_of_a_range_ends_before_a_locked_key`).

use bytes::Bytes;

use super::waiting::PendingDataRequest;
use crate::{
    invariant::invariant,
    probe::probe,
    raft::RejectionReason,
    shard::{Command, KvMachine},
    store::{Store, tokens::InternalProposer},
    threshold::{Threshold, threshold},
    types::{KeyRange, ShardId},
    wire::{Op, RangeOp, RangeReply, TxnOp},
};

/// The maximum number of shards that concurrently remove the rows under their range tombstones. Each of them may delete
/// a batch of rows in the same ready cycle, which delays other requests.
const CONCURRENT_TOMBSTONE_SWEEPS_MAX: Threshold<usize> = threshold!("sweeps", 2);

/// How much of a requested key range one `DeleteRange` command may delete, given the keys that transactions have
/// locked.
enum DeletableSubrange {
    /// The command may delete the keys in this range, as far as they lie within the shard. The range starts where the
    /// requested one does, and ends early at the first key that is or may be locked.
    UnlockedRange(KeyRange),
    /// No key can be deleted, since the first key of the range is locked.
    FirstKeyLocked,
    /// No key can be deleted until the leader knows the locks that were taken under earlier leaders.
    LocksNotYetScanned,
}

impl Store {
    /// Returns whether a split at `key` only has to pin an existing boundary, which protects it from automatic merges.
    /// That is the case if this store leads `shard`, and `key` is the shard's start key and is not pinned yet.
    pub(super) fn can_pin_boundary(&self, shard: ShardId, key: &[u8]) -> bool {
        let machine = self.replicas.machine_if_leader(shard);
        machine.is_some_and(|machine| machine.shard().range.start == key && !machine.is_start_boundary_pinned())
    }

    /// Proposes a command that affects a whole key range: `DeleteRange`, `Absorb` (a merge),
    /// `RaiseKeyVersionGeneration` or `PinStartBoundary`.
    pub(super) fn propose_range_command(
        &mut self,
        request: PendingDataRequest,
        epoch_version: u64,
    ) -> Result<(), RejectionReason> {
        let ticket = request.ticket;
        let shard = request.shard;
        self.replicas.machine_if_leader(shard).ok_or(RejectionReason::NotLeader)?;
        let op = if let Op::Range(op) = &request.op { Some(&**op) } else { None };
        let command = match op {
            None => Command::PinStartBoundary { epoch_version },
            Some(RangeOp::AbsorbRightNeighbour { right, .. }) => Command::AbsorbRightNeighbour {
                time: self.ttl_timestamp_for(shard, &request.op)?,
                right: Box::new(right.clone()),
            },
            Some(RangeOp::Delete(range)) => match self.deletable_prefix(shard, range) {
                DeletableSubrange::UnlockedRange(range) => Command::DeleteRange { epoch_version, range },
                DeletableSubrange::FirstKeyLocked => {
                    self.cx.pending_output.reply(ticket, RangeReply::Locked(range.start.clone().into()).into());
                    return Ok(());
                }
                DeletableSubrange::LocksNotYetScanned => return Err(RejectionReason::Overloaded),
            },
            Some(&RangeOp::RaiseKeyVersionGeneration { generation, .. }) => {
                Command::RaiseKeyVersionGeneration { epoch_version, generation }
            }
            Some(RangeOp::ListForWatch { .. } | RangeOp::CheckUnchanged(_) | RangeOp::MergeIntoLeftNeighbour(_)) => {
                unreachable!("List, Check and Merge are not proposed here")
            }
        };
        if let Command::DeleteRange { range, .. } = &command {
            invariant!(self.replicas[shard].locked_keys(range).next().is_none(), "{shard}: a deletion covers a lock");
        }
        let token = self.cx.proposal_tokens.issue();
        self.with_group(shard, |group| group.propose(token, &command)).unwrap_or(Err(RejectionReason::NotLeader))?;
        self.cx.dirty_shards.insert(shard);
        self.cx.pending_requests.insert(token, request);
        Ok(())
    }

    fn deletable_prefix(&self, shard: ShardId, range: &KeyRange) -> DeletableSubrange {
        let first_unscanned = self.jobs.ttl_scheduler.first_key_awaiting_ttl_scan(&self.replicas[shard]);
        if first_unscanned.is_some_and(|first_unscanned| *first_unscanned <= *range.start) {
            return DeletableSubrange::LocksNotYetScanned;
        }
        let proposed = self.cx.pending_requests.ops_of(shard).filter_map(|op| {
            let Op::Txn(op) = op else { return None };
            let TxnOp::Lock(lock) = &**op else { return None };
            op.keys().find(|key| range.contains(key) && **key != lock.owner.primary)
        });
        let locked = proposed.chain(self.replicas[shard].locked_keys(range).next()).map(|key| &key[..]).min();
        let end = locked.into_iter().chain(first_unscanned).filter(|key| range.contains(key)).min();
        probe!(RangeDeletions, end.is_some(), "the deletion of a range ends before a held key");
        match end {
            Some(end) if *end == *range.start => DeletableSubrange::FirstKeyLocked,
            _ => DeletableSubrange::UnlockedRange(KeyRange {
                start: range.start.clone(),
                end: end.unwrap_or(&range.end).to_vec(),
            }),
        }
    }

    /// Proposes to physically delete the next batch of rows that range tombstones cover. Does so only if the last ready
    /// cycle applied a range deletion, or the deletion of the previous batch of such rows.
    pub(in crate::store) fn continue_tombstone_sweeps(&mut self) {
        if !self.jobs.copy_pacer.is_paused() && std::mem::take(&mut self.jobs.is_tombstone_sweep_due) {
            self.sweep_range_tombstones();
        }
    }

    /// Proposes to delete a batch of rows in shards with range tombstones, unless background I/O or writes are paused,
    /// or the disk is full.
    pub(in crate::store) fn sweep_range_tombstones(&mut self) {
        if self.jobs.copy_pacer.is_paused()
            || self.jobs.consistent_snapshots.is_paused()
            || self.has_no_space_for_entries()
        {
            return;
        }
        let sweeping: Vec<_> =
            self.cx.proposal_tokens.shards_awaiting_outcome(InternalProposer::TombstoneSweep).collect();
        let is_due = |shard: &ShardId| {
            self.replicas.machine_if_leader(*shard).is_some_and(KvMachine::has_deleted_ranges)
                && !sweeping.contains(shard)
        };
        let due = self
            .jobs
            .shards_merging_or_deleting_ranges
            .iter()
            .copied()
            .filter(is_due)
            .take(CONCURRENT_TOMBSTONE_SWEEPS_MAX.get() - sweeping.len());
        for shard in due.collect::<Vec<_>>() {
            self.propose(shard, &Command::SweepTombstones, InternalProposer::TombstoneSweep);
        }
    }
}

/// Builds the response to the range deletion `op`, which has deleted the keys before `end`. If keys remain, it stopped
/// at the end of the shard if `is_at_boundary` is set, and at a locked key otherwise.
pub(super) fn deletion_response(op: &Op, end: Bytes, is_at_boundary: bool) -> RangeReply {
    let is_all = matches!(op, Op::Range(op) if matches!(&**op, RangeOp::Delete(range) if *range.end == *end));
    match (is_all, is_at_boundary) {
        (true, _) => RangeReply::Done,
        (false, true) => RangeReply::ContinueAt(end),
        (false, false) => RangeReply::Locked(end),
    }
}
