//! Runs a single command that operates on each of its keys independently.

use bytes::Bytes;

use super::{
    batch::{Batch, Halt, Held},
    draft::{Combine, KeyCommand, OnKeys, check_parts},
    on_key::OnKey,
    resp::Reply,
    transaction::{Job, fetch},
};
use crate::{
    budget::Share,
    env::Env,
    error::Error,
    wire::{Op, Write, WriteDetail},
};

impl<E: Env> Batch<E> {
    /// Runs a command on keys. A command on several keys runs as a transaction.
    pub async fn on_keys(&self, on_keys @ (keys, combine): &OnKeys) -> Result<Held, Halt> {
        keys.iter().try_for_each(|(key, command)| self.front.caller().demand_key(key, command.is_read()))?;
        check_parts(keys, &self.front.limits).map_err(Error::invalid)?;
        let [(key, command)] = &keys[..] else {
            return Box::pin(self.transact_one(Job::OnKeys(KeyCommand::Each(on_keys.clone())))).await;
        };
        let mut memory = Share::default();
        let reply = self.on_key(key, command, &mut memory).await?;
        // Resize the reservation to the actual reply. A write has already taken effect, with memory reserved
        // beforehand, so it must not fail here.
        self.count(&mut memory, reply.bytes()).or_else(|halt| if command.is_read() { Err(halt) } else { Ok(()) })?;
        Ok(Held { reply: combine.replies(vec![reply]), memory })
    }

    /// Runs a command on one key. Any memory reserved for the reply is stored in `memory`.
    async fn on_key(&self, key: &Bytes, command: &OnKey, memory: &mut Share) -> Result<Reply, Halt> {
        let Some(op) = command.op(key, || self.clock()) else {
            let command = KeyCommand::Each((vec![(key.clone(), command.clone())], Combine::One));
            let held = Box::pin(self.transact_one(Job::OnKeys(command))).await?;
            *memory = held.memory;
            return Ok(held.reply);
        };
        let is_read = command.is_read();
        let _in_flight = self.admit(is_read).await?;
        let work = async {
            if let Op::Write(write @ Write { detail: WriteDetail::OldValue, .. }) = &op
                && let Some(reply) = Box::pin(self.provide_for_old(write, memory)).await?
            {
                return Ok(reply);
            }
            Ok::<_, Halt>(command.reply(self.front.execute(op).await?))
        };
        self.in_time(is_read, work).await
    }

    /// Reserves memory for the old value that `write` returns, since the write cannot be undone if memory runs out
    /// later. Normally reserves the maximum value size. If memory is scarce, reads the value first, reserves its actual
    /// size, and writes conditionally on its version. Returns the reply if that has completed the command.
    async fn provide_for_old(&self, write: &Write, memory: &mut Share) -> Result<Option<Reply>, Halt> {
        let (answers, longest) = (&self.front.budget.answers, self.front.limits.value_bytes_max);
        if answers.can_spare(longest) && answers.resize(memory, longest).is_ok() {
            return Ok(None);
        }
        let found = fetch(&self.front, &write.key).await?.found;
        let (version, old) = found.map(|found| (found.version, found.value)).unzip();
        let reply = Reply::text_or_nil(old);
        // Take memory only if no other lane is running. Earlier commands might need it, and this reply cannot be sent,
        // and freed, before theirs.
        let may_take = self.running == 1;
        if !may_take && self.is_counted(reply.bytes()) {
            return Err(Halt::Lacks(reply.bytes()));
        }
        self.count(memory, reply.bytes())?;
        if !write.when.holds(version) || self.write_if(version, write.clone()).await? {
            return Ok(Some(reply));
        }
        // The conditional write lost a race, and might lose every retry. Wait for enough memory to write
        // unconditionally.
        drop(reply);
        *memory = Share::default();
        if !may_take {
            return Err(Halt::Lacks(longest));
        }
        self.reserve(&self.front.budget.answers, memory, longest).await?;
        Ok(None)
    }
}
