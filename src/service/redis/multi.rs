//! The state of a connection before `EXEC`: the commands after `MULTI`, and the keys of `WATCH`.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    batch::{Batch, Halt},
    empty_key::stored,
    parse::Command,
    resp::ARG_MEMORY,
    transaction::Sight,
};
use crate::{
    budget::Full,
    env::Env,
    error::Error,
    wire::{Found, Program, Seen},
};

/// Commands of a transaction.
const QUEUE_MAX: usize = 10_000;
/// Keys and other arguments in all of them.
const QUEUE_ARGS_MAX: usize = 65_536;

/// Commands between `MULTI` and `EXEC`.
#[derive(Default)]
pub(super) struct Queue {
    commands: Vec<Command>,
    args: usize,
    bytes: usize,
    is_refused: bool,
}

impl Queue {
    /// Whether the command is within the limits.
    pub fn push(&mut self, command: Command, bytes_max: usize) -> bool {
        // `EXEC` will run nothing, so the command is not kept.
        if !self.is_refused {
            let (args, bytes) = match &command {
                Command::OnKeys(_, command) => (command.uses().count(), command.bytes()),
                Command::Invalid(why) => (1, why.len()),
                Command::Other(_, args) => (args.len().max(1), args.iter().map(Bytes::len).sum()),
            };
            self.args += args;
            self.bytes += bytes;
            self.commands.push(command);
        }
        self.commands.len() <= QUEUE_MAX && self.args <= QUEUE_ARGS_MAX && self.bytes <= bytes_max
    }

    /// `EXEC` will run nothing.
    pub fn refuse(&mut self) {
        *self = Queue { is_refused: true, ..Queue::default() };
    }

    pub fn memory(&self) -> usize {
        self.bytes + self.args * ARG_MEMORY
    }

    /// `None` if a command was refused.
    pub fn into_commands(self) -> Option<Vec<Command>> {
        (!self.is_refused).then_some(self.commands)
    }
}

/// The keys of `WATCH` as they were then, without their values.
#[derive(Default)]
pub(super) struct Watch {
    seen: Sight,
    memory: usize,
    /// Whether a `WATCH` has failed. A client that did not wait for that reply relies on its keys.
    is_broken: bool,
}

impl Watch {
    /// Watches further keys. A key that is watched already keeps its first state.
    pub async fn add<E: Env>(&mut self, keys: &[Bytes], batch: &Batch<E>) -> Result<(), Error> {
        let keys = || keys.iter().map(stored);
        keys().try_for_each(|key| batch.front.caller().demand_key(&key, true))?;
        let new = keys().filter(|key| !self.seen.contains_key(key)).map(|key| (key, false)).collect();
        for (key, seen) in self.see(new, batch).await.map_err(Halt::into_failure)? {
            let found = seen.found.map(|found| Found { value: Bytes::new(), ..found });
            self.memory += ARG_MEMORY + key.len();
            self.seen.insert(key, Seen { found, ..seen });
        }
        Ok(())
    }

    /// A `WATCH` has failed, so `EXEC` will run nothing.
    pub fn fail(&mut self) {
        self.is_broken = true;
    }

    async fn see<E: Env>(&self, keys: BTreeMap<Bytes, bool>, batch: &Batch<E>) -> Result<Sight, Halt> {
        let bytes_max = batch.front.limits.key_bytes_max;
        keys.keys().try_for_each(|key| Program::check_key(key, bytes_max)).map_err(Error::invalid)?;
        let count = self.seen.len() + keys.len();
        batch.check_key_count(count)?;
        if batch.is_uncounted {
            return Err(Error::from(Full).into());
        }
        let _in_flight = batch.admit(true).await?;
        if keys.is_empty() {
            return Ok(Sight::new());
        }
        batch.in_time(true, batch.front.look(keys, false)).await
    }

    pub fn memory(&self) -> usize {
        self.memory
    }

    /// `None` if a `WATCH` has failed.
    pub fn into_seen(self) -> Option<Sight> {
        (!self.is_broken).then_some(self.seen)
    }
}
