//! Finds the hottest key of a transaction. That key's shard commits the transaction on the fast path, so the key does
//! not have to be locked beforehand.
//!
//! Hotness is measured in accesses rather than conflicts: a key that is committed without a lock causes no conflicts,
//! and would appear cold.

use std::{
    hash::{DefaultHasher, Hasher},
    ops::Range,
};

use matrixkv_base::threshold::{Threshold, threshold};

/// The number of access counters. Keys whose hashes collide share a counter, which inflates their counts only slightly.
const ACCESS_COUNTER_COUNT: usize = 4096;
/// The number of accesses after which all counters are halved.
const ACCESSES_PER_COUNTER_HALVING: usize = 1024;
/// By default, the shard with a transaction's lowest key commits it. A later shard takes over if its hottest key has
/// more than this many times the recent accesses of the chosen shard's hottest key. Without this margin, nodes with
/// slightly different counts would commit identical transactions in different shards, and those would all conflict.
const HOTTER_SHARD_TAKEOVER_RATIO: Threshold<u32> = threshold!("hot-key-factor", 2);
/// When choosing the shard that commits a transaction, this is added to the access count of the best shard so far
/// before a later shard is compared with it. This keeps random variation at low access counts from changing the choice.
const ACCESS_COUNT_NOISE_MARGIN: u32 = 2;

/// Approximate counts of recent key accesses by this node's multi-shard transactions.
pub(super) struct HotKeys {
    access_counters: Vec<u16>,
    total_accesses: usize,
}

impl Default for HotKeys {
    fn default() -> HotKeys {
        HotKeys { access_counters: vec![0; ACCESS_COUNTER_COUNT], total_accesses: 0 }
    }
}

impl HotKeys {
    /// Counts an access to each of `keys`, and returns the shard that should commit the transaction: the first one,
    /// unless another has a much hotter key. Each of `shards` is an index range in `keys`.
    pub fn choose_commit_shard<K: AsRef<[u8]>, T>(&mut self, keys: &[(K, T)], shards: &[Range<usize>]) -> Range<usize> {
        let mut heat = |shard: &Range<usize>| {
            keys[shard.clone()].iter().map(|(key, _)| self.record_access(key.as_ref())).max().unwrap_or_default()
        };
        let (first, later) = shards.split_first().expect("a transaction has a key");
        let mut hottest = (first, heat(first));
        for shard in later {
            let uses = heat(shard);
            if uses > HOTTER_SHARD_TAKEOVER_RATIO.get() * (hottest.1 + ACCESS_COUNT_NOISE_MARGIN) {
                hottest = (shard, uses);
            }
        }
        hottest.0.clone()
    }

    /// Counts an access to `key`, and returns its recent access count.
    fn record_access(&mut self, key: &[u8]) -> u32 {
        self.total_accesses += 1;
        if self.total_accesses.is_multiple_of(ACCESSES_PER_COUNTER_HALVING) {
            self.access_counters.iter_mut().for_each(|counter| *counter /= 2);
        }
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        let counter = &mut self.access_counters[hasher.finish() as usize % ACCESS_COUNTER_COUNT];
        *counter += 1;
        u32::from(*counter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 5,000 transactions with three keys in three shards, and returns the shards chosen for the last 100, without
    /// consecutive duplicates.
    fn chosen_shards(hot_keys: &mut HotKeys, keys: impl Fn(usize) -> [String; 3]) -> Vec<usize> {
        let choose =
            |number| hot_keys.choose_commit_shard(&keys(number).map(|key| (key, ())), &[0..1, 1..2, 2..3]).start;
        let mut last = Vec::from_iter((0..5000).map(choose)).split_off(4900);
        last.dedup();
        last
    }

    #[test]
    fn hottest_shard_commits_and_ties_go_to_the_first() {
        let hot_keys = &mut HotKeys::default();
        assert_eq!(chosen_shards(hot_keys, |n| [format!("a{n}"), format!("m{n}"), format!("z{n}")]), [0]);
        assert_eq!(chosen_shards(hot_keys, |n| [format!("a{n}"), format!("m{n}"), "z".into()]), [2]);
        assert_eq!(chosen_shards(hot_keys, |n| [format!("a{}", n % 20), "m".into(), "z".into()]), [1]);
        assert_eq!(chosen_shards(hot_keys, |_| ["a", "m", "z"].map(String::from)), [0]);
    }
}
