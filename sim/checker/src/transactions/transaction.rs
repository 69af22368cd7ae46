//! Transactions as a history has them.

use std::fmt;

use crate::history::Outcome;

/// A key or an element.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// Most are numbers.
    Number(i64),
    /// Anything else, as EDN.
    Text(String),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "{number}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

/// An append or a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Adds an element at the end of the list.
    Append(Value),
    /// Reads the list. It is known only if the transaction was done.
    Read(Vec<Value>),
}

/// An operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The key.
    pub key: Value,
    /// Append or read.
    pub action: Action,
}

/// A transaction.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The client that asked.
    pub process: u64,
    /// The line of its first event, counted from 0.
    pub line: usize,
    /// How it ended.
    pub outcome: Outcome,
    /// Place of its invocation among the events, 0 where the history has none.
    pub began: usize,
    /// Place of its answer among the events; `None` where the outcome is unknown.
    pub ended: Option<usize>,
    /// Its operations, in their order.
    pub operations: Vec<Operation>,
}

/// A history of transactions, with at least one.
#[derive(Clone, Debug)]
pub struct History {
    /// In the order in which they began.
    pub transactions: Vec<Transaction>,
}

impl History {
    /// All appends: the key, the element, and the places of the transaction and the operation.
    pub(super) fn appends(&self) -> impl Iterator<Item = (&Value, &Value, [usize; 2])> {
        self.operations().filter_map(|(place, operation)| match &operation.action {
            Action::Append(element) => Some((&operation.key, element, place)),
            Action::Read(_) => None,
        })
    }

    /// All operations, with the places of the transaction and the operation.
    pub(super) fn operations(&self) -> impl Iterator<Item = ([usize; 2], &Operation)> {
        self.transactions.iter().enumerate().flat_map(|(transaction, of)| {
            of.operations.iter().enumerate().map(move |(place, operation)| ([transaction, place], operation))
        })
    }
}
