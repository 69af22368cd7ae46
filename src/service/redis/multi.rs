//! The state that a connection builds up before `EXEC`: the commands queued by `MULTI`, and the keys of `WATCH`.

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

/// The maximum number of commands between `MULTI` and `EXEC`.
const QUEUE_MAX: usize = 10_000;
/// The maximum total number of keys and other arguments in the commands between `MULTI` and `EXEC`.
const QUEUE_ARGS_MAX: usize = 65_536;

/// The commands queued between `MULTI` and `EXEC`.
#[derive(Default)]
pub(super) struct Queue {
    commands: Vec<Command>,
    args: usize,
    bytes: usize,
    is_refused: bool,
}

impl Queue {
    /// Queues a command, and returns whether the transaction is still within its limits.
    pub fn push(&mut self, command: Command, bytes_max: usize) -> bool {
        // Do not keep commands for a transaction that `EXEC` is going to abort.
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

    /// Discards the queued commands, and makes `EXEC` abort the transaction.
    pub fn refuse(&mut self) {
        *self = Queue { is_refused: true, ..Queue::default() };
    }

    pub fn memory(&self) -> usize {
        self.bytes + self.args * ARG_MEMORY
    }

    /// Returns the queued commands, or `None` if any command was rejected.
    pub fn into_commands(self) -> Option<Vec<Command>> {
        (!self.is_refused).then_some(self.commands)
    }
}

/// The watched keys, with their state at the time of `WATCH` but without their values.
#[derive(Default)]
pub(super) struct Watch {
    seen: Sight,
    memory: usize,
    /// Whether a `WATCH` has failed. `EXEC` must then abort, since a pipelining client still assumes that its keys are
    /// watched.
    is_broken: bool,
}

impl Watch {
    /// Adds keys to the watched set. A key that is already watched keeps its original state.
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

    /// Records that a `WATCH` has failed, which makes `EXEC` abort.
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

    /// Returns the state of the watched keys, or `None` if a `WATCH` has failed.
    pub fn into_seen(self) -> Option<Sight> {
        (!self.is_broken).then_some(self.seen)
    }
}
