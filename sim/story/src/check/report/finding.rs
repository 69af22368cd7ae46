//! The operations of clients that show a violation.

use crate::{history::Operation, show};

/// The result of checking a whole history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Its kind, where the linearizability checker found it.
    pub kind: Option<&'static str>,
    /// In words.
    pub message: String,
    /// The operations that show it, in the order of their questions.
    pub operations: Vec<Operation>,
}

/// An operation for a line that begins with the moment at which it was asked.
pub(super) fn line(operation: &Operation) -> String {
    let node = operation.node.map_or(String::new(), |node| format!(", node{node}"));
    let answer = match operation.return_time {
        Some(answered) => {
            format!("{} after {}", operation.outcome.name(), show::nanos(answered - operation.invoke_time))
        }
        None => "never answered".into(),
    };
    format!("client {}{node}: {operation}, {answer}", operation.process)
}
