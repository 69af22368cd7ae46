//! Commands on one key. Most are one operation of the store. For all others the value is read, changed here, and
//! written back if no other client has changed it meanwhile.

use bytes::{Bytes, BytesMut};

use super::{decimal, resp::Reply};
use crate::wire::{Answer, Edit, Lifetime, Op, When, Write, WriteDetail};

/// Bytes of the longest integer, with its sign.
const INTEGER_BYTES_MAX: usize = 20;

/// The lifetime of a key after a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    Keep,
    Forever,
    Millis(u64),
    /// It is over already, so the key is removed.
    Over,
}

/// The condition of `EXPIRE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpireIf {
    Always,
    /// The key has no lifetime.
    Forever,
    /// The key has a lifetime.
    Limited,
    /// The new lifetime is longer.
    Longer,
    /// The new lifetime is shorter.
    Shorter,
    /// The key has a lifetime, and the new one is shorter.
    LimitedAndShorter,
}

/// The reply to a `SET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SetReply {
    Ok,
    Number,
    OldValue,
}

/// The unit in which a lifetime is given.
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
    /// The rest of the lifetime; with a Unix time in milliseconds, that of its end.
    TimeLeft(Unit, Option<u64>),
    Set {
        value: Bytes,
        when: When,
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
    GetAndRemove,
    GetAndExpire(Expiry),
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct State {
    pub value: Bytes,
    pub millis_left: Option<u64>,
}

fn error(why: &str) -> Reply {
    Reply::Error(format!("ERR {why}"))
}

impl Expiry {
    /// How the store writes it. A lifetime that is over removes the key.
    fn of(self, edit: Edit) -> (Edit, Lifetime) {
        match self {
            Expiry::Keep => (edit, Lifetime::Keep),
            Expiry::Forever => (edit, Lifetime::Forever),
            Expiry::Millis(millis) => (edit, Lifetime::Millis(millis)),
            Expiry::Over => (Edit::Remove, Lifetime::Forever),
        }
    }

    /// The key after a command that left `value`.
    fn state(self, value: Bytes, before: Option<u64>) -> Option<State> {
        match self {
            Expiry::Keep => Some(State { value, millis_left: before }),
            Expiry::Forever => Some(State { value, millis_left: None }),
            Expiry::Millis(millis) => Some(State { value, millis_left: Some(millis) }),
            Expiry::Over => None,
        }
    }
}

impl ExpireIf {
    fn holds(self, before: Option<u64>, expiry: Expiry) -> bool {
        let new = if let Expiry::Millis(millis) = expiry { millis } else { 0 };
        match self {
            ExpireIf::Always => true,
            ExpireIf::Forever => before.is_none(),
            ExpireIf::Limited => before.is_some(),
            ExpireIf::Longer => before.is_some_and(|before| new > before),
            ExpireIf::Shorter => before.is_none_or(|before| new < before),
            ExpireIf::LimitedAndShorter => before.is_some_and(|before| new < before),
        }
    }
}

impl OnKey {
    /// Whether it changes nothing.
    pub fn is_read(&self) -> bool {
        use OnKey::*;
        matches!(self, Get | GetRange(..) | Length | Exists | Type | TimeLeft(..))
    }

    /// Bytes of the value that it has.
    pub fn bytes(&self) -> usize {
        match self {
            OnKey::Set { value, .. } | OnKey::SetRange(_, value) | OnKey::Append(value) | OnKey::AddFloat(value) => {
                value.len()
            }
            _ => 0,
        }
    }

    /// The operation of the store that does it, if there is one.
    pub fn op(&self, key: &Bytes) -> Option<Op> {
        use WriteDetail::{Number, OldValue, Version};
        let write = |when, edit, expiry: Expiry, detail| {
            let (edit, lifetime) = expiry.of(edit);
            Some(Op::Write(Write { key: key.clone(), when, edit, lifetime, id: None, detail }))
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
            OnKey::GetAndExpire(expiry) => write(When::Present, Edit::Keep, expiry, OldValue),
            _ => None,
        }
    }

    /// The reply, if [`Self::op`] was answered like this.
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

    /// Does the command on `state`, and gives the reply.
    pub fn apply(&self, state: &mut Option<State>, value_bytes_max: usize) -> Reply {
        let old = state.clone();
        let (value, before) = old.map_or((None, None), |old| (Some(old.value), old.millis_left));
        let bytes = || value.clone().unwrap_or_default();
        match self {
            OnKey::Get => Reply::text_or_nil(value),
            OnKey::GetRange(from, to) => Reply::Text(range(&bytes(), *from, *to)),
            OnKey::Length => Reply::Number(bytes().len() as i64),
            OnKey::Exists => Reply::Number(value.is_some().into()),
            OnKey::Type => Reply::Status(if value.is_some() { "string" } else { "none" }),
            OnKey::TimeLeft(unit, now) => Reply::Number(time_left(value.is_some(), before, *unit, *now)),
            OnKey::Set { value: new, when, expiry, reply } => {
                let is_done = match when {
                    When::Always => true,
                    When::Absent => value.is_none(),
                    When::Present | When::Version(_) => value.is_some(),
                };
                if is_done {
                    *state = expiry.state(new.clone(), before);
                }
                match reply {
                    SetReply::Ok if is_done => Reply::OK,
                    SetReply::Ok => Reply::Nil,
                    SetReply::Number => Reply::Number(is_done.into()),
                    SetReply::OldValue => Reply::text_or_nil(value),
                }
            }
            OnKey::SetRange(_, part) if part.is_empty() => Reply::Number(bytes().len() as i64),
            OnKey::SetRange(at, part) => {
                drop(value);
                write_at(state, *at, part, value_bytes_max)
            }
            OnKey::Add(by) => {
                // The start of a long value shows that it is no integer.
                let digits = value.map(|value| value.slice(..value.len().min(INTEGER_BYTES_MAX + 1)));
                match Edit::Add(*by).result(digits.as_ref(), value_bytes_max as u64) {
                    Ok((value, sum)) => {
                        *state = value.and_then(|value| Expiry::Keep.state(value, before));
                        Reply::Number(sum)
                    }
                    Err(why) => error(&why),
                }
            }
            OnKey::AddFloat(by) => match decimal::add(value.as_deref().unwrap_or(b"0"), by) {
                Ok(sum) => {
                    *state = Expiry::Keep.state(sum.clone().into(), before);
                    Reply::text(sum)
                }
                Err(why) => error(why),
            },
            OnKey::Append(tail) => {
                let end = value.map_or(0, |value| value.len());
                write_at(state, end, tail, value_bytes_max)
            }
            OnKey::Expire(expiry, condition) => {
                let Some(value) = value.filter(|_| condition.holds(before, *expiry)) else { return Reply::Number(0) };
                *state = expiry.state(value, before);
                Reply::Number(1)
            }
            OnKey::Persist => {
                let Some(value) = value.filter(|_| before.is_some()) else { return Reply::Number(0) };
                *state = Expiry::Forever.state(value, before);
                Reply::Number(1)
            }
            OnKey::Remove => Reply::Number(state.take().is_some().into()),
            OnKey::GetAndRemove => Reply::text_or_nil(state.take().map(|old| old.value)),
            OnKey::GetAndExpire(expiry) => {
                if let Some(value) = &value {
                    *state = expiry.state(value.clone(), before);
                }
                Reply::text_or_nil(value)
            }
        }
    }
}

/// Writes `part` into the value. Unless a reply has the value too, that happens in place: a transaction may have
/// thousands of such commands.
fn write_at(state: &mut Option<State>, at: usize, part: &[u8], value_bytes_max: usize) -> Reply {
    let length = state.as_ref().map_or(0, |old| old.value.len()).max(at.saturating_add(part.len()));
    if length > value_bytes_max {
        return error(&format!("value: {length} bytes; 0 to {value_bytes_max} are valid"));
    }
    let State { value, .. } = state.get_or_insert(State { value: Bytes::new(), millis_left: None });
    let mut new = BytesMut::from(std::mem::take(value));
    new.resize(length, 0);
    new[at..at + part.len()].copy_from_slice(part);
    *value = new.freeze();
    Reply::Number(length as i64)
}

/// The bytes between two places, both included; from the end where they are negative.
fn range(value: &Bytes, from: i64, to: i64) -> Bytes {
    let length = value.len() as i64;
    let place = |at: i64| if at < 0 { (length + at).max(0) } else { at };
    let (from, to) = (place(from), place(to).min(length - 1));
    // A slice would keep the whole value in memory.
    if from > to || length == 0 { Bytes::new() } else { Bytes::copy_from_slice(&value[from as usize..=to as usize]) }
}

/// As `TTL` has it: -2 for a missing key, -1 for one without a lifetime.
fn time_left(is_there: bool, left: Option<u64>, unit: Unit, now: Option<u64>) -> i64 {
    let Some(left) = left else { return if is_there { -1 } else { -2 } };
    let millis = left + now.unwrap_or(0);
    match unit {
        Unit::Millis => millis as i64,
        Unit::Seconds => ((millis + 500) / 1000) as i64,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(value: &'static str, millis_left: Option<u64>) -> Option<State> {
        Some(State { value: value.into(), millis_left })
    }

    fn after(command: OnKey, mut state: Option<State>) -> (Reply, Option<State>) {
        let reply = command.apply(&mut state, 20);
        (reply, state)
    }

    #[test]
    fn parts_of_a_value() {
        let part = |from, to| after(OnKey::GetRange(from, to), state("This is a string", None)).0;
        for (from, to, text) in [(0, 3, "This"), (-3, -1, "ing"), (0, -1, "This is a string"), (10, 100, "string")] {
            assert_eq!(part(from, to), Reply::text(text));
        }
        assert_eq!((part(5, 3), part(40, 50)), (Reply::text(""), Reply::text("")));
        assert_eq!(after(OnKey::SetRange(3, "xy".into()), None), (Reply::Number(5), state("\0\0\0xy", None)));
        assert_eq!(after(OnKey::SetRange(1, "xy".into()), state("abcd", Some(5))).1, state("axyd", Some(5)));
        assert_eq!(after(OnKey::SetRange(3, "".into()), None), (Reply::Number(0), None));
        assert!(matches!(after(OnKey::SetRange(usize::MAX, "x".into()), None), (Reply::Error(_), None)));
    }

    #[test]
    fn lifetimes_have_conditions() {
        let expire = |condition, before| {
            let (reply, state) = after(OnKey::Expire(Expiry::Millis(50), condition), state("v", before));
            assert_eq!(reply == Reply::Number(1), state.unwrap().millis_left == Some(50));
            reply == Reply::Number(1)
        };
        assert!(expire(ExpireIf::Always, Some(9)) && expire(ExpireIf::Forever, None));
        assert!(!expire(ExpireIf::Forever, Some(9)) && !expire(ExpireIf::Limited, None));
        assert!(expire(ExpireIf::Longer, Some(9)) && !expire(ExpireIf::Longer, None));
        assert!(expire(ExpireIf::Shorter, None) && !expire(ExpireIf::Shorter, Some(9)));
        assert_eq!(after(OnKey::Expire(Expiry::Over, ExpireIf::Always), state("v", None)), (Reply::Number(1), None));
        assert_eq!(after(OnKey::Persist, state("v", Some(1))), (Reply::Number(1), state("v", None)));
        assert_eq!(after(OnKey::Persist, state("v", None)).0, Reply::Number(0));
        let left = |command| after(command, state("v", Some(1600))).0;
        assert_eq!(left(OnKey::TimeLeft(Unit::Seconds, None)), Reply::Number(2));
        assert_eq!(left(OnKey::TimeLeft(Unit::Millis, Some(400))), Reply::Number(2000));
    }
}
