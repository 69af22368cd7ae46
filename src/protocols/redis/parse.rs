//! Parses requests into commands. Error messages match those of Redis, since clients and their tests depend on them.

use std::{collections::BTreeMap, fmt::Display};

use bytes::Bytes;
use matrixkv_base::wire::{Ttl, When, parse_integer};

use super::{
    draft::{KeyCommand, ReplyCombiner},
    empty_key::to_stored_key,
    error::InvalidCommand,
    name::CommandName,
    single_key::{ExpireCondition, SetReplyKind, SingleKeyCommand, TimeUnit},
    slot::Expiry,
};

const KEYWORD_BYTES_MAX: usize = 64;
/// The maximum number of bytes of an invalid request that its error message quotes.
const ERROR_EXCERPT_BYTES_MAX: usize = 128;

/// A command with a valid number of arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Command {
    OnKeys(CommandName, KeyCommand),
    /// A command on keys that has an invalid argument.
    Invalid(InvalidCommand),
    /// A command without key arguments, or a script or `WATCH`, with its arguments. For [`CommandName::Unknown`], the
    /// list starts with the command name.
    Other(CommandName, Vec<Bytes>),
}

/// The arguments of a command.
struct CommandArgs<'a> {
    name: CommandName,
    args: &'a [Bytes],
    now_unix_millis: u64,
}

/// Parses a request, whose first element is the command name.
pub(super) fn parse(request: &[Bytes], now_unix_millis: u64) -> Result<Command, InvalidCommand> {
    let (word, args) = request.split_first().ok_or("ERR empty command")?;
    let Ok(name) = to_keyword(word).parse::<CommandName>() else {
        return Ok(Command::Other(CommandName::Unknown, request.to_vec()));
    };
    check_arity(name, args)?;
    Ok(match (CommandArgs { name, args, now_unix_millis }).parse_key_command() {
        Ok(Some(command)) => Command::OnKeys(name, command),
        Ok(None) => Command::Other(name, args.to_vec()),
        Err(reason) => Command::Invalid(reason),
    })
}

fn check_arity(name: CommandName, args: &[Bytes]) -> Result<(), InvalidCommand> {
    if !name.arity().contains(&args.len()) {
        return Err(wrong_arity_error(name));
    }
    if name.subcommands().is_empty() {
        return Ok(());
    }
    let word = to_keyword(&args[0]);
    match name.subcommands().iter().find(|(known, _)| *known == word) {
        Some((_, arity)) if arity.contains(&(args.len() - 1)) => Ok(()),
        Some(_) => Err(wrong_arity_error(format_args!("{name}|{word}"))),
        None => {
            let quoted = printable_prefix(&args[0], ERROR_EXCERPT_BYTES_MAX);
            Err(InvalidCommand::Other(format!("ERR unknown subcommand '{quoted}'. Try {name} HELP.")))
        }
    }
}

pub(super) fn wrong_arity_error(name: impl Display) -> InvalidCommand {
    let name = name.to_string().to_ascii_lowercase();
    InvalidCommand::Other(format!("ERR wrong number of arguments for '{name}' command"))
}

/// Returns the error message for an unknown command.
pub(super) fn unknown_command_error(request: &[Bytes]) -> String {
    let mut args = String::new();
    for arg in &request[1..] {
        if args.len() < ERROR_EXCERPT_BYTES_MAX {
            args += &format!("'{}' ", printable_prefix(arg, ERROR_EXCERPT_BYTES_MAX - args.len()));
        }
    }
    // Append our explanation at the end, since clients recognise the error by the Redis wording.
    let reason = super::other_types::unsupported_type_hint(&request[0]).unwrap_or_default();
    format!(
        "ERR unknown command '{}', with args beginning with: {args}{reason}",
        printable_prefix(&request[0], ERROR_EXCERPT_BYTES_MAX)
    )
}

