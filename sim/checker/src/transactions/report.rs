//! The question that a check is asked, and its answer.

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
    /// The history cannot be judged, for this reason.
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
    /// Transactions in the history.
    pub transactions: usize,
    /// Those that failed. They count only if a read shows one of their writes, which is a violation.
    pub failed: usize,
    /// Those whose outcome is unknown and whose writes no read shows. They decide nothing.
    pub unobserved: usize,
    /// Keys that the transactions read or wrote.
    pub keys: usize,
    /// Sentences for the user: the limits of the verdict, or an option that would change it.
    pub notes: Vec<String>,
}
