//! A verdict as text: of a violation the sentence that explains it, and its piece as bars.

use std::fmt;

use super::{
    Spent, Verdict,
    explain::{Explanation, explain},
    text::short,
};
use crate::history::{Function, Operation, Value};

/// Operations of a piece that are shown, the last ones: the end is where it fails.
const ROWS_MAX: usize = 40;

/// Columns that all bars together may take, and those between two moments at least and at most.
const BARS_WIDTH: usize = 60;
const MOMENT_WIDTHS: (usize, usize) = (2, 8);

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable { keys, operations } => {
                write!(f, "linearizable: {operations} operations on {keys} keys")
            }
            Self::Undecided { key, why } => write!(f, "undecided: key {key:?} ran out of {why}"),
            Self::Violation { key, kind, operations, shortest, is_minimal } => {
                let why = Explanation { name: kind, ..explain(shortest) };
                writeln!(f, "not linearizable: key {key:?}\n\n  {}\n", why.sentence)?;
                writeln!(f, "{}", time_line(shortest, &why))?;
                if shortest.iter().any(|operation| operation.return_index.is_none()) {
                    writeln!(f, "  ? no answer came: it may have acted at any later time, or never")?;
                }
                let rest = if *is_minimal { "" } else { "; the budget ran out, so fewer may suffice" };
                write!(f, "  {} of {operations} operations on this key are enough to show it{rest}", shortest.len())
            }
        }
    }
}

impl fmt::Display for Spent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Steps(limit) => write!(f, "search steps ({limit})"),
            Self::Configurations(limit) => write!(f, "remembered configurations ({limit})"),
            Self::TextBytes(limit) => write!(f, "bytes of content ({limit})"),
            Self::Time => f.write_str("time"),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.f, &self.value) {
            (Function::Get, Value::Text(found)) if self.return_index.is_some() => {
                write!(f, "read -> {}", short(found.as_deref()))
            }
            (Function::Get, _) => f.write_str("read"),
            (Function::Delete, _) => f.write_str("delete"),
            (Function::Set, value) => write!(f, "write {}", value_text(value)),
            (Function::Append, value) => write!(f, "append {}", value_text(value)),
            (Function::Add, Value::Pair([number, sum])) => {
                write!(f, "add {} -> {}", short(number.as_deref()), short(sum.as_deref()))
            }
            (Function::Add, value) => write!(f, "add {}", value_text(value)),
            (Function::Cas, value) => write!(f, "cas {}", value_text(value)),
        }
    }
}

fn value_text(value: &Value) -> String {
    match value {
        Value::Text(text) => short(text.as_deref()),
        Value::Pair([expected, new]) => format!("{} to {}", short(expected.as_deref()), short(new.as_deref())),
    }
}

/// A row for each operation. The bars share a scale on which each question and each answer is one step.
fn time_line(operations: &[Operation], why: &Explanation) -> String {
    let hidden = operations.len().saturating_sub(ROWS_MAX);
    let shown = &operations[hidden..];
    let has_times = shown.iter().any(|operation| operation.invoke_time > 0);
    let moments = moments(shown);
    let rows: Vec<[String; 4]> = shown.iter().map(|operation| row(operation, has_times, &moments)).collect();
    let widths = [0, 1, 2, 3].map(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let mut text = if hidden > 0 { format!("  {hidden} earlier ones, and\n") } else { String::new() };
    for (place, row) in rows.iter().enumerate() {
        let cells =
            row.iter().zip(widths).filter(|(_, width)| *width > 0).map(|(cell, width)| format!("{cell:width$}"));
        let line = cells.collect::<Vec<_>>().join("  ");
        let mark = if hidden + place == why.wrong { format!("  <- {}", why.name) } else { String::new() };
        text.push_str(&format!("  {}{mark}\n", line.trim_end()));
    }
    text
}

/// The places in the history at which one of `operations` begins or ends.
pub(crate) fn moments(operations: &[Operation]) -> Vec<usize> {
    let mut moments: Vec<usize> =
        operations.iter().flat_map(|one| [Some(one.invoke_index), one.return_index]).flatten().collect();
    moments.sort_unstable();
    moments
}

fn row(operation: &Operation, has_times: bool, moments: &[usize]) -> [String; 4] {
    let time = if has_times { format!("{:.3} s", operation.invoke_time as f64 / 1e9) } else { String::new() };
    let node = operation.node.map_or(String::new(), |node| format!(", node{node}"));
    [time, format!("client {}{node}", operation.process), operation.to_string(), bar(operation, moments)]
}

/// `[===]` from the question to the answer, `[====?` where none came.
fn bar(operation: &Operation, moments: &[usize]) -> String {
    let step = (BARS_WIDTH / moments.len()).clamp(MOMENT_WIDTHS.0, MOMENT_WIDTHS.1);
    let column = |moment: usize| step * moments.binary_search(&moment).expect("every moment has a column");
    let start = column(operation.invoke_index);
    let (end, mark) = match operation.return_index {
        Some(answer) => (column(answer), ']'),
        None => (step * moments.len(), '?'),
    };
    format!("{}[{}{mark}", " ".repeat(start), "=".repeat(end - start - 1))
}
