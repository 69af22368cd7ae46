//! The checkers of Jepsen's workloads that are neither single registers nor Elle's transactions. Each judges the calls
//! of one key.
//!
//! Invariants:
//! - A violation is certain under the model: no outcome of the calls without an answer avoids it.
//! - A value that the model has no meaning for is an error with its line, and never a verdict.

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
    /// The reason.
    Undecided(String),
}

/// Calls that the model does not allow.
#[derive(Clone, Debug)]
pub struct Violation {
    /// In a few words: `lost element`.
    pub kind: &'static str,
    pub sentence: String,
    /// The calls that show it, in the order of their invocation, each with its line from 0.
    pub bars: Vec<(usize, Bar)>,
    /// The place among them of the call that is to blame.
    pub wrong: usize,
}

impl Found {
    /// A violation by the call `wrong`. Of many `others` the last ones are shown.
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
