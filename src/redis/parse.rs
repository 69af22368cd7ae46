//! Reads commands. Errors have the words of Redis, since clients and their tests know them.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    name::Name,
    on_key::{ExpireIf, Expiry, OnKey, SetReply, Unit},
};
use crate::wire::{Lifetime, When, number};

const MILLIS_MAX: i64 = Lifetime::MILLIS_MAX as i64;
const WORD_BYTES_MAX: usize = 64;

/// How the replies of several keys become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Combine {
    /// The reply of the only key.
    One,
    List,
    Sum,
    Ok,
}

/// A command on keys, and how their replies become one.
pub(super) type OnKeys = (Vec<(Bytes, OnKey)>, Combine);

/// A command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// Commands on keys. Those on several keys are not atomic.
    OnKeys(Name, OnKeys),
    /// Any other, with its first word in capitals.
    Other(Name, String, Vec<Bytes>),
}

const SYNTAX: &str = "ERR syntax error";
const NO_INTEGER: &str = "ERR value is not an integer or out of range";

/// The arguments of a command.
struct Args<'a> {
    name: &'a str,
    args: &'a [Bytes],
    /// Milliseconds since 1970.
    now: u64,
}

/// The command with these arguments, the first of which is its name. `now` is the Unix time in milliseconds.
pub(super) fn parse(request: &[Bytes], now: u64) -> Result<Command, String> {
    let (word, args) = request.split_first().ok_or("ERR empty command")?;
    let word = word_of(word);
    let name = word.parse().unwrap_or(Name::Unknown);
    let args = Args { name: &word, args, now };
    if let Some((key, on_key)) = args.on_one_key(name)? {
        return Ok(Command::OnKeys(name, (vec![(key, on_key)], Combine::One)));
    }
    let each = |on_key: OnKey| args.some()?.iter().map(|key| Ok((key.clone(), on_key.clone()))).collect();
    let (keys, combine): (Result<_, String>, _) = match name {
        Name::Mget => (each(OnKey::Get), Combine::List),
        Name::Del | Name::Unlink => (each(OnKey::Remove), Combine::Sum),
        Name::Exists | Name::Touch => (each(OnKey::Exists), Combine::Sum),
        Name::Mset => (args.pairs(), Combine::Ok),
        Name::MsetNx => {
            let pairs = args.pairs()?;
            let [(key, OnKey::Set { value, .. })] = &pairs[..] else {
                return Err("ERR MSETNX takes one key, since others may be in other shards".into());
            };
            let command = set(value, When::Absent, Expiry::Forever, SetReply::Number);
            return Ok(Command::OnKeys(name, (vec![(key.clone(), command)], Combine::One)));
        }
        _ => return Ok(Command::Other(name, word.clone(), args.args.to_vec())),
    };
    Ok(Command::OnKeys(name, (keys?, combine)))
}

/// A name, an option or a number in capitals. None of them is long, so a long argument is cut.
fn word_of(arg: &Bytes) -> String {
    String::from_utf8_lossy(&arg[..arg.len().min(WORD_BYTES_MAX)]).to_ascii_uppercase()
}

