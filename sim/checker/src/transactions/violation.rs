//! Describes a violation by its standard anomaly name and an explanatory sentence.

use super::transaction::{History, Transaction};

/// Isolation levels below strict serializability, the weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub enum Level {
    /// Only writes are isolated from each other.
    #[strum(to_string = "read uncommitted")]
    ReadUncommitted,
    /// Only final values of committed transactions are read.
    #[strum(to_string = "read committed")]
    ReadCommitted,
    /// Each transaction reads from one state, and no update is lost.
    #[strum(to_string = "snapshot isolation")]
    SnapshotIsolation,
    /// Transactions appear to run one at a time, in some order.
    #[strum(to_string = "serializability")]
    Serializability,
}

/// Transactions that the consistency model does not allow.
#[derive(Clone, Debug)]
pub struct Violation {
    /// Elle's name for the anomaly.
    pub anomaly: &'static str,
    /// The strongest weaker isolation level that allows this anomaly.
    pub weaker: Option<Level>,
    /// An explanation in one sentence, which calls the transactions T1, T2 and so on.
    pub why: String,
    /// The transactions involved.
    pub transactions: Vec<Transaction>,
    /// For a cycle, the reason why each transaction precedes the next, and the last precedes the first. Otherwise
    /// empty.
    pub order: Vec<String>,
}

impl Violation {
    /// Creates a violation from the transactions at the indexes `places`, with an empty `order`.
    pub(super) fn new(
        history: &History,
        anomaly: &'static str,
        weaker: Option<Level>,
        places: &[usize],
        why: String,
    ) -> Self {
        let transactions = places.iter().map(|place| history.transactions[*place].clone()).collect();
        Self { anomaly, weaker, why, transactions, order: Vec::new() }
    }
}