/// Returns a prefix of `arg` for quoting in an error message. Control characters are replaced, so that they cannot
/// affect a terminal.
pub(super) fn printable_prefix(arg: &[u8], bytes_max: usize) -> String {
    String::from_utf8_lossy(&arg[..arg.len().min(bytes_max)]).replace(char::is_control, " ")
}

/// Converts a command name or an option to upper case. Long arguments are truncated, since no valid name is long.
pub(super) fn to_keyword(arg: &Bytes) -> String {
    String::from_utf8_lossy(&arg[..arg.len().min(KEYWORD_BYTES_MAX)]).to_ascii_uppercase()
}

pub(super) fn integer_argument(text: &Bytes) -> Result<i64, InvalidCommand> {
    parse_integer(text).ok_or(InvalidCommand::NotInteger)
}

/// Returns an error unless `text` is 0, the index of the only database.
pub(super) fn check_database(text: &Bytes) -> Result<(), InvalidCommand> {
    if integer_argument(text)? == 0 { Ok(()) } else { Err(InvalidCommand::DbIndexOutOfRange) }
}

impl CommandArgs<'_> {
    /// Splits the arguments into the first `N` and the options that follow.
    fn split_required_args<const N: usize>(&self) -> (&[Bytes; N], &[Bytes]) {
        self.args.split_first_chunk().expect("the number of arguments was already checked")
    }

    /// Parses a command on keys. Returns `None` for any other command.
    fn parse_key_command(&self) -> Result<Option<KeyCommand>, InvalidCommand> {
        let each = |on_key: SingleKeyCommand, combiner| {
            KeyCommand::PerKey((self.args.iter().map(|key| (to_stored_key(key), on_key.clone())).collect(), combiner))
        };
        let one = |on_key| KeyCommand::PerKey((vec![(to_stored_key(&self.args[0]), on_key)], ReplyCombiner::SingleKey));
        Ok(Some(match (self.name, self.args) {
            (CommandName::Mget, _) => each(SingleKeyCommand::Get, ReplyCombiner::List),
            (CommandName::Del | CommandName::Unlink, _) => each(SingleKeyCommand::Remove, ReplyCombiner::Sum),
            (CommandName::Exists | CommandName::Touch, _) => each(SingleKeyCommand::Exists, ReplyCombiner::Sum),
            (CommandName::Mset, _) => KeyCommand::PerKey((self.parse_mset_pairs()?, ReplyCombiner::ConstantOk)),
            (CommandName::MsetNx, _) => match &self.parse_mset_pairs()?[..] {
                [(_, SingleKeyCommand::Set { value, .. })] => {
                    one(set(value, When::Absent, Expiry::Forever, SetReplyKind::OneIfApplied))
                }
                pairs => KeyCommand::SetAllIfAbsent(pairs.to_vec()),
            },
            (CommandName::Rename | CommandName::RenameNx, [from, to]) => KeyCommand::Rename {
                from: to_stored_key(from),
                to: to_stored_key(to),
                may_replace: self.name == CommandName::Rename,
            },
            (CommandName::Copy, _) => self.parse_copy_command()?,
            _ => return Ok(self.parse_single_key_command()?.map(one)),
        }))
    }

    /// Parses the key-value pairs of `MSET` or `MSETNX`. If a key is repeated, its last value wins.
    fn parse_mset_pairs(&self) -> Result<Vec<(Bytes, SingleKeyCommand)>, InvalidCommand> {
        let (pairs, rest) = self.args.as_chunks::<2>();
        let set = |[key, value]: &[Bytes; 2]| {
            (to_stored_key(key), set(value, When::Always, Expiry::Forever, SetReplyKind::Ok))
        };
        let pairs: BTreeMap<_, _> = pairs.iter().map(set).collect();
        if rest.is_empty() { Ok(pairs.into_iter().collect()) } else { Err(wrong_arity_error(self.name)) }
    }

    /// Parses `COPY from to [DB 0] [REPLACE]`.
    fn parse_copy_command(&self) -> Result<KeyCommand, InvalidCommand> {
        let ([from, to], options) = self.split_required_args();
        let mut options = options.iter();
        let mut may_replace = false;
        while let Some(option) = options.next() {
            match &to_keyword(option)[..] {
                "REPLACE" => may_replace = true,
                "DB" => check_database(options.next().ok_or(InvalidCommand::Syntax)?)?,
                _ => return Err(InvalidCommand::Syntax),
            }
        }
        let from = to_stored_key(from);
        let to = to_stored_key(to);
        if from == to {
            return Err("ERR source and destination objects are the same".into());
        }
        Ok(KeyCommand::Copy { from, to, may_replace })
    }

    /// Parses an expiry. `unit` is `EX`, `PX`, `EXAT` or `PXAT`.
    fn parse_expiry(&self, unit: &str, length: &Bytes) -> Result<Expiry, InvalidCommand> {
        let length = integer_argument(length)?;
        let invalid = || {
            let name = self.name.to_string().to_ascii_lowercase();
            InvalidCommand::Other(format!("ERR invalid expire time in '{name}' command"))
        };
        let millis = if unit.starts_with('P') { Some(length) } else { length.checked_mul(1000) }.ok_or_else(invalid)?;
        let is_absolute = unit.ends_with("AT");
        let end = if is_absolute { Some(millis) } else { millis.checked_add(self.now_unix_millis as i64) }
            .ok_or_else(invalid)?;
        let may_be_in_past = matches!(
            self.name,
            CommandName::Expire | CommandName::Pexpire | CommandName::ExpireAt | CommandName::PexpireAt
        );
        match millis {
            ..=0 if may_be_in_past => Ok(Expiry::AlreadyExpired),
            ..=0 => Err(invalid()),
            _ if is_absolute || millis as u64 > Ttl::MILLIS_MAX => Ok(Expiry::At(end as u64)),
            _ => Ok(Expiry::AfterMillis(millis as u64)),
        }
    }

    /// Parses a command whose only key is its first argument. Returns `None` for any other command.
    fn parse_single_key_command(&self) -> Result<Option<SingleKeyCommand>, InvalidCommand> {
        Ok(Some(match (self.name, self.args) {
            (CommandName::Get, _) => SingleKeyCommand::Get,
            (CommandName::Strlen, _) => SingleKeyCommand::Length,
            (CommandName::Type, _) => SingleKeyCommand::Type,
            (CommandName::Ttl, _) => SingleKeyCommand::TimeLeft(TimeUnit::Seconds),
            (CommandName::Pttl, _) => SingleKeyCommand::TimeLeft(TimeUnit::Millis),
            (CommandName::ExpireTime, _) => SingleKeyCommand::ExpireTime(TimeUnit::Seconds),
            (CommandName::PexpireTime, _) => SingleKeyCommand::ExpireTime(TimeUnit::Millis),
            (CommandName::Persist, _) => SingleKeyCommand::Persist,
            (CommandName::GetDel, _) => SingleKeyCommand::GetAndRemove,
            (CommandName::DelIfEq, [_, expected]) => SingleKeyCommand::RemoveIf(expected.clone()),
            (CommandName::Incr, _) => SingleKeyCommand::Add(1),
            (CommandName::Decr, _) => SingleKeyCommand::Add(-1),
            (CommandName::IncrBy, [_, by]) => SingleKeyCommand::Add(integer_argument(by)?),
            (CommandName::DecrBy, [_, by]) => {
                SingleKeyCommand::Add(integer_argument(by)?.checked_neg().ok_or("ERR decrement would overflow")?)
            }
            (CommandName::IncrByFloat, [_, by]) => SingleKeyCommand::AddFloat(by.clone()),
            (CommandName::Append, [_, tail]) => SingleKeyCommand::Append(tail.clone()),
            (CommandName::GetRange | CommandName::Substr, [_, from, to]) => {
                SingleKeyCommand::GetRange(integer_argument(from)?, integer_argument(to)?)
            }
            (CommandName::SetRange, [_, at, part]) => SingleKeyCommand::SetRange(
                usize::try_from(integer_argument(at)?).map_err(|_| "ERR offset is out of range")?,
                part.clone(),
            ),
            (CommandName::Set, _) => self.parse_set_command()?,
            (CommandName::SetNx, [_, value]) => set(value, When::Absent, Expiry::Forever, SetReplyKind::OneIfApplied),
            (CommandName::GetSet, [_, value]) => set(value, When::Always, Expiry::Forever, SetReplyKind::OldValue),
            (CommandName::SetEx, [_, length, value]) => {
                set(value, When::Always, self.parse_expiry("EX", length)?, SetReplyKind::Ok)
            }
            (CommandName::PsetEx, [_, length, value]) => {
                set(value, When::Always, self.parse_expiry("PX", length)?, SetReplyKind::Ok)
            }
            (CommandName::GetEx, _) => self.parse_getex_command()?,
            (CommandName::Expire, _) => self.parse_expire_command("EX")?,
            (CommandName::Pexpire, _) => self.parse_expire_command("PX")?,
            (CommandName::ExpireAt, _) => self.parse_expire_command("EXAT")?,
            (CommandName::PexpireAt, _) => self.parse_expire_command("PXAT")?,
            _ => return Ok(None),
        }))
    }

    fn parse_set_command(&self) -> Result<SingleKeyCommand, InvalidCommand> {
        let ([_, value], options) = self.split_required_args();
        let mut when = When::Always;
        let mut ttl_option = None;
        let mut reply = SetReplyKind::Ok;
        let mut options = options.iter();
        let mut expected = None;
        while let Some(option) = options.next() {
            match &to_keyword(option)[..] {
                "NX" if when != When::Present && expected.is_none() => when = When::Absent,
                "XX" if when != When::Absent && expected.is_none() => when = When::Present,
                "IFEQ" if when == When::Always && expected.is_none() => {
                    expected = Some(options.next().ok_or(InvalidCommand::Syntax)?)
                }
                "GET" => reply = SetReplyKind::OldValue,
                word => parse_ttl_option(&mut ttl_option, word, "KEEPTTL", &mut options)?,
            }
        }
        let expiry = match ttl_option {
            None => Expiry::Forever,
            Some((_, None)) => Expiry::Keep,
            Some((unit, Some(length))) => self.parse_expiry(&unit, length)?,
        };
        Ok(match expected {
            Some(expected) => {
                SingleKeyCommand::SetIf { expected: expected.clone(), value: value.clone(), expiry, reply }
            }
            None => set(value, when, expiry, reply),
        })
    }

    fn parse_getex_command(&self) -> Result<SingleKeyCommand, InvalidCommand> {
        let mut ttl_option = None;
        let mut options = self.args[1..].iter();
        while let Some(option) = options.next() {
            parse_ttl_option(&mut ttl_option, &to_keyword(option), "PERSIST", &mut options)?;
        }
        Ok(match ttl_option {
            None => SingleKeyCommand::Get,
            Some((_, None)) => SingleKeyCommand::GetAndExpire(Expiry::Forever),
            Some((unit, Some(length))) => self
                .parse_expiry(&unit, length)
                .map_or_else(SingleKeyCommand::InvalidGetEx, SingleKeyCommand::GetAndExpire),
        })
    }

    fn parse_expire_command(&self, unit: &str) -> Result<SingleKeyCommand, InvalidCommand> {
        let ([_, length], options) = self.split_required_args();
        let mut given = [false; 4];
        for option in options {
            let index = ["NX", "XX", "GT", "LT"].iter().position(|known| option.eq_ignore_ascii_case(known.as_bytes()));
            let Some(index) = index else {
                let quoted = printable_prefix(option, KEYWORD_BYTES_MAX);
                return Err(InvalidCommand::Other(format!("ERR Unsupported option {quoted}")));
            };
            given[index] = true;
        }
        let condition = match given {
            [false, false, false, false] => ExpireCondition::Always,
            [true, false, false, false] => ExpireCondition::HasNoTtl,
            [true, ..] => return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into()),
            [_, _, true, true] => return Err("ERR GT and LT options at the same time are not compatible".into()),
            [_, true, false, false] => ExpireCondition::HasTtl,
            // `GT`, with or without `XX`. `XX` requires the key to have a TTL, which `GT` already implies: a key
            // without a TTL counts as having an infinite one, and no new TTL is longer than that.
            [_, _, true, false] => ExpireCondition::NewTtlIsLonger,
            [_, false, false, true] => ExpireCondition::NewTtlIsShorter,
            [_, true, false, true] => ExpireCondition::ShortensExistingTtl,
        };
        Ok(SingleKeyCommand::Expire(self.parse_expiry(unit, length)?, condition))
    }
}

