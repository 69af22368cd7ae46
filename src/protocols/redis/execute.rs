//! Runs a single command that operates on each of its keys independently.

use bytes::Bytes;
use matrixkv_base::wire::{Op, Write, WriteReplyDetail};
use matrixkv_node::{budget::Reservation, error::Error};

use super::{
    batch::{CommandBatch, CommandError, ReplyWithReservation},
    draft::{KeyCommand, PerKeyCommand, ReplyCombiner, check_part_sizes},
    resp::Reply,
    single_key::SingleKeyCommand,
    transaction::{TxnCommand, read_without_shard_revision},
};

impl CommandBatch {
    /// Runs a command on keys. A command on several keys runs as a transaction.
    pub async fn run_per_key_command(
        &self,
        on_keys @ (keys, combiner): &PerKeyCommand,
    ) -> Result<ReplyWithReservation, CommandError> {
        keys.iter().try_for_each(|(key, command)| self.gateway.caller().require_key_access(key, command.is_read()))?;
        check_part_sizes(keys, &self.gateway.limits).map_err(|error| Error::invalid(error.to_string()))?;
        let [(key, command)] = &keys[..] else {
            return Box::pin(self.run_command_as_txn(TxnCommand::OnKeys(KeyCommand::PerKey(on_keys.clone())))).await;
        };
        let mut memory = Reservation::default();
        let reply = self.run_single_key_command(key, command, &mut memory).await?;
        // Resize the memory reservation to the actual size of the reply. Only a read may fail for lack of memory here:
        // a write has already taken effect, and its memory was reserved beforehand.
        self.try_reserve_reply(&mut memory, reply.bytes())
            .or_else(|error| if command.is_read() { Err(error) } else { Ok(()) })?;
        Ok(ReplyWithReservation { reply: combiner.merge(vec![reply]), memory })
    }

    /// Runs a command on one key. Any memory reserved for the reply is stored in `memory`.
    async fn run_single_key_command(
        &self,
        key: &Bytes,
        command: &SingleKeyCommand,
        memory: &mut Reservation,
    ) -> Result<Reply, CommandError> {
        let Some(op) = command.to_op(key, || self.clock()) else {
            let command = KeyCommand::PerKey((vec![(key.clone(), command.clone())], ReplyCombiner::SingleKey));
            let reserved = Box::pin(self.run_command_as_txn(TxnCommand::OnKeys(command))).await?;
            *memory = reserved.memory;
            return Ok(reserved.reply);
        };
        let is_read = command.is_read();
        let _in_flight = self.acquire_request_slot(is_read).await?;
        let work = async {
            if let Op::Write(write @ Write { reply_detail: WriteReplyDetail::OldValue, .. }) = &op
                && let Some(reply) = Box::pin(self.reserve_for_old_value(write, memory)).await?
            {
                return Ok(reply);
            }
            Ok::<_, CommandError>(command.op_result_to_reply(self.gateway.execute(op).await?))
        };
        self.with_deadline(is_read, work).await
    }

    /// Reserves memory for the old value that `write` returns, since the write cannot be undone if memory runs out
    /// later. Normally reserves the maximum value size. If memory is scarce, reads the value first, reserves its actual
    /// size, and writes conditionally on its version. Returns the reply if that has completed the command.
    async fn reserve_for_old_value(
        &self,
        write: &Write,
        memory: &mut Reservation,
    ) -> Result<Option<Reply>, CommandError> {
        let pool = &self.gateway.resource_pools.response_bytes;
        let longest = self.gateway.limits.value_bytes_max;
        if pool.would_stay_half_free(longest) && pool.resize(memory, longest).is_ok() {
            return Ok(None);
        }
        let found = read_without_shard_revision(&self.gateway, &write.key).await?.found_value;
        let (version, old) = found.map(|found| (found.version, found.value)).unzip();
        let reply = Reply::text_or_nil(old);
        // Reserve memory only if no other commands of the pipeline are running concurrently. Replies are sent in order,
        // so this one would keep its memory until the earlier commands have replied, and they may need that memory to
        // do so.
        let may_reserve = self.parallel_lane_count == 1;
        if !may_reserve && self.needs_memory_reservation(reply.bytes()) {
            return Err(CommandError::NeedsMemory(reply.bytes()));
        }
        self.try_reserve_reply(memory, reply.bytes())?;
        if !write.precondition.holds(version) || self.write_if_version(version, write.clone()).await? {
            return Ok(Some(reply));
        }
        // Another client changed the key between the read and the conditional write, and that could happen again on
        // every retry. Instead of retrying, wait until memory for a value of the maximum size is reserved. Any old
        // value then fits, so the function that called this one can send the write without a version check.
        drop(reply);
        *memory = Reservation::default();
        if !may_reserve {
            return Err(CommandError::NeedsMemory(longest));
        }
        self.wait_to_reserve_memory(&self.gateway.resource_pools.response_bytes, memory, longest).await?;
        Ok(None)
    }
}
