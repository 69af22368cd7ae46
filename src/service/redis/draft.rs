//! The working copy of a transaction's keys, on which its commands are evaluated. Nothing takes effect until the
//! changes are committed.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    on_key::OnKey,
    resp::Reply,
    slot::{Clock, Slot},
};
use crate::{
    config::Limits,
    error::Error,
    wire::{Change, KeyUse, Program, Seen},
};

/// The limit on the zero padding that one transaction may generate, as a multiple of the maximum value size. Without
/// it, a transaction could delete and pad a value over and over.
const GROWTH_VALUES: usize = 4;

/// How the per-key replies of a command are combined into one reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Combine {
    /// The command has a single key, whose reply is returned as it is.
    One,
    List,
    Sum,
    Ok,
}

impl Combine {
    /// Combines the per-key `replies` into the command's reply.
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

/// A command that operates on each of its keys independently, and the rule for combining the per-key replies.
pub(super) type OnKeys = (Vec<(Bytes, OnKey)>, Combine);

/// Returns whether the command is read-only.
pub(super) fn is_read((parts, _): &OnKeys) -> bool {
    parts.iter().all(|(_, part)| part.is_read())
}

/// A command that reads or writes explicitly given keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeyCommand {
    Each(OnKeys),
    /// `MSETNX`, which performs these writes only if none of the keys exists.
    AllNew(Vec<(Bytes, OnKey)>),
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
    pub fn parts(&self) -> &[(Bytes, OnKey)] {
        match self {
            KeyCommand::Each((parts, _)) | KeyCommand::AllNew(parts) => parts,
            KeyCommand::Rename { .. } | KeyCommand::Copy { .. } => &[],
        }
    }

    /// Returns the command's keys with their kinds of access, possibly with duplicates.
    pub fn uses(&self) -> impl Iterator<Item = (&Bytes, KeyUse)> {
        let replace = KeyUse { may_write: true, needs_value: false };
        let pair = match self {
            KeyCommand::Rename { from, to, .. } => Some([(from, KeyUse::UPDATE), (to, replace)]),
            KeyCommand::Copy { from, to, .. } => Some([(from, KeyUse::READ), (to, replace)]),
            KeyCommand::Each(_) | KeyCommand::AllNew(_) => None,
        };
        self.parts().iter().map(|(key, command)| (key, command.key_use())).chain(pair.into_iter().flatten())
    }

    /// Returns the total size of the command's keys and values, in bytes.
    pub fn bytes(&self) -> usize {
        self.uses().map(|(key, _)| key.len()).chain(self.parts().iter().map(|(_, command)| command.bytes())).sum()
    }

    /// Checks the command's keys and values against the size limits.
    pub fn check(&self, limits: &Limits) -> Result<(), String> {
        if let KeyCommand::Rename { from, to, .. } | KeyCommand::Copy { from, to, .. } = self {
            Program::check_key(from, limits.key_bytes_max)?;
            Program::check_key(to, limits.key_bytes_max)?;
        }
        check_parts(self.parts(), limits)
    }
}

/// Checks the keys and values of single-key commands against the size limits.
pub(super) fn check_parts(parts: &[(Bytes, OnKey)], limits: &Limits) -> Result<(), String> {
    for (key, command) in parts {
        Program::check_key(key, limits.key_bytes_max)?;
        if let OnKey::Set { value, .. } | OnKey::SetIf { value, .. } = command {
            Program::check_value(value.len(), limits.value_bytes_max)?;
        }
    }
    Ok(())
}

/// Returns whether `key` has a length that the store accepts.
pub(super) fn is_storable(key: &[u8], limits: &Limits) -> bool {
    (1..=limits.key_bytes_max).contains(&key.len())
}

/// The working copy of a transaction's keys, with the effects of the commands evaluated so far.
pub(super) struct Draft {
    slots: BTreeMap<Bytes, Slot>,
    pub clock: Clock,
    pub limits: Limits,
    /// The total bytes by which values have grown beyond the data in the commands, such as the zero padding of
    /// `SETRANGE`.
    grown: usize,
    /// The total size in bytes of the values that would be written if the transaction committed now.
    written: usize,
}

