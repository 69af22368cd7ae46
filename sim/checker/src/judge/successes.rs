//! Finds a function that never worked. A store that refuses every write breaks no model, so its history would pass.

use std::collections::BTreeMap;

use crate::{
    edn::{Edn, excerpt},
    history::{Function, Operation, Outcome, Value},
};

/// Fewer calls may all have met a fault by chance.
const CALLS_MIN: u64 = 20;

/// Parts of the errors with which stores answer a compare-and-set that found another value, or no key.
const FALSE_CONDITION: &str = "condition match expected compar conflict differ equal value version found exist such missing \
                               applied false stale changed unmet wrong current casfail cas-fail cas-error 404 409 412";
/// Parts of errors that have another cause, although they may contain one of those, as in "no leader found".
const OUTAGE: &str = "connect leader timeout timed-out unavailable page valueerror";

/// The calls of each function, or of a group of functions such as all writes.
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

    /// Names the first function that was called often and never worked.
    pub fn never_worked(&self) -> Option<String> {
        let (name, count) = self.0.iter().find(|(_, count)| count.calls >= CALLS_MIN && count.worked == 0)?;
        Some(format!("none of the {} {} worked", count.calls, excerpt(name)))
    }
}

/// Whether the `:fail` of a cas may mean that its condition was false. Jepsen's clients give no error in that case.
fn may_be_false_condition(event: &Edn) -> bool {
    // Older logs have the error in place of the value.
    let in_value = event.get("value").filter(|value| value.word().is_some());
    let Some(error) = event.get("error").or(event.get("exception")).or(in_value) else { return true };
    let error = error.to_string().to_lowercase().replace(['_', ' '], "-").replace("unexpected", "");
    let has_one_of = |parts: &str| parts.split(' ').any(|part| error.contains(part));
    // The numbers are Maelstrom's codes for a missing key and a failed precondition.
    matches!(error.trim_matches('"'), "" | "20" | "22") || has_one_of(FALSE_CONDITION) && !has_one_of(OUTAGE)
}

/// Whether a `:fail` is the store's regular answer to the function `f`, so that the call has worked.
pub fn is_regular_failure(f: &str, event: &Edn) -> bool {
    match f {
        "cas" => may_be_false_condition(event),
        "dequeue" => {
            matches!(event.get("error").or(event.get("value")).and_then(Edn::word), Some("empty" | "exhausted"))
        }
        _ => false,
    }
}

/// As [`Successes::never_worked`], if no cas succeeded, and all or many that failed had expected the only value that
/// their register could have.
pub fn cas_refused_in_vain(operations: &[Operation]) -> Option<String> {
    let swaps = || operations.iter().filter(|one| one.f == Function::Cas);
    let calls = swaps().count() as u64;
    if calls < CALLS_MIN || swaps().any(|one| one.outcome == Outcome::Done) {
        return None;
    }
    // Each write of a key, with the end of all writes that began before it.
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
