//! The working copy of a transaction's keys, on which its commands are evaluated. Nothing takes effect until the
//! changes are committed.

use std::collections::BTreeMap;

use bytes::Bytes;
use matrixkv_base::{
    config::Limits,
    wire::{Change, KeyUse, ObservedKey, OpError, check_key_size, check_value_size},
};
use matrixkv_node::error::Error;

use super::{
    resp::Reply,
    single_key::SingleKeyCommand,
    slot::{WallClockReading, WorkingKey},
};

/// The limit on the zero padding that the `SETRANGE` commands of one transaction may generate, as a multiple of the
/// maximum value size. Without it, a short transaction could generate huge values over and over, deleting each in
/// between.
const SETRANGE_PADDING_FACTOR_MAX: usize = 4;

/// How the per-key replies of a command are combined into one reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplyCombiner {
    /// The command has a single key, whose reply is returned as it is.
    SingleKey,
    List,
    Sum,
    ConstantOk,
}

impl ReplyCombiner {
    /// Combines the per-key `replies` into the command's reply.
    pub fn merge(self, mut replies: Vec<Reply>) -> Reply {
        let number = |reply: &Reply| if let Reply::Number(number) = reply { *number } else { 0 };
        match self {
            ReplyCombiner::SingleKey => replies.pop().expect("a single-key command has one reply"),
            ReplyCombiner::List => Reply::List(replies),
            ReplyCombiner::Sum => Reply::Number(replies.iter().map(number).sum()),
            ReplyCombiner::ConstantOk => Reply::OK,
        }
    }
}

/// A command that operates on each of its keys independently, and the rule for combining the per-key replies.
pub(super) type PerKeyCommand = (Vec<(Bytes, SingleKeyCommand)>, ReplyCombiner);

/// Returns whether the command is read-only.
pub(super) fn is_read((parts, _): &PerKeyCommand) -> bool {
    parts.iter().all(|(_, part)| part.is_read())
}

/// A command that reads or writes explicitly given keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeyCommand {
    PerKey(PerKeyCommand),
    /// `MSETNX`, which performs these writes only if none of the keys exists.
    SetAllIfAbsent(Vec<(Bytes, SingleKeyCommand)>),
    Rename {
        from: Bytes,
        to: Bytes,
        may_replace: bool,
    },
    Copy {
        from: Bytes,
        to: Bytes,
        may_replace: bool,
    },
}

impl KeyCommand {
    /// Returns the single-key commands that this command consists of. `RENAME` and `COPY` have none.
    pub fn single_key_commands(&self) -> &[(Bytes, SingleKeyCommand)] {
        match self {
            KeyCommand::PerKey((parts, _)) | KeyCommand::SetAllIfAbsent(parts) => parts,
            KeyCommand::Rename { .. } | KeyCommand::Copy { .. } => &[],
        }
    }

    /// Returns the command's keys with their kinds of access, possibly with duplicates.
    pub fn key_uses(&self) -> impl Iterator<Item = (&Bytes, KeyUse)> {
        let replace = KeyUse { may_write: true, needs_value: false };
        let pair = match self {
            KeyCommand::Rename { from, to, .. } => Some([(from, KeyUse::UPDATE), (to, replace)]),
            KeyCommand::Copy { from, to, .. } => Some([(from, KeyUse::READ), (to, replace)]),
            KeyCommand::PerKey(_) | KeyCommand::SetAllIfAbsent(_) => None,
        };
        self.single_key_commands()
            .iter()
            .map(|(key, command)| (key, command.key_use()))
            .chain(pair.into_iter().flatten())
    }

    /// Returns the total size of the command's keys and values, in bytes.
    pub fn key_and_value_bytes(&self) -> usize {
        self.key_uses()
            .map(|(key, _)| key.len())
            .chain(self.single_key_commands().iter().map(|(_, command)| command.value_argument_bytes()))
            .sum()
    }

    /// Checks the command's keys and values against the size limits.
    pub fn check_sizes(&self, limits: &Limits) -> Result<(), OpError> {
        if let KeyCommand::Rename { from, to, .. } | KeyCommand::Copy { from, to, .. } = self {
            check_key_size(from, limits.key_bytes_max)?;
            check_key_size(to, limits.key_bytes_max)?;
        }
        check_part_sizes(self.single_key_commands(), limits)
    }
}

/// Checks the keys and values of single-key commands against the size limits.
pub(super) fn check_part_sizes(parts: &[(Bytes, SingleKeyCommand)], limits: &Limits) -> Result<(), OpError> {
    for (key, command) in parts {
        check_key_size(key, limits.key_bytes_max)?;
        if let SingleKeyCommand::Set { value, .. } | SingleKeyCommand::SetIf { value, .. } = command {
            check_value_size(value.len(), limits.value_bytes_max)?;
        }
    }
    Ok(())
}

/// Returns whether `key` has a length that the store accepts.
pub(super) fn is_storable(key: &[u8], limits: &Limits) -> bool {
    check_key_size(key, limits.key_bytes_max).is_ok()
}

