//! The options and the result of a transaction check.

use super::{
    consistency::Consistency,
    transaction::{Value, Workload},
    violation::Violation,
};

/// The settings of a check.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The model that the history should satisfy.
    pub consistency: Consistency,
    /// The value of every register before its first write, if that is not `nil`. Lists begin empty.
    pub initial: Option<Value>,
}

/// The result of a check.
#[derive(Clone, Debug)]
pub enum Finding {
    /// No anomaly was found that the consistency model forbids.
    Valid,
    /// The history does not satisfy the model.
    Violation(Violation),
    /// The history cannot be checked, for the given reason.
    Undecided(String),
}

/// The result of a check, and how much of the history it rests on.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// Lists or registers.
    pub workload: Workload,
    /// The model that was checked.
    pub consistency: Consistency,
    /// The result.
    pub finding: Finding,
    /// False if the history is valid as far as the order of its writes can be inferred, but not every order was tried.
    pub is_complete: bool,
    /// The number of transactions in the history.
    pub transactions: usize,
    /// The number of failed transactions. They matter only if a read shows one of their writes, which is a violation.
    pub failed: usize,
    /// The number of transactions with an unknown outcome whose writes no read observed. They do not affect the
    /// verdict.
    pub unobserved: usize,
    /// The number of keys that the transactions read or wrote.
    pub keys: usize,
    /// Sentences for the user: the limits of the verdict, or an option that would change it.
    pub notes: Vec<String>,
}
