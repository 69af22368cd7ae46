//! Commands on a single key. Most map to one store operation, and all can be evaluated locally on a key that has been
//! read.

use std::cmp::Ordering;

use bytes::Bytes;

use super::{
    decimal,
    resp::Reply,
    slot::{Clock, Expiry, Slot, millis_left, unix_end},
};
use crate::wire::{Answer, Edit, KeyUse, Op, Step, StepResult, Ttl, When, Write, WriteDetail};

/// Bytes of the longest integer, with its sign.
const INTEGER_BYTES_MAX: usize = 20;

/// The condition of `EXPIRE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpireIf {
    Always,
    /// The key has no TTL.
    Forever,
    /// The key has a TTL.
    Limited,
    /// The new TTL is longer.
    Longer,
    /// The new TTL is shorter.
    Shorter,
    /// The key has a TTL, and the new one is shorter.
    LimitedAndShorter,
}

/// The kind of reply that a variant of `SET` returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SetReply {
    Ok,
    Number,
    OldValue,
}

/// The unit in which a command reports a TTL or an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Seconds,
    Millis,
}

/// A command on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OnKey {
    Get,
    GetRange(i64, i64),
    Length,
    Exists,
    Type,
    /// `TTL` or `PTTL`, which return the remaining time to live.
    TimeLeft(Unit),
    /// `EXPIRETIME` or `PEXPIRETIME`, which return the expiry as Unix time.
    End(Unit),
    Set {
        value: Bytes,
        when: When,
        expiry: Expiry,
        reply: SetReply,
    },
    /// `SET` with `IFEQ`, which writes only if the key has the expected value.
    SetIf {
        expected: Bytes,
        value: Bytes,
        expiry: Expiry,
        reply: SetReply,
    },
    SetRange(usize, Bytes),
    Add(i64),
    AddFloat(Bytes),
    Append(Bytes),
    Expire(Expiry, ExpireIf),
    Persist,
    Remove,
    /// `DELIFEQ`, which deletes the key only if it has this value.
    RemoveIf(Bytes),
    GetAndRemove,
    GetAndExpire(Expiry),
    /// `GETEX` with an invalid expiry, and the error message. Redis returns that error only if the key exists.
    GetAndFail(String),
}

fn error(why: &str) -> Reply {
    Reply::Error(format!("ERR {why}"))
}

impl ExpireIf {
    /// Returns whether the condition allows replacing the TTL `old` by `new`. `new` is `None` if it has already
    /// expired.
    fn holds(self, old: Ttl, new: Option<Ttl>, clock: Clock) -> bool {
        // Compare the new expiry with the old one. The result is `None` if the key has no TTL.
        let order = match (new, old) {
            (Some(Ttl::Until { unix_end: new, .. }), Ttl::Until { unix_end: old, .. }) => Some(new.cmp(&old)),
            _ => millis_left(old, clock).map(|old| new.and_then(|new| millis_left(new, clock)).cmp(&Some(old))),
        };
        match self {
            ExpireIf::Always => true,
            ExpireIf::Forever => order.is_none(),
            ExpireIf::Limited => order.is_some(),
            ExpireIf::Longer => order == Some(Ordering::Greater),
            ExpireIf::Shorter => order.is_none_or(Ordering::is_lt),
            ExpireIf::LimitedAndShorter => order == Some(Ordering::Less),
        }
    }
}

impl OnKey {
    /// Returns whether the command is read-only.
    pub fn is_read(&self) -> bool {
        use OnKey::*;
        matches!(self, Get | GetRange(..) | Length | Exists | Type | TimeLeft(_) | End(_) | GetAndFail(_))
    }

    /// Returns whether the command may write its key, and whether it needs the key's value.
    pub fn key_use(&self) -> KeyUse {
        use OnKey::*;
        let ignores_value = match self {
            Set { reply, .. } => *reply != SetReply::OldValue,
            _ => matches!(self, Exists | Type | TimeLeft(_) | End(_) | Expire(..) | Persist | Remove | GetAndFail(_)),
        };
        KeyUse { may_write: !self.is_read(), needs_value: !ignores_value }
    }

    /// Returns whether the reply may depend on the key's absolute expiry time, which a plain read does not return.
    pub fn needs_unix_end(&self) -> bool {
        matches!(self, OnKey::End(_) | OnKey::Expire(Expiry::At(_), _))
    }

