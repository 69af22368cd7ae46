//! Finds a read that lies within its bounds, but is the sum of no subset of the adds: 3, where each add is 2.

use std::collections::BTreeMap;

use crate::models::sums::Valued;

/// The maximum number of separate ranges of possible sums. Beyond it they are merged into one range, which can only
/// make the check more lenient.
const RANGES_MAX: usize = 512;

/// A read that overlaps more adds than this is skipped here, to bound the work per read.
const OVERLAPS_MAX: usize = 32;

/// Sorted, disjoint and inclusive ranges of sums.
#[derive(Clone)]
struct Ranges(Vec<(i128, i128)>);

impl Ranges {
    /// Includes an add that may or may not have happened.
    fn add_optional(&mut self, amount: i128) {
        let shifted: Vec<_> = self.0.iter().map(|(from, to)| (from + amount, to + amount)).collect();
        self.0.extend(shifted);
        self.0.sort();
        self.0.dedup_by(|next, kept| {
            let is_joined = next.0 <= kept.1 + 1;
            if is_joined {
                kept.1 = kept.1.max(next.1);
            }
            is_joined
        });
        if self.0.len() > RANGES_MAX {
            self.0 = vec![(self.0[0].0, self.0[self.0.len() - 1].1)];
        }
    }

    fn contains(&self, sum: i128) -> bool {
        self.0.iter().any(|(from, to)| (*from..=*to).contains(&sum))
    }
}

/// Returns the first read whose result no subset of the uncertain adds can explain. Both slices must be sorted by
/// invocation.
pub fn first_impossible_read<'c>(adds: &[Valued], reads: &[Valued<'c>], initial: i128) -> Option<Valued<'c>> {
    let mut acknowledged: Vec<Valued> = adds.iter().copied().filter(|(add, _)| add.is_done()).collect();
    acknowledged.sort_unstable_by_key(|(add, _)| add.ended());
    let mut acknowledged = acknowledged.into_iter().peekable();
    let mut certain = initial;
    let mut unanswered = Ranges(vec![(0, 0)]);
    // The amounts of the adds that have begun and will be acknowledged, by their invocation.
    let mut pending = BTreeMap::new();
    let mut later = adds;
    for &(read, value) in reads {
        while let [(add, amount), rest @ ..] = later
            && add.began() < read.began()
        {
            if add.is_done() {
                pending.insert(add.began(), *amount);
            } else {
                unanswered.add_optional(*amount);
            }
            later = rest;
        }
        while let Some((add, amount)) = acknowledged.next_if(|(add, _)| add.ended() < read.began()) {
            pending.remove(&add.began());
            certain += amount;
        }
        let during = &later[..later.partition_point(|(add, _)| add.began() < read.ended())];
        if pending.len() + during.len() > OVERLAPS_MAX {
            continue;
        }
        let mut sums = unanswered.clone();
        for amount in pending.values().chain(during.iter().map(|(_, amount)| amount)) {
            sums.add_optional(*amount);
        }
        if !sums.contains(value - certain) {
            return Some((read, value));
        }
    }
    None
}
