//! Checks whether a history is linearizable: whether each operation could have acted at one moment between its request
//! and its answer, so that all results are those of one register for each key.
//!
//! Keys do not interact, so each is checked alone ("locality", Herlihy and Wing). `observe` leaves out operations that
//! decide nothing, `model` turns contents into numbers, and `search` looks for an order. If there is none, `minimise`
//! cuts the history down to a piece that shows why. `edn` translates the histories of Jepsen.
//!
//! Invariants:
//! - [`Verdict::Linearizable`] needs an order for every key that was found and replayed.
//! - A search that runs out of its budget is [`Verdict::Undecided`], unless a piece of the history has no order by
//!   itself.
//! - The budget counts work and not time, unless a time limit is given, and nothing depends on the order of a hash
//!   table. So the same history and budget give the same verdict and the same shortest piece.
//!
//! An operation that failed did not happen and is left out. So is a cas that failed because it saw another value.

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
    /// Every key has an order that explains all answers.
    Linearizable {
        /// Keys checked.
        keys: usize,
        /// Operations on them.
        operations: usize,
    },
    /// A key has no such order.
    Violation {
        /// The first such key.
        key: String,
        /// In a few words: `stale read`, `lost write`.
        kind: &'static str,
        /// Operations on that key.
        operations: usize,
        /// A piece of its history that has no order either, and no operation to spare.
        shortest: Vec<Operation>,
        /// Whether the budget let the piece be cut down to the end.
        is_minimal: bool,
    },
    /// No violation was found, but a key could not be decided.
    Undecided {
        /// The first such key.
        key: String,
        /// The limit.
        why: Spent,
    },
}

/// Checks a history. A contradiction in it (an answer without a request) is a fault of the recorder and panics.
/// [`History`] reads files, and reports that as an error.
pub fn check(history: &[Event], budget: Budget) -> Verdict {
    let operations = operations(history).unwrap_or_else(|error| panic!("the recorded history is broken: {error}"));
    check_operations(&operations, budget)
}

/// Checks operations, given in the order of their invocation. The budget is for each key.
pub fn check_operations(operations: &[Operation], budget: Budget) -> Verdict {
    assert!(operations.is_sorted_by_key(|operation| operation.invoke_index), "operations come as they were invoked");
    let keys = by_key(operations);
    let mut undecided = None;
    for (key, of_key) in &keys {
        let answer = search::search(of_key, budget);
        let piece = match answer.found {
            Ok(true) => continue,
            Ok(false) => Some(minimise::minimise(of_key, answer.reached, budget)),
            // The whole history was too much, but a piece around the place where the search got stuck may show a
            // violation.
            Err(_) => minimise::minimise_near(of_key, answer.reached, budget),
        };
        if let Some((shortest, is_minimal)) = piece {
            let kind = classify::classify(&shortest, of_key);
            return Verdict::Violation { key: key.to_string(), kind, operations: of_key.len(), shortest, is_minimal };
        }
        // Another key may still be a violation, which is more informative.
        undecided = undecided.or(answer.found.err().map(|why| Verdict::Undecided { key: key.to_string(), why }));
    }
    undecided.unwrap_or(Verdict::Linearizable { keys: keys.len(), operations: operations.len() })
}

/// Whether each key has an order that the budget lets the search find.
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
