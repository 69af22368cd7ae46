//! Parses requests into commands. Error messages match those of Redis, since clients and their tests depend on them.

use std::{collections::BTreeMap, fmt::Display};

use bytes::Bytes;

use super::{
    draft::{Combine, KeyCommand},
    empty_key::stored,
    name::Name,
    on_key::{ExpireIf, OnKey, SetReply, Unit},
    slot::Expiry,
};
use crate::wire::{Ttl, When, number};

const WORD_BYTES_MAX: usize = 64;
/// The maximum number of bytes of an invalid request that its error message quotes.
const SHOWN_BYTES_MAX: usize = 128;

/// A command with a valid number of arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Command {
    OnKeys(Name, KeyCommand),
    /// A command on keys that has an invalid argument, with the error message.
    Invalid(String),
    /// A command without key arguments, or a script or `WATCH`, with its arguments. For [`Name::Unknown`], the list
    /// starts with the command name.
    Other(Name, Vec<Bytes>),
}

pub(super) const SYNTAX: &str = "ERR syntax error";
pub(super) const NO_DATABASE: &str = "ERR DB index is out of range";
pub(super) const NO_INTEGER: &str = "ERR value is not an integer or out of range";

/// The arguments of a command.
struct Args<'a> {
    name: Name,
    args: &'a [Bytes],
    /// The current Unix time in milliseconds.
    now: u64,
}

/// Parses a request, whose first element is the command name. `now` is the Unix time in milliseconds.
pub(super) fn parse(request: &[Bytes], now: u64) -> Result<Command, String> {
    let (word, args) = request.split_first().ok_or("ERR empty command")?;
    let Ok(name) = word_of(word).parse::<Name>() else { return Ok(Command::Other(Name::Unknown, request.to_vec())) };
    check_arity(name, args)?;
    Ok(match (Args { name, args, now }).on_keys() {
        Ok(Some(command)) => Command::OnKeys(name, command),
        Ok(None) => Command::Other(name, args.to_vec()),
        Err(why) => Command::Invalid(why),
    })
}

fn check_arity(name: Name, args: &[Bytes]) -> Result<(), String> {
    if !name.arity().contains(&args.len()) {
        return Err(wrong_number(name));
    }
    if name.subcommands().is_empty() {
        return Ok(());
    }
    let word = word_of(&args[0]);
    match name.subcommands().iter().find(|(known, _)| *known == word) {
        Some((_, arity)) if arity.contains(&(args.len() - 1)) => Ok(()),
        Some(_) => Err(wrong_number(format_args!("{name}|{word}"))),
        None => Err(format!("ERR unknown subcommand '{}'. Try {name} HELP.", shown(&args[0], SHOWN_BYTES_MAX))),
    }
}

pub(super) fn wrong_number(name: impl Display) -> String {
    format!("ERR wrong number of arguments for '{}' command", name.to_string().to_ascii_lowercase())
}

/// Returns the error message for an unknown command.
pub(super) fn unknown(request: &[Bytes]) -> String {
    let mut args = String::new();
    for arg in &request[1..] {
        if args.len() < SHOWN_BYTES_MAX {
            args += &format!("'{}' ", shown(arg, SHOWN_BYTES_MAX - args.len()));
        }
    }
    // Append our explanation at the end, since clients recognise the error by the Redis wording.
    let why = super::other_types::why_missing(&request[0]).unwrap_or_default();
    format!("ERR unknown command '{}', with args beginning with: {args}{why}", shown(&request[0], SHOWN_BYTES_MAX))
}

/// Returns a prefix of `arg` for quoting in an error message. Control characters are replaced, so that they cannot
/// affect a terminal.
pub(super) fn shown(arg: &[u8], bytes_max: usize) -> String {
    String::from_utf8_lossy(&arg[..arg.len().min(bytes_max)]).replace(char::is_control, " ")
}

/// Converts a command name or an option to upper case. Long arguments are truncated, since no valid name is long.
pub(super) fn word_of(arg: &Bytes) -> String {
    String::from_utf8_lossy(&arg[..arg.len().min(WORD_BYTES_MAX)]).to_ascii_uppercase()
}

