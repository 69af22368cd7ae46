//! Commands on a single key. Most map to one store operation, and all can be evaluated locally on a key that has been
//! read.

use std::{cmp::Ordering, fmt::Display};

use bytes::Bytes;
use matrixkv_base::wire::{
    Edit, KeyUse, Op, OpResult, Step, StepResult, Ttl, When, Write, WriteReplyDetail, check_value_size,
};

use super::{
    decimal,
    error::InvalidCommand,
    resp::Reply,
    slot::{Expiry, WallClockReading, WorkingKey, expires_at_ms, millis_left},
};

/// Bytes of the longest integer, with its sign.
const INTEGER_BYTES_MAX: usize = 20;

/// The condition under which the Redis `EXPIRE` command sets a key's TTL, as selected by the options `NX`, `XX`, `GT`
/// and `LT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpireCondition {
    Always,
    /// The key has no TTL.
    HasNoTtl,
    /// The key has a TTL.
    HasTtl,
    /// The new TTL is longer than the key's current one (`GT`).
    NewTtlIsLonger,
    /// The new TTL is shorter than the key's current one, or the key has no TTL.
    NewTtlIsShorter,
    /// The key has a TTL, and the new one is shorter.
    ShortensExistingTtl,
}

/// The kind of reply that a variant of `SET` returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SetReplyKind {
    Ok,
    OneIfApplied,
    OldValue,
}

/// The unit in which a command reports a TTL or an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeUnit {
    Seconds,
    Millis,
}

/// A command on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SingleKeyCommand {
    Get,
    GetRange(i64, i64),
    Length,
    Exists,
    Type,
    /// `TTL` or `PTTL`, which return the remaining time to live.
    TimeLeft(TimeUnit),
    /// `EXPIRETIME` or `PEXPIRETIME`, which return the expiry as Unix time.
    ExpireTime(TimeUnit),
    Set {
        value: Bytes,
        when: When,
        expiry: Expiry,
        reply: SetReplyKind,
    },
    /// `SET` with `IFEQ`, which writes only if the key has the expected value.
    SetIf {
        expected: Bytes,
        value: Bytes,
        expiry: Expiry,
        reply: SetReplyKind,
    },
    SetRange(usize, Bytes),
    Add(i64),
    AddFloat(Bytes),
    Append(Bytes),
    Expire(Expiry, ExpireCondition),
    Persist,
    Remove,
    /// `DELIFEQ`, which deletes the key only if it has this value.
    RemoveIf(Bytes),
    GetAndRemove,
    GetAndExpire(Expiry),
    /// `GETEX` with an invalid expiry, and its error. Redis returns that error only if the key exists.
    InvalidGetEx(InvalidCommand),
}

fn error_reply(reason: impl Display) -> Reply {
    Reply::Error(format!("ERR {reason}"))
}

impl ExpireCondition {
    /// Returns whether the condition allows replacing the TTL `old` by `new`. `new` is `None` if the requested expiry
    /// time has already passed.
    fn holds(self, old: Ttl, new: Option<Ttl>, clock: WallClockReading) -> bool {
        // Compare the new expiry with the old one. The result is `None` if the key has no TTL.
        let order = match (new, old) {
            (Some(Ttl::ExpiresAt { expires_at_ms: new, .. }), Ttl::ExpiresAt { expires_at_ms: old, .. }) => {
                Some(new.cmp(&old))
            }
            _ => millis_left(old, clock).map(|old| new.and_then(|new| millis_left(new, clock)).cmp(&Some(old))),
        };
        match self {
            ExpireCondition::Always => true,
            ExpireCondition::HasNoTtl => order.is_none(),
            ExpireCondition::HasTtl => order.is_some(),
            ExpireCondition::NewTtlIsLonger => order == Some(Ordering::Greater),
            ExpireCondition::NewTtlIsShorter => order.is_none_or(Ordering::is_lt),
            ExpireCondition::ShortensExistingTtl => order == Some(Ordering::Less),
        }
    }
}

impl SingleKeyCommand {
    /// Returns whether the command is read-only.
    pub fn is_read(&self) -> bool {
        use SingleKeyCommand::*;
        matches!(self, Get | GetRange(..) | Length | Exists | Type | TimeLeft(_) | ExpireTime(_) | InvalidGetEx(_))
    }

