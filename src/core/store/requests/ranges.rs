//! Proposes range deletions, and the sweeps that remove their rows, in the shards that this store leads.
//!
//! Invariant: a deletion ends before the first key that is locked, or that an earlier command in the log may lock
//! (asserted, story `the_deletion_of_a_range_ends_before_a_locked_key`).

use bytes::Bytes;

use super::waiting::PendingDataRequest;
use crate::{
    invariant::invariant,
    planted,
    probe::probe,
    raft::Refused,
    shard::{Command, KvMachine},
    store::{Store, tokens::Proposer},
    threshold::{Threshold, threshold},
    types::{KeyRange, ShardId},
    wire::{Op, RangeOp, RangeReply, TxnOp},
};

/// The maximum number of shards that concurrently remove the rows under their range tombstones. One turn may apply a
/// batch for each, which delays other requests.
const SWEEPS_MAX: Threshold<usize> = threshold!("sweeps", 2);

/// The part of a range that one command may delete.
enum DeletablePrefix {
    /// This prefix of the range can be deleted, as far as it lies within the shard.
    Range(KeyRange),
    /// No key can be deleted, since the first key of the range is locked.
    Locked,
    /// No key can be deleted until the leader knows the locks that were taken under earlier leaders.
    LocksUnknown,
}

impl Store {
    /// Returns whether this store leads `shard`, and `key` is its start key and not pinned yet. An administrator's
    /// split at that key then pins the boundary.
    pub(super) fn may_pin(&self, shard: ShardId, key: &[u8]) -> bool {
        let machine = self.replicas.machine_if_leader(shard);
        machine.is_some_and(|machine| machine.shard().range.start == key && !machine.is_pinned())
    }

    /// Proposes a range deletion, the merge of a frozen shard, a new version generation, or the pinning of an existing
    /// boundary.
    pub(super) fn propose_range(&mut self, request: PendingDataRequest, epoch_version: u64) -> Result<(), Refused> {
        let ticket = request.ticket;
        let shard = request.shard;
        self.replicas.machine_if_leader(shard).ok_or(Refused::NotLeader)?;
        let op = if let Op::Range(op) = &request.op { Some(&**op) } else { None };
        let command = match op {
            None => Command::PinBoundary { epoch_version },
            Some(RangeOp::Absorb { right, .. }) => {
                Command::Absorb { time: self.timestamp_for(shard, &request.op)?, right: Box::new(right.clone()) }
            }
            Some(RangeOp::Delete(range)) => match self.deletable_prefix(shard, range) {
                DeletablePrefix::Range(range) => Command::DeleteRange { epoch_version, range },
                DeletablePrefix::Locked => {
                    self.cx.out.reply(ticket, RangeReply::Locked(range.start.clone().into()).into());
                    return Ok(());
                }
                DeletablePrefix::LocksUnknown => return Err(Refused::Overloaded),
            },
            Some(&RangeOp::RaiseGeneration { generation, .. }) => {
                Command::RaiseGeneration { epoch_version, generation }
            }
            Some(RangeOp::List { .. } | RangeOp::Check(_) | RangeOp::Merge(_)) => {
                unreachable!("only these are proposed")
            }
        };
        if let Command::DeleteRange { range, .. } = &command {
            invariant!(self.replicas[shard].locked_keys(range).next().is_none(), "{shard}: a deletion covers a lock");
        }
        let token = self.cx.tokens.issue();
        self.with_group(shard, |group| group.propose(token, &command)).unwrap_or(Err(Refused::NotLeader))?;
        self.cx.dirty_shards.insert(shard);
        self.cx.waiting.insert(token, request);
        Ok(())
    }

    fn deletable_prefix(&self, shard: ShardId, range: &KeyRange) -> DeletablePrefix {
        let unseen = self.jobs.ttls.first_unscanned_key(&self.replicas[shard]);
        if unseen.is_some_and(|unseen| *unseen <= *range.start) {
            return DeletablePrefix::LocksUnknown;
        }
        let proposed = self.cx.waiting.ops_of(shard).filter_map(|op| {
            let Op::Txn(op) = op else { return None };
            let TxnOp::Lock(take) = &**op else { return None };
            op.keys().find(|key| range.contains(key) && **key != take.owner.primary)
        });
        let locked = proposed.chain(self.replicas[shard].locked_keys(range).next()).map(|key| &key[..]).min();
        planted!(DeleteHeld, let locked = None);
        let end = locked.into_iter().chain(unseen).filter(|key| range.contains(key)).min();
        probe!(RangeDeletions, end.is_some(), "the deletion of a range ends before a held key");
        match end {
            Some(end) if *end == *range.start => DeletablePrefix::Locked,
            _ => {
                DeletablePrefix::Range(KeyRange { start: range.start.clone(), end: end.unwrap_or(&range.end).to_vec() })
            }
        }
    }

    /// Proposes the next sweeps after a turn in which a sweep or a range deletion was applied.
    pub(in crate::store) fn continue_sweeping(&mut self) {
        if !self.jobs.copy_pacer.is_paused() && std::mem::take(&mut self.jobs.is_sweep_due) {
            self.sweep();
        }
    }

    /// Proposes sweeps for shards with range tombstones, unless background copying or writes are paused, or the disk is
    /// full.
    pub(in crate::store) fn sweep(&mut self) {
        if self.jobs.copy_pacer.is_paused()
            || self.jobs.consistent_snapshots.is_paused()
            || self.has_no_space_for_entries()
        {
            return;
        }
        let sweeping: Vec<_> = self.cx.tokens.pending(Proposer::Sweep).collect();
        let is_due = |shard: &ShardId| {
            self.replicas.machine_if_leader(*shard).is_some_and(KvMachine::has_deleted_ranges)
                && !sweeping.contains(shard)
        };
        let due = self.jobs.unsettled_shards.iter().copied().filter(is_due).take(SWEEPS_MAX.get() - sweeping.len());
        for shard in due.collect::<Vec<_>>() {
            self.propose(shard, &Command::SweepTombstones, Proposer::Sweep);
        }
    }
}

/// Builds the response to a range deletion that has deleted the keys before `end`.
pub(super) fn deletion_response(op: &Op, end: Bytes, is_at_boundary: bool) -> RangeReply {
    let is_all = matches!(op, Op::Range(op) if matches!(&**op, RangeOp::Delete(range) if *range.end == *end));
    match (is_all, is_at_boundary) {
        (true, _) => RangeReply::Done,
        (false, true) => RangeReply::Next(end),
        (false, false) => RangeReply::Locked(end),
    }
}