impl Args<'_> {
    fn wrong_number(&self) -> String {
        format!("ERR wrong number of arguments for '{}' command", self.name.to_ascii_lowercase())
    }

    /// Exactly `N` arguments.
    fn exactly<const N: usize>(&self) -> Result<[Bytes; N], String> {
        self.args.to_vec().try_into().map_err(|_| self.wrong_number())
    }

    /// At least one argument.
    fn some(&self) -> Result<&[Bytes], String> {
        if self.args.is_empty() { Err(self.wrong_number()) } else { Ok(self.args) }
    }

    /// At least `N` arguments, and the options after them in capitals.
    fn with_options<const N: usize>(&self) -> Result<([Bytes; N], Vec<String>), String> {
        let (args, options) = self.args.split_at_checked(N).ok_or_else(|| self.wrong_number())?;
        let args = args.to_vec().try_into().expect("cut to this length");
        Ok((args, options.iter().map(word_of).collect()))
    }

    /// Keys with their values. The last value of a key counts.
    fn pairs(&self) -> Result<Vec<(Bytes, OnKey)>, String> {
        let (pairs, rest) = self.some()?.as_chunks::<2>();
        let set = |[key, value]: &[Bytes; 2]| (key.clone(), set(value, When::Always, Expiry::Forever, SetReply::Ok));
        let pairs: BTreeMap<_, _> = pairs.iter().map(set).collect();
        if rest.is_empty() { Ok(pairs.into_iter().collect()) } else { Err(self.wrong_number()) }
    }

    /// A lifetime in these words: `EX`, `PX`, `EXAT` or `PXAT`.
    fn expiry(&self, unit: &str, length: &str) -> Result<Expiry, String> {
        let length = number(length.as_bytes()).ok_or(NO_INTEGER)?;
        let invalid = || format!("ERR invalid expire time in '{}' command", self.name.to_ascii_lowercase());
        let millis = if unit.starts_with('P') { Some(length) } else { length.checked_mul(1000) }.ok_or_else(invalid)?;
        let is_absolute = unit.ends_with("AT");
        let left = if is_absolute { millis.saturating_sub(self.now as i64) } else { millis };
        // Only `EXPIRE` takes a time that is over.
        let may_be_over = is_absolute && millis > 0 || self.name.contains("EXPIRE");
        match left {
            ..=0 if may_be_over => Ok(Expiry::Over),
            1..=MILLIS_MAX => Ok(Expiry::Millis(left as u64)),
            _ => Err(invalid()),
        }
    }

    /// A command that takes one key; `None` if it is another one.
    fn on_one_key(&self, name: Name) -> Result<Option<(Bytes, OnKey)>, String> {
        let integer = |text: &Bytes| number(text).ok_or_else(|| NO_INTEGER.to_owned());
        let plain = |on_key| self.exactly::<1>().map(|[key]| (key, on_key));
        let add = |by: i64| self.exactly::<1>().map(|[key]| (key, OnKey::Add(by)));
        let found = match name {
            Name::Get => plain(OnKey::Get),
            Name::Strlen => plain(OnKey::Length),
            Name::Type => plain(OnKey::Type),
            Name::Ttl => plain(OnKey::TimeLeft(Unit::Seconds, None)),
            Name::Pttl => plain(OnKey::TimeLeft(Unit::Millis, None)),
            Name::ExpireTime => plain(OnKey::TimeLeft(Unit::Seconds, Some(self.now))),
            Name::PexpireTime => plain(OnKey::TimeLeft(Unit::Millis, Some(self.now))),
            Name::Persist => plain(OnKey::Persist),
            Name::GetDel => plain(OnKey::GetAndRemove),
            Name::Incr => add(1),
            Name::Decr => add(-1),
            Name::IncrBy | Name::DecrBy => {
                let [key, by] = self.exactly()?;
                let by = integer(&by)?;
                let by = if name == Name::IncrBy { Some(by) } else { by.checked_neg() };
                Ok((key, OnKey::Add(by.ok_or("ERR decrement would overflow")?)))
            }
            Name::IncrByFloat => self.exactly().map(|[key, by]| (key, OnKey::AddFloat(by))),
            Name::Append => self.exactly().map(|[key, tail]| (key, OnKey::Append(tail))),
            Name::GetRange | Name::Substr => {
                let [key, from, to] = self.exactly()?;
                Ok((key, OnKey::GetRange(integer(&from)?, integer(&to)?)))
            }
            Name::SetRange => {
                let [key, at, part] = self.exactly()?;
                let at = usize::try_from(integer(&at)?).map_err(|_| "ERR offset is out of range")?;
                Ok((key, OnKey::SetRange(at, part)))
            }
            Name::Set => self.set(),
            Name::SetNx => {
                self.exactly().map(|[key, value]| (key, set(&value, When::Absent, Expiry::Forever, SetReply::Number)))
            }
            Name::GetSet => {
                self.exactly().map(|[key, value]| (key, set(&value, When::Always, Expiry::Forever, SetReply::OldValue)))
            }
            Name::SetEx | Name::PsetEx => {
                let [key, length, value] = self.exactly()?;
                let expiry = self.expiry(if name == Name::SetEx { "EX" } else { "PX" }, &word_of(&length))?;
                Ok((key, set(&value, When::Always, expiry, SetReply::Ok)))
            }
            Name::GetEx => self.get_and_expire(),
            Name::Expire | Name::Pexpire | Name::ExpireAt | Name::PexpireAt => self.expire(),
            _ => return Ok(None),
        };
        found.map(Some)
    }

    fn set(&self) -> Result<(Bytes, OnKey), String> {
        let ([key, value], options) = self.with_options()?;
        let (mut when, mut expiry, mut reply) = (None, None, SetReply::Ok);
        let mut options = options.iter().map(String::as_str);
        while let Some(option) = options.next() {
            match option {
                "NX" if when.is_none() => when = Some(When::Absent),
                "XX" if when.is_none() => when = Some(When::Present),
                "GET" => reply = SetReply::OldValue,
                "KEEPTTL" if expiry.is_none() => expiry = Some(Expiry::Keep),
                "EX" | "PX" | "EXAT" | "PXAT" if expiry.is_none() => {
                    expiry = Some(self.expiry(option, options.next().ok_or(SYNTAX)?)?);
                }
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok((key, set(&value, when.unwrap_or(When::Always), expiry.unwrap_or(Expiry::Forever), reply)))
    }

    fn get_and_expire(&self) -> Result<(Bytes, OnKey), String> {
        let ([key], options) = self.with_options()?;
        let on_key = match &options.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            [] => OnKey::Get,
            ["PERSIST"] => OnKey::GetAndExpire(Expiry::Forever),
            [unit @ ("EX" | "PX" | "EXAT" | "PXAT"), length] => OnKey::GetAndExpire(self.expiry(unit, length)?),
            _ => return Err(SYNTAX.into()),
        };
        Ok((key, on_key))
    }

    fn expire(&self) -> Result<(Bytes, OnKey), String> {
        let ([key, length], options) = self.with_options()?;
        let condition = match &options.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            [] => ExpireIf::Always,
            ["NX"] => ExpireIf::Forever,
            ["XX"] => ExpireIf::Limited,
            // A key without a lifetime has the longest one.
            ["GT"] | ["XX", "GT"] | ["GT", "XX"] => ExpireIf::Longer,
            ["LT"] => ExpireIf::Shorter,
            ["XX", "LT"] | ["LT", "XX"] => ExpireIf::LimitedAndShorter,
            ["NX", ..] | [_, "NX", ..] => {
                return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
            }
            _ => return Err(format!("ERR Unsupported option {}", options[0])),
        };
        let unit = if self.name.starts_with('P') { "P" } else { "" };
        let expiry =
            self.expiry(&format!("{unit}{}", if self.name.ends_with("AT") { "XAT" } else { "X" }), &word_of(&length))?;
        Ok((key, OnKey::Expire(expiry, condition)))
    }
}

