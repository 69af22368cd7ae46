//! The multi-register of Knossos: transactions read and write several registers, and must be linearizable. Unlike in
//! Elle's workloads, a value may be written many times.

mod sweep;
mod transactions;

use std::collections::BTreeMap;

use self::{
    sweep::{End, Unknowns, sweep},
    transactions::{Operation, Transactions, operations},
};
use super::{Call, Found};
use crate::{
    edn::{Edn, excerpt},
    history::{HistoryError, Outcome},
    linear::Budget,
    timeline::Bar,
};

/// The sweeps to try in turn, until one is conclusive, if the `Hasty` sweep finds no linearization.
const ATTEMPTS: [Unknowns; 4] = [Unknowns::Often, Unknowns::Once(1), Unknowns::Once(8), Unknowns::Once(64)];

/// How many of the most recent writes before the offending transaction a violation shows.
const WRITES_SHOWN: usize = 4;

/// Checks transactions on registers. `initial` is either a map of each register's initial value, or one value for all
/// registers.
pub fn check<'c>(calls: &'c [Call<'c>], initial: &'c Edn<'c>, budget: Budget) -> Result<Found, HistoryError> {
    let transactions = Transactions::new(calls, initial)?;
    if let Some(call) = transactions.contradictory {
        let sentence = format!("a transaction of {} contradicts its own earlier read or write", call.client());
        return Ok(Found::violation("internal", sentence, bar(call), Vec::new()));
    }
    if matches!(sweep(&transactions, Unknowns::Hasty, budget), End::Ordered) {
        return Ok(Found::Valid);
    }
    if let End::Stuck { call, .. } = sweep(&transactions.certain_part(), Unknowns::Often, budget) {
        return Ok(violation(calls, &calls[call]));
    }
    let mut why = "too many transactions have no answer".into();
    for unknowns in ATTEMPTS {
        match (sweep(&transactions, unknowns, budget), unknowns) {
            (End::Ordered, Unknowns::Once(_)) => return Ok(Found::Valid),
            (End::Stuck { call, is_certain: true }, _) => return Ok(violation(calls, &calls[call])),
            (End::Spent(spent), _) => {
                why = format!("the search ran out of {spent}");
                break;
            }
            (End::Ordered | End::Stuck { .. }, _) => {}
        }
    }
    Ok(Found::Undecided(why))
}

/// Returns two guesses for the registers' initial values: one value for all, and a map with a value for each. The
/// guesses are values that were read before any write of them began.
pub fn first_values<'c>(calls: &'c [Call<'c>]) -> Vec<Edn<'c>> {
    let mut written = BTreeMap::new();
    for call in calls.iter().filter(|call| !call.is_failed()) {
        for write in operations(call).unwrap_or_default().into_iter().filter(|one| one.is_write) {
            written.entry((write.key, write.value)).or_insert(call.began());
        }
    }
    let mut first = BTreeMap::new();
    for call in calls.iter().filter(|call| call.is_done()) {
        for read in operations(call).unwrap_or_default().into_iter().filter(|one| *one.value != Edn::Nil) {
            if written.get(&(read.key, read.value)).is_none_or(|began| *began > call.ended()) {
                first.entry(read.key.clone()).or_insert(read.value.clone());
            }
        }
    }
    first.values().next().cloned().map_or(Vec::new(), |value| vec![value, Edn::Map(first)])
}

/// Builds a violation from `wrong` and the nearby transactions that touch its registers.
fn violation(calls: &[Call], wrong: &Call) -> Found {
    let own = operations(wrong).unwrap_or_default();
    let touches = |call: &Call, writes_only: bool| {
        let all = operations(call).unwrap_or_default();
        all.iter().any(|one| (one.is_write || !writes_only) && own.iter().any(|own| own.key == one.key))
    };
    let done = calls.iter().rev().filter(|call| call.is_done() && call.began() < wrong.ended());
    let beside = done.clone().filter(|call| call.ended() > wrong.began() && touches(call, false));
    let before = done.filter(|call| call.ended() < wrong.began() && touches(call, true)).take(WRITES_SHOWN);
    let is_read = |write: &Operation| own.iter().any(|own| (own.key, own.value) == (write.key, write.value));
    let is_source = |call: &&Call| operations(call).unwrap_or_default().iter().any(is_read);
    let unanswered = calls.iter().rev().filter(|call| call.outcome == Outcome::Unknown && call.began() < wrong.ended());
    let before = before.chain(unanswered.filter(is_source).take(WRITES_SHOWN));
    let reads = own.iter().filter(|one| !one.is_write).map(|one| one.to_string());
    let sentence = format!(
        "{} read {}, which no order of the transactions until then allows",
        wrong.client(),
        excerpt(&reads.collect::<Vec<_>>().join(", ")),
    );
    Found::violation("impossible read", sentence, bar(wrong), beside.chain(before).map(bar).collect())
}

fn bar(call: &Call) -> (usize, Bar) {
    let all = operations(call).unwrap_or_default();
    let words = all.iter().map(|one| format!("{} {one}", if one.is_write { "write" } else { "read" }));
    call.labelled(excerpt(&words.collect::<Vec<_>>().join(", ")))
}