/// The working copy of a transaction's keys, with the effects of the commands evaluated so far.
pub(super) struct TxnWorkingSet {
    working_keys: BTreeMap<Bytes, WorkingKey>,
    pub clock: WallClockReading,
    pub limits: Limits,
    /// The total bytes by which values have grown beyond the data in the commands, such as the zero padding of
    /// `SETRANGE`.
    value_growth_bytes: usize,
    /// The total size in bytes of the values that would be written if the transaction committed now.
    written_bytes: usize,
}

impl TxnWorkingSet {
    /// Creates a working copy from the `observed` state of the keys. `observed` must contain every key that the
    /// commands use, except for keys of an invalid length.
    pub fn new(observed: &BTreeMap<Bytes, ObservedKey>, clock: WallClockReading, limits: &Limits) -> TxnWorkingSet {
        let working_keys = observed.iter().map(|(key, observed)| (key.clone(), WorkingKey::new(observed))).collect();
        TxnWorkingSet { working_keys, clock, limits: limits.clone(), value_growth_bytes: 0, written_bytes: 0 }
    }

    /// Evaluates a command, and returns its reply. After an `Err`, the whole transaction must be aborted.
    pub fn run(&mut self, command: &KeyCommand) -> Result<Reply, Error> {
        if let Err(reason) = command.check_sizes(&self.limits) {
            return Ok(Reply::Error(format!("ERR {reason}")));
        }
        let reply = match command {
            KeyCommand::PerKey((parts, combiner)) => combiner.merge(self.run_single_key_commands(parts)),
            KeyCommand::SetAllIfAbsent(parts) => {
                let are_all_absent = !parts.iter().any(|(key, _)| self.working_keys[key].exists());
                if are_all_absent {
                    self.run_single_key_commands(parts);
                }
                Reply::Number(are_all_absent.into())
            }
            KeyCommand::Rename { from, to, may_replace } => self.rename(from, to, *may_replace),
            KeyCommand::Copy { from, to, may_replace } => Reply::Number(self.copy(from, to, *may_replace).into()),
        };
        if self.value_growth_bytes > SETRANGE_PADDING_FACTOR_MAX * self.limits.value_bytes_max {
            let reason = format!(
                "the commands would fill in more than {SETRANGE_PADDING_FACTOR_MAX} times \
                 limits.value-bytes-max"
            );
            return Err(Error::invalid(reason));
        }
        if self.written_bytes > 2 * self.limits.body_bytes_max {
            let reason = "the commands would write more than twice limits.body-bytes-max";
            return Err(Error::invalid(reason));
        }
        Ok(reply)
    }

    /// Runs `commands` with the clock set to `unix_millis`. This makes a script's `EXPIREAT` use the same current time
    /// that its `TIME` command returns.
    pub fn with_clock_set_to<T>(&mut self, unix_millis: u64, commands: impl FnOnce(&mut TxnWorkingSet) -> T) -> T {
        let original_time = std::mem::replace(&mut self.clock.unix_millis, unix_millis);
        let result = commands(self);
        self.clock.unix_millis = original_time;
        result
    }

    /// Returns the net change to each key that the commands have written.
    pub fn into_changes(self) -> BTreeMap<Bytes, Change> {
        self.working_keys
            .into_iter()
            .filter_map(|(key, working_key)| Some((key, working_key.into_net_change()?)))
            .collect()
    }

    fn run_single_key_commands(&mut self, parts: &[(Bytes, SingleKeyCommand)]) -> Vec<Reply> {
        let clock = self.clock;
        let value_bytes_max = self.limits.value_bytes_max;
        let run = |(key, command): &(Bytes, SingleKeyCommand)| {
            let before = self.working_keys[key].value_length();
            let reply = self.edit(key, |working_key| command.apply(working_key, clock, value_bytes_max));
            self.value_growth_bytes +=
                self.working_keys[key].value_length().saturating_sub(before + command.value_argument_bytes());
            reply
        };
        parts.iter().map(run).collect()
    }

    fn rename(&mut self, from: &Bytes, to: &Bytes, may_replace: bool) -> Reply {
        if !self.working_keys[from].exists() {
            return Reply::Error("ERR no such key".into());
        }
        let is_done = from != to && self.copy(from, to, may_replace);
        if is_done {
            self.edit(from, WorkingKey::remove);
        }
        if may_replace { Reply::OK } else { Reply::Number(is_done.into()) }
    }

    /// Copies the value and TTL of `from` to `to`, and returns whether it did.
    fn copy(&mut self, from: &Bytes, to: &Bytes, may_replace: bool) -> bool {
        let ttl = self.working_keys[from].ttl();
        let value = self.working_keys[from].value().filter(|_| may_replace || !self.working_keys[to].exists());
        value.cloned().map(|value| self.edit(to, |working_key| working_key.put(value, Some(ttl)))).is_some()
    }

    fn edit<T>(&mut self, key: &Bytes, edit: impl FnOnce(&mut WorkingKey) -> T) -> T {
        let working_key =
            self.working_keys.get_mut(key).expect("the working copy contains every key that its commands use");
        self.written_bytes -= working_key.value_bytes_to_write();
        let result = edit(working_key);
        self.written_bytes += working_key.value_bytes_to_write();
        result
    }
}
