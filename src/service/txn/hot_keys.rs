//! Finds the hot key of a transaction. Its shard commits the transaction, so that this key needs no lock.
//!
//! It counts uses, not conflicts. A key that is committed without a lock has no conflicts, and would seem cold.

use std::{
    hash::{DefaultHasher, Hasher},
    ops::Range,
};

use crate::threshold::{Threshold, threshold};

/// Keys with the same hash share a counter, which makes none of them much hotter.
const COUNTERS: usize = 4096;
/// All counters are halved after so many uses.
const HALF_LIFE_USES: usize = 1024;
/// A later shard commits if its key has this many times the uses of those in the first shard. The margin keeps nodes
/// whose counts differ a little from committing equal transactions in different shards, where they would all conflict.
const FACTOR: Threshold<u32> = threshold!("hot-key-factor", 2);
/// The keys of the first shard count as used so many times more, which tells a hot key from chance.
const HEAD_START: u32 = 2;

/// The recent uses of keys by this node's transactions across shards.
pub(super) struct HotKeys {
    counters: Vec<u16>,
    uses: usize,
}

impl Default for HotKeys {
    fn default() -> HotKeys {
        HotKeys { counters: vec![0; COUNTERS], uses: 0 }
    }
}

impl HotKeys {
    /// Counts a use of `keys`, and gives the one of their `shards` that is to commit them.
    pub fn choose<K: AsRef<[u8]>, T>(&mut self, keys: &[(K, T)], shards: &[Range<usize>]) -> Range<usize> {
        let mut heat = |shard: &Range<usize>| {
            keys[shard.clone()].iter().map(|(key, _)| self.count(key.as_ref())).max().unwrap_or_default()
        };
        let (first, later) = shards.split_first().expect("a transaction has a key");
        let mut hottest = (first, heat(first));
        for shard in later {
            let uses = heat(shard);
            if uses > FACTOR.get() * (hottest.1 + HEAD_START) {
                hottest = (shard, uses);
            }
        }
        hottest.0.clone()
    }

    /// Counts a use of `key`, and gives its recent uses.
    fn count(&mut self, key: &[u8]) -> u32 {
        self.uses += 1;
        if self.uses.is_multiple_of(HALF_LIFE_USES) {
            self.counters.iter_mut().for_each(|counter| *counter /= 2);
        }
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        let counter = &mut self.counters[hasher.finish() as usize % COUNTERS];
        *counter += 1;
        u32::from(*counter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shards that commit the last 100 of 5,000 transactions, whose three keys are in three shards.
    fn chosen(hot_keys: &mut HotKeys, keys: impl Fn(usize) -> [String; 3]) -> Vec<usize> {
        let choose = |number| hot_keys.choose(&keys(number).map(|key| (key, ())), &[0..1, 1..2, 2..3]).start;
        let mut last = Vec::from_iter((0..5000).map(choose)).split_off(4900);
        last.dedup();
        last
    }

    #[test]
    fn the_hot_key_commits_wherever_it_sorts_and_the_first_of_equal_ones() {
        let hot_keys = &mut HotKeys::default();
        assert_eq!(chosen(hot_keys, |n| [format!("a{n}"), format!("m{n}"), format!("z{n}")]), [0]);
        assert_eq!(chosen(hot_keys, |n| [format!("a{n}"), format!("m{n}"), "z".into()]), [2]);
        assert_eq!(chosen(hot_keys, |n| [format!("a{}", n % 20), "m".into(), "z".into()]), [1]);
        assert_eq!(chosen(hot_keys, |_| ["a", "m", "z"].map(String::from)), [0]);
    }
}
