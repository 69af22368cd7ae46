//! Checkers for the Jepsen workloads other than single registers and Elle's transactions. Each checks the calls on one
//! key.
//!
//! Invariants:
//! - A reported violation is certain under the model, whatever the outcome of the calls without a response.
//! - A value that the model cannot interpret causes an error that names its line, and never a verdict.

pub mod bank;
mod call;
pub mod counter;
pub mod multi_register;
pub mod mutex;
mod order;
pub mod queue;
pub mod set;
mod sums;
pub mod unique_ids;

pub use call::{Call, calls_by_key};

use crate::timeline::{Bar, ROWS_MAX};

/// The verdict on one key.
#[derive(Clone, Debug)]
pub enum Found {
    Valid,
    Violation(Violation),
    /// The check was inconclusive, for the given reason.
    Undecided(String),
}

/// Calls that the model does not allow.
#[derive(Clone, Debug)]
pub struct Violation {
    /// A short name for the violation, such as `lost element`.
    pub kind: &'static str,
    pub sentence: String,
    /// The calls that show the violation, in invocation order, each with its zero-based line.
    pub bars: Vec<(usize, Bar)>,
    /// The index in `bars` of the offending call.
    pub wrong: usize,
}

impl Found {
    /// Creates a violation caused by the call `wrong`. If there are too many `others` to show, the last ones are kept.
    fn violation(kind: &'static str, sentence: String, wrong: (usize, Bar), mut others: Vec<(usize, Bar)>) -> Self {
        let place = wrong.1.invoke_index;
        others.retain(|(_, bar)| bar.invoke_index != place);
        others.sort_by_key(|(_, bar)| bar.invoke_index);
        others.dedup();
        let mut bars = others.split_off(others.len().saturating_sub(ROWS_MAX - 1));
        let at = bars.partition_point(|(_, bar)| bar.invoke_index < place);
        bars.insert(at, wrong);
        Self::Violation(Violation { kind, sentence, bars, wrong: at })
    }
}
