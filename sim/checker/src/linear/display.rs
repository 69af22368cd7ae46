//! Formats a verdict as text. A violation is shown as an explanatory sentence and a timeline of the failing operations.

use std::fmt;

use super::{Verdict, explain_as, text::short};
use crate::{
    edn::counted,
    history::{Function, Operation, Value},
    timeline::{self, Bar},
};

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable { keys, operations } => {
                write!(f, "linearizable: {} on {}", counted(*operations, "operation"), counted(*keys, "key"))
            }
            Self::Undecided { key, why } => write!(f, "undecided: key {key:?} ran out of {why}"),
            Self::Violation { key, kind, operations, shortest, is_minimal } => {
                let why = explain_as(kind, shortest);
                writeln!(f, "not linearizable: key {key:?}\n\n  {}\n", why.sentence)?;
                let bars: Vec<Bar> = shortest.iter().map(Bar::from).collect();
                f.write_str(&timeline::rows(&bars, why.wrong, kind))?;
                let rest = if *is_minimal { "" } else { "; the budget ran out, so fewer may suffice" };
                write!(f, "  {} of {operations} operations on this key are enough to show it{rest}", shortest.len())
            }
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

impl From<&Operation> for Bar {
    fn from(one: &Operation) -> Self {
        let Operation { process, node, invoke_index, return_index, invoke_time, return_time, .. } = *one;
        Self { process, node, label: one.to_string(), invoke_index, return_index, invoke_time, return_time }
    }
}
