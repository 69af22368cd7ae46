//! Chooses which pipelined commands form the next command group, which takes effect atomically.

use std::collections::BTreeSet;

use matrixkv_base::{
    threshold::{Threshold, threshold},
    types::{ClusterVersion, ShardId},
};
use matrixkv_node::gateway::Gateway;

use crate::{
    batch::CommandBatch,
    draft::{PerKeyCommand, check_part_sizes, is_read},
    group_limits::{CommandGroup, PipelineLimits},
    name::CommandName,
    single_key::SingleKeyCommand,
    slot::WallClockReading,
};

/// The maximum total size in bytes of the keys and values that one group of pipelined commands sends to the shards.
pub(super) const GROUP_BYTES_MAX: Threshold<usize> = threshold!("pipeline-stretch-bytes", 512 << 10);

/// A pipelined command, with the properties that determine which commands it can be grouped with.
pub(super) struct PipelinedCommand<'a> {
    /// The index of the command in the pipeline.
    pub index: usize,
    pub command: &'a PerKeyCommand,
    /// The shard of the command's first key, if its route is known.
    pub shard: Option<ShardId>,
    /// The shards of the command's remaining keys, where they differ from the shard of its first key. May contain
    /// duplicates.
    pub shards_of_other_keys: Vec<Option<ShardId>>,
    /// Whether the command is a write that a shard can evaluate, so that its keys need not be read first.
    pub is_plain_write: bool,
    /// Whether the command may be grouped with others. A command that is going to be rejected runs alone, so that it
    /// gets its own error.
    can_be_grouped: bool,
}

impl<'a> PipelinedCommand<'a> {
    pub fn from_commands(
        commands: &'a [(CommandName, PerKeyCommand)],
        batch: &CommandBatch,
    ) -> Vec<PipelinedCommand<'a>> {
        let keys = commands.iter().flat_map(|(_, (parts, _))| parts).map(|(key, _)| key);
        let mut shards = batch.gateway.shards_of(keys).into_iter();
        let clock = batch.clock();
        let mut described = Vec::with_capacity(commands.len());
        for (index, (_, on_keys)) in commands.iter().enumerate() {
            let can_be_grouped = passes_access_and_size_checks(on_keys, &batch.gateway);
            described.push(PipelinedCommand::new(index, on_keys, &mut shards, clock, can_be_grouped));
        }
        described
    }

    /// Collects the properties of one pipelined command that decide how it can be grouped with others. `shards` yields
    /// the shard of each key in the pipeline, and this takes one item for each key of the command.
    fn new(
        index: usize,
        command: &'a PerKeyCommand,
        shards: &mut impl Iterator<Item = Option<ShardId>>,
        clock: WallClockReading,
        can_be_grouped: bool,
    ) -> PipelinedCommand<'a> {
        let (parts, _) = command;
        let mut shards = shards.take(parts.len());
        let shard = shards.next().flatten();
        let other_shards = shards.filter(|other| *other != shard).collect();
        let is_plain_write =
            !is_read(command) && parts.iter().all(|(key, part)| part.to_txn_step(key, clock).is_some());
        PipelinedCommand { index, command, shard, shards_of_other_keys: other_shards, is_plain_write, can_be_grouped }
    }
}

fn passes_access_and_size_checks((parts, _): &PerKeyCommand, gateway: &Gateway) -> bool {
    parts.iter().all(|(key, part)| gateway.may_batch_command_on(key, part.is_read()))
        && check_part_sizes(parts, &gateway.limits).is_ok()
}

/// Which kinds of transaction may write the same key several times within one shard. This depends on the cluster
/// version, and limits which pipelined commands can be grouped into one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepeatedKeyWriteSupport {
    /// Only a transaction that has no conditions may write the same key more than once.
    InUnconditionalTransactionsOnly,
    InAllTransactions,
}

impl RepeatedKeyWriteSupport {
    pub fn from_cluster_version(gateway: &Gateway) -> RepeatedKeyWriteSupport {
        if gateway.supports_version(ClusterVersion::RELEASE_0_2_0) {
            RepeatedKeyWriteSupport::InAllTransactions
        } else {
            RepeatedKeyWriteSupport::InUnconditionalTransactionsOnly
        }
    }
}

