//! Jepsen's counter: a read shows all adds that were acknowledged before it began, and perhaps some of the others that
//! had begun when it ended. Amounts may be negative.

use super::{Call, Found};
use crate::{edn::Edn, history::HistoryError};

/// Adds that a violation shows, the last ones.
const ADDS_SHOWN: usize = 6;

/// Ranges of possible sums that are kept apart. More of them become one range, which allows more.
const RANGES_MAX: usize = 256;

/// Judges the reads of a counter that begins at `initial`. With `final_only` it is eventually consistent, and a read
/// that is not marked as final may lack any of the adds.
pub fn check(calls: &[Call], initial: i128, final_only: bool) -> Result<Found, HistoryError> {
    let mut adds = Vec::new();
    for call in calls.iter().filter(|call| !call.is_read() && !call.is_failed()) {
        adds.push((call, call.asked.whole().ok_or_else(|| call.bad_request("the amount of an add is an integer"))?));
    }
    let begun = Sums::new(adds.iter().map(|(add, amount)| (add.began(), *amount)));
    let done = Sums::new(adds.iter().map(|(add, amount)| (add.ended(), *amount)));
    let last = adds.iter().map(|(add, _)| if add.is_done() { add.ended() } else { add.began() }).max();
    let final_sums = if final_only { possible_sums(&adds, initial) } else { Vec::new() };
    let reads = calls.iter().filter(|call| call.is_read() && call.is_done());
    for read in reads.clone() {
        let value = value(read)?;
        let [must_fall, must_rise] = if final_only && !read.is_final { [0, 0] } else { done.before(read.began()) };
        let [may_fall, may_rise] = begun.before(read.ended());
        let (least, most) = (initial + must_rise + may_fall, initial + must_fall + may_rise);
        let is_possible = || final_sums.iter().any(|(from, to)| (*from..=*to).contains(&value));
        let (kind, why) = match value {
            _ if value < least => ("counter too low", format!("the adds until then make at least {least}")),
            _ if value > most => ("counter too high", format!("the adds until then make at most {most}")),
            _ if final_only && read.is_final && last < Some(read.began()) && !is_possible() => {
                ("impossible sum", "no choice of the adds without an answer makes that sum".into())
            }
            _ => continue,
        };
        let earlier = adds.iter().rev().filter(|(add, _)| add.began() < read.ended());
        let shown = earlier.take(ADDS_SHOWN).map(|(add, _)| add.bar()).collect();
        return Ok(Found::violation(kind, format!("{} read {value}, but {why}", read.client()), read.bar(), shown));
    }
    let has_final = reads.into_iter().any(|read| read.is_final);
    Ok(if final_only && !has_final { Found::Undecided("no final read succeeded".into()) } else { Found::Valid })
}

/// The value of a read that ended before the first add began, which may be where the counter started.
pub fn first_value(calls: &[Call]) -> Option<i128> {
    let first_add = calls.iter().find(|call| !call.is_read() && !call.is_failed()).map_or(usize::MAX, Call::began);
    value(calls.iter().find(|call| call.is_read() && call.is_done() && call.ended() < first_add)?).ok()
}

/// A missing counter reads as `nil`.
fn value(read: &Call) -> Result<i128, HistoryError> {
    let value = if read.answer == Edn::Nil { Some(0) } else { read.answer.whole() };
    value.ok_or_else(|| read.bad_answer("the read of a counter returns an integer"))
}

/// The sums of the negative and of the positive amounts, after each place in the history.
struct Sums(Vec<(usize, [i128; 2])>);

impl Sums {
    fn new(amounts: impl Iterator<Item = (usize, i128)>) -> Self {
        let mut sums: Vec<_> = amounts.map(|(place, amount)| (place, [amount.min(0), amount.max(0)])).collect();
        sums.sort_unstable();
        let mut total = [0, 0];
        for (_, sum) in &mut sums {
            total = [total[0] + sum[0], total[1] + sum[1]];
            *sum = total;
        }
        Self(sums)
    }

    fn before(&self, place: usize) -> [i128; 2] {
        self.0[..self.0.partition_point(|(at, _)| *at < place)].last().map_or([0, 0], |(_, sum)| *sum)
    }
}

/// The ranges of the values that the counter can have in the end.
fn possible_sums(adds: &[(&Call, i128)], initial: i128) -> Vec<(i128, i128)> {
    let certain = initial + adds.iter().filter(|(add, _)| add.is_done()).map(|(_, amount)| amount).sum::<i128>();
    let mut ranges = vec![(certain, certain)];
    for (_, amount) in adds.iter().filter(|(add, _)| !add.is_done()) {
        ranges = ranges.iter().flat_map(|(from, to)| [(*from, *to), (from + amount, to + amount)]).collect();
        ranges.sort_unstable();
        let is_too_many = ranges.len() > 2 * RANGES_MAX;
        ranges.dedup_by(|next, kept| {
            let is_joined = is_too_many || next.0 <= kept.1 + 1;
            kept.1 = if is_joined { kept.1.max(next.1) } else { kept.1 };
            is_joined
        });
    }
    ranges
}
