//! Checks whether a history of transactions on lists is strictly serializable, as Elle does (Kingsbury and Alvaro,
//! 2020).
//!
//! A transaction appends unique elements to keys and reads whole lists. So the longest read of a key shows the order in
//! which its elements were appended (`versions`), and that order shows which transaction came before which
//! (`dependencies`). If a transaction came before itself, no serial execution explains the history: `cycles` looks for
//! that. `reads` and `internal` find reads that are impossible whatever the order.
//!
//! Invariants:
//! - Each element is appended to its key once. [`History::parse`] refuses other histories.
//! - A transaction that failed did not happen. One without a known outcome happened if a read shows one of its
//!   elements; otherwise it decides nothing.
//! - The work grows with the length of the history, never with the number of pairs of transactions.
//!
//! The order in which one client asks needs no edges of its own: its transactions never overlap, so real time has it.

mod components;
mod cycles;
mod dependencies;
mod display;
mod graph;
mod internal;
mod json;
#[cfg(test)]
mod random_tests;
mod read;
mod reads;
mod shortest;
#[cfg(test)]
mod tests;
mod transaction;
mod versions;
mod violation;

pub use json::verdict_json;
pub use read::is_history;
pub use transaction::History;
pub use violation::Violation;

use versions::Versions;

/// The verdict on a history.
#[derive(Clone, Debug)]
pub enum Verdict {
    /// One serial order explains all reads, and agrees with real time.
    StrictlySerializable {
        /// Transactions in the history.
        transactions: usize,
        /// Keys that they read or appended to.
        keys: usize,
    },
    /// There is no such order.
    Violation(Violation),
}

/// Checks a history. Of several violations it returns one that breaks the weakest isolation level.
pub fn check(history: &History) -> Verdict {
    let versions = Versions::new(history);
    let found = [reads::worst(history, &versions), cycles::worst(history, &versions)];
    match found.into_iter().flatten().min_by_key(|violation| violation.weaker) {
        Some(violation) => Verdict::Violation(violation),
        None => Verdict::StrictlySerializable { transactions: history.transactions.len(), keys: versions.keys.len() },
    }
}