impl CommandGroup {
    /// Returns the longest prefix of `lane` (a sequence of pipelined commands that must run in order) that can run as
    /// one atomic group. The group always has at least one command.
    pub(super) fn longest_atomic_prefix(
        lane: &[&PipelinedCommand],
        limits: &PipelineLimits,
        supported: RepeatedKeyWriteSupport,
        clock: WallClockReading,
    ) -> CommandGroup {
        let mut chosen = CommandGroup {
            command_count: 1,
            key_count: lane[0].command.0.len(),
            is_one_shard: true,
            has_repeated_key_writes: false,
        };
        let mut longer = CommandGroup { command_count: 0, key_count: 0, ..chosen };
        let mut written = BTreeSet::new();
        let mut bytes = 0;
        let mut has_second_value = false;
        let mut has_multi_key_write = false;
        let mut are_all_plain = true;
        for command in lane {
            let (parts, _) = command.command;
            longer.command_count += 1;
            longer.key_count += parts.len();
            longer.is_one_shard &= command.shard == lane[0].shard && command.shards_of_other_keys.is_empty();
            if !command.can_be_grouped || longer.key_count > limits.keys_max(longer.is_one_shard) {
                break;
            }
            for (key, part) in parts {
                bytes += key.len() + part.value_argument_bytes();
                if !part.is_read() && !written.insert(key) {
                    longer.has_repeated_key_writes = true;
                    has_second_value |= !changes_only_ttl(part, clock);
                }
            }
            has_multi_key_write |= parts.len() > 1 && !is_read(command.command);
            are_all_plain &= command.is_plain_write;
            let can_run = if longer.is_one_shard {
                // A group of commands that writes a key twice must not also contain a multi-key write. A shard runs
                // such a group one write at a time and may stop after any of them, which could leave an `MSET` partly
                // applied.
                let is_supported = supported == RepeatedKeyWriteSupport::InAllTransactions || are_all_plain;
                !longer.has_repeated_key_writes || is_supported && !has_multi_key_write
            } else {
                // End the group before a key is given a second value. A multi-shard transaction applies only one change
                // per key, so watchers would miss the first value.
                !has_second_value
            };
            if !can_run || bytes > GROUP_BYTES_MAX.get() {
                break;
            }
            chosen = longer;
        }
        chosen
    }

    /// Returns whether the shard runs this group of commands one write at a time, so that each write gets its own
    /// version and watch event.
    pub(super) fn runs_writes_one_by_one(&self) -> bool {
        self.is_one_shard && self.has_repeated_key_writes
    }
}

/// Returns whether `write` leaves the value alone, and changes at most the TTL.
fn changes_only_ttl(write: &SingleKeyCommand, clock: WallClockReading) -> bool {
    match write {
        SingleKeyCommand::Expire(expiry, _) | SingleKeyCommand::GetAndExpire(expiry) => expiry.ttl(clock).is_some(),
        SingleKeyCommand::Persist => true,
        _ => false,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        draft::KeyCommand,
        group_limits::PipelineOrder,
        parse::{Command, parse},
    };

    pub const CLOCK: WallClockReading = WallClockReading { unix_millis: 400 };

    pub fn parse_pipeline(pipeline: &'static str) -> Vec<PerKeyCommand> {
        let command = |text: &'static str| match parse(&Vec::from_iter(text.split(' ').map(Bytes::from)), 0) {
            Ok(Command::OnKeys(_, KeyCommand::PerKey(on_keys))) => on_keys,
            other => panic!("{text}: {other:?}"),
        };
        pipeline.split("; ").map(command).collect()
    }

    /// Wraps each test command in a `PipelinedCommand`, using the first byte of each key as the id of that key's shard.
    pub fn to_pipelined_commands(commands: &[PerKeyCommand]) -> Vec<PipelinedCommand<'_>> {
        let mut shards = commands.iter().flat_map(|(parts, _)| parts).map(|(key, _)| Some(ShardId(key[0].into())));
        let describe = |(index, on_keys)| PipelinedCommand::new(index, on_keys, &mut shards, CLOCK, true);
        commands.iter().enumerate().map(describe).collect()
    }

    /// Splits the test `pipeline` into groups of commands that run atomically. Returns the number of commands in the
    /// first group, and whether that group runs its writes one by one.
    fn first_group(pipeline: &'static str, supported: RepeatedKeyWriteSupport) -> (usize, bool) {
        let commands = parse_pipeline(pipeline);
        let commands = to_pipelined_commands(&commands);
        let group = CommandGroup::longest_atomic_prefix(
            &Vec::from_iter(&commands),
            &PipelineLimits::new(PipelineOrder::PerConnection),
            supported,
            CLOCK,
        );
        (group.command_count, group.runs_writes_one_by_one())
    }

    #[test]
    fn multi_shard_group_ends_before_a_key_gets_a_second_value() {
        let first = |pipeline| first_group(pipeline, RepeatedKeyWriteSupport::InAllTransactions);
        assert_eq!(first("SET a 1; EXPIRE a 9; GET a; MSET b 1 c 1; INCR a"), (4, false));
        assert_eq!(first("SET a 1; SET b 1; EXPIRE a -1"), (2, false));
        assert_eq!(first("INCR a; INCR a; SET b 1"), (2, true));
    }

    #[test]
    fn repeated_writes_run_stepwise_if_the_cluster_version_allows() {
        let pipeline = "INCR a; INCR a; GET a; SET a 1 NX; MSET a1 1 a2 1";
        assert_eq!(first_group(pipeline, RepeatedKeyWriteSupport::InAllTransactions), (4, true));
        assert_eq!(first_group(pipeline, RepeatedKeyWriteSupport::InUnconditionalTransactionsOnly), (2, true));
        assert_eq!(
            first_group("MSET a1 1 a2 1; GET a1; SET a3 1; SET a1 2", RepeatedKeyWriteSupport::InAllTransactions),
            (3, false)
        );
    }
}
