//! Detects a function that never succeeded. A store that rejects every write violates no model, so its history would
//! otherwise pass.

use std::collections::BTreeMap;

use crate::{
    edn::{Edn, excerpt},
    history::{Function, Operation, Outcome, Value},
};

/// The minimum number of calls before a function is reported. Fewer calls could all have hit a fault by chance.
const CALLS_MIN: u64 = 20;

/// Substrings of the errors that stores return when a compare-and-set finds a different value or a missing key.
const FALSE_CONDITION: &str = "condition match expected compar conflict differ equal value version found exist such missing \
                               applied false stale changed unmet wrong current casfail cas-fail cas-error 404 409 412";
/// Substrings that mark an error as an outage, even if it also matches `FALSE_CONDITION`, as "no leader found" does.
const OUTAGE: &str = "connect leader timeout timed-out unavailable page valueerror";

/// Counts calls and successes for each function, and for groups of functions such as all writes.
#[derive(Debug, Default)]
pub struct Successes(BTreeMap<String, Count>);

#[derive(Debug, Default)]
struct Count {
    calls: u64,
    worked: u64,
}

impl Successes {
    /// Adds to the counts of `name`, which is a plural: `writes`, or `calls of cas`.
    pub fn add(&mut self, name: &str, calls: u64, worked: u64) {
        if let Some(count) = self.0.get_mut(name) {
            count.calls += calls;
            count.worked += worked;
        } else {
            self.0.insert(name.into(), Count { calls, worked });
        }
    }

    /// Describes the first function that was called often and never succeeded, if there is one.
    pub fn never_worked(&self) -> Option<String> {
        let (name, count) = self.0.iter().find(|(_, count)| count.calls >= CALLS_MIN && count.worked == 0)?;
        Some(format!("none of the {} {} worked", count.calls, excerpt(name)))
    }
}

/// Returns whether the `:fail` of a cas may mean that its condition was false. Jepsen's clients record no error in that
/// case.
fn may_be_false_condition(event: &Edn) -> bool {
    // Older logs have the error in place of the value.
    let in_value = event.get("value").filter(|value| value.word().is_some());
    let Some(error) = event.get("error").or(event.get("exception")).or(in_value) else { return true };
    let error = error.to_string().to_lowercase().replace(['_', ' '], "-").replace("unexpected", "");
    let has_one_of = |parts: &str| parts.split(' ').any(|part| error.contains(part));
    // The numbers are Maelstrom's codes for a missing key and a failed precondition.
    matches!(error.trim_matches('"'), "" | "20" | "22") || has_one_of(FALSE_CONDITION) && !has_one_of(OUTAGE)
}

/// Returns whether a `:fail` is a normal response to the function `f`, such as a dequeue from an empty queue. Such a
/// call counts as a success.
pub fn is_regular_failure(f: &str, event: &Edn) -> bool {
    match f {
        "cas" => may_be_false_condition(event),
        "dequeue" => {
            matches!(event.get("error").or(event.get("value")).and_then(Edn::word), Some("empty" | "exhausted"))
        }
        _ => false,
    }
}

/// Like [`Successes::never_worked`], but for a store that rejects every cas. Returns a message if no cas succeeded, and
/// all or many of the failed ones expected the only value that their register could have held.
pub fn cas_refused_in_vain(operations: &[Operation]) -> Option<String> {
    let swaps = || operations.iter().filter(|one| one.f == Function::Cas);
    let calls = swaps().count() as u64;
    if calls < CALLS_MIN || swaps().any(|one| one.outcome == Outcome::Done) {
        return None;
    }
    // For each key, its writes in invocation order, each with the latest end of the writes invoked before it.
    let mut writes: BTreeMap<&str, Vec<(&Operation, usize)>> = BTreeMap::new();
    let end = |one: &Operation| one.return_index.unwrap_or(usize::MAX);
    for write in operations.iter().filter(|one| one.f != Function::Get && one.outcome != Outcome::Failed) {
        let earlier = writes.entry(&write.key).or_default();
        earlier.push((write, earlier.last().map_or(0, |(last, others_end)| end(last).max(*others_end))));
    }
    let was_true = |cas: &Operation| {
        let Value::Pair([expected, _]) = &cas.value else { return false };
        let writes = writes.get(&*cas.key).map_or(&[][..], Vec::as_slice);
        let begun = writes.partition_point(|(write, _)| write.invoke_index < end(cas));
        let Some((last, others_end)) = writes[..begun].last() else { return expected.is_none() };
        let is_alone = *others_end <= last.invoke_index && end(last) < cas.invoke_index;
        is_alone && matches!(last.f, Function::Set | Function::Delete) && last.value == Value::Text(expected.clone())
    };
    let failed = || swaps().filter(|one| one.outcome == Outcome::Failed);
    let refused = failed().filter(|one| was_true(one)).count();
    let is_in_vain = refused >= failed().count().min(CALLS_MIN as usize);
    is_in_vain.then(|| format!("none of the {calls} calls of cas worked, although {refused} had a true condition"))
}
