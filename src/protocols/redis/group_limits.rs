//! Adapts the size of a connection's [command groups](super::pipeline), which each run atomically, to the contention
//! that they encounter.

use std::time::Duration;

use matrixkv_base::{
    config::Config,
    threshold::{Threshold, threshold},
    wire::PROGRAM_KEYS_MAX,
};

/// The maximum number of keys in a group of pipelined commands.
const GROUP_KEYS_MAX: Threshold<usize> = threshold!("pipeline-stretch-keys", PROGRAM_KEYS_MAX);
/// The maximum number of keys in the next group of pipelined commands after a group has failed. Merely halving the
/// group would lock hundreds of keys in vain several times in a row.
const GROUP_KEYS_AFTER_FAILURE_MAX: usize = 16;
/// How long a pipelined command may be retried as part of a group of commands. After that it runs alone, with most of
/// its timeout still left.
const COMMAND_GROUP_RETRY_TIMEOUT: Duration = Duration::from_millis(500);
/// If a group of pipelined commands on several shards takes this long, the next one gets half as many keys, so that it
/// does not time out.
const SLOW_COMMAND_GROUP_THRESHOLD: Duration = Duration::from_millis(1250);
/// After each round of attempts, the key limit of single-shard command groups grows by `limit /
/// SINGLE_SHARD_GROWTH_DIVISOR`. Growth is fast, since a failed single-shard group wastes only one request.
const SINGLE_SHARD_GROWTH_DIVISOR: usize = 4;
/// After each round of attempts, the key limit of multi-shard command groups grows by `limit /
/// MULTI_SHARD_GROWTH_DIVISOR`. Growth is slow, since a failed multi-shard group has also taken locks in vain. At this
/// rate, about one attempt in twelve conflicts under contention.
const MULTI_SHARD_GROWTH_DIVISOR: usize = 16;
/// The fixed-point scale of the limit on keys per group of pipelined commands. Counting fractions of a key lets a low
/// limit grow slowly.
const KEY_LIMIT_FIXED_POINT_SCALE: usize = 64;

/// The setting `redis.pipeline-order`: whether a connection's commands take effect in the order they were sent across
/// all shards, or only within each shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PipelineOrder {
    /// All commands of a connection take effect in order.
    PerConnection,
    /// Two commands take effect in the order they were sent only if they have keys in the same shard.
    PerShard,
}

impl PipelineOrder {
    pub fn from_config(config: &Config) -> PipelineOrder {
        if config.redis_pipeline_order == "shard" { PipelineOrder::PerShard } else { PipelineOrder::PerConnection }
    }
}

/// A group of consecutive pipelined commands that take effect atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CommandGroup {
    pub command_count: usize,
    /// The number of keys in the commands, counting duplicates.
    pub key_count: usize,
    pub is_one_shard: bool,
    /// Whether the commands may write the same key more than once.
    pub has_repeated_key_writes: bool,
}

/// The limits on grouping a connection's pipelined commands: which commands must keep their order
/// (`redis.pipeline-order`), and adaptive limits on the number of keys in a group that runs atomically.
#[derive(Clone, Copy, Debug)]
pub(super) struct PipelineLimits {
    pub order: PipelineOrder,
    single_shard_key_limit: GroupKeyLimit,
    multi_shard_key_limit: GroupKeyLimit,
}

/// The maximum number of keys in a group of pipelined commands, as a fixed-point number scaled by
/// [`KEY_LIMIT_FIXED_POINT_SCALE`].
#[derive(Clone, Copy, Debug)]
struct GroupKeyLimit(usize);

impl GroupKeyLimit {
    fn grow_by_fraction(&mut self, divisor: usize) {
        self.0 = (self.0 + self.0 / divisor).min(GROUP_KEYS_MAX.get() * KEY_LIMIT_FIXED_POINT_SCALE);
    }

    fn lower_to(&mut self, keys: usize) {
        self.0 = self.0.min(keys.max(1) * KEY_LIMIT_FIXED_POINT_SCALE);
    }
}

