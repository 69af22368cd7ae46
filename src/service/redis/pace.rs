//! Adapts the size of a connection's [command groups](super::pipeline), which each run atomically, to the contention
//! that they encounter.

use std::time::Duration;

use crate::{
    config::Config,
    threshold::{Threshold, threshold},
    wire::KEYS_MAX,
};

/// The maximum number of keys in a group of pipelined commands.
const STRETCH_KEYS_MAX: Threshold<usize> = threshold!("pipeline-stretch-keys", KEYS_MAX);
/// The maximum number of keys in the command group that follows a failed one. Halving alone would needlessly lock
/// hundreds of keys several times in a row.
const KEYS_AFTER_FAILURE_MAX: usize = 16;
/// How long a command may be retried together with others. After that it runs alone, with most of its timeout still
/// left.
const RETRY_TIME: Duration = Duration::from_millis(500);
/// The duration of a multi-shard command group at which its size limit is halved, so that the next one does not time
/// out.
const SLOW_COMMIT: Duration = Duration::from_millis(1250);
/// After a success, the key limit within one shard grows by one part in this many. Growth is fast, since a failure
/// there wastes only one request.
const GROWTH_WITHIN_SHARD: usize = 4;
/// After a success, the key limit across shards grows by one part in this many. Growth is slow, since a failure also
/// wastes locks. At this rate, about one attempt in twelve conflicts under contention.
const GROWTH_ACROSS_SHARDS: usize = 16;
/// The fixed-point scale of a key limit. Counting fractions of a key lets a low limit grow slowly.
const FRACTIONS: usize = 64;

/// The setting `redis.pipeline-order`, which specifies which commands of a connection keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// All commands of a connection take effect in order.
    Connection,
    /// Only commands that have keys in the same shard take effect in order.
    Shard,
}

impl Order {
    pub fn of(config: &Config) -> Order {
        if config.redis_pipeline_order == "shard" { Order::Shard } else { Order::Connection }
    }
}

/// A group of consecutive pipelined commands that take effect atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stretch {
    pub commands: usize,
    /// The number of keys in the commands, counting duplicates.
    pub keys: usize,
    pub is_one_shard: bool,
    /// Whether the commands may write the same key more than once.
    pub rewrites: bool,
}

/// A connection's pipeline order, and its adaptive limits on the number of keys in a command group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    pub order: Order,
    within_shard: Limit,
    across_shards: Limit,
}

/// The maximum number of keys in a command group, multiplied by [`FRACTIONS`].
#[derive(Clone, Copy, Debug)]
struct Limit(usize);

impl Limit {
    fn grow(&mut self, part: usize) {
        self.0 = (self.0 + self.0 / part).min(STRETCH_KEYS_MAX.get() * FRACTIONS);
    }

    fn lower_to(&mut self, keys: usize) {
        self.0 = self.0.min(keys.max(1) * FRACTIONS);
    }
}

impl Pace {
    pub fn new(order: Order) -> Pace {
        let longest = Limit(STRETCH_KEYS_MAX.get() * FRACTIONS);
        Pace { order, within_shard: longest, across_shards: longest }
    }

    /// Returns the maximum number of keys in the next command group.
    pub fn keys_max(&self, is_one_shard: bool) -> usize {
        let limit = if is_one_shard { self.within_shard } else { self.across_shards };
        limit.0 / FRACTIONS
    }

    /// Adjusts the limits after a round of concurrent command groups, each given with the number of its commands that
    /// completed. `waited` is how long the first command has been waiting. A group that completed no command makes the
    /// next one smaller, so retries terminate.
    pub fn adapt(&mut self, tries: impl Iterator<Item = (Stretch, usize)>, waited: Duration) {
        self.within_shard.grow(GROWTH_WITHIN_SHARD);
        self.across_shards.grow(GROWTH_ACROSS_SHARDS);
        for (stretch, answered) in tries.filter(|(stretch, _)| stretch.commands > 1) {
            if answered == 0 && waited >= RETRY_TIME {
                self.within_shard.lower_to(1);
                self.across_shards.lower_to(1);
            } else if answered < stretch.commands {
                let limit = if stretch.is_one_shard { &mut self.within_shard } else { &mut self.across_shards };
                limit.lower_to((stretch.keys / 2).min(KEYS_AFTER_FAILURE_MAX).max(answered));
            } else if !stretch.is_one_shard && waited >= SLOW_COMMIT {
                self.across_shards.lower_to(stretch.keys / 2);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a multi-shard command group of the maximum size, and returns the new limit.
    fn after(pace: &mut Pace, succeeds: bool, waited: Duration) -> usize {
        let keys = pace.keys_max(false);
        let stretch = Stretch { commands: keys, keys, is_one_shard: false, rewrites: false };
        pace.adapt([(stretch, if succeeds { keys } else { 0 })].into_iter(), waited);
        pace.keys_max(false)
    }

    #[test]
    fn conflicts_shorten_stretches_quickly_and_successes_lengthen_them_slowly() {
        let mut pace = Pace::new(Order::Connection);
        assert_eq!([(); 5].map(|()| after(&mut pace, false, Duration::ZERO)), [16, 8, 4, 2, 1]);
        assert_eq!(pace.keys_max(true), KEYS_MAX, "one shard's commands still share a request");
        let limits = [(); 130].map(|()| after(&mut pace, true, Duration::ZERO));
        assert_eq!((limits[10], limits[129]), (1, KEYS_MAX));
        assert_eq!(after(&mut pace, true, SLOW_COMMIT), KEYS_MAX / 2);
        assert_eq!(after(&mut pace, false, RETRY_TIME), 1);
    }
}
