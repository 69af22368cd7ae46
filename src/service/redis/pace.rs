//! Adapts the length of a connection's [stretches](super::pipeline) to the contention that they meet.

use std::time::Duration;

use crate::{
    config::Config,
    threshold::{Threshold, threshold},
    wire::KEYS_MAX,
};

/// Keys of the longest stretch.
const STRETCH_KEYS_MAX: Threshold<usize> = threshold!("pipeline-stretch-keys", KEYS_MAX);
/// Keys of the stretch after one that has failed, at most. Halving alone would lock hundreds of keys in vain, several
/// times in a row.
const KEYS_AFTER_FAILURE_MAX: usize = 16;
/// A command whose stretches have failed for this time runs alone, while most of its time is left.
const RETRY_TIME: Duration = Duration::from_millis(500);
/// A stretch across shards that takes this long is halved, before the next one runs out of time.
const SLOW_COMMIT: Duration = Duration::from_millis(1250);
/// A success adds this part to the limit within a shard, where a failure wastes one request.
const GROWTH_WITHIN_SHARD: usize = 4;
/// The same across shards, where a failure wastes locks too. About one try in twelve then meets a conflict.
const GROWTH_ACROSS_SHARDS: usize = 16;
/// A limit counts in these fractions of a key, so that a low one can grow slowly.
const FRACTIONS: usize = 64;

/// `redis.pipeline-order`: the commands of a connection that keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// All of them.
    Connection,
    /// Those that have a key in the same shard.
    Shard,
}

impl Order {
    pub fn of(config: &Config) -> Order {
        if config.redis_pipeline_order == "shard" { Order::Shard } else { Order::Connection }
    }
}

/// The first commands of a lane, which take effect together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stretch {
    pub commands: usize,
    /// Their keys, with repetitions.
    pub keys: usize,
    pub is_one_shard: bool,
    /// Whether they may write a key several times.
    pub rewrites: bool,
}

/// How a connection runs its pipelines.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    pub order: Order,
    within_shard: Limit,
    across_shards: Limit,
}

/// The keys that a stretch may have, in [`FRACTIONS`].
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

    /// The keys that the next stretch may have.
    pub fn keys_max(&self, is_one_shard: bool) -> usize {
        let limit = if is_one_shard { self.within_shard } else { self.across_shards };
        limit.0 / FRACTIONS
    }

    /// Learns from stretches that ran at once, each with the number of its commands that were answered. The first
    /// command has `waited` so long. After a stretch without an answer the next one is shorter, so its retries end.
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

    /// The limit across shards after a stretch of that length.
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