    /// Returns whether the command may write its key, and whether it needs the key's value.
    pub fn key_use(&self) -> KeyUse {
        use SingleKeyCommand::*;
        let ignores_value = match self {
            Set { reply, .. } => *reply != SetReplyKind::OldValue,
            _ => matches!(
                self,
                Exists | Type | TimeLeft(_) | ExpireTime(_) | Expire(..) | Persist | Remove | InvalidGetEx(_)
            ),
        };
        KeyUse { may_write: !self.is_read(), needs_value: !ignores_value }
    }

    /// Returns whether the reply may depend on the key's absolute expiry time, which a plain read does not return.
    pub fn needs_absolute_expiry(&self) -> bool {
        matches!(self, SingleKeyCommand::ExpireTime(_) | SingleKeyCommand::Expire(Expiry::At(_), _))
    }

    /// Returns the total size of the command's value arguments, in bytes.
    pub fn value_argument_bytes(&self) -> usize {
        match self {
            SingleKeyCommand::Set { value, .. }
            | SingleKeyCommand::SetRange(_, value)
            | SingleKeyCommand::Append(value)
            | SingleKeyCommand::AddFloat(value) => value.len(),
            SingleKeyCommand::SetIf { expected, value, .. } => expected.len() + value.len(),
            SingleKeyCommand::RemoveIf(expected) => expected.len(),
            _ => 0,
        }
    }

    /// Returns the single store operation that implements the command, if there is one.
    pub fn to_op(&self, key: &Bytes, clock: impl FnOnce() -> WallClockReading) -> Option<Op> {
        use WriteReplyDetail::{NumericResult, OldValue, Version};
        let write = |when, edit, expiry: Expiry, reply_detail| {
            let (edit, ttl) = expiry.to_edit_and_ttl(edit, clock())?;
            Some(Op::Write(Write { key: key.clone(), precondition: when, edit, ttl, id: None, reply_detail }))
        };
        match self.clone() {
            SingleKeyCommand::Get => Some(Op::get(key.clone())),
            SingleKeyCommand::Set { value, when: When::Always, expiry: Expiry::Forever, reply: SetReplyKind::Ok } => {
                Some(Op::set(key.clone(), value))
            }
            SingleKeyCommand::Set { value, when, expiry, reply } => write(
                when,
                Edit::Put(value),
                expiry,
                if reply == SetReplyKind::OldValue { OldValue } else { NumericResult },
            ),
            SingleKeyCommand::Add(by) => write(When::Always, Edit::Add(by), Expiry::Keep, NumericResult),
            SingleKeyCommand::Append(tail) => write(When::Always, Edit::Append(tail), Expiry::Keep, NumericResult),
            SingleKeyCommand::Expire(expiry, ExpireCondition::Always) => {
                write(When::Present, Edit::Keep, expiry, NumericResult)
            }
            SingleKeyCommand::Remove => write(When::Present, Edit::Remove, Expiry::Forever, Version),
            SingleKeyCommand::GetAndRemove => write(When::Present, Edit::Remove, Expiry::Forever, OldValue),
            // `GETEX PERSIST` cannot be a single operation. It must read the key first and write only if there is a
            // TTL, since `WATCH` would notice a needless write.
            SingleKeyCommand::GetAndExpire(Expiry::Forever) => None,
            SingleKeyCommand::GetAndExpire(expiry) => write(When::Present, Edit::Keep, expiry, OldValue),
            _ => None,
        }
    }

    /// Converts the store's response to [`Self::to_op`] into the Redis reply.
    pub fn op_result_to_reply(&self, result: OpResult) -> Reply {
        match (self, result) {
            (SingleKeyCommand::Get, OpResult::Found(found, _)) => Reply::text_or_nil(found.map(|found| found.value)),
            (SingleKeyCommand::Set { reply: SetReplyKind::Ok, .. }, OpResult::Written(written)) => {
                if written.condition_result.is_applied { Reply::OK } else { Reply::Nil }
            }
            (
                SingleKeyCommand::Set { reply: SetReplyKind::OneIfApplied, .. }
                | SingleKeyCommand::Expire(..)
                | SingleKeyCommand::Remove,
                OpResult::Written(written),
            ) => Reply::Number(written.condition_result.is_applied.into()),
            (SingleKeyCommand::Add(_) | SingleKeyCommand::Append(_), OpResult::Written(written)) => {
                Reply::Number(written.numeric_result)
            }
            (
                SingleKeyCommand::Set { .. } | SingleKeyCommand::GetAndRemove | SingleKeyCommand::GetAndExpire(_),
                OpResult::Written(written),
            ) => Reply::text_or_nil(written.old_value),
            _ => error_reply("the cluster sent a reply of an unexpected type"),
        }
    }