    /// Returns the total size of the command's value arguments, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            OnKey::Set { value, .. } | OnKey::SetRange(_, value) | OnKey::Append(value) | OnKey::AddFloat(value) => {
                value.len()
            }
            OnKey::SetIf { expected, value, .. } => expected.len() + value.len(),
            OnKey::RemoveIf(expected) => expected.len(),
            _ => 0,
        }
    }

    /// Returns the single store operation that implements the command, if there is one.
    pub fn op(&self, key: &Bytes, clock: impl FnOnce() -> Clock) -> Option<Op> {
        use WriteDetail::{Number, OldValue, Version};
        let write = |when, edit, expiry: Expiry, detail| {
            let (edit, ttl) = expiry.of(edit, clock())?;
            Some(Op::Write(Write { key: key.clone(), when, edit, ttl, id: None, detail }))
        };
        match self.clone() {
            OnKey::Get => Some(Op::get(key.clone())),
            OnKey::Set { value, when: When::Always, expiry: Expiry::Forever, reply: SetReply::Ok } => {
                Some(Op::set(key.clone(), value))
            }
            OnKey::Set { value, when, expiry, reply } => {
                write(when, Edit::Put(value), expiry, if reply == SetReply::OldValue { OldValue } else { Number })
            }
            OnKey::Add(by) => write(When::Always, Edit::Add(by), Expiry::Keep, Number),
            OnKey::Append(tail) => write(When::Always, Edit::Append(tail), Expiry::Keep, Number),
            OnKey::Expire(expiry, ExpireIf::Always) => write(When::Present, Edit::Keep, expiry, Number),
            OnKey::Remove => write(When::Present, Edit::Remove, Expiry::Forever, Version),
            OnKey::GetAndRemove => write(When::Present, Edit::Remove, Expiry::Forever, OldValue),
            // `GETEX PERSIST` must not write a key that has no TTL, since `WATCH` would notice the write. That requires
            // reading the key first.
            OnKey::GetAndExpire(Expiry::Forever) => None,
            OnKey::GetAndExpire(expiry) => write(When::Present, Edit::Keep, expiry, OldValue),
            _ => None,
        }
    }

    /// Converts the store's response to [`Self::op`] into the Redis reply.
    pub fn reply(&self, answer: Answer) -> Reply {
        match (self, answer) {
            (OnKey::Get, Answer::Found(found, _)) => Reply::text_or_nil(found.map(|found| found.value)),
            (OnKey::Set { reply: SetReply::Ok, .. }, Answer::Written(written)) => {
                if written.judged.is_done {
                    Reply::OK
                } else {
                    Reply::Nil
                }
            }
            (
                OnKey::Set { reply: SetReply::Number, .. } | OnKey::Expire(..) | OnKey::Remove,
                Answer::Written(written),
            ) => Reply::Number(written.judged.is_done.into()),
            (OnKey::Add(_) | OnKey::Append(_), Answer::Written(written)) => Reply::Number(written.number),
            (OnKey::Set { .. } | OnKey::GetAndRemove | OnKey::GetAndExpire(_), Answer::Written(written)) => {
                Reply::text_or_nil(written.old)
            }
            _ => error("the cluster sent a reply of an unexpected type"),
        }
    }

    /// Returns the transaction step that implements the command, if there is one and the command's reply is small.
    pub fn step(&self, key: &Bytes, clock: Clock) -> Option<Step> {
        let (edit, ttl) = match self.clone() {
            OnKey::Set { value, when: When::Always, expiry, reply: SetReply::Ok } => {
                expiry.of(Edit::Put(value), clock)?
            }
            OnKey::Add(by) => (Edit::Add(by), Ttl::Keep),
            OnKey::Expire(expiry, ExpireIf::Always) => expiry.of(Edit::Keep, clock)?,
            OnKey::Remove => (Edit::Remove, Ttl::Forever),
            _ => return None,
        };
        Some(Step::Write(key.clone(), edit, ttl))
    }

    /// Converts the result of [`Self::step`] into the Redis reply.
    pub fn step_reply(&self, result: Option<StepResult>) -> Reply {
        match (self, result) {
            (OnKey::Set { .. }, Some(_)) => Reply::OK,
            (OnKey::Add(_), Some(StepResult::Written { number, .. })) => Reply::Number(number),
            (_, Some(StepResult::Written { was_there, .. })) => Reply::Number(was_there.into()),
            _ => Reply::Error("UNKNOWN the command has happened, but the cluster did not send its result".into()),
        }
    }

    /// Applies the command to `slot`, and returns the reply.
    pub fn apply(&self, slot: &mut Slot, clock: Clock, value_bytes_max: usize) -> Reply {
        let is_there = slot.is_there();
        match self {
            OnKey::Get => Reply::text_or_nil(slot.value().cloned()),
            OnKey::GetRange(from, to) => Reply::Text(range(slot.value().map_or(&[], |value| value), *from, *to)),
            OnKey::Length => Reply::Number(slot.length() as i64),
            OnKey::Exists => Reply::Number(is_there.into()),
            OnKey::Type => Reply::status(if is_there { "string" } else { "none" }),
            OnKey::TimeLeft(unit) => unit.reply(is_there, millis_left(slot.ttl(), clock)),
            OnKey::End(unit) => unit.reply(is_there, unix_end(slot.ttl(), clock)),
            OnKey::Set { value, when, expiry, reply } => {
                set(slot, when.holds(is_there.then_some(0)), value, expiry.ttl(clock), *reply)
            }
            OnKey::SetIf { expected, value, expiry, reply } => {
                let holds = slot.value() == Some(expected);
                set(slot, holds, value, expiry.ttl(clock), *reply)
            }
            OnKey::RemoveIf(expected) if slot.value() != Some(expected) => Reply::Number(0),
            OnKey::SetRange(_, part) if part.is_empty() => Reply::Number(slot.length() as i64),
            OnKey::SetRange(at, part) => write_at(slot, *at, part, value_bytes_max),
            OnKey::Append(tail) => write_at(slot, slot.length(), tail, value_bytes_max),
            OnKey::Add(by) => add(slot, *by, value_bytes_max),
            OnKey::AddFloat(by) => match decimal::add(slot.value().map_or(b"0", |value| value), by) {
                Ok(sum) => {
                    slot.put(sum.clone().into(), Some(Ttl::Keep));
                    Reply::text(sum)
                }
                Err(why) => error(why),
            },
            OnKey::Expire(expiry, condition) => {
                let is_done = is_there && condition.holds(slot.ttl(), expiry.ttl(clock), clock);
                if is_done {
                    slot.expire(expiry.ttl(clock));
                }
                Reply::Number(is_done.into())
            }
            OnKey::Persist => Reply::Number(persist(slot).into()),
            OnKey::Remove | OnKey::RemoveIf(_) => Reply::Number(slot.remove().is_some().into()),
            OnKey::GetAndRemove => Reply::text_or_nil(slot.remove()),
            OnKey::GetAndExpire(expiry) => {
                let old = slot.value().cloned();
                if *expiry == Expiry::Forever {
                    persist(slot);
                } else if is_there {
                    slot.expire(expiry.ttl(clock));
                }
                Reply::text_or_nil(old)
            }
            OnKey::GetAndFail(why) if is_there => Reply::Error(why.clone()),
            OnKey::GetAndFail(_) => Reply::Nil,
        }
    }
}