impl PipelineLimits {
    pub fn new(order: PipelineOrder) -> PipelineLimits {
        let longest = GroupKeyLimit(GROUP_KEYS_MAX.get() * KEY_LIMIT_FIXED_POINT_SCALE);
        PipelineLimits { order, single_shard_key_limit: longest, multi_shard_key_limit: longest }
    }

    /// Returns the maximum number of keys in the next group of pipelined commands. Groups whose keys are all in one
    /// shard (`is_one_shard`) have a separate limit from groups that span shards.
    pub fn keys_max(&self, is_one_shard: bool) -> usize {
        let limit = if is_one_shard { self.single_shard_key_limit } else { self.multi_shard_key_limit };
        limit.0 / KEY_LIMIT_FIXED_POINT_SCALE
    }

    /// Adjusts the size limits after a round of attempts. Each attempt is a group of pipelined commands, given with the
    /// number of its commands that completed. `waited` is how long the first command has been waiting. If a group
    /// completed no command, the next group is smaller, so that retries terminate.
    pub fn adjust_after_attempts(&mut self, attempts: impl Iterator<Item = (CommandGroup, usize)>, waited: Duration) {
        self.single_shard_key_limit.grow_by_fraction(SINGLE_SHARD_GROWTH_DIVISOR);
        self.multi_shard_key_limit.grow_by_fraction(MULTI_SHARD_GROWTH_DIVISOR);
        for (group, completed) in attempts.filter(|(group, _)| group.command_count > 1) {
            if completed == 0 && waited >= COMMAND_GROUP_RETRY_TIMEOUT {
                self.single_shard_key_limit.lower_to(1);
                self.multi_shard_key_limit.lower_to(1);
            } else if completed < group.command_count {
                let limit =
                    if group.is_one_shard { &mut self.single_shard_key_limit } else { &mut self.multi_shard_key_limit };
                limit.lower_to((group.key_count / 2).min(GROUP_KEYS_AFTER_FAILURE_MAX).max(completed));
            } else if !group.is_one_shard && waited >= SLOW_COMMAND_GROUP_THRESHOLD {
                self.multi_shard_key_limit.lower_to(group.key_count / 2);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one attempt of a multi-shard group of commands of the maximum size, and returns the new size limit.
    fn key_limit_after_attempt(pipeline_limits: &mut PipelineLimits, succeeds: bool, waited: Duration) -> usize {
        let keys = pipeline_limits.keys_max(false);
        let group =
            CommandGroup { command_count: keys, key_count: keys, is_one_shard: false, has_repeated_key_writes: false };
        pipeline_limits.adjust_after_attempts([(group, if succeeds { keys } else { 0 })].into_iter(), waited);
        pipeline_limits.keys_max(false)
    }

    #[test]
    fn groups_shrink_quickly_on_conflicts_and_grow_slowly() {
        let mut pipeline_limits = PipelineLimits::new(PipelineOrder::PerConnection);
        assert_eq!(
            [(); 5].map(|()| key_limit_after_attempt(&mut pipeline_limits, false, Duration::ZERO)),
            [16, 8, 4, 2, 1]
        );
        assert_eq!(pipeline_limits.keys_max(true), PROGRAM_KEYS_MAX, "one shard's commands still share a request");
        let limits = [(); 130].map(|()| key_limit_after_attempt(&mut pipeline_limits, true, Duration::ZERO));
        assert_eq!((limits[10], limits[129]), (1, PROGRAM_KEYS_MAX));
        assert_eq!(
            key_limit_after_attempt(&mut pipeline_limits, true, SLOW_COMMAND_GROUP_THRESHOLD),
            PROGRAM_KEYS_MAX / 2
        );
        assert_eq!(key_limit_after_attempt(&mut pipeline_limits, false, COMMAND_GROUP_RETRY_TIMEOUT), 1);
    }
}