    /// Returns the transaction step that implements the command. Returns `None` if no single step does, or if the reply
    /// would contain the key's value, which may be large.
    pub fn to_txn_step(&self, key: &Bytes, clock: WallClockReading) -> Option<Step> {
        let (edit, ttl) = match self.clone() {
            SingleKeyCommand::Set { value, when: When::Always, expiry, reply: SetReplyKind::Ok } => {
                expiry.to_edit_and_ttl(Edit::Put(value), clock)?
            }
            SingleKeyCommand::Add(by) => (Edit::Add(by), Ttl::Keep),
            SingleKeyCommand::Expire(expiry, ExpireCondition::Always) => expiry.to_edit_and_ttl(Edit::Keep, clock)?,
            SingleKeyCommand::Remove => (Edit::Remove, Ttl::Forever),
            _ => return None,
        };
        Some(Step::Write(key.clone(), edit, ttl))
    }

    /// Converts the result of [`Self::to_txn_step`] into the Redis reply.
    pub fn step_result_to_reply(&self, result: Option<StepResult>) -> Reply {
        match (self, result) {
            (SingleKeyCommand::Set { .. }, Some(_)) => Reply::OK,
            (SingleKeyCommand::Add(_), Some(StepResult::Written { number, .. })) => Reply::Number(number),
            (_, Some(StepResult::Written { existed, .. })) => Reply::Number(existed.into()),
            _ => Reply::Error("UNKNOWN the command has happened, but the cluster did not send its result".into()),
        }
    }

    /// Applies the command to the working copy of its key, and returns the reply.
    pub fn apply(&self, working_key: &mut WorkingKey, clock: WallClockReading, value_bytes_max: usize) -> Reply {
        let exists = working_key.exists();
        match self {
            SingleKeyCommand::Get => Reply::text_or_nil(working_key.value().cloned()),
            SingleKeyCommand::GetRange(from, to) => {
                Reply::BulkString(value_substring(working_key.value().map_or(&[], |value| value), *from, *to))
            }
            SingleKeyCommand::Length => Reply::Number(working_key.value_length() as i64),
            SingleKeyCommand::Exists => Reply::Number(exists.into()),
            SingleKeyCommand::Type => Reply::status(if exists { "string" } else { "none" }),
            SingleKeyCommand::TimeLeft(unit) => unit.to_ttl_reply(exists, millis_left(working_key.ttl(), clock)),
            SingleKeyCommand::ExpireTime(unit) => unit.to_ttl_reply(exists, expires_at_ms(working_key.ttl(), clock)),
            SingleKeyCommand::Set { value, when, expiry, reply } => {
                apply_set_command(working_key, when.holds(exists.then_some(0)), value, expiry.ttl(clock), *reply)
            }
            SingleKeyCommand::SetIf { expected, value, expiry, reply } => {
                let holds = working_key.value() == Some(expected);
                apply_set_command(working_key, holds, value, expiry.ttl(clock), *reply)
            }
            SingleKeyCommand::RemoveIf(expected) if working_key.value() != Some(expected) => Reply::Number(0),
            SingleKeyCommand::SetRange(_, part) if part.is_empty() => Reply::Number(working_key.value_length() as i64),
            SingleKeyCommand::SetRange(at, part) => write_at(working_key, *at, part, value_bytes_max),
            SingleKeyCommand::Append(tail) => write_at(working_key, working_key.value_length(), tail, value_bytes_max),
            SingleKeyCommand::Add(by) => increment_by(working_key, *by, value_bytes_max),
            SingleKeyCommand::AddFloat(by) => match decimal::add(working_key.value().map_or(b"0", |value| value), by) {
                Ok(sum) => {
                    working_key.put(sum.clone().into(), Some(Ttl::Keep));
                    Reply::text(sum)
                }
                Err(reason) => error_reply(reason),
            },
            SingleKeyCommand::Expire(expiry, condition) => {
                let is_done = exists && condition.holds(working_key.ttl(), expiry.ttl(clock), clock);
                if is_done {
                    working_key.set_ttl_or_delete(expiry.ttl(clock));
                }
                Reply::Number(is_done.into())
            }
            SingleKeyCommand::Persist => Reply::Number(persist(working_key).into()),
            SingleKeyCommand::Remove | SingleKeyCommand::RemoveIf(_) => {
                Reply::Number(working_key.remove().is_some().into())
            }
            SingleKeyCommand::GetAndRemove => Reply::text_or_nil(working_key.remove()),
            SingleKeyCommand::GetAndExpire(expiry) => {
                let old = working_key.value().cloned();
                if *expiry == Expiry::Forever {
                    persist(working_key);
                } else if exists {
                    working_key.set_ttl_or_delete(expiry.ttl(clock));
                }
                Reply::text_or_nil(old)
            }
            SingleKeyCommand::InvalidGetEx(reason) if exists => reason.clone().into(),
            SingleKeyCommand::InvalidGetEx(_) => Reply::Nil,
        }
    }
}