fn set(value: &Bytes, when: When, expiry: Expiry, reply: SetReply) -> OnKey {
    OnKey::Set { value: value.clone(), when, expiry, reply }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Command, String> {
        parse(&text.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect::<Vec<_>>(), 1_000_000)
    }

    fn on_key(text: &str) -> OnKey {
        match parsed(text) {
            Ok(Command::OnKeys(_, (keys, Combine::One))) if keys[0].0 == "k" => keys[0].1.clone(),
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn a_set_has_many_options() {
        let expiry = |text: &str| match on_key(text) {
            OnKey::Set { expiry, .. } => expiry,
            other => panic!("{other:?}"),
        };
        assert_eq!(expiry("set k v"), Expiry::Forever);
        assert_eq!(expiry("SET k v ex 5"), Expiry::Millis(5000));
        assert_eq!(expiry("SET k v PXAT 1000007"), Expiry::Millis(7));
        assert_eq!(expiry("SET k v EXAT 7"), Expiry::Over);
        assert_eq!(expiry("SET k v KEEPTTL GET XX"), Expiry::Keep);
        for (wrong, part) in [
            ("SET k", "wrong number of arguments for 'set'"),
            ("SET k v NX XX", "syntax"),
            ("SET k v EX 1 PX 1", "syntax"),
            ("SET k v EX", "syntax"),
            ("SET k v EX a", "not an integer"),
            ("SET k v EX 0", "invalid expire time in 'set'"),
            ("SET k v EX 9223372036854775807", "invalid expire time"),
            ("SETEX k -1 v", "invalid expire time in 'setex'"),
            ("DECRBY k -9223372036854775808", "overflow"),
            ("MSET k", "wrong number"),
            ("MGET", "wrong number"),
            ("EXPIRE k 1 NX GT", "not compatible"),
            ("SETRANGE k -1 v", "out of range"),
        ] {
            let error = parsed(wrong).unwrap_err();
            assert!(error.contains(part) && error.starts_with("ERR "), "{wrong}: {error}");
        }
    }

    #[test]
    fn a_lifetime_may_be_over() {
        assert_eq!(on_key("EXPIRE k -5"), OnKey::Expire(Expiry::Over, ExpireIf::Always));
        assert_eq!(on_key("EXPIREAT k 1003 GT"), OnKey::Expire(Expiry::Millis(3000), ExpireIf::Longer));
        assert_eq!(on_key("PEXPIRE k 30"), OnKey::Expire(Expiry::Millis(30), ExpireIf::Always));
        assert_eq!(on_key("GETEX k PERSIST"), OnKey::GetAndExpire(Expiry::Forever));
    }
}
