//! The state that a connection builds up before `EXEC`: the commands queued by `MULTI`, and the keys of `WATCH`.

use std::collections::BTreeMap;

use bytes::Bytes;
use matrixkv_base::wire::{FoundValue, ObservedKey, check_key_size};
use matrixkv_node::{budget::PoolExhausted, error::Error};

use super::{
    batch::{CommandBatch, CommandError},
    empty_key::to_stored_key,
    parse::Command,
    resp::ARG_OVERHEAD_BYTES,
    transaction::ObservedKeys,
};

/// The maximum number of commands between `MULTI` and `EXEC`.
const QUEUE_COMMANDS_MAX: usize = 10_000;
/// The maximum total number of keys and other arguments in the commands between `MULTI` and `EXEC`.
const QUEUE_ARGS_MAX: usize = 65_536;

/// The commands queued between `MULTI` and `EXEC`.
#[derive(Default)]
pub(super) struct MultiQueue {
    commands: Vec<Command>,
    argument_count: usize,
    bytes: usize,
    is_aborted: bool,
}

impl MultiQueue {
    /// Queues a command, and returns whether the transaction is still within its limits.
    pub fn push(&mut self, command: Command, bytes_max: usize) -> bool {
        // Do not keep commands for a transaction that `EXEC` is going to abort.
        if !self.is_aborted {
            let (args, bytes) = match &command {
                Command::OnKeys(_, command) => (command.key_uses().count(), command.key_and_value_bytes()),
                Command::Invalid(reason) => (1, reason.to_string().len()),
                Command::Other(_, args) => (args.len().max(1), args.iter().map(Bytes::len).sum()),
            };
            self.argument_count += args;
            self.bytes += bytes;
            self.commands.push(command);
        }
        self.commands.len() <= QUEUE_COMMANDS_MAX && self.argument_count <= QUEUE_ARGS_MAX && self.bytes <= bytes_max
    }

    /// Discards the queued commands, and makes `EXEC` abort the transaction.
    pub fn abort(&mut self) {
        *self = MultiQueue { is_aborted: true, ..MultiQueue::default() };
    }

    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.argument_count * ARG_OVERHEAD_BYTES
    }

    /// Returns the queued commands, or `None` if any command was rejected.
    pub fn into_commands(self) -> Option<Vec<Command>> {
        (!self.is_aborted).then_some(self.commands)
    }
}

/// The watched keys, with their state at the time of `WATCH` but without their values.
#[derive(Default)]
pub(super) struct WatchedKeys {
    observed_keys: ObservedKeys,
    memory_bytes: usize,
    /// Whether a `WATCH` has failed. `EXEC` must then abort, since a pipelining client still assumes that its keys are
    /// watched.
    has_watch_failed: bool,
}

impl WatchedKeys {
    /// Adds keys to the watched set. A key that is already watched keeps its original state.
    pub async fn add(&mut self, keys: &[Bytes], batch: &CommandBatch) -> Result<(), Error> {
        let keys = || keys.iter().map(to_stored_key);
        keys().try_for_each(|key| batch.gateway.caller().require_key_access(&key, true))?;
        let new = keys().filter(|key| !self.observed_keys.contains_key(key)).map(|key| (key, false)).collect();
        for (key, observed) in self.read_keys(new, batch).await.map_err(CommandError::into_failure)? {
            let found_value = observed.found_value.map(|found_value| FoundValue { value: Bytes::new(), ..found_value });
            self.memory_bytes += ARG_OVERHEAD_BYTES + key.len();
            self.observed_keys.insert(key, ObservedKey { found_value, ..observed });
        }
        Ok(())
    }

    /// Records that a `WATCH` has failed, which makes `EXEC` abort.
    pub fn mark_watch_failed(&mut self) {
        self.has_watch_failed = true;
    }

    async fn read_keys(&self, keys: BTreeMap<Bytes, bool>, batch: &CommandBatch) -> Result<ObservedKeys, CommandError> {
        let bytes_max = batch.gateway.limits.key_bytes_max;
        keys.keys()
            .try_for_each(|key| check_key_size(key, bytes_max))
            .map_err(|error| Error::invalid(error.to_string()))?;
        let count = self.observed_keys.len() + keys.len();
        batch.check_key_count(count)?;
        if batch.lacks_memory_reservation {
            return Err(Error::from(PoolExhausted).into());
        }
        let _in_flight = batch.acquire_request_slot(true).await?;
        if keys.is_empty() {
            return Ok(ObservedKeys::new());
        }
        batch.with_deadline(true, batch.gateway.read_atomic(keys, false)).await
    }

    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the state of the watched keys, or `None` if a `WATCH` has failed.
    pub fn into_observed(self) -> Option<ObservedKeys> {
        (!self.has_watch_failed).then_some(self.observed_keys)
    }
}