impl TimeUnit {
    /// Formats a time in this unit as `TTL` does: -2 for a missing key, and -1 for a key without a TTL.
    fn to_ttl_reply(self, exists: bool, millis: Option<u64>) -> Reply {
        Reply::Number(match (millis, self) {
            (None, _) if exists => -1,
            (None, _) => -2,
            (Some(millis), TimeUnit::Millis) => millis as i64,
            (Some(millis), TimeUnit::Seconds) => ((millis + 500) / 1000) as i64,
        })
    }
}

/// Applies a `SET` if its condition `holds`, and returns the reply.
fn apply_set_command(
    working_key: &mut WorkingKey,
    holds: bool,
    value: &Bytes,
    ttl: Option<Ttl>,
    reply: SetReplyKind,
) -> Reply {
    let old = working_key.value().cloned();
    if holds {
        working_key.put(value.clone(), ttl);
    }
    match reply {
        SetReplyKind::Ok if holds => Reply::OK,
        SetReplyKind::Ok => Reply::Nil,
        SetReplyKind::OneIfApplied => Reply::Number(holds.into()),
        SetReplyKind::OldValue => Reply::text_or_nil(old),
    }
}

/// Removes the key's TTL, and returns whether it had one.
fn persist(working_key: &mut WorkingKey) -> bool {
    let had_ttl = working_key.ttl() != Ttl::Forever;
    if had_ttl {
        working_key.set_ttl_or_delete(Some(Ttl::Forever));
    }
    had_ttl
}

fn increment_by(working_key: &mut WorkingKey, by: i64, value_bytes_max: usize) -> Reply {
    // Parse only a prefix, which is enough to show that a long value is not an integer.
    let digits = working_key.value().map(|value| value.slice(..value.len().min(INTEGER_BYTES_MAX + 1)));
    match Edit::Add(by).apply(digits.as_ref(), value_bytes_max as u64) {
        Ok((value, sum)) => {
            working_key.put(value.unwrap_or_default(), Some(Ttl::Keep));
            Reply::Number(sum)
        }
        Err(reason) => error_reply(reason),
    }
}

fn write_at(working_key: &mut WorkingKey, at: usize, part: &[u8], value_bytes_max: usize) -> Reply {
    let length = working_key.value_length().max(at.saturating_add(part.len()));
    if let Err(reason) = check_value_size(length, value_bytes_max) {
        // Include the Redis wording, which clients recognise.
        return error_reply(format_args!("{reason} (string exceeds maximum allowed size)"));
    }
    working_key.write_at(at, part);
    Reply::Number(length as i64)
}

