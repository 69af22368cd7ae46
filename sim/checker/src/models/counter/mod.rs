//! Jepsen's counter. A read must include every add that was acknowledged before the read began, or that an earlier read
//! included. It may include any other add that began before the read ended. Amounts may be negative.

mod object;
mod subsets;

use self::object::{Counter, Step};
use super::{
    Call, Found,
    order::{Order, classes, search},
    sums::{Jump, Sums, Valued},
};
use crate::{edn::Edn, history::HistoryError, linear::Budget, timeline::Bar};

/// How many of the most recent adds a violation shows.
const ADDS_SHOWN: usize = 6;

/// The consistency guarantee of a counter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Guarantee {
    /// A read that is not marked as final may lack any of the adds, as in Maelstrom.
    Eventual,
    /// Each read is up to date, but need not be atomic.
    FreshReads,
    /// One order of all calls explains every read.
    Linearizable,
}

/// Checks the reads of a counter that starts at `initial`.
pub fn check(calls: &[Call], initial: i128, guarantee: Guarantee, budget: Budget) -> Result<Found, HistoryError> {
    let (mut adds, mut reads) = (Vec::new(), Vec::new());
    for call in calls {
        if call.is_read() && call.is_done() {
            reads.push((call, value(call)?));
        } else if !call.is_read() && !call.is_failed() {
            let amount = call.request.whole().ok_or_else(|| call.bad_request("the amount of an add is an integer"))?;
            adds.push((call, amount));
        }
    }
    let must_be_fresh = |read: &Call| guarantee != Guarantee::Eventual || read.is_final;
    if let Some(found) = out_of_bounds(&adds, &reads, initial, must_be_fresh) {
        return Ok(found);
    }
    if guarantee != Guarantee::Eventual
        && let Some(jump) = Jump::find(&adds, &reads)
    {
        let why = format!("but {}", jump.why("adds"));
        return Ok(violation(kind(jump.is_too_low()), jump.later, &why, &adds, vec![jump.earlier.0.bar()]));
    }
    reads.retain(|(read, _)| must_be_fresh(read));
    if let Some(read) = subsets::first_impossible_read(&adds, &reads, initial) {
        let why = "but no choice of the adds that may have happened by then makes that sum";
        return Ok(violation("impossible sum", read, why, &adds, Vec::new()));
    }
    Ok(match guarantee {
        Guarantee::Eventual if reads.is_empty() => Found::Undecided("no final read succeeded".into()),
        Guarantee::Eventual | Guarantee::FreshReads => Found::Valid,
        Guarantee::Linearizable => linearize(&adds, &reads, initial, budget),
    })
}

/// Returns a violation for the first read that is below the lowest or above the highest possible sum of the adds.
fn out_of_bounds(
    adds: &[Valued],
    reads: &[Valued],
    initial: i128,
    must_be_fresh: impl Fn(&Call) -> bool,
) -> Option<Found> {
    let begun = Sums::new(adds.iter().map(|(add, amount)| (add.began(), *amount)));
    let done = Sums::new(adds.iter().map(|(add, amount)| (add.ended(), *amount)));
    reads.iter().find_map(|&(read, value)| {
        let [must_fall, must_rise] = if must_be_fresh(read) { done.before(read.began()) } else { [0, 0] };
        let [may_fall, may_rise] = begun.before(read.ended());
        let bound = value.clamp(initial + must_rise + may_fall, initial + must_fall + may_rise);
        if bound == value {
            return None;
        }
        let why = format!("but the adds until then make at {} {bound}", if value < bound { "least" } else { "most" });
        Some(violation(kind(value < bound), (read, value), &why, adds, Vec::new()))
    })
}

fn linearize(adds: &[Valued], reads: &[Valued], initial: i128, budget: Budget) -> Found {
    let mut all = [adds, reads].concat();
    all.sort_by_key(|(call, _)| call.began());
    let calls: Vec<&Call> = all.iter().map(|(call, _)| *call).collect();
    let steps: Vec<Step> = all.iter().map(|&(call, number)| Step { is_read: call.is_read(), number }).collect();
    match search(&calls, &classes(&steps), &mut Counter::new(steps, initial), budget) {
        Order::Found => Found::Valid,
        Order::Impossible(wrong) => {
            let earlier = reads.iter().rev().filter(|(read, _)| read.ended() < calls[wrong].ended());
            let shown = earlier.take(ADDS_SHOWN).map(|(read, _)| read.bar()).collect();
            violation("impossible read", all[wrong], "which no order of the operations until then allows", adds, shown)
        }
        Order::Spent(spent) => Found::Undecided(format!("the search for an order ran out of {spent}")),
    }
}

fn kind(is_too_low: bool) -> &'static str {
    if is_too_low { "counter too low" } else { "counter too high" }
}

fn violation(kind: &'static str, wrong: Valued, why: &str, adds: &[Valued], mut shown: Vec<(usize, Bar)>) -> Found {
    let (read, value) = wrong;
    let earlier = adds.iter().rev().filter(|(add, _)| add.began() < read.ended());
    shown.extend(earlier.take(ADDS_SHOWN).map(|(add, _)| add.bar()));
    Found::violation(kind, format!("{} read {value}, {why}", read.client()), read.bar(), shown)
}

/// Returns the result of a read that ended before the first add began. It may be the counter's initial value.
pub fn first_value(calls: &[Call]) -> Option<i128> {
    let first_add = calls.iter().find(|call| !call.is_read() && !call.is_failed()).map_or(usize::MAX, Call::began);
    value(calls.iter().find(|call| call.is_read() && call.is_done() && call.ended() < first_add)?).ok()
}

/// Parses the result of a read. A missing counter reads as `nil`, which counts as 0.
fn value(read: &Call) -> Result<i128, HistoryError> {
    let value = if read.response == Edn::Nil { Some(0) } else { read.response.whole() };
    value.ok_or_else(|| read.bad_response("the read of a counter returns an integer"))
}