impl Draft {
    /// Creates a working copy from `seen`, which must contain every key of the commands that the store can hold.
    pub fn new(seen: &BTreeMap<Bytes, Seen>, clock: Clock, limits: &Limits) -> Draft {
        let slots = seen.iter().map(|(key, seen)| (key.clone(), Slot::new(seen))).collect();
        Draft { slots, clock, limits: limits.clone(), grown: 0, written: 0 }
    }

    /// Evaluates a command, and returns its reply. After an `Err`, the whole transaction must be aborted.
    pub fn run(&mut self, command: &KeyCommand) -> Result<Reply, Error> {
        if let Err(why) = command.check(&self.limits) {
            return Ok(Reply::Error(format!("ERR {why}")));
        }
        let reply = match command {
            KeyCommand::Each((parts, combine)) => combine.replies(self.each(parts)),
            KeyCommand::AllNew(parts) => {
                let are_new = !parts.iter().any(|(key, _)| self.slots[key].is_there());
                if are_new {
                    self.each(parts);
                }
                Reply::Number(are_new.into())
            }
            KeyCommand::Rename { from, to, may_replace } => self.rename(from, to, *may_replace),
            KeyCommand::Copy { from, to, may_replace } => Reply::Number(self.copy(from, to, *may_replace).into()),
        };
        if self.grown > GROWTH_VALUES * self.limits.value_bytes_max {
            let why = format!("the commands would fill in more than {GROWTH_VALUES} times limits.value-bytes-max");
            return Err(Error::invalid(why));
        }
        if self.written > 2 * self.limits.body_bytes_max {
            let why = "the commands would write more than twice limits.body-bytes-max";
            return Err(Error::invalid(why));
        }
        Ok(reply)
    }

    /// Runs `commands` with the clock set to `unix_time`. A script's `EXPIREAT` must be relative to the time that its
    /// `TIME` command returns.
    pub fn at_time<T>(&mut self, unix_time: u64, commands: impl FnOnce(&mut Draft) -> T) -> T {
        let own = std::mem::replace(&mut self.clock.unix, unix_time);
        let result = commands(self);
        self.clock.unix = own;
        result
    }

    /// Returns the net change to each key that the commands have written.
    pub fn changes(self) -> BTreeMap<Bytes, Change> {
        self.slots.into_iter().filter_map(|(key, slot)| Some((key, slot.change()?))).collect()
    }

    fn each(&mut self, parts: &[(Bytes, OnKey)]) -> Vec<Reply> {
        let (clock, value_bytes_max) = (self.clock, self.limits.value_bytes_max);
        let run = |(key, command): &(Bytes, OnKey)| {
            let before = self.slots[key].length();
            let reply = self.edit(key, |slot| command.apply(slot, clock, value_bytes_max));
            self.grown += self.slots[key].length().saturating_sub(before + command.bytes());
            reply
        };
        parts.iter().map(run).collect()
    }

    fn rename(&mut self, from: &Bytes, to: &Bytes, may_replace: bool) -> Reply {
        if !self.slots[from].is_there() {
            return Reply::Error("ERR no such key".into());
        }
        let is_done = from != to && self.copy(from, to, may_replace);
        if is_done {
            self.edit(from, Slot::remove);
        }
        if may_replace { Reply::OK } else { Reply::Number(is_done.into()) }
    }

    /// Copies the value and TTL of `from` to `to`, and returns whether it did.
    fn copy(&mut self, from: &Bytes, to: &Bytes, may_replace: bool) -> bool {
        let ttl = self.slots[from].ttl();
        let value = self.slots[from].value().filter(|_| may_replace || !self.slots[to].is_there());
        value.cloned().map(|value| self.edit(to, |slot| slot.put(value, Some(ttl)))).is_some()
    }

    fn edit<T>(&mut self, key: &Bytes, edit: impl FnOnce(&mut Slot) -> T) -> T {
        let slot = self.slots.get_mut(key).expect("a draft has all keys of its commands");
        self.written -= slot.written_bytes();
        let result = edit(slot);
        self.written += slot.written_bytes();
        result
    }
}
