//! Runs commands on keys.

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future::join_all, stream::FuturesUnordered};

use super::{
    batch::{Batch, FREE_BYTES, Halt, Held, KEYS_AT_ONCE},
    on_key::{OnKey, State},
    parse::{Combine, OnKeys},
    resp::Reply,
};
use crate::{
    client::Failure,
    config::Limits,
    env::Env,
    front::{Front, Pool, Tally},
    probe::probe,
    wire::{Edit, Found, Lifetime, Op, Read, ReadDetail, When, Write, WriteDetail},
};

/// A command that reads and then writes is tried so often, if others write to the key meanwhile.
const TRIES: usize = 64;
/// A transaction may fill in the zeros of so many longest values. It could remove and fill its value again and again.
const GROWTH_VALUES: usize = 4;

impl<E: Env> Batch<E> {
    /// Runs commands on keys, and combines their replies.
    pub async fn on_keys(&self, (keys, combine): &OnKeys) -> Result<Held, Halt> {
        keys.iter().try_for_each(|(key, command)| self.front.caller.demand_key(key, command.is_read()))?;
        let mut memory = Tally::default();
        let replies = match &keys[..] {
            [(key, command)] => {
                let reply = self.on_key(key, command, &mut memory).await?;
                // A write has counted its reply before it happened, and frees the rest here.
                self.count(&mut memory, reply.bytes())
                    .or_else(|halt| if command.is_read() { Err(halt) } else { Ok(()) })?;
                vec![reply]
            }
            keys if keys.iter().all(|(_, command)| command.is_read()) => self.read_keys(keys, &mut memory).await?,
            keys => self.write_keys(keys).await?,
        };
        Ok(Held { reply: combine.replies(replies), memory })
    }

    /// Counts each value as it arrives, and ends with the first failure.
    async fn read_keys(&self, keys: &[(Bytes, OnKey)], memory: &mut Tally) -> Result<Vec<Reply>, Halt> {
        let (mut replies, mut bytes) = (vec![Reply::Nil; keys.len()], 0);
        let max = self.front.memory.capacity(Pool::Answers);
        for (keys, replies) in keys.chunks(KEYS_AT_ONCE).zip(replies.chunks_mut(KEYS_AT_ONCE)) {
            let mut running = FuturesUnordered::new();
            for (place, on_key) in keys.iter().enumerate() {
                running.push(self.one_of_several(on_key).map(move |result| (place, result)));
            }
            while let Some((place, result)) = running.next().await {
                replies[place] = result?;
                bytes += replies[place].bytes();
                if bytes > max {
                    let why = format!("the values have more than {max} bytes (limits.memory-max); ask for fewer keys");
                    return Err(Failure::Invalid(why).into());
                }
                self.count(memory, bytes)?;
            }
        }
        Ok(replies)
    }

    async fn write_keys(&self, keys: &[(Bytes, OnKey)]) -> Result<Vec<Reply>, Failure> {
        let mut results = Vec::with_capacity(keys.len());
        for some in keys.chunks(KEYS_AT_ONCE) {
            results.extend(join_all(some.iter().map(|on_key| self.one_of_several(on_key))).await);
        }
        let is_unknown = |failure: &Failure| matches!(failure, Failure::Unknown(_));
        let failures = || results.iter().filter_map(|result| result.as_ref().err());
        let Some(worst) = failures().find(|failure| is_unknown(failure)).or(failures().next()) else {
            return Ok(results.into_iter().flatten().collect());
        };
        let (failed, all) = (failures().count(), keys.len());
        probe!(failed < all, "a Redis command on several keys fails for some of them");
        Err(if failed < all && !is_unknown(worst) {
            Failure::Unknown(format!("it happened for {} of {all} keys: {worst}", all - failed))
        } else {
            worst.clone()
        })
    }

    async fn one_of_several(&self, (key, command): &(Bytes, OnKey)) -> Result<Reply, Failure> {
        self.on_key(key, command, &mut Tally::default()).await.map_err(|halt| match halt {
            Halt::Failed(failure) => failure,
            Halt::Lacks(_) => unreachable!("commands on several keys reserve no memory for a reply"),
        })
    }

    /// `memory` is for the reply.
    async fn on_key(&self, key: &Bytes, command: &OnKey, memory: &mut Tally) -> Result<Reply, Halt> {
        let is_read = command.is_read();
        let _in_flight = self.admit(if is_read { "get" } else { "set" }).await?;
        let work = async {
            let Some(op) = command.op(key) else {
                let replies = self.together(key, std::slice::from_ref(command), None, memory).await?;
                return Ok(replies.and_then(|mut replies| replies.pop()).expect("a command has a reply"));
            };
            if let Op::Write(write @ Write { detail: WriteDetail::OldValue, .. }) = &op
                && let Some(reply) = Box::pin(self.provide_for_old(write, memory)).await?
            {
                return Ok(reply);
            }
            Ok(command.reply(self.front.execute(op).await?))
        };
        self.in_time(is_read, work).await
    }

    /// The old value of a write must find memory, since the write cannot be taken back. So memory for the longest value
    /// is reserved. Where that is scarce the value is read and counted first, and the write depends on its version.
    /// Gives the reply if the command is done in that way.
    async fn provide_for_old(&self, write: &Write, memory: &mut Tally) -> Result<Option<Reply>, Halt> {
        let (pools, longest) = (&self.front.memory, self.front.limits.value_bytes_max);
        if pools.can_spare(Pool::Answers, longest) && pools.resize(Pool::Answers, memory, longest).is_ok() {
            return Ok(None);
        }
        let (version, old) = fetch(&self.front, &write.key).await?.map(|found| (found.version, found.value)).unzip();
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
        *memory = Tally::default();
        if !may_take {
            return Err(Halt::Lacks(longest));
        }
        self.reserve(Pool::Answers, memory, longest).await?;
        Ok(None)
    }

