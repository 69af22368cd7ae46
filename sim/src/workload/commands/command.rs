//! The Redis commands on keys: their arguments, their effects, and how to interpret their replies.

use std::time::Duration;

use bytes::Bytes;
use matrixkv::wire::{PROGRAM_KEYS_MAX, When};

use super::worker::{Actions, Claims, Keys, Worker};
use crate::{
    check::model::{Action, Claim, Ttl, TtlIf},
    client::resp::Reply,
    cluster::Cluster,
    knobs::pick,
};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The read makes the write conditional, so the node repeats the script after a conflict.
const SET_SCRIPT: &str = "redis.call('GET', KEYS[1]) return redis.call('SET', KEYS[1], ARGV[1])";

/// A command on keys.
#[derive(Clone)]
pub(super) struct Command {
    pub words: Vec<Bytes>,
    /// One action for each key that the command names, with the key's slot.
    pub actions: Actions,
    shape: Shape,
}

/// How to interpret a reply.
#[derive(Clone, Copy)]
enum Shape {
    /// `OK`, or nil if the condition does not hold.
    Ok,
    /// 1, or 0 if the condition does not hold.
    Flag,
    /// The value before the command.
    Old,
    /// A list of the values.
    Values,
    Part(i64, i64),
    /// The value's length after the command.
    Length,
    Type,
    /// The number of keys that existed.
    Count,
    Integer,
    Float,
    /// The remaining TTL in this unit. If the node's time is given, the reply is the absolute expiry time instead.
    Left(Duration, Option<Duration>),
}

/// The context needed to interpret a reply.
#[derive(Clone, Copy)]
pub(super) struct ReplyContext {
    /// When the request was sent, and when its reply was received.
    pub times: (Duration, Duration),
    /// The version of the protocol.
    pub version: u8,
    /// How far the node's clock may have advanced since the connection requested its time.
    pub passed: Duration,
}

/// Builds the words of a command from any mix of strings and bytes.
macro_rules! words {
    ($($word:expr),*) => { vec![$(bytes::Bytes::copy_from_slice(AsRef::<[u8]>::as_ref(&$word))),*] };
}
pub(super) use words;

impl Command {
    /// Returns a plain `SET` of the key in `slot`.
    pub fn set(keys: &Keys, slot: usize, value: Bytes) -> Command {
        let words = words!["SET", keys[slot].name, value];
        Command { words, actions: vec![(slot, Action::Put(value, When::Always, Ttl::Forever))], shape: Shape::Ok }
    }

    /// Returns a `GETSET`, which the node runs as a read followed by a conditional write.
    pub fn get_and_set(keys: &Keys, slot: usize, value: Bytes) -> Command {
        Command {
            words: words!["GETSET", keys[slot].name, value],
            shape: Shape::Old,
            ..Command::set(keys, slot, value)
        }
    }

    pub fn set_by_script(keys: &Keys, slot: usize, value: Bytes) -> Command {
        Command { words: words!["EVAL", SET_SCRIPT, "1", keys[slot].name, value], ..Command::set(keys, slot, value) }
    }

    pub fn get(keys: &Keys, slot: usize) -> Command {
        Command { words: words!["GET", keys[slot].name], actions: vec![(slot, Action::Read)], shape: Shape::Old }
    }

    /// Returns a `DEL` of the key in `slot`.
    pub fn delete(keys: &Keys, slot: usize) -> Command {
        let actions = vec![(slot, Action::Remove(When::Present))];
        Command { words: words!["DEL", keys[slot].name], actions, shape: Shape::Count }
    }
}

impl<G: Cluster> Worker<G> {
    /// Draws a random command. `time` is the node's Unix time, if the connection has requested it.
    pub fn draw_command(&mut self, keys: &Keys, time: Option<Duration>) -> Command {
        if self.rng.chance(0.12) {
            return self.draw_on_several(keys);
        }
        let slot = self.draw_slot();
        self.draw_on_one(keys, slot, time)
    }

    pub fn draw_on_one(&mut self, keys: &Keys, slot: usize, time: Option<Duration>) -> Command {
        let (mut words, action, shape) = match self.rng.below(22) {
            0..5 => self.draw_read(time),
            5..7 => self.draw_left(time),
            7..12 => self.draw_set(time),
            12..16 => self.draw_edit(),
            16..19 => self.draw_expire(time),
            19..21 => self.draw_if_value(&keys[slot].value),
            _ => match pick(&mut self.rng, &["DEL", "UNLINK", "GETDEL"]) {
                "GETDEL" => (words!["GETDEL"], Action::Remove(When::Present), Shape::Old),
                name => (words![name], Action::Remove(When::Present), Shape::Count),
            },
        };
        if self.rng.chance(0.1) {
            words[0] = words[0].to_ascii_lowercase().into();
        }
        words.insert(1, keys[slot].name.clone());
        Command { words, actions: vec![(slot, action)], shape }
    }

