//! A violation, in the words of the field and in a sentence.

use std::fmt;

use super::transaction::{History, Transaction};

/// Isolation levels below strict serializability, the weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Nothing but writes are isolated.
    ReadUncommitted,
    /// Only final values of committed transactions are read.
    ReadCommitted,
    /// Each transaction reads from one state, and no update is lost.
    SnapshotIsolation,
    /// As if one after the other, in any order.
    Serializability,
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ReadUncommitted => "read uncommitted",
            Self::ReadCommitted => "read committed",
            Self::SnapshotIsolation => "snapshot isolation",
            Self::Serializability => "serializability",
        })
    }
}

/// Transactions that the consistency model does not allow.
#[derive(Clone, Debug)]
pub struct Violation {
    /// Elle's name for it.
    pub anomaly: &'static str,
    /// The strongest weaker level of which it is no violation.
    pub weaker: Option<Level>,
    /// One sentence, in which the transactions are T1, T2 and so on.
    pub why: String,
    /// The transactions.
    pub transactions: Vec<Transaction>,
    /// Of a cycle: why each transaction came before the next, and the last before the first.
    pub order: Vec<String>,
}

impl Violation {
    /// A violation that the transactions at these places show without an order.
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