    /// Whether the key still had this version, so that it is written.
    async fn write_if(&self, version: Option<u64>, write: Write) -> Result<bool, Failure> {
        let when = version.map_or(When::Absent, When::Version);
        Ok(self.front.write(Write { when, detail: WriteDetail::Number, ..write }).await?.judged.is_done)
    }

    /// Runs all `commands` on `key` at one moment, and gives the list of their replies. That is nil, and nothing is
    /// changed, if the key has not the `watched` version.
    pub async fn all_on_key(
        &self,
        key: &Bytes,
        commands: &[OnKey],
        watched: Option<Option<u64>>,
    ) -> Result<Held, Halt> {
        self.front.caller.demand_key(key, commands.iter().all(OnKey::is_read))?;
        let _in_flight = self.admit("set").await?;
        let mut memory = Tally::default();
        let replies = self.in_time(false, self.together(key, commands, watched, &mut memory)).await?;
        Ok(Held { reply: replies.map_or(Reply::NilList, Reply::List), memory })
    }

    async fn together(
        &self,
        key: &Bytes,
        commands: &[OnKey],
        watched: Option<Option<u64>>,
        memory: &mut Tally,
    ) -> Result<Option<Vec<Reply>>, Halt> {
        let mut new_value = Tally::default();
        for tries in 0..TRIES {
            probe!(tries > 0, "a Redis command that reads and then writes loses a race and begins again");
            let found = fetch(&self.front, key).await?;
            let version = found.as_ref().map(|found| found.version);
            if watched.is_some_and(|watched| watched != version) {
                probe!("EXEC finds that its watched key has changed");
                return Ok(None);
            }
            let before = found.map(|Found { value, millis_left, .. }| State { value, millis_left });
            let (replies, write) = apply(key, commands, before, &self.front.limits)?;
            self.count(memory, replies.iter().map(Reply::bytes).sum())?;
            let Some(write) = write else { return Ok(Some(replies)) };
            // A short command may make a long value, which counts as if the client had sent it.
            let sent = FREE_BYTES / self.running + commands.iter().map(OnKey::bytes).sum::<usize>();
            let made = if let Edit::Put(value) = &write.edit { value.len().saturating_sub(sent) } else { 0 };
            if self.front.memory.resize(Pool::Requests, &mut new_value, made).is_err() {
                drop((replies, write, std::mem::take(&mut new_value)));
                self.reserve(Pool::Requests, &mut new_value, made).await?;
            } else if self.write_if(version, write).await? {
                return Ok(Some(replies));
            }
        }
        Err(Failure::NotNow("other clients write to this key all the time".into()).into())
    }
}

/// The replies of `commands` on a key, and the write that has their effect, if they have one.
fn apply(
    key: &Bytes,
    commands: &[OnKey],
    before: Option<State>,
    limits: &Limits,
) -> Result<(Vec<Reply>, Option<Write>), Failure> {
    let length = |state: &Option<State>| state.as_ref().map_or(0, |state| state.value.len());
    let (mut after, mut replies) = (before.clone(), Vec::with_capacity(commands.len()));
    let (mut replied, mut grown) = (0, 0);
    for command in commands {
        let old_length = length(&after);
        let reply = command.apply(&mut after, limits.value_bytes_max);
        replied += reply.bytes();
        grown += length(&after).saturating_sub(old_length + command.bytes());
        if replied > limits.body_bytes_max {
            return Err(Failure::Invalid("the replies would be too long (limits.body-bytes-max)".into()));
        }
        if grown > GROWTH_VALUES * limits.value_bytes_max {
            let why = format!("the commands would fill in more than {GROWTH_VALUES} times limits.value-bytes-max");
            return Err(Failure::Invalid(why));
        }
        replies.push(reply);
    }
    Ok((replies, (after != before).then(|| write_between(key.clone(), before, after))))
}

impl Combine {
    /// The reply to a command with these replies of its keys.
    pub fn replies(self, mut replies: Vec<Reply>) -> Reply {
        let number = |reply: &Reply| if let Reply::Number(number) = reply { *number } else { 0 };
        match self {
            Combine::One => replies.pop().expect("a command has a reply"),
            Combine::List => Reply::List(replies),
            Combine::Sum => Reply::Number(replies.iter().map(number).sum()),
            Combine::Ok => Reply::OK,
        }
    }
}

/// The write that leads from one state to another.
fn write_between(key: Bytes, before: Option<State>, after: Option<State>) -> Write {
    let Some(after) = after else { return Write::plain(key, Edit::Remove) };
    let is_same = |before: &State| before.millis_left == after.millis_left;
    let lifetime = match after.millis_left {
        _ if before.as_ref().is_some_and(is_same) => Lifetime::Keep,
        Some(millis) => Lifetime::Millis(millis),
        None => Lifetime::Forever,
    };
    let is_kept = before.is_some_and(|before| before.value == after.value);
    Write { lifetime, ..Write::plain(key, if is_kept { Edit::Keep } else { Edit::Put(after.value) }) }
}

/// The key with its version and its lifetime, if it is there.
pub(super) async fn fetch<E: Env>(front: &Front<E>, key: &Bytes) -> Result<Option<Found>, Failure> {
    front.read(Read { key: key.clone(), detail: ReadDetail::Lifetime }).await
}
