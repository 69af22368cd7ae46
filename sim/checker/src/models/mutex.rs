//! The mutex of Knossos: acquires and releases must alternate, and any client may release.
//!
//! No search is needed. Each call is placed as late as possible, at its response. If the lock is in the wrong state at
//! that point, a pending call of the opposite kind is placed first. The one that ends soonest is chosen, because the
//! others remain usable for longer.

use std::{cmp::Reverse, collections::BTreeSet};

use super::{Call, Found};
use crate::edn::counted;

/// Checks the calls on a lock that is initially free.
pub fn check(calls: &[Call]) -> Found {
    let calls: Vec<&Call> = calls.iter().filter(|call| !call.is_failed()).collect();
    let mut answers: Vec<&Call> = calls.iter().copied().filter(|call| call.is_done()).collect();
    answers.sort_unstable_by_key(|call| call.ended());
    let mut invocations = calls.iter().peekable();
    // The releases and the acquires that have begun and are not placed.
    let mut pending = [BTreeSet::new(), BTreeSet::new()];
    let mut is_held = false;
    for call in answers {
        while let Some(next) = invocations.next_if(|next| next.began() < call.ended()) {
            pending[usize::from(acquires(next))].insert((next.ended(), next.began()));
        }
        if !pending[usize::from(acquires(call))].remove(&(call.ended(), call.began())) {
            continue;
        }
        if is_held == acquires(call) && pending[usize::from(!is_held)].pop_first().is_none() {
            return violation(&calls, call);
        }
        is_held = acquires(call);
    }
    Found::Valid
}

fn acquires(call: &Call) -> bool {
    call.f == "acquire"
}

/// Builds the violation from the shortest interval, ending with `wrong`, in which calls of its kind are too many to
/// alternate with calls of the opposite kind. If there is no such interval, it uses the history from its start.
fn violation(calls: &[&Call], wrong: &Call) -> Found {
    let is_same = |call: &Call| acquires(call) == acquires(wrong);
    // A call of the same kind counts if it lies entirely in the interval, and a call of the opposite kind if it
    // overlaps it.
    let entry = |call: &Call| if is_same(call) { call.began() } else { call.ended() };
    let mut stretch: Vec<&Call> = calls.to_vec();
    stretch.retain(|call| if is_same(call) { call.ended() <= wrong.ended() } else { call.began() < wrong.ended() });
    stretch.sort_by_key(|call| Reverse(entry(call)));
    let mut excess = 0;
    let length = stretch.iter().position(|call| {
        excess += if is_same(call) { 1 } else { -1 };
        excess > 1
    });
    stretch.truncate(length.map_or(usize::MAX, |length| length + 1));
    let same = stretch.iter().filter(|call| is_same(call)).count();
    let (kind, done, other) = match acquires(wrong) {
        true => ("lock held twice", "acquired", "release"),
        false => ("release of a free lock", "released", "acquire"),
    };
    let why = match &stretch[..] {
        [_] => ", which no client had acquired".into(),
        [first, second] if same == 2 => {
            let rival = if first.began() == wrong.began() { second } else { first };
            format!(", and so did {}, with no {other} between the two", rival.client())
        }
        _ => {
            let (same, others) = (counted(same, "time"), counted(stretch.len() - same, other));
            match length {
                Some(first) => {
                    let line = stretch[first].lines[0] + 1;
                    format!(", so from line {line} on it was {done} {same}, and only {others} can lie between")
                }
                None => format!(", so it was {done} {same}, and only {others} had begun by then"),
            }
        }
    };
    let sentence = format!("{} {done} the lock{why}", wrong.client());
    Found::violation(kind, sentence, wrong.bar(), stretch.iter().map(|call| call.bar()).collect())
}
