//! Formats a verdict as text. A violation is shown as an explanatory sentence followed by its transactions.

use std::fmt;

use super::{
    Verdict, Violation,
    consistency::Consistency,
    report::{Finding, Report},
    transaction::{Action, Operation, Transaction, or_nil},
};
use crate::{edn::counted, history::Outcome};

/// Limits on how many transactions of a violation, operations of a transaction and elements of a list are shown.
const TRANSACTIONS_MAX: usize = 20;
const OPERATIONS_MAX: usize = 12;
const ELEMENTS_MAX: usize = 8;

fn size(transactions: usize, keys: usize) -> String {
    format!("{} on {}", counted(transactions, "transaction"), counted(keys, "key"))
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StrictlySerializable { transactions, keys } => {
                write!(f, "strictly serializable: {}", size(*transactions, *keys))
            }
            Self::Violation(violation) => violation.fmt(f),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.finding {
            Finding::Valid => {
                write!(f, "{}: {}", self.consistency.verdict(), size(self.transactions, self.keys))?;
            }
            Finding::Violation(violation) => violation.write(f, self.consistency)?,
            Finding::Undecided(why) => write!(f, "undecided: {why}")?,
        }
        self.notes.iter().try_for_each(|note| write!(f, "\n  {note}"))
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, Consistency::StrictSerializable)
    }
}

impl Violation {
    fn write(&self, f: &mut fmt::Formatter<'_>, consistency: Consistency) -> fmt::Result {
        writeln!(f, "not {}: {}\n\n  {}\n", consistency.verdict(), self.anomaly, self.why)?;
        for (place, transaction) in self.transactions.iter().enumerate().take(TRANSACTIONS_MAX) {
            writeln!(f, "  T{:<3} {transaction}", place + 1)?;
            if let Some(reason) = self.order.get(place) {
                writeln!(f, "   |     {reason}")?;
            }
        }
        match self.transactions.len().checked_sub(TRANSACTIONS_MAX) {
            Some(more) if more > 0 => writeln!(f, "  and {more} more")?,
            _ if !self.order.is_empty() => writeln!(f, "  T1")?,
            _ => {}
        }
        match self.weaker {
            Some(level) => write!(f, "\n  No violation of {level} was found"),
            None => write!(f, "\n  No isolation level allows this"),
        }
    }
}

impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = match self.outcome {
            Outcome::Done => "",
            Outcome::Failed => ", failed",
            Outcome::Unknown => ", outcome unknown",
        };
        write!(f, "line {}, client {}{outcome}:", self.line + 1, self.process)?;
        for (place, operation) in self.operations.iter().enumerate().take(OPERATIONS_MAX) {
            write!(f, "{} {}", if place > 0 { "," } else { "" }, text(operation, self.outcome))?;
        }
        match self.operations.len().checked_sub(OPERATIONS_MAX) {
            Some(more) if more > 0 => write!(f, " and {more} more"),
            _ => Ok(()),
        }
    }
}

/// Formats an operation, as in `append 17 to 3`, `read 3 [15 17]`, `write 17 to 3` or `read 3 = 17`.
fn text(operation: &Operation, outcome: Outcome) -> String {
    let key = &operation.key;
    match &operation.action {
        Action::Append(element) => format!("append {element} to {key}"),
        Action::Read(elements) if outcome == Outcome::Done => {
            let hidden = elements.len().saturating_sub(ELEMENTS_MAX);
            let start = if hidden > 0 { "... " } else { "" };
            let shown: Vec<String> = elements[hidden..].iter().map(ToString::to_string).collect();
            format!("read {key} [{start}{}]", shown.join(" "))
        }
        Action::Write(value) => format!("write {value} to {key}"),
        Action::ReadRegister(value) if outcome == Outcome::Done => format!("read {key} = {}", or_nil(value.as_ref())),
        Action::Read(_) | Action::ReadRegister(_) => format!("read {key}"),
    }
}
