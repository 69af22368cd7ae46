//! Runs the commands that treat each of their keys on its own.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future::join_all, stream::FuturesUnordered};

use super::{
    batch::{Batch, Halt, Held, KEYS_AT_ONCE},
    draft::{Combine, KeyCommand, OnKeys, check_parts},
    on_key::OnKey,
    resp::Reply,
    transaction::{Job, fetch},
};
use crate::{
    budget::Share,
    env::Env,
    error::{Cause, Error},
    log,
    metrics::RedisEvent,
    probe::probe,
    wire::{KEYS_MAX, Op, Write, WriteDetail},
};

impl<E: Env> Batch<E> {
    /// Runs commands on keys, and combines their replies.
    pub async fn on_keys(&self, on_keys @ (keys, combine): &OnKeys) -> Result<Held, Halt> {
        keys.iter().try_for_each(|(key, command)| self.front.caller().demand_key(key, command.is_read()))?;
        check_parts(keys, &self.front.limits).map_err(Error::invalid)?;
        if keys.len() > 1
            && let Some(held) = Box::pin(self.at_one_moment(on_keys)).await?
        {
            return Ok(held);
        }
        let mut memory = Share::default();
        let replies = match &keys[..] {
            [(key, command)] => {
                let reply = self.on_key(key, command, &mut memory).await?;
                // A write has counted its reply before it happened, and frees the rest here.
                self.count(&mut memory, reply.bytes())
                    .or_else(|halt| if command.is_read() { Err(halt) } else { Ok(()) })?;
                vec![reply]
            }
            keys if keys.iter().all(|(_, command)| command.is_read()) => {
                // A read that lacks memory runs again, and must count once.
                let replies = self.read_keys(keys, &mut memory).await?;
                self.report_not_atomic(&keys[0].1);
                replies
            }
            keys => {
                self.report_not_atomic(&keys[0].1);
                self.write_keys(keys).await?
            }
        };
        Ok(Held { reply: combine.replies(replies), memory })
    }

    /// The reply does not show that a command ran key by key, so the administrator is told. The line leaves out the
    /// number of keys, since the log folds only equal lines.
    fn report_not_atomic(&self, part: &OnKey) {
        let command = match part {
            OnKey::Set { .. } => "MSET",
            OnKey::Get => "MGET",
            OnKey::Remove => "DEL or UNLINK",
            _ => "EXISTS or TOUCH",
        };
        let advice = if self.has_transactions() {
            format!("send at most {KEYS_MAX} keys at once, and no more bytes than a transaction takes")
        } else {
            "finish the upgrade of the cluster".into()
        };
        self.front.count_redis(RedisEvent::NotAtomic);
        log::warn!(
            from = self.front.client_address(),
            user = self.front.caller().name(),
            command,
            "a Redis command runs one key at a time and is not atomic; {advice}"
        );
    }

    /// `None` if no transaction takes so many keys or bytes. Then nothing has happened.
    async fn at_one_moment(&self, on_keys: &OnKeys) -> Result<Option<Held>, Halt> {
        if !self.has_transactions() || BTreeSet::from_iter(on_keys.0.iter().map(|(key, _)| key)).len() > KEYS_MAX {
            return Ok(None);
        }
        match self.transact_one(Job::OnKeys(KeyCommand::Each(on_keys.clone()))).await {
            Err(Halt::Failed(error)) if error.is(Cause::Invalid) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Counts each value as it arrives, and ends with the first failure.
    async fn read_keys(&self, keys: &[(Bytes, OnKey)], memory: &mut Share) -> Result<Vec<Reply>, Halt> {
        let (mut replies, mut bytes) = (vec![Reply::Nil; keys.len()], 0);
        let max = self.front.budget.answers.size();
        for (keys, replies) in keys.chunks(KEYS_AT_ONCE.get()).zip(replies.chunks_mut(KEYS_AT_ONCE.get())) {
            let mut running = FuturesUnordered::new();
            for (place, on_key) in keys.iter().enumerate() {
                running.push(self.one_of_several(on_key).map(move |result| (place, result)));
            }
            while let Some((place, result)) = running.next().await {
                replies[place] = result?;
                bytes += replies[place].bytes();
                if bytes > max {
                    let why = format!("the values have more than {max} bytes (limits.memory-max); ask for fewer keys");
                    return Err(Error::invalid(why).into());
                }
                self.count(memory, bytes)?;
            }
        }
        Ok(replies)
    }

    async fn write_keys(&self, keys: &[(Bytes, OnKey)]) -> Result<Vec<Reply>, Error> {
        let mut results = Vec::with_capacity(keys.len());
        for some in keys.chunks(KEYS_AT_ONCE.get()) {
            results.extend(join_all(some.iter().map(|on_key| self.one_of_several(on_key))).await);
        }
        let failures = || results.iter().filter_map(|result| result.as_ref().err());
        let Some(worst) = failures().find(|failure| failure.is_unknown()).or(failures().next()) else {
            return Ok(results.into_iter().flatten().collect());
        };
        let (failed, all) = (failures().count(), keys.len());
        probe!(Protocols, failed < all, "a Redis command on several keys fails for some of them");
        Err(if failed < all && !worst.is_unknown() {
            worst.clone().after_part(format_args!("it happened for {} of {all} keys", all - failed))
        } else {
            worst.clone()
        })
    }

    async fn one_of_several(&self, (key, command): &(Bytes, OnKey)) -> Result<Reply, Error> {
        self.on_key(key, command, &mut Share::default()).await.map_err(Halt::into_failure)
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
        let _in_flight = self.admit(if is_read { "get" } else { "set" }).await?;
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