/// Parses a TTL option of `SET` or `GETEX` into `ttl_option`. `word` must be a unit such as `EX`, whose value is taken
/// from `rest`, or the keyword `flag` (`KEEPTTL` or `PERSIST`). A command may repeat the same TTL option, but not
/// combine different ones.
fn parse_ttl_option<'a>(
    ttl_option: &mut Option<(String, Option<&'a Bytes>)>,
    word: &str,
    flag: &str,
    rest: &mut impl Iterator<Item = &'a Bytes>,
) -> Result<(), InvalidCommand> {
    let length = match word {
        _ if ttl_option.as_ref().is_some_and(|(earlier, _)| earlier != word) => return Err(InvalidCommand::Syntax),
        "EX" | "PX" | "EXAT" | "PXAT" => Some(rest.next().ok_or(InvalidCommand::Syntax)?),
        _ if word == flag => None,
        _ => return Err(InvalidCommand::Syntax),
    };
    *ttl_option = Some((word.to_owned(), length));
    Ok(())
}

fn set(value: &Bytes, when: When, expiry: Expiry, reply: SetReplyKind) -> SingleKeyCommand {
    SingleKeyCommand::Set { value: value.clone(), when, expiry, reply }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Command, InvalidCommand> {
        parse(&text.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect::<Vec<_>>(), 1_000_000)
    }

    fn on_key(text: &str) -> SingleKeyCommand {
        match parsed(text) {
            Ok(Command::OnKeys(_, KeyCommand::PerKey((keys, ReplyCombiner::SingleKey)))) if keys[0].0 == "k" => {
                keys[0].1.clone()
            }
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn set_options_are_parsed_and_validated() {
        let expiry = |text: &str| match on_key(text) {
            SingleKeyCommand::Set { expiry, .. } => expiry,
            other => panic!("{other:?}"),
        };
        assert_eq!(expiry("set k v"), Expiry::Forever);
        assert_eq!(expiry("SET k v ex 5"), Expiry::AfterMillis(5000));
        assert_eq!(expiry("SET k v PXAT 1000007"), Expiry::At(1_000_007));
        assert_eq!(expiry("SET k v EXAT 7"), Expiry::At(7000));
        assert_eq!(expiry("SET k v KEEPTTL GET XX"), Expiry::Keep);
        for (invalid, part) in [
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
            let (Err(error) | Ok(Command::Invalid(error))) = parsed(invalid) else { panic!("{invalid} is valid") };
            let error = error.to_string();
            assert!(error.contains(part) && error.starts_with("ERR "), "{invalid}: {error}");
        }
    }

    #[test]
    fn expire_accepts_past_and_future_times() {
        assert_eq!(on_key("EXPIRE k -5"), SingleKeyCommand::Expire(Expiry::AlreadyExpired, ExpireCondition::Always));
        assert_eq!(
            on_key("EXPIREAT k 1003 GT"),
            SingleKeyCommand::Expire(Expiry::At(1_003_000), ExpireCondition::NewTtlIsLonger)
        );
        assert_eq!(on_key("PEXPIRE k 30"), SingleKeyCommand::Expire(Expiry::AfterMillis(30), ExpireCondition::Always));
        assert_eq!(on_key("GETEX k PERSIST"), SingleKeyCommand::GetAndExpire(Expiry::Forever));
    }
}
