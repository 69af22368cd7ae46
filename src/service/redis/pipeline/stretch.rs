//! Chooses which pipelined commands form the next command group, which takes effect atomically.

use std::collections::BTreeSet;

use crate::{
    env::Env,
    front::Front,
    redis::{
        batch::Batch,
        draft::{OnKeys, check_parts, is_read},
        name::Name,
        on_key::OnKey,
        pace::{Pace, Stretch},
        slot::Clock,
    },
    threshold::{Threshold, threshold},
    types::{ClusterVersion, ShardId},
};

/// The maximum total size in bytes of the keys and values that a command group sends.
pub(super) const STRETCH_BYTES_MAX: Threshold<usize> = threshold!("pipeline-stretch-bytes", 512 << 10);

/// A pipelined command, with the properties that determine which commands it can be grouped with.
pub(super) struct Pipelined<'a> {
    /// The index of the command in the pipeline.
    pub place: usize,
    pub on_keys: &'a OnKeys,
    /// The shard of the command's first key, if its route is known.
    pub shard: Option<ShardId>,
    /// The shards of the command's keys outside `shard`, possibly with duplicates.
    pub other_shards: Vec<Option<ShardId>>,
    /// Whether the command is a write that a shard can evaluate, so that its keys need not be read first.
    pub is_plain: bool,
    /// Whether the command may be grouped with others. A command that is going to be rejected runs alone, so that it
    /// gets its own error.
    may_join: bool,
}

impl<'a> Pipelined<'a> {
    pub fn describe<E: Env>(commands: &'a [(Name, OnKeys)], batch: &Batch<E>) -> Vec<Pipelined<'a>> {
        let keys = commands.iter().flat_map(|(_, (parts, _))| parts).map(|(key, _)| key);
        let mut shards = batch.front.shards_of(keys).into_iter();
        let clock = batch.clock();
        let mut described = Vec::with_capacity(commands.len());
        for (place, (_, on_keys)) in commands.iter().enumerate() {
            let may_join = is_accepted(on_keys, &batch.front);
            described.push(Pipelined::new(place, on_keys, &mut shards, clock, may_join));
        }
        described
    }

    /// Describes one command, consuming one item of `shards` for each of its keys.
    fn new(
        place: usize,
        on_keys: &'a OnKeys,
        shards: &mut impl Iterator<Item = Option<ShardId>>,
        clock: Clock,
        may_join: bool,
    ) -> Pipelined<'a> {
        let (parts, _) = on_keys;
        let mut shards = shards.take(parts.len());
        let shard = shards.next().flatten();
        let other_shards = shards.filter(|other| *other != shard).collect();
        let is_plain = !is_read(on_keys) && parts.iter().all(|(key, part)| part.step(key, clock).is_some());
        Pipelined { place, on_keys, shard, other_shards, is_plain, may_join }
    }
}

fn is_accepted<E: Env>((parts, _): &OnKeys, front: &Front<E>) -> bool {
    parts.iter().all(|(key, part)| front.may_share_request(key, part.is_read()))
        && check_parts(parts, &front.limits).is_ok()
}

/// The cluster's support for a single shard command that writes the same key several times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rewrites {
    /// Only programs without conditions are supported.
    Plain,
    Conditional,
}

impl Rewrites {
    pub fn of<E: Env>(front: &Front<E>) -> Rewrites {
        if front.knows(ClusterVersion::SAFE_DEFAULTS) { Rewrites::Conditional } else { Rewrites::Plain }
    }
}