pub(super) fn integer(text: &Bytes) -> Result<i64, String> {
    number(text).ok_or_else(|| NO_INTEGER.to_owned())
}

/// Returns an error unless `text` is 0, the index of the only database.
pub(super) fn check_database(text: &Bytes) -> Result<(), String> {
    if integer(text)? == 0 { Ok(()) } else { Err(NO_DATABASE.into()) }
}

impl Args<'_> {
    /// Splits the arguments into the first `N` and the options that follow.
    fn split<const N: usize>(&self) -> (&[Bytes; N], &[Bytes]) {
        self.args.split_first_chunk().expect("the number of arguments is checked")
    }

    /// Parses a command on keys. Returns `None` for any other command.
    fn on_keys(&self) -> Result<Option<KeyCommand>, String> {
        let each = |on_key: OnKey, combine| {
            KeyCommand::Each((self.args.iter().map(|key| (stored(key), on_key.clone())).collect(), combine))
        };
        let one = |on_key| KeyCommand::Each((vec![(stored(&self.args[0]), on_key)], Combine::One));
        Ok(Some(match (self.name, self.args) {
            (Name::Mget, _) => each(OnKey::Get, Combine::List),
            (Name::Del | Name::Unlink, _) => each(OnKey::Remove, Combine::Sum),
            (Name::Exists | Name::Touch, _) => each(OnKey::Exists, Combine::Sum),
            (Name::Mset, _) => KeyCommand::Each((self.pairs()?, Combine::Ok)),
            (Name::MsetNx, _) => match &self.pairs()?[..] {
                [(_, OnKey::Set { value, .. })] => one(set(value, When::Absent, Expiry::Forever, SetReply::Number)),
                pairs => KeyCommand::AllNew(pairs.to_vec()),
            },
            (Name::Rename | Name::RenameNx, [from, to]) => {
                KeyCommand::Rename { from: stored(from), to: stored(to), may_replace: self.name == Name::Rename }
            }
            (Name::Copy, _) => self.copy()?,
            _ => return Ok(self.on_one_key()?.map(one)),
        }))
    }

    /// Parses the key-value pairs of `MSET` or `MSETNX`. If a key is repeated, its last value wins.
    fn pairs(&self) -> Result<Vec<(Bytes, OnKey)>, String> {
        let (pairs, rest) = self.args.as_chunks::<2>();
        let set = |[key, value]: &[Bytes; 2]| (stored(key), set(value, When::Always, Expiry::Forever, SetReply::Ok));
        let pairs: BTreeMap<_, _> = pairs.iter().map(set).collect();
        if rest.is_empty() { Ok(pairs.into_iter().collect()) } else { Err(wrong_number(self.name)) }
    }

    /// Parses `COPY from to [DB 0] [REPLACE]`.
    fn copy(&self) -> Result<KeyCommand, String> {
        let ([from, to], options) = self.split();
        let (mut options, mut may_replace) = (options.iter(), false);
        while let Some(option) = options.next() {
            match &word_of(option)[..] {
                "REPLACE" => may_replace = true,
                "DB" => check_database(options.next().ok_or(SYNTAX)?)?,
                _ => return Err(SYNTAX.into()),
            }
        }
        let (from, to) = (stored(from), stored(to));
        if from == to {
            return Err("ERR source and destination objects are the same".into());
        }
        Ok(KeyCommand::Copy { from, to, may_replace })
    }

    /// Parses an expiry. `unit` is `EX`, `PX`, `EXAT` or `PXAT`.
    fn expiry(&self, unit: &str, length: &Bytes) -> Result<Expiry, String> {
        let length = integer(length)?;
        let invalid = || format!("ERR invalid expire time in '{}' command", self.name.to_string().to_ascii_lowercase());
        let millis = if unit.starts_with('P') { Some(length) } else { length.checked_mul(1000) }.ok_or_else(invalid)?;
        let is_absolute = unit.ends_with("AT");
        let end = if is_absolute { Some(millis) } else { millis.checked_add(self.now as i64) }.ok_or_else(invalid)?;
        let may_be_over = matches!(self.name, Name::Expire | Name::Pexpire | Name::ExpireAt | Name::PexpireAt);
        match millis {
            ..=0 if may_be_over => Ok(Expiry::Over),
            ..=0 => Err(invalid()),
            _ if is_absolute || millis as u64 > Ttl::MILLIS_MAX => Ok(Expiry::At(end as u64)),
            _ => Ok(Expiry::Millis(millis as u64)),
        }
    }

    /// Parses a command whose only key is its first argument. Returns `None` for any other command.
    fn on_one_key(&self) -> Result<Option<OnKey>, String> {
        Ok(Some(match (self.name, self.args) {
            (Name::Get, _) => OnKey::Get,
            (Name::Strlen, _) => OnKey::Length,
            (Name::Type, _) => OnKey::Type,
            (Name::Ttl, _) => OnKey::TimeLeft(Unit::Seconds),
            (Name::Pttl, _) => OnKey::TimeLeft(Unit::Millis),
            (Name::ExpireTime, _) => OnKey::End(Unit::Seconds),
            (Name::PexpireTime, _) => OnKey::End(Unit::Millis),
            (Name::Persist, _) => OnKey::Persist,
            (Name::GetDel, _) => OnKey::GetAndRemove,
            (Name::DelIfEq, [_, expected]) => OnKey::RemoveIf(expected.clone()),
            (Name::Incr, _) => OnKey::Add(1),
            (Name::Decr, _) => OnKey::Add(-1),
            (Name::IncrBy, [_, by]) => OnKey::Add(integer(by)?),
            (Name::DecrBy, [_, by]) => OnKey::Add(integer(by)?.checked_neg().ok_or("ERR decrement would overflow")?),
            (Name::IncrByFloat, [_, by]) => OnKey::AddFloat(by.clone()),
            (Name::Append, [_, tail]) => OnKey::Append(tail.clone()),
            (Name::GetRange | Name::Substr, [_, from, to]) => OnKey::GetRange(integer(from)?, integer(to)?),
            (Name::SetRange, [_, at, part]) => {
                OnKey::SetRange(usize::try_from(integer(at)?).map_err(|_| "ERR offset is out of range")?, part.clone())
            }
            (Name::Set, _) => self.set()?,
            (Name::SetNx, [_, value]) => set(value, When::Absent, Expiry::Forever, SetReply::Number),
            (Name::GetSet, [_, value]) => set(value, When::Always, Expiry::Forever, SetReply::OldValue),
            (Name::SetEx, [_, length, value]) => set(value, When::Always, self.expiry("EX", length)?, SetReply::Ok),
            (Name::PsetEx, [_, length, value]) => set(value, When::Always, self.expiry("PX", length)?, SetReply::Ok),
            (Name::GetEx, _) => self.get_and_expire()?,
            (Name::Expire, _) => self.expire("EX")?,
            (Name::Pexpire, _) => self.expire("PX")?,
            (Name::ExpireAt, _) => self.expire("EXAT")?,
            (Name::PexpireAt, _) => self.expire("PXAT")?,
            _ => return Ok(None),
        }))
    }

    fn set(&self) -> Result<OnKey, String> {
        let ([_, value], options) = self.split();
        let (mut when, mut timing, mut reply) = (When::Always, None, SetReply::Ok);
        let (mut options, mut expected) = (options.iter(), None);
        while let Some(option) = options.next() {
            match &word_of(option)[..] {
                "NX" if when != When::Present && expected.is_none() => when = When::Absent,
                "XX" if when != When::Absent && expected.is_none() => when = When::Present,
                "IFEQ" if when == When::Always && expected.is_none() => expected = Some(options.next().ok_or(SYNTAX)?),
                "GET" => reply = SetReply::OldValue,
                word => read_timing(&mut timing, word, "KEEPTTL", &mut options)?,
            }
        }
        let expiry = match timing {
            None => Expiry::Forever,
            Some((_, None)) => Expiry::Keep,
            Some((unit, Some(length))) => self.expiry(&unit, length)?,
        };
        Ok(match expected {
            Some(expected) => OnKey::SetIf { expected: expected.clone(), value: value.clone(), expiry, reply },
            None => set(value, when, expiry, reply),
        })
    }

    fn get_and_expire(&self) -> Result<OnKey, String> {
        let (mut timing, mut options) = (None, self.args[1..].iter());
        while let Some(option) = options.next() {
            read_timing(&mut timing, &word_of(option), "PERSIST", &mut options)?;
        }
        Ok(match timing {
            None => OnKey::Get,
            Some((_, None)) => OnKey::GetAndExpire(Expiry::Forever),
            Some((unit, Some(length))) => {
                self.expiry(&unit, length).map_or_else(OnKey::GetAndFail, OnKey::GetAndExpire)
            }
        })
    }

    fn expire(&self, unit: &str) -> Result<OnKey, String> {
        let ([_, length], options) = self.split();
        let mut given = [false; 4];
        for option in options {
            let place = ["NX", "XX", "GT", "LT"].iter().position(|known| option.eq_ignore_ascii_case(known.as_bytes()));
            given[place.ok_or_else(|| format!("ERR Unsupported option {}", shown(option, WORD_BYTES_MAX)))?] = true;
        }
        let condition = match given {
            [false, false, false, false] => ExpireIf::Always,
            [true, false, false, false] => ExpireIf::Forever,
            [true, ..] => return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into()),
            [_, _, true, true] => return Err("ERR GT and LT options at the same time are not compatible".into()),
            [_, true, false, false] => ExpireIf::Limited,
            // A key without a TTL counts as having an infinite one, so `XX` adds nothing to `GT`.
            [_, _, true, false] => ExpireIf::Longer,
            [_, false, false, true] => ExpireIf::Shorter,
            [_, true, false, true] => ExpireIf::LimitedAndShorter,
        };
        Ok(OnKey::Expire(self.expiry(unit, length)?, condition))
    }
}