    /// Draws a read command. Like the following functions, it returns the command's words without the key.
    fn draw_read(&mut self, time: Option<Duration>) -> (Vec<Bytes>, Action, Shape) {
        let names =
            ["GET", "GET", "GET", "GETEX", "MGET", "GETRANGE", "SUBSTR", "STRLEN", "TYPE", "EXISTS", "TOUCH", ""];
        let name = pick(&mut self.rng, &names);
        let (words, shape) = match name {
            "GET" | "GETEX" => (words![name], Shape::Old),
            "MGET" => (words![name], Shape::Values),
            "GETRANGE" | "SUBSTR" => {
                // Versions of Redis differ on an end that lies before the first byte.
                let (from, to) = (self.rng.below(16) as i64 - 8, self.rng.below(12) as i64 - 1);
                (words![name, from.to_string(), to.to_string()], Shape::Part(from, to))
            }
            "STRLEN" => (words![name], Shape::Length),
            "TYPE" => (words![name], Shape::Type),
            "EXISTS" | "TOUCH" => (words![name], Shape::Count),
            _ => return self.draw_left(time),
        };
        (words, Action::Read, shape)
    }

    fn draw_left(&mut self, time: Option<Duration>) -> (Vec<Bytes>, Action, Shape) {
        let (prefix, unit) = self.draw_unit();
        let name = format!("{prefix}{}", if time.is_some() { "EXPIRETIME" } else { "TTL" });
        (words![name], Action::Read, Shape::Left(unit, time))
    }

    fn draw_unit(&mut self) -> (&'static str, Duration) {
        pick(&mut self.rng, &[("", SECOND), ("P", MILLISECOND)])
    }

    /// Draws a TTL, and returns it with its command argument in `unit`s. If `time` is given, the argument is a Unix
    /// time.
    fn draw_ttl(&mut self, unit: Duration, time: Option<Duration>) -> (Ttl, String) {
        let units = |span: Duration| (span.as_millis() / unit.as_millis()) as u64;
        let Some(time) = time else {
            let ttl = self.draw_ttl_length(unit);
            return (Ttl::For(ttl), units(ttl).to_string());
        };
        if self.rng.chance(0.2) {
            return (Ttl::Over, units(time - self.draw_days()).to_string());
        }
        let end = units(time + self.draw_days());
        let millis = end * unit.as_millis() as u64;
        (Ttl::Until(Duration::from_millis(millis) - time, millis), end.to_string())
    }

    /// Draws a TTL as an option of `SET` or `GETEX`.
    fn draw_ttl_option(&mut self, time: Option<Duration>) -> (Ttl, Vec<Bytes>) {
        let (name, unit) = pick(&mut self.rng, &[("EX", SECOND), ("PX", MILLISECOND)]);
        let (ttl, number) = self.draw_ttl(unit, time);
        (ttl, words![format!("{name}{}", if time.is_some() { "AT" } else { "" }), number])
    }

    fn draw_set(&mut self, time: Option<Duration>) -> (Vec<Bytes>, Action, Shape) {
        let value = self.draw_value();
        let put = |when, ttl| Action::Put(value.clone(), when, ttl);
        match self.rng.below(12) {
            0 => {
                (words![pick(&mut self.rng, &["SETNX", "MSETNX"]), value], put(When::Absent, Ttl::Forever), Shape::Flag)
            }
            1 => (words!["GETSET", value], put(When::Always, Ttl::Forever), Shape::Old),
            2 => (words![pick(&mut self.rng, &["SET", "MSET"]), value], put(When::Always, Ttl::Forever), Shape::Ok),
            3 | 4 => {
                let (prefix, unit) = self.draw_unit();
                let (ttl, number) = self.draw_ttl(unit, None);
                (words![format!("{prefix}SETEX"), number, value], put(When::Always, ttl), Shape::Ok)
            }
            _ => {
                let conditions = [(When::Always, None), (When::Absent, Some("NX")), (When::Present, Some("xx"))];
                let (when, condition) = pick(&mut self.rng, &conditions);
                let (shape, get) =
                    pick(&mut self.rng, &[(Shape::Ok, None), (Shape::Ok, None), (Shape::Old, Some("GET"))]);
                let (ttl, option) = match self.rng.below(4) {
                    0 => (Ttl::Forever, Vec::new()),
                    1 => (Ttl::Keep, words!["KEEPTTL"]),
                    _ => self.draw_ttl_option(time),
                };
                let flags = condition.into_iter().chain(get).map(Bytes::from);
                (words!["SET", value].into_iter().chain(flags).chain(option).collect(), put(when, ttl), shape)
            }
        }
    }