impl Stretch {
    /// Returns the longest valid command group at the start of `lane`. It always has at least one command.
    pub(super) fn choose(lane: &[&Pipelined], pace: &Pace, supported: Rewrites, clock: Clock) -> Stretch {
        let mut chosen = Stretch { commands: 1, keys: lane[0].on_keys.0.len(), is_one_shard: true, rewrites: false };
        let mut longer = Stretch { commands: 0, keys: 0, ..chosen };
        let mut written = BTreeSet::new();
        let mut bytes = 0;
        let mut has_second_value = false;
        let mut has_multi_key_write = false;
        let mut are_all_plain = true;
        for command in lane {
            let (parts, _) = command.on_keys;
            longer.commands += 1;
            longer.keys += parts.len();
            longer.is_one_shard &= command.shard == lane[0].shard && command.other_shards.is_empty();
            if !command.may_join || longer.keys > pace.keys_max(longer.is_one_shard) {
                break;
            }
            for (key, part) in parts {
                bytes += key.len() + part.bytes();
                if !part.is_read() && !written.insert(key) {
                    longer.rewrites = true;
                    has_second_value |= !keeps_value(part, clock);
                }
            }
            has_multi_key_write |= parts.len() > 1 && !is_read(command.on_keys);
            are_all_plain &= command.is_plain;
            let can_run = if longer.is_one_shard {
                // A shard runs repeated writes to a key step by step and may stop after any step, which would break the
                // atomicity of an `MSET`.
                let is_supported = supported == Rewrites::Conditional || are_all_plain;
                !longer.rewrites || is_supported && !has_multi_key_write
            } else {
                // A multi-shard transaction applies only one change per key, so watchers would miss the first of two
                // values.
                !has_second_value
            };
            if !can_run || bytes > STRETCH_BYTES_MAX.get() {
                break;
            }
            chosen = longer;
        }
        chosen
    }

    /// Returns whether the shard runs this command group step by step, so that each write gets its own version and
    /// watch event.
    pub(super) fn is_stepwise(&self) -> bool {
        self.is_one_shard && self.rewrites
    }
}

/// Returns whether `write` leaves the value alone, and changes at most the TTL.
fn keeps_value(write: &OnKey, clock: Clock) -> bool {
    match write {
        OnKey::Expire(expiry, _) | OnKey::GetAndExpire(expiry) => expiry.ttl(clock).is_some(),
        OnKey::Persist => true,
        _ => false,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::redis::{
        draft::KeyCommand,
        pace::Order,
        parse::{Command, parse},
    };

    pub const CLOCK: Clock = Clock { unix: 400 };

    pub fn parsed(pipeline: &'static str) -> Vec<OnKeys> {
        let command = |text: &'static str| match parse(&Vec::from_iter(text.split(' ').map(Bytes::from)), 0) {
            Ok(Command::OnKeys(_, KeyCommand::Each(on_keys))) => on_keys,
            other => panic!("{text}: {other:?}"),
        };
        pipeline.split("; ").map(command).collect()
    }

    /// Describes test commands, using the first byte of each key as its shard id.
    pub fn described(commands: &[OnKeys]) -> Vec<Pipelined<'_>> {
        let mut shards = commands.iter().flat_map(|(parts, _)| parts).map(|(key, _)| Some(ShardId(key[0].into())));
        let describe = |(place, on_keys)| Pipelined::new(place, on_keys, &mut shards, CLOCK, true);
        commands.iter().enumerate().map(describe).collect()
    }

    /// Returns the number of commands in the first command group, and whether it runs step by step.
    fn first(pipeline: &'static str, supported: Rewrites) -> (usize, bool) {
        let commands = parsed(pipeline);
        let commands = described(&commands);
        let stretch = Stretch::choose(&Vec::from_iter(&commands), &Pace::new(Order::Connection), supported, CLOCK);
        (stretch.commands, stretch.is_stepwise())
    }

    #[test]
    fn a_stretch_across_shards_ends_before_the_second_value_of_a_key() {
        let first = |pipeline| first(pipeline, Rewrites::Conditional);
        assert_eq!(first("SET a 1; EXPIRE a 9; GET a; MSET b 1 c 1; INCR a"), (4, false));
        assert_eq!(first("SET a 1; SET b 1; EXPIRE a -1"), (2, false));
        assert_eq!(first("INCR a; INCR a; SET b 1"), (2, true));
    }

    #[test]
    fn a_shard_rewrites_keys_step_by_step_as_far_as_its_version_allows() {
        let pipeline = "INCR a; INCR a; GET a; SET a 1 NX; MSET a1 1 a2 1";
        assert_eq!(first(pipeline, Rewrites::Conditional), (4, true));
        assert_eq!(first(pipeline, Rewrites::Plain), (2, true));
        assert_eq!(first("MSET a1 1 a2 1; GET a1; SET a3 1; SET a1 2", Rewrites::Conditional), (3, false));
    }
}