/// Returns the bytes from offset `from` to offset `to`, inclusive. Negative offsets count from the end.
fn value_substring(value: &[u8], from: i64, to: i64) -> Bytes {
    let length = value.len() as i64;
    let resolve_offset = |at: i64| if at < 0 { (length + at).max(0) } else { at };
    let first = resolve_offset(from);
    let last = resolve_offset(to).min(length - 1);
    if first > last || to < from && from < 0 {
        return Bytes::new();
    }
    // Copy the bytes, since a slice would keep the whole value in memory.
    Bytes::copy_from_slice(&value[first as usize..=last as usize])
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use matrixkv_base::wire::{Change, FoundValue, ObservedKey};

    use super::*;

    const CLOCK: WallClockReading = WallClockReading { unix_millis: 400 };

    fn working_key(value: &'static str, millis_left: Option<u64>, expires_at_ms: Option<u64>) -> WorkingKey {
        let found_value = Some(FoundValue { value: value.into(), version: 1, remaining_ttl_millis: millis_left });
        WorkingKey::new(&ObservedKey {
            found_value,
            expires_at_ms,
            revision: 1,
            last_removal_revision: 0,
            may_be_stale: false,
            unix_time_millis: None,
        })
    }

    fn apply_to(command: SingleKeyCommand, mut working_key: WorkingKey) -> (Reply, Option<Change>) {
        (command.apply(&mut working_key, CLOCK, 20), working_key.into_net_change())
    }

    fn put(value: &'static str) -> Option<Change> {
        Some(Change::Put(value.into(), Ttl::Keep))
    }

    #[test]
    fn getrange_and_setrange_match_redis() {
        let part =
            |from, to| apply_to(SingleKeyCommand::GetRange(from, to), working_key("This is a string", None, None)).0;
        for (from, to, text) in [(0, 3, "This"), (-3, -1, "ing"), (0, -1, "This is a string"), (10, 100, "string")] {
            assert_eq!(part(from, to), Reply::text(text));
        }
        assert_eq!([part(5, 3), part(40, 50), part(-40, -50)], ["", "", ""].map(Reply::text));
        assert_eq!(
            apply_to(SingleKeyCommand::SetRange(3, "xy".into()), WorkingKey::MISSING),
            (Reply::Number(5), put("\0\0\0xy"))
        );
        assert_eq!(
            apply_to(SingleKeyCommand::SetRange(1, "xy".into()), working_key("abcd", Some(5), None)).1,
            put("axyd")
        );
        assert_eq!(apply_to(SingleKeyCommand::SetRange(3, "".into()), WorkingKey::MISSING), (Reply::Number(0), None));
        assert_matches!(
            apply_to(SingleKeyCommand::SetRange(usize::MAX, "x".into()), WorkingKey::MISSING),
            (Reply::Error(_), None)
        );
    }

    #[test]
    fn a_write_of_the_same_value_is_a_change() {
        assert_eq!(apply_to(SingleKeyCommand::SetRange(0, "v".into()), working_key("v", None, None)).1, put("v"));
        assert_eq!(apply_to(SingleKeyCommand::Add(0), working_key("7", None, None)).1, put("7"));
        assert_eq!(apply_to(SingleKeyCommand::Remove, WorkingKey::MISSING).1, None);
    }

    #[test]
    fn expire_honours_its_conditions() {
        let expire = |condition, before| {
            let (reply, change) =
                apply_to(SingleKeyCommand::Expire(Expiry::AfterMillis(50), condition), working_key("v", before, None));
            assert_eq!(change, (reply == Reply::Number(1)).then_some(Change::KeepValue(Ttl::Millis(50))));
            reply == Reply::Number(1)
        };
        assert!(expire(ExpireCondition::Always, Some(9)) && expire(ExpireCondition::HasNoTtl, None));
        assert!(!expire(ExpireCondition::HasNoTtl, Some(9)) && !expire(ExpireCondition::HasTtl, None));
        assert!(expire(ExpireCondition::NewTtlIsLonger, Some(9)) && !expire(ExpireCondition::NewTtlIsLonger, None));
        assert!(expire(ExpireCondition::NewTtlIsShorter, None) && !expire(ExpireCondition::NewTtlIsShorter, Some(9)));
        let over = apply_to(
            SingleKeyCommand::Expire(Expiry::AlreadyExpired, ExpireCondition::Always),
            working_key("v", None, None),
        );
        assert_eq!(over, (Reply::Number(1), Some(Change::Remove)));
        let persisted = apply_to(SingleKeyCommand::Persist, working_key("v", Some(1), None));
        assert_eq!(persisted, (Reply::Number(1), Some(Change::KeepValue(Ttl::Forever))));
        assert_eq!(apply_to(SingleKeyCommand::Persist, working_key("v", None, None)), (Reply::Number(0), None));
        let left = |command| apply_to(command, working_key("v", Some(1600), None)).0;
        assert_eq!(left(SingleKeyCommand::TimeLeft(TimeUnit::Seconds)), Reply::Number(2));
        assert_eq!(left(SingleKeyCommand::ExpireTime(TimeUnit::Millis)), Reply::Number(2000));
    }

    #[test]
    fn absolute_expiry_is_reported_and_compared_exactly() {
        let reply = |command| apply_to(command, working_key("v", Some(1597), Some(2000))).0;
        assert_eq!(reply(SingleKeyCommand::ExpireTime(TimeUnit::Millis)), Reply::Number(2000));
        assert_eq!(
            reply(SingleKeyCommand::Expire(Expiry::At(2000), ExpireCondition::NewTtlIsLonger)),
            Reply::Number(0)
        );
        assert_eq!(
            reply(SingleKeyCommand::Expire(Expiry::At(1999), ExpireCondition::NewTtlIsShorter)),
            Reply::Number(1)
        );
    }
}
