//! Runs one command that treats each of its keys on its own.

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
    /// Runs a command on keys. On several keys it is a transaction.
    pub async fn on_keys(&self, on_keys @ (keys, combine): &OnKeys) -> Result<Held, Halt> {
        keys.iter().try_for_each(|(key, command)| self.front.caller().demand_key(key, command.is_read()))?;
        check_parts(keys, &self.front.limits).map_err(Error::invalid)?;
        let [(key, command)] = &keys[..] else {
            return Box::pin(self.transact_one(Job::OnKeys(KeyCommand::Each(on_keys.clone())))).await;
        };
        let mut memory = Share::default();
        let reply = self.on_key(key, command, &mut memory).await?;
        // A write has counted its reply before it happened, and frees the rest here.
        self.count(&mut memory, reply.bytes()).or_else(|halt| if command.is_read() { Err(halt) } else { Ok(()) })?;
        Ok(Held { reply: combine.replies(vec![reply]), memory })
    }

    /// `memory` is for the reply.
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

    /// The old value of a write must find memory, since the write cannot be taken back. So memory for the longest value
    /// is reserved. Where that is scarce the value is read and counted first, and the write depends on its version.
    /// Gives the reply if the command is done in that way.
    async fn provide_for_old(&self, write: &Write, memory: &mut Share) -> Result<Option<Reply>, Halt> {
        let (answers, longest) = (&self.front.budget.answers, self.front.limits.value_bytes_max);
        if answers.can_spare(longest) && answers.resize(memory, longest).is_ok() {
            return Ok(None);
        }
        let found = fetch(&self.front, &write.key).await?.found;
        let (version, old) = found.map(|found| (found.version, found.value)).unzip();
        let reply = Reply::text_or_nil(old);
        // Commands before this one may lack memory, and would wait for a reply that cannot leave before theirs.
        let may_take = self.running == 1;
        if !may_take && self.is_counted(reply.bytes()) {
            return Err(Halt::Lacks(reply.bytes()));
        }
        self.count(memory, reply.bytes())?;
        if !write.when.holds(version) || self.write_if(version, write.clone()).await? {
            return Ok(Some(reply));
        }
        // Others write to the key, and might win every race.
        drop(reply);
        *memory = Share::default();
        if !may_take {
            return Err(Halt::Lacks(longest));
        }
        self.reserve(&self.front.budget.answers, memory, longest).await?;
        Ok(None)
    }
}