impl Unit {
    /// Formats a time in this unit as `TTL` does: -2 for a missing key, and -1 for a key without a TTL.
    fn reply(self, is_there: bool, millis: Option<u64>) -> Reply {
        Reply::Number(match (millis, self) {
            (None, _) if is_there => -1,
            (None, _) => -2,
            (Some(millis), Unit::Millis) => millis as i64,
            (Some(millis), Unit::Seconds) => ((millis + 500) / 1000) as i64,
        })
    }
}

/// Applies a `SET` if its condition `holds`, and returns the reply.
fn set(slot: &mut Slot, holds: bool, value: &Bytes, ttl: Option<Ttl>, reply: SetReply) -> Reply {
    let old = slot.value().cloned();
    if holds {
        slot.put(value.clone(), ttl);
    }
    match reply {
        SetReply::Ok if holds => Reply::OK,
        SetReply::Ok => Reply::Nil,
        SetReply::Number => Reply::Number(holds.into()),
        SetReply::OldValue => Reply::text_or_nil(old),
    }
}

/// Removes the key's TTL, and returns whether it had one.
fn persist(slot: &mut Slot) -> bool {
    let had_ttl = slot.ttl() != Ttl::Forever;
    if had_ttl {
        slot.expire(Some(Ttl::Forever));
    }
    had_ttl
}

fn add(slot: &mut Slot, by: i64, value_bytes_max: usize) -> Reply {
    // Parse only a prefix, which is enough to show that a long value is not an integer.
    let digits = slot.value().map(|value| value.slice(..value.len().min(INTEGER_BYTES_MAX + 1)));
    match Edit::Add(by).result(digits.as_ref(), value_bytes_max as u64) {
        Ok((value, sum)) => {
            slot.put(value.unwrap_or_default(), Some(Ttl::Keep));
            Reply::Number(sum)
        }
        Err(why) => error(&why),
    }
}

fn write_at(slot: &mut Slot, at: usize, part: &[u8], value_bytes_max: usize) -> Reply {
    let length = slot.length().max(at.saturating_add(part.len()));
    if length > value_bytes_max {
        // Include the Redis wording, which clients recognise.
        let why = "string exceeds maximum allowed size";
        return error(&format!("value: {length} bytes; 0 to {value_bytes_max} are valid ({why})"));
    }
    slot.write_at(at, part);
    Reply::Number(length as i64)
}

