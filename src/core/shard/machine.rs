//! Implements the raft [`Machine`] trait for a shard, and dispatches each command to the module that applies it.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::{ApplySideEffect, Command, KvMachine, Reply, ShardStats, encoding};
use crate::{
    engine::{Batch, EngineError, Table, View},
    migrate::format6,
    raft::{CommandRowAccess, Machine, MemberChange},
    types::{Epoch, KeyRange, Peer, ReplicaId, RowChange, Shard},
    wire::{Edit, When, Write, WriteReplyDetail, decode, encode},
};

impl Machine for KvMachine {
    type Command = Command;
    type Reply = Reply;
    type Event = ApplySideEffect;

    fn open(row: &[u8], _view: &View) -> Result<KvMachine, EngineError> {
        Ok(KvMachine::decode(row)?.clear_recent_history())
    }

    fn encode_metadata(&self) -> Vec<u8> {
        encode(self)
    }

    fn apply(&mut self, command: Command, batch: &mut Batch) -> Result<Reply, EngineError> {
        match command {
            Command::Write(write, proposal) => self.write(write, proposal, batch),
            Command::RemoveExpired { epoch_version, time, keys } => self.expire(epoch_version, time, keys, batch),
            Command::Txn(op, proposal) => self.apply_txn(Arc::unwrap_or_clone(op), proposal, batch),
            Command::ChangePeer { conf_ver, peer } => Ok(self.change_peer(conf_ver, peer)),
            Command::RemovePeer { conf_ver, replica } => Ok(self.remove_peer(conf_ver, replica)),
            Command::PrepareSplit { epoch_version, key, shard } => Ok(self.prepare_split(epoch_version, key, shard)),
            Command::Split { epoch, shard, replicas, left, is_pinned } => {
                let tables = (
                    self.session_summary.load_sessions(self.shard.id, batch)?,
                    self.stored_results_summary.load_stored_results(self.shard.id, batch)?,
                );
                self.split(epoch, shard, &replicas, left, is_pinned, tables)
            }
            Command::DeleteRange { epoch_version, range } => self.delete_range(epoch_version, &range, batch),
            Command::PinStartBoundary { epoch_version } => Ok(self.pin_start_boundary(epoch_version)),
            Command::RaiseKeyVersionGeneration { epoch_version, generation } => {
                Ok(self.raise_key_version_generation(epoch_version, generation))
            }
            Command::SetClock { time, ends_outage, wall } => Ok(self.set_clock(time, ends_outage, wall)),
            Command::SweepTombstones => self.sweep_range_tombstone(batch),
            Command::Freeze { epoch_version, stats } => Ok(self.freeze(epoch_version, stats)),
            Command::AbsorbRightNeighbour { right, time } => self.absorb(*right, time, batch),
            Command::ConfirmMerge { epoch_version } => Ok(self.confirm_merge(epoch_version)),
        }
    }

    fn roll_back_to_metadata(&mut self, row: &[u8], is_repeated: bool) -> Result<(), EngineError> {
        self.roll_back_to(KvMachine::decode(row)?, is_repeated);
        Ok(())
    }

    fn discard_corrupt_row(&mut self, key: &[u8], batch: &mut Batch) -> Result<(), EngineError> {
        self.discard_row(key, batch)
    }

    #[inline]
    fn shard_taken_over_by(&self, command: &[u8]) -> Option<Shard> {
        if !encoding::is_absorb_command(command) {
            return None;
        }
        let Command::AbsorbRightNeighbour { right, .. } = decode(command).ok()? else { return None };
        let right = KvMachine::decode(&right.encoded_state_machine).ok()?.shard;
        self.can_absorb_right_neighbour(&right).then_some(right)
    }

    fn apply_format6(&mut self, command: &[u8], batch: &mut Batch) -> Result<Reply, EngineError> {
        let mut command: Command = format6::decode(command)?;
        match (&mut command, &self.prepared_split) {
            (Command::Write(Write { edit: Edit::Put(_), .. }, _), _) => {
                self.revision = format6::MIGRATED_KEY_VERSION - 1
            }
            // Recompute the stats of the split's left half. The command carries stats from storage format 6, whose rows
            // had no headers, so they do not match the migrated rows.
            (Command::Split { left, .. }, Some(prepared)) => {
                *left = ShardStats::from_rows(batch.scan(Table::Data, &self.shard.range.start, &prepared.key)?)?;
            }
            _ => {}
        }
        let reply = self.apply(command, batch);
        self.revision = format6::MIGRATED_KEY_VERSION;
        self.watch_events.clear();
        self.prepared_split.iter_mut().for_each(|prepared| prepared.left_half_stats_delta = ShardStats::default());
        reply
    }

