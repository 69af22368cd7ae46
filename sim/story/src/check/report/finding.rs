//! The client operations that demonstrate a violation.

use crate::{history::Operation, show};

/// The result of checking a whole history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The kind of anomaly, if the linearizability checker found it.
    pub kind: Option<&'static str>,
    /// A description of the violation.
    pub message: String,
    /// The operations that demonstrate it, in order of invocation.
    pub operations: Vec<Operation>,
}

/// Formats an operation for a line that starts with its invocation time.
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
