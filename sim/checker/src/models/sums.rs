//! Computes the bounds that additions impose on the value of a counter or the balance of an account.

use super::Call;

/// Either an addition that did not fail and its amount, or a successful read and its result.
pub type Valued<'c> = (&'c Call<'c>, i128);

/// Prefix sums of the negative and of the positive amounts, by event index.
pub struct Sums(Vec<(usize, [i128; 2])>);

impl Sums {
    pub fn new(amounts: impl Iterator<Item = (usize, i128)>) -> Self {
        let mut sums: Vec<_> = amounts.map(|(place, amount)| (place, [amount.min(0), amount.max(0)])).collect();
        sums.sort_unstable();
        let mut total = [0, 0];
        for (_, sum) in &mut sums {
            total = [total[0] + sum[0], total[1] + sum[1]];
            *sum = total;
        }
        Self(sums)
    }

    pub fn before(&self, place: usize) -> [i128; 2] {
        self.0[..self.0.partition_point(|(at, _)| *at < place)].last().map_or([0, 0], |(_, sum)| *sum)
    }
}

/// A pair of reads whose results differ by more than the additions between them allow.
pub struct Jump<'c> {
    pub earlier: Valued<'c>,
    pub later: Valued<'c>,
    /// The bound that the later read violates: the lowest possible value if it is too low, otherwise the highest.
    pub bound: i128,
}

impl<'c> Jump<'c> {
    /// Finds the first jump among `reads`, which must be sorted by invocation.
    pub fn find(adds: &[Valued<'c>], reads: &[Valued<'c>]) -> Option<Self> {
        // A rise is a fall of the negated values.
        let negated = |all: &[Valued<'c>]| Vec::from_iter(all.iter().map(|(call, value)| (*call, -value)));
        let rise = first_fall(&negated(adds), &negated(reads));
        let rise = rise.map(|[earlier, later]| [(earlier.0, -earlier.1), (later.0, -later.1)]);
        let [earlier, later] = first_fall(adds, reads).into_iter().chain(rise).min_by_key(|pair| pair[1].0.began())?;
        let [mut least, mut most] = [earlier.1; 2];
        for (add, amount) in adds.iter().filter(|(add, _)| may_lie_between(add, earlier.0, later.0)) {
            let is_certain = earlier.0.ended() < add.began() && add.ended() < later.0.began();
            least += if is_certain { *amount } else { *amount.min(&0) };
            most += if is_certain { *amount } else { *amount.max(&0) };
        }
        assert!(!(least..=most).contains(&later.1), "the exact bounds are as tight as those that found the jump");
        Some(Self { earlier, later, bound: later.1.clamp(least, most) })
    }

    pub fn is_too_low(&self) -> bool {
        self.later.1 < self.bound
    }

    /// Returns the clause that explains the bound in a violation's message. `adds` is the workload's word for the
    /// additions.
    pub fn why(&self, adds: &str) -> String {
        let (client, value) = (self.earlier.0.client(), self.earlier.1);
        let side = if self.is_too_low() { "least" } else { "most" };
        format!("{client} had read {value} before, and the {adds} between the two make that at {side} {}", self.bound)
    }
}

fn may_lie_between(add: &Call, earlier: &Call, later: &Call) -> bool {
    earlier.began() < add.ended() && add.began() < later.ended()
}

/// Finds two reads between which the value fell by more than is possible.
///
/// The lower bound for the later read is the earlier read's value, plus the negative amounts that may lie between the
/// two, plus the positive amounts that must. Each sum is estimated as the difference of two prefix sums, one per read,
/// so only the earlier read with the greatest term has to be kept. A positive add that spans both reads makes the
/// estimate of the last sum negative, so the bound is also tried without that sum.
fn first_fall<'c>(adds: &[Valued<'c>], reads: &[Valued<'c>]) -> Option<[Valued<'c>; 2]> {
    let begun = Sums::new(adds.iter().map(|(add, amount)| (add.began(), *amount)));
    let acknowledged = || adds.iter().filter(|(add, _)| add.is_done());
    let acknowledged_begun = Sums::new(acknowledged().map(|(add, amount)| (add.began(), *amount)));
    let done = Sums::new(acknowledged().map(|(add, amount)| (add.ended(), *amount)));
    let mut by_end = reads.to_vec();
    by_end.sort_unstable_by_key(|(read, _)| read.ended());
    let mut by_end = by_end.into_iter().peekable();
    let mut greatest: [Option<(i128, Valued)>; 2] = [None; 2];
    for &(read, value) in reads {
        while let Some(earlier) = by_end.next_if(|(earlier, _)| earlier.ended() < read.began()) {
            let term = earlier.1 - done.before(earlier.0.began())[0];
            let terms = [term, term - acknowledged_begun.before(earlier.0.ended())[1]];
            for (greatest, term) in greatest.iter_mut().zip(terms) {
                if greatest.is_none_or(|(other, _)| term >= other) {
                    *greatest = Some((term, earlier));
                }
            }
        }
        let term = begun.before(read.ended())[0];
        for (greatest, term) in greatest.into_iter().zip([term, term + done.before(read.began())[1]]) {
            if let Some((earlier_term, earlier)) = greatest
                && value < earlier_term + term
            {
                return Some([earlier, (read, value)]);
            }
        }
    }
    None
}
