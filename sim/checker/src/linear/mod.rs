//! Checks whether a history is linearizable: whether each operation could have taken effect at one instant between its
//! request and its response, such that each key behaves as a single register.
//!
//! Keys do not interact, so each is checked independently ("locality", Herlihy and Wing). `observe` drops operations
//! that cannot affect the verdict, `model` interns values as numbers, and `search` looks for a linearization. If there
//! is none, `minimise` reduces the history to a fragment that shows why. `edn` translates Jepsen's histories.
//!
//! Invariants:
//! - [`Verdict::Linearizable`] requires that a linearization of every key was found and verified by replaying it.
//! - A search that exhausts its budget gives [`Verdict::Undecided`], unless a fragment of the history is
//!   non-linearizable by itself.
//! - The budget counts work and not time, unless a time limit is given, and nothing depends on the iteration order of a
//!   hash table. So the same history and budget always give the same verdict and the same minimal fragment.
//!
//! A failed operation did not take effect and is ignored. That includes a cas that failed because it saw another value.

use std::collections::BTreeMap;

use crate::history::{Event, Operation, operations};

mod budget;
mod classify;
mod display;
mod edn;
pub(crate) mod event_files;
mod explain;
mod file;
mod json;
mod list;
mod minimise;
mod model;
mod observe;
mod record;
mod search;
mod text;

pub use budget::{Budget, Spent};
pub(crate) use edn::{SUM, to_json};
pub use event_files::{check_file, read_file};
pub(crate) use explain::explain_as;
pub use explain::{Explanation, explain};
pub use file::{Format, History, read_text, write_events, write_file};
pub use json::{operation_json, verdict_json};
pub(crate) use list::List;
pub use record::Record;
pub(crate) use record::Spelling;
pub(crate) use text::duration;

/// The verdict on a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Every key has a linearization that explains all responses.
    Linearizable {
        /// The number of keys checked.
        keys: usize,
        /// The number of operations on those keys.
        operations: usize,
    },
    /// Some key has no linearization.
    Violation {
        /// The first such key.
        key: String,
        /// A short name for the violation, such as `stale read` or `lost write`.
        kind: &'static str,
        /// The number of operations on that key.
        operations: usize,
        /// A minimised fragment of the key's history that is not linearizable either.
        shortest: Vec<Operation>,
        /// Whether minimisation finished within the budget.
        is_minimal: bool,
    },
    /// No violation was found, but a key could not be decided.
    Undecided {
        /// The first such key.
        key: String,
        /// The limit that was reached.
        why: Spent,
    },
}

/// Checks whether a history is linearizable. Panics if the history is malformed, for example by a response without a
/// request, because that is a bug in the recorder. [`History`] reads files, and reports such problems as errors.
pub fn check(history: &[Event], budget: Budget) -> Verdict {
    let operations = operations(history).unwrap_or_else(|error| panic!("the recorded history is broken: {error}"));
    check_operations(&operations, budget)
}

/// Checks `operations`, which must be in invocation order. The budget applies to each key separately.
pub fn check_operations(operations: &[Operation], budget: Budget) -> Verdict {
    assert!(operations.is_sorted_by_key(|operation| operation.invoke_index), "operations come as they were invoked");
    let keys = by_key(operations);
    let mut undecided = None;
    for (key, of_key) in &keys {
        let answer = search::search(of_key, budget);
        if answer.found == Ok(true) {
            continue;
        }
        if let Some((shortest, is_minimal)) = minimise::minimise(of_key, &answer, budget) {
            let kind = classify::classify(&shortest, of_key);
            return Verdict::Violation { key: key.to_string(), kind, operations: of_key.len(), shortest, is_minimal };
        }
        // Another key may still be a violation, which is more informative.
        undecided = undecided.or(answer.found.err().map(|why| Verdict::Undecided { key: key.to_string(), why }));
    }
    undecided.unwrap_or(Verdict::Linearizable { keys: keys.len(), operations: operations.len() })
}

/// Returns whether a linearization of every key can be found within the budget.
pub(crate) fn is_linearizable(operations: &[Operation], budget: Budget) -> bool {
    by_key(operations).values().all(|of_key| search::search(of_key, budget).found == Ok(true))
}

fn by_key(operations: &[Operation]) -> BTreeMap<&str, Vec<&Operation>> {
    let mut keys: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        keys.entry(&operation.key).or_default().push(operation);
    }
    keys
}
