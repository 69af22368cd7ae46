//! Checks the isolation of transactions on lists or registers, as Elle does (Kingsbury and Alvaro, 2020).
//! `sim/checker/transactions.md` describes the consistency models and the anomalies.
//!
//! Each value is written to its key once, so a read shows which transactions it follows (`versions`). `reads` and
//! `internal` find reads that are impossible whatever the order of the transactions. `cycles` finds a transaction that
//! came before itself.
//!
//! ```
//! use matrixkv_checker::transactions::{Consistency, Finding, History, Options, judge};
//!
//! let write_skew = History::parse(
//!     "{:type :ok, :process 0, :value [[:r :x nil] [:w :y 1]]}
//!      {:type :ok, :process 1, :value [[:r :y nil] [:w :x 1]]}",
//! )?;
//! let finding = |consistency| judge(&write_skew, &Options { consistency, initial: None }).finding;
//! assert!(matches!(finding(Consistency::SnapshotIsolation), Finding::Valid));
//! assert!(matches!(finding(Consistency::Serializable), Finding::Violation(found) if found.anomaly == "G2-item"));
//! # Ok::<(), matrixkv_checker::history::HistoryError>(())
//! ```
//!
//! Invariants:
//! - A violation is certain: no order of the writes and no outcome of the indefinite transactions avoids it.
//! - A transaction that failed did not happen. One without a known outcome happened if a read shows one of its
//!   writes; otherwise it is ignored. Under read uncommitted such a read may be dirty, and proves nothing.
//! - The work grows with the length of the history, never with the number of pairs of transactions.

mod consistency;
mod cycles;
mod display;
mod internal;
mod json;
mod read;
mod reads;
mod recorder;
mod report;
#[cfg(test)]
mod tests;
mod transaction;
mod versions;
mod violation;

pub use consistency::Consistency;
pub use json::verdict_json;
pub use read::is_history;
pub use recorder::Recorder;
pub use report::{Finding, Options, Report};
pub use transaction::{Action, History, Operation, Transaction, Value, Workload};
pub use violation::{Level, Violation};

use crate::history::Outcome;
use versions::Versions;

/// The verdict of [`check`].
#[derive(Clone, Debug)]
pub enum Verdict {
    /// One serial order explains all reads, and agrees with real time.
    StrictlySerializable {
        /// The number of transactions in the history.
        transactions: usize,
        /// The number of keys that they read or wrote.
        keys: usize,
    },
    /// There is no such order.
    Violation(Violation),
}

/// Checks a history for strict serializability. Unlike [`judge`], it passes one in which nothing succeeded.
pub fn check(history: &History) -> Verdict {
    let versions = Versions::new(history, None);
    match worst(&versions, Consistency::StrictSerializable) {
        Ok(_) => Verdict::StrictlySerializable { transactions: history.transactions.len(), keys: versions.keys.len() },
        Err(violation) => Verdict::Violation(violation),
    }
}

/// Checks a history against a consistency model. Of several violations it reports one that breaks the weakest level.
pub fn judge(history: &History, options: &Options) -> Report {
    let versions = Versions::new(history, options.initial.as_ref());
    let (finding, is_complete) = match obstacle(&versions) {
        Some(why) => (Finding::Undecided(why), true),
        None => match worst(&versions, options.consistency) {
            Ok(is_complete) => (Finding::Valid, is_complete),
            Err(violation) => (Finding::Violation(violation), true),
        },
    };
    let left_out = |outcome| {
        let all = history.transactions.iter().zip(&versions.happened);
        all.filter(|(transaction, happened)| transaction.outcome == outcome && !**happened).count()
    };
    let mut report = Report {
        workload: versions.workload,
        consistency: options.consistency,
        finding,
        is_complete,
        transactions: history.transactions.len(),
        failed: left_out(Outcome::Failed),
        unobserved: left_out(Outcome::Unknown),
        keys: versions.keys.len(),
        notes: Vec::new(),
    };
    report.notes = notes(&versions, &report);
    report
}

/// Returns the worst violation as an error. If there is none, returns whether that proves the history valid.
fn worst(versions: &Versions<'_>, consistency: Consistency) -> Result<bool, Violation> {
    match reads::worst(versions, consistency.parts().0) {
        Some(found) => Err(cycles::worse_than(versions, consistency, &found).unwrap_or(found)),
        None => cycles::worst(versions, consistency),
    }
}

/// Returns the reason why the history cannot be checked, if there is one.
fn obstacle(versions: &Versions<'_>) -> Option<String> {
    let transactions = &versions.history.transactions;
    if !transactions.iter().any(|one| one.outcome == Outcome::Done && !one.operations.is_empty()) {
        return Some("no transaction with an operation succeeded, so the history shows nothing of the store".into());
    }
    let (key, value, [writer, _]) = versions.history.writes().find(|(_, value, _)| Some(*value) == versions.initial)?;
    let line = transactions[writer].line + 1;
    Some(format!("line {line} writes the initial value {value} to key {key}, so a read does not show its writer"))
}

fn notes(versions: &Versions<'_>, report: &Report) -> Vec<String> {
    let mut notes = Vec::new();
    if !report.is_complete {
        notes.push(
            "No anomaly was found, but the reads leave the order of some writes open, and not every order was tried"
                .into(),
        );
    }
    let needs_times = report.consistency.parts().1 == consistency::Timing::RealTime;
    if matches!(report.finding, Finding::Valid)
        && needs_times
        && versions.history.transactions.iter().all(|one| one.began == 0)
    {
        notes.push("The history has no invocations, so real time was not checked".into());
    }
    if matches!(report.finding, Finding::Valid)
        && report.consistency == Consistency::ReadUncommitted
        && versions.workload == Workload::RwRegister
    {
        notes.push("Registers do not show dirty writes, so only the origin of each value was checked".into());
    }
    if let Some(value) = explaining_initial_value(versions, report) {
        notes
            .push(format!("If every key had the value {value} at first, there is no violation: try --initial {value}"));
    }
    notes
}

/// Looks for an initial value of the registers that would remove the violation.
fn explaining_initial_value<'h>(versions: &Versions<'h>, report: &Report) -> Option<&'h Value> {
    let is_violation = matches!(report.finding, Finding::Violation(_));
    if !is_violation || versions.workload != Workload::RwRegister || versions.initial.is_some() {
        return None;
    }
    let value =
        versions.reads().find_map(|(key, read)| read.elements.first().filter(|value| key.write(value).is_none()))?;
    let with_it = Versions::new(versions.history, Some(value));
    (obstacle(&with_it).is_none() && worst(&with_it, report.consistency).is_ok()).then_some(value)
}