    fn draw_if_value(&mut self, expected: &Bytes) -> (Vec<Bytes>, Action, Shape) {
        let (value, (ttl, option)) = (self.draw_value(), self.draw_ttl_option(None));
        let (words, action, shape) = match self.rng.below(3) {
            0 => (words!["DELIFEQ", expected], Action::Remove(When::Present), Shape::Flag),
            1 => (
                words!["SET", value, "IFEQ", expected, "GET"],
                Action::Put(value, When::Always, Ttl::Forever),
                Shape::Old,
            ),
            _ => {
                let words = [words!["SET", value, "IFEQ", expected], option].concat();
                (words, Action::Put(value, When::Always, ttl), Shape::Ok)
            }
        };
        (words, Action::IfValue(expected.clone(), Box::new(action)), shape)
    }

    fn draw_edit(&mut self) -> (Vec<Bytes>, Action, Shape) {
        let (by, text) = (self.rng.below(40) as i64 - 20, self.draw_text());
        match self.rng.below(9) {
            0 => (words!["INCR"], Action::Add(1), Shape::Integer),
            1 => (words!["DECR"], Action::Add(-1), Shape::Integer),
            2 => (words!["INCRBY", by.to_string()], Action::Add(by), Shape::Integer),
            3 => (words!["DECRBY", by.to_string()], Action::Add(-by), Shape::Integer),
            4 | 5 => {
                // Quarters are exact in binary and in decimal.
                let by = by as f64 / 4.0;
                (words!["INCRBYFLOAT", by.to_string()], Action::AddFloat(by), Shape::Float)
            }
            6 => (words!["APPEND", text], Action::Append(text), Shape::Length),
            _ => {
                let at = if self.rng.chance(0.1) { 1 << 30 } else { self.rng.below(12) as usize };
                let text = if self.rng.chance(0.1) { Bytes::new() } else { text };
                (words!["SETRANGE", at.to_string(), text], Action::SetRange(at, text), Shape::Length)
            }
        }
    }