    fn membership_change(command: &Command) -> Option<MemberChange> {
        match command {
            Command::ChangePeer { peer, .. } => Some(MemberChange::AddOrChangeRole(*peer)),
            Command::RemovePeer { replica, .. } => Some(MemberChange::Remove(*replica)),
            _ => None,
        }
    }

    fn row_access(command: &Command) -> CommandRowAccess {
        match command {
            Command::Write(write, _) => row_access_of_write(write),
            // These commands may rewrite a row without changing its value, which copies that value. That happens, for
            // example, when an expired write id (which deduplicates retries) is dropped from a row's header.
            Command::RemoveExpired { .. } | Command::DeleteRange { .. } | Command::SweepTombstones => {
                CommandRowAccess::CopiesOldValue
            }
            Command::AbsorbRightNeighbour { .. } => CommandRowAccess::ImportsShardRows,
            Command::Txn(op, _) if op.may_copy_many_values() => CommandRowAccess::CopiesOldValue,
            // All other transaction commands count as plain reads, although they may rewrite rows, because they enforce
            // their own limit on the bytes rewritten per raft entry; see `Reply::EntryRowBudgetExceeded`.
            Command::Txn(..) => CommandRowAccess::MayLeaveRowUnchanged,
            _ => CommandRowAccess::ReplacesRow,
        }
    }

    fn take_bytes_read(&mut self) -> u64 {
        self.txn_bytes_read_in_entry = 0;
        std::mem::take(&mut self.bytes_read)
    }

    fn is_conf_change_accepted(reply: &Reply) -> bool {
        matches!(reply, Reply::DescriptorChanged(_))
    }

    fn peer(&self, replica: ReplicaId) -> Option<Peer> {
        self.shard.peer(replica).copied()
    }

    fn epoch(&self) -> Epoch {
        self.shard.epoch
    }

    fn range(&self) -> Option<&KeyRange> {
        Some(&self.shard.range)
    }

    fn take_events(&mut self) -> Vec<ApplySideEffect> {
        std::mem::take(&mut self.events)
    }

    fn take_changes(&mut self) -> impl Iterator<Item = RowChange> {
        self.row_changes.drain(..)
    }

    fn take_deleted_range(&mut self) -> Option<KeyRange> {
        self.deleted_range.take()
    }

    fn take_timestamp_applied_flag(&mut self) -> bool {
        std::mem::take(&mut self.has_applied_timestamp)
    }

    /// Encodes the metadata part of a raft snapshot: the state machine stored in `row`, together with the shard's
    /// client sessions and stored transaction results. The shard's keys and values are not included, since they are
    /// sent separately in chunks.
    fn snapshot(row: &[u8], view: &View) -> Result<Vec<u8>, EngineError> {
        Ok(KvMachine::decode(row)?.pack_deduplication_state(view)?.encode_metadata())
    }

    fn install_snapshot(snapshot: &[u8], batch: &mut Batch) -> Result<KvMachine, EngineError> {
        let mut machine = KvMachine::decode(snapshot)?.clear_recent_history();
        machine.unpack_deduplication_state(batch)?;
        machine.events.push(ApplySideEffect::DescriptorChanged { shard: machine.shard.clone(), removed: None });
        Ok(machine)
    }

    fn data_hash(&self) -> u64 {
        xxh3_64(&encode(self))
    }
}

fn row_access_of_write(write: &Write) -> CommandRowAccess {
    match (write.id.filter(|id| id.is_stored_in_key_row()), write.precondition, &write.edit) {
        (Some(_), When::Always, _) => CommandRowAccess::MayLeaveRowUnchanged,
        // A conditional write stores its idempotency id in the key's row even if the condition fails. The whole row is
        // then rewritten, which copies the old value.
        (Some(_), ..) => CommandRowAccess::CopiesOldValue,
        _ if write.reply_detail == WriteReplyDetail::OldValue || write.edit.may_copy_old_value() => {
            CommandRowAccess::CopiesOldValue
        }
        (_, When::Always, Edit::Put(_) | Edit::Remove) | (_, When::Present, Edit::Remove) => {
            CommandRowAccess::ReplacesRow
        }
        _ => CommandRowAccess::MayLeaveRowUnchanged,
    }
}