/// Parses a TTL option into `timing`: either a unit followed by its value, or the keyword given as `plain`. A command
/// may repeat the same TTL option, but not combine different ones.
fn read_timing<'a>(
    timing: &mut Option<(String, Option<&'a Bytes>)>,
    word: &str,
    plain: &str,
    rest: &mut impl Iterator<Item = &'a Bytes>,
) -> Result<(), String> {
    let length = match word {
        _ if timing.as_ref().is_some_and(|(earlier, _)| earlier != word) => return Err(SYNTAX.into()),
        "EX" | "PX" | "EXAT" | "PXAT" => Some(rest.next().ok_or(SYNTAX)?),
        _ if word == plain => None,
        _ => return Err(SYNTAX.into()),
    };
    *timing = Some((word.to_owned(), length));
    Ok(())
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
            Ok(Command::OnKeys(_, KeyCommand::Each((keys, Combine::One)))) if keys[0].0 == "k" => keys[0].1.clone(),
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
        assert_eq!(expiry("SET k v PXAT 1000007"), Expiry::At(1_000_007));
        assert_eq!(expiry("SET k v EXAT 7"), Expiry::At(7000));
        assert_eq!(expiry("SET k v KEEPTTL GET XX"), Expiry::Keep);
        for (wrong, part) in [
            ("SET k", "wrong number of arguments for 'set'"),
            ("SET k v NX XX", "syntax"),
            ("SET k v NX IFEQ a", "syntax"),
            ("SET k v IFEQ a XX", "syntax"),
            ("SET k v IFEQ a IFEQ a", "syntax"),
            ("SET k v IFEQ", "syntax"),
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
            let (Err(error) | Ok(Command::Invalid(error))) = parsed(wrong) else { panic!("{wrong} is valid") };
            assert!(error.contains(part) && error.starts_with("ERR "), "{wrong}: {error}");
        }
    }

    #[test]
    fn a_ttl_may_be_over() {
        assert_eq!(on_key("EXPIRE k -5"), OnKey::Expire(Expiry::Over, ExpireIf::Always));
        assert_eq!(on_key("EXPIREAT k 1003 GT"), OnKey::Expire(Expiry::At(1_003_000), ExpireIf::Longer));
        assert_eq!(on_key("PEXPIRE k 30"), OnKey::Expire(Expiry::Millis(30), ExpireIf::Always));
        assert_eq!(on_key("GETEX k PERSIST"), OnKey::GetAndExpire(Expiry::Forever));
    }
}