    fn draw_expire(&mut self, time: Option<Duration>) -> (Vec<Bytes>, Action, Shape) {
        match self.rng.below(10) {
            0 | 1 => return (words!["PERSIST"], Action::Expire(Ttl::Forever, TtlIf::Limited), Shape::Flag),
            2 => return (words!["GETEX", "PERSIST"], Action::Expire(Ttl::Forever, TtlIf::Limited), Shape::Old),
            3 => {
                let (ttl, option) = self.draw_ttl_option(time);
                return ([words!["GETEX"], option].concat(), Action::Expire(ttl, TtlIf::Always), Shape::Old);
            }
            _ => {}
        }
        let conditions: [(TtlIf, &[&'static str]); 8] = [
            (TtlIf::Always, &[]),
            (TtlIf::Always, &[]),
            (TtlIf::Unlimited, &["NX"]),
            (TtlIf::Limited, &["XX"]),
            (TtlIf::Longer, &["GT"]),
            (TtlIf::Longer, &["XX", "GT"]),
            (TtlIf::Shorter, &["LT"]),
            (TtlIf::LimitedAndShorter, &["LT", "XX"]),
        ];
        let (condition, options) = pick(&mut self.rng, &conditions);
        let (prefix, unit) = self.draw_unit();
        let is_over = time.is_none() && self.rng.chance(0.1);
        let (ttl, number) = if is_over { (Ttl::Over, "-1".into()) } else { self.draw_ttl(unit, time) };
        let name = format!("{prefix}EXPIRE{}", if time.is_some() { "AT" } else { "" });
        let words = words![name, number].into_iter().chain(options.iter().copied().map(Bytes::from));
        (words.collect(), Action::Expire(ttl, condition), Shape::Flag)
    }

    /// Draws a command that names more keys than one request to a shard may lock. Only the client's own two keys can
    /// exist.
    pub fn draw_on_too_many(&mut self, keys: &Keys) -> Command {
        let name = pick(&mut self.rng, &["DEL", "UNLINK"]);
        let missing = (0..PROGRAM_KEYS_MAX).map(|number| Bytes::from(format!("{}none/{number}", keys[0].prefix)));
        let [first, last] = [0, 1].map(|slot| keys[slot].name.clone());
        let words = words![name, first].into_iter().chain(missing).chain([last]).collect();
        Command { words, actions: [0, 1].map(|slot| (slot, Action::Remove(When::Present))).into(), shape: Shape::Count }
    }

    /// Draws a command on two keys, which may be the same.
    fn draw_on_several(&mut self, keys: &Keys) -> Command {
        let slots = pick(&mut self.rng, &[[0, 1], [1, 0], [0, 1], [1, 0], [0, 0], [1, 1]]);
        let name = pick(&mut self.rng, &["MGET", "MGET", "MSET", "MSET", "DEL", "UNLINK", "EXISTS", "TOUCH"]);
        let (mut words, mut actions) = (words![name], Vec::new());
        for slot in slots {
            words.push(keys[slot].name.clone());
            let action = match name {
                "MSET" => {
                    let value = self.draw_value();
                    words.push(value.clone());
                    // If a key appears twice, its last value wins.
                    actions.retain(|(other, _)| *other != slot);
                    Action::Put(value, When::Always, Ttl::Forever)
                }
                "DEL" | "UNLINK" => Action::Remove(When::Present),
                _ => Action::Read,
            };
            actions.push((slot, action));
        }
        let shape = match name {
            "MGET" => Shape::Values,
            "MSET" => Shape::Ok,
            _ => Shape::Count,
        };
        Command { words, actions, shape }
    }
}

impl ReplyContext {
    /// Returns the bytes of a string reply, `Some(None)` for this protocol version's nil, and `None` for any other
    /// reply.
    fn text(self, reply: &Reply) -> Option<Option<Bytes>> {
        match (reply, self.version) {
            (Reply::Text(Some(text)), _) => Some(Some(text.clone())),
            (Reply::Text(None), 2) | (Reply::Null, 3) => Some(None),
            _ => None,
        }
    }
}

impl Command {
    /// Returns what `reply` claims about each action, or `None` if it is not a valid reply to this command.
    pub fn claims(&self, reply: &Reply, context: ReplyContext) -> Option<Claims> {
        let each = |claim: Claim| Some(vec![vec![claim]; self.actions.len()]);
        let number = if let Reply::Number(number) = reply { number.parse::<i64>().ok() } else { None };
        match (self.shape, reply) {
            (_, Reply::Error(why)) => each(Claim::Invalid).filter(|_| why.starts_with("ERR ")),
            (Shape::Ok, Reply::Status(word)) if word == "OK" => each(Claim::Done(true)),
            (Shape::Ok, _) => each(Claim::Done(false)).filter(|_| context.text(reply) == Some(None)),
            (Shape::Flag, _) => each(Claim::Done(number.filter(|number| matches!(number, 0 | 1))? == 1)),
            (Shape::Old, _) => each(Claim::Found(context.text(reply)?)),
            (Shape::Values, Reply::List(Some(values))) if values.len() == self.actions.len() => {
                values.iter().map(|value| Some(vec![Claim::Found(context.text(value)?)])).collect()
            }
            (Shape::Part(from, to), _) => each(Claim::Part(from, to, context.text(reply)??)),
            (Shape::Length, _) => each(Claim::Length(number?.try_into().ok()?)),
            (Shape::Type, Reply::Status(word)) if word == "string" || word == "none" => {
                each(Claim::Exists(word == "string"))
            }
            (Shape::Count, _) => self.counted(number?),
            (Shape::Integer, _) => each(Claim::Leaves(number?.to_string().into())),
            (Shape::Float, _) => each(Claim::Leaves(context.text(reply)??)),
            (Shape::Left(unit, time), _) => Some(vec![left(number?, unit, time, context)?]),
            (Shape::Values | Shape::Type, _) => None,
        }
    }

    fn counted(&self, count: i64) -> Option<Claims> {
        let exists = |is_there| vec![Claim::Exists(is_there)];
        match (&self.actions[..], count) {
            (all, 0) => Some(vec![exists(false); all.len()]),
            (all, _) if count == all.len() as i64 => Some(vec![exists(true); all.len()]),
            ([_, _], 1) => Some(vec![Vec::new(), vec![Claim::ExistsUnlikePrevious]]),
            _ => None,
        }
    }
}

/// Returns the claims of a reply to `TTL` or a related command.
fn left(number: i64, unit: Duration, time: Option<Duration>, context: ReplyContext) -> Option<Vec<Claim>> {
    let millis = |span: Duration| span.as_millis() as u64;
    let shown = match number {
        -2 => return Some(vec![Claim::Exists(false)]),
        -1 => return Some(vec![Claim::Exists(true), Claim::Left(None)]),
        _ => u64::try_from(number).ok()? * millis(unit),
    };
    // A reply in seconds is rounded to the nearest second.
    let (least, most) = (shown.saturating_sub(millis(unit) / 2), shown + millis(unit) / 2);
    let (earliest, latest) = time.map_or((0, 0), |time| (millis(time), millis(time + context.passed) + 1));
    let left = most.checked_sub(earliest).map(|most| least.saturating_sub(latest)..=most);
    Some(vec![if time.is_some() { Claim::Ends(least..=most, left) } else { Claim::Left(Some(left?)) }])
}