/// Returns the bytes from offset `from` to offset `to`, inclusive. Negative offsets count from the end.
fn range(value: &[u8], from: i64, to: i64) -> Bytes {
    let length = value.len() as i64;
    let place = |at: i64| if at < 0 { (length + at).max(0) } else { at };
    let (first, last) = (place(from), place(to).min(length - 1));
    if first > last || to < from && from < 0 {
        return Bytes::new();
    }
    // Copy the bytes, since a slice would keep the whole value in memory.
    Bytes::copy_from_slice(&value[first as usize..=last as usize])
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::wire::{Change, Found, Seen};

    const CLOCK: Clock = Clock { unix: 400 };

    fn slot(value: &'static str, millis_left: Option<u64>, unix_end: Option<u64>) -> Slot {
        let found = Some(Found { value: value.into(), version: 1, millis_left });
        Slot::new(&Seen { found, unix_end, revision: 1, removed: 0, is_in_doubt: false, unix_time: None })
    }

    fn after(command: OnKey, mut slot: Slot) -> (Reply, Option<Change>) {
        (command.apply(&mut slot, CLOCK, 20), slot.change())
    }

    fn put(value: &'static str) -> Option<Change> {
        Some(Change::Put(value.into(), Ttl::Keep))
    }

    #[test]
    fn parts_of_a_value() {
        let part = |from, to| after(OnKey::GetRange(from, to), slot("This is a string", None, None)).0;
        for (from, to, text) in [(0, 3, "This"), (-3, -1, "ing"), (0, -1, "This is a string"), (10, 100, "string")] {
            assert_eq!(part(from, to), Reply::text(text));
        }
        assert_eq!([part(5, 3), part(40, 50), part(-40, -50)], ["", "", ""].map(Reply::text));
        assert_eq!(after(OnKey::SetRange(3, "xy".into()), Slot::MISSING), (Reply::Number(5), put("\0\0\0xy")));
        assert_eq!(after(OnKey::SetRange(1, "xy".into()), slot("abcd", Some(5), None)).1, put("axyd"));
        assert_eq!(after(OnKey::SetRange(3, "".into()), Slot::MISSING), (Reply::Number(0), None));
        assert_matches!(after(OnKey::SetRange(usize::MAX, "x".into()), Slot::MISSING), (Reply::Error(_), None));
    }

    #[test]
    fn a_write_of_the_same_value_is_a_change() {
        assert_eq!(after(OnKey::SetRange(0, "v".into()), slot("v", None, None)).1, put("v"));
        assert_eq!(after(OnKey::Add(0), slot("7", None, None)).1, put("7"));
        assert_eq!(after(OnKey::Remove, Slot::MISSING).1, None);
    }

    #[test]
    fn ttls_have_conditions() {
        let expire = |condition, before| {
            let (reply, change) = after(OnKey::Expire(Expiry::Millis(50), condition), slot("v", before, None));
            assert_eq!(change, (reply == Reply::Number(1)).then_some(Change::Keep(Ttl::Millis(50))));
            reply == Reply::Number(1)
        };
        assert!(expire(ExpireIf::Always, Some(9)) && expire(ExpireIf::Forever, None));
        assert!(!expire(ExpireIf::Forever, Some(9)) && !expire(ExpireIf::Limited, None));
        assert!(expire(ExpireIf::Longer, Some(9)) && !expire(ExpireIf::Longer, None));
        assert!(expire(ExpireIf::Shorter, None) && !expire(ExpireIf::Shorter, Some(9)));
        let over = after(OnKey::Expire(Expiry::Over, ExpireIf::Always), slot("v", None, None));
        assert_eq!(over, (Reply::Number(1), Some(Change::Remove)));
        let persisted = after(OnKey::Persist, slot("v", Some(1), None));
        assert_eq!(persisted, (Reply::Number(1), Some(Change::Keep(Ttl::Forever))));
        assert_eq!(after(OnKey::Persist, slot("v", None, None)), (Reply::Number(0), None));
        let left = |command| after(command, slot("v", Some(1600), None)).0;
        assert_eq!(left(OnKey::TimeLeft(Unit::Seconds)), Reply::Number(2));
        assert_eq!(left(OnKey::End(Unit::Millis)), Reply::Number(2000));
    }

    #[test]
    fn a_time_that_a_client_has_named_is_exact() {
        let reply = |command| after(command, slot("v", Some(1597), Some(2000))).0;
        assert_eq!(reply(OnKey::End(Unit::Millis)), Reply::Number(2000));
        assert_eq!(reply(OnKey::Expire(Expiry::At(2000), ExpireIf::Longer)), Reply::Number(0));
        assert_eq!(reply(OnKey::Expire(Expiry::At(1999), ExpireIf::Shorter)), Reply::Number(1));
    }
}
