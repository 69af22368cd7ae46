//! Proposes range deletions, and the sweeps that remove their rows, in the shards that this store leads.
//!
//! Invariant: a deletion ends before the first key that is locked, or that an earlier command in the log may lock
//! (asserted, story `the_deletion_of_a_range_ends_before_a_locked_key`).

use bytes::Bytes;

use super::waiting::Waiting;
use crate::{
    invariant::invariant,
    planted,
    probe::probe,
    raft::Refused,
    shard::{Command, KvMachine},
    store::{Store, tokens::Proposer},
    threshold::{Threshold, threshold},
    types::{KeyRange, ShardId},
    wire::{Op, RangeAnswer, RangeOp, TxnOp},
};

/// The maximum number of shards that sweep concurrently. One turn may apply a batch for each, which delays other
/// requests.
const SWEEPS_MAX: Threshold<usize> = threshold!("sweeps", 2);

/// The part of a range that one command may delete.
enum Deletable {
    /// This prefix of the range can be deleted, as far as it lies within the shard.
    Range(KeyRange),
    /// No key can be deleted, since the first key of the range is locked.
    Locked,
    /// No key can be deleted until the leader knows the locks that were taken under earlier leaders.
    Unknown,
}

impl Store {
    /// Returns whether this store leads `shard`, and `key` is its start key and not pinned yet. An administrator's
    /// split at that key then pins the boundary.
    pub(super) fn may_pin(&self, shard: ShardId, key: &[u8]) -> bool {
        let machine = self.replicas.led_machine(shard);
        machine.is_some_and(|machine| machine.shard().range.start == key && !machine.is_pinned())
    }

    /// Proposes a range deletion, the merge of a frozen shard, a new version generation, or the pinning of an existing
    /// boundary.
    pub(super) fn propose_range(&mut self, request: Waiting, epoch_version: u64) -> Result<(), Refused> {
        let (ticket, shard) = (request.ticket, request.shard);
        self.replicas.led_machine(shard).ok_or(Refused::NotLeader)?;
        let op = if let Op::Range(op) = &request.op { Some(&**op) } else { None };
        let command = match op {
            None => Command::Pin { epoch_version },
            Some(RangeOp::Absorb { right, .. }) => {
                Command::Absorb { time: self.time_for(shard, &request.op)?, right: Box::new(right.clone()) }
            }
            Some(RangeOp::Delete(range)) => match self.deletable(shard, range) {
                Deletable::Range(range) => Command::DeleteRange { epoch_version, range },
                Deletable::Locked => {
                    self.out.reply(ticket, RangeAnswer::Locked(range.start.clone().into()).into());
                    return Ok(());
                }
                Deletable::Unknown => return Err(Refused::Overloaded),
            },
            Some(&RangeOp::RaiseGeneration { generation, .. }) => {
                Command::RaiseGeneration { epoch_version, generation }
            }
            Some(RangeOp::List { .. } | RangeOp::Check(_) | RangeOp::Merge(_)) => {
                unreachable!("only these are proposed")
            }
        };
        if let Command::DeleteRange { range, .. } = &command {
            invariant!(self.features.locks.locked(shard, range).next().is_none(), "{shard}: a deletion covers a lock");
        }
        let token = self.tokens.issue();
        self.with_group(shard, |group| group.propose(token, &command)).unwrap_or(Err(Refused::NotLeader))?;
        self.dirty.insert(shard);
        self.waiting.insert(token, request);
        Ok(())
    }

    fn deletable(&self, shard: ShardId, range: &KeyRange) -> Deletable {
        let unseen = self.features.ttls.first_key_not_walked(shard, &self.replicas);
        if unseen.is_some_and(|unseen| *unseen <= *range.start) {
            return Deletable::Unknown;
        }
        let proposed = self.waiting.ops_of(shard).filter_map(|op| {
            let Op::Txn(op) = op else { return None };
            let TxnOp::Lock(take) = &**op else { return None };
            op.keys().find(|key| range.contains(key) && **key != take.owner.primary)
        });
        let locked = proposed.chain(self.features.locks.locked(shard, range).next()).map(|key| &key[..]).min();
        planted!(DeleteHeld, let locked = None);
        let end = locked.into_iter().chain(unseen).filter(|key| range.contains(key)).min();
        probe!(RangeDeletions, end.is_some(), "the deletion of a range ends before a held key");
        match end {
            Some(end) if *end == *range.start => Deletable::Locked,
            _ => Deletable::Range(KeyRange { start: range.start.clone(), end: end.unwrap_or(&range.end).to_vec() }),
        }
    }

    /// Proposes the next sweeps after a turn in which a sweep or a range deletion was applied.
    pub(in crate::store) fn go_on_sweeping(&mut self) {
        if !self.copying.is_paused() && std::mem::take(&mut self.is_sweep_due) {
            self.sweep();
        }
    }

    /// Proposes sweeps for shards with range tombstones, unless background copying or writes are paused, or the disk is
    /// full.
    pub(in crate::store) fn sweep(&mut self) {
        if self.copying.is_paused() || self.features.cuts.is_paused() || self.has_no_space_for_entries() {
            return;
        }
        let sweeping: Vec<_> = self.tokens.pending(Proposer::Sweep).collect();
        let is_due = |shard: &ShardId| {
            self.replicas.led_machine(*shard).is_some_and(KvMachine::has_deleted_ranges) && !sweeping.contains(shard)
        };
        let due = self.unsettled.iter().copied().filter(is_due).take(SWEEPS_MAX.get() - sweeping.len());
        for shard in due.collect::<Vec<_>>() {
            self.propose(shard, &Command::Sweep, Proposer::Sweep);
        }
    }
}

/// Builds the response to a range deletion that has deleted the keys before `end`.
pub(super) fn deleted(op: &Op, end: Bytes, is_at_boundary: bool) -> RangeAnswer {
    let is_all = matches!(op, Op::Range(op) if matches!(&**op, RangeOp::Delete(range) if *range.end == *end));
    match (is_all, is_at_boundary) {
        (true, _) => RangeAnswer::Done,
        (false, true) => RangeAnswer::Next(end),
        (false, false) => RangeAnswer::Locked(end),
    }
}
