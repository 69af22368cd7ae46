//! The types that represent a history of transactions.

use std::fmt;

use crate::history::Outcome;

/// A key, an element of a list or the value of a register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Value {
    /// An integer, which is the common case.
    Number(i64),
    /// Anything else, as EDN.
    Text(String),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "{number}"),
            // Escape control characters, which a terminal would interpret.
            Self::Text(text) => text.chars().try_for_each(|letter| match letter.is_control() {
                true => write!(f, "{}", letter.escape_default()),
                false => write!(f, "{letter}"),
            }),
        }
    }
}

/// Formats a register's value, or `nil` if it has none.
pub fn or_nil(value: Option<&Value>) -> String {
    value.map_or_else(|| "nil".into(), Value::to_string)
}

/// The data type of the keys, under Elle's name for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Workload {
    /// Transactions append unique elements to lists, and read whole lists.
    ListAppend,
    /// Transactions write unique values to registers, and read them.
    RwRegister,
}

/// A write or a read. The result of a read is known only if the transaction succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Adds an element at the end of the list.
    Append(Value),
    /// Reads the list.
    Read(Vec<Value>),
    /// Sets the register.
    Write(Value),
    /// Reads the register, which may have no value.
    ReadRegister(Option<Value>),
}

impl Action {
    /// Returns the appended element or the written value, or `None` for a read.
    pub(super) fn written(&self) -> Option<&Value> {
        match self {
            Self::Append(value) | Self::Write(value) => Some(value),
            Self::Read(_) | Self::ReadRegister(_) => None,
        }
    }

    /// Returns the values that a read returned, which is at most one for a register. Returns `None` for a write.
    pub(super) fn found(&self) -> Option<&[Value]> {
        match self {
            Self::Read(elements) => Some(elements),
            Self::ReadRegister(value) => Some(value.as_slice()),
            Self::Append(_) | Self::Write(_) => None,
        }
    }

    /// Returns the workload that this action belongs to, or `None` for an empty read, which fits both.
    pub(super) fn workload(&self) -> Option<Workload> {
        match self {
            Self::Read(elements) if elements.is_empty() => None,
            Self::ReadRegister(None) => None,
            Self::Append(_) | Self::Read(_) => Some(Workload::ListAppend),
            Self::Write(_) | Self::ReadRegister(_) => Some(Workload::RwRegister),
        }
    }
}

/// An operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The key.
    pub key: Value,
    /// Write or read.
    pub action: Action,
}

/// A transaction.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The client that ran the transaction.
    pub process: u64,
    /// The line of its first event, counted from 0.
    pub line: usize,
    /// How the transaction ended.
    pub outcome: Outcome,
    /// The event index of the invocation, or 0 if the history has no invocations.
    pub began: usize,
    /// The event index of the response, or `None` if the outcome is unknown.
    pub ended: Option<usize>,
    /// Its operations, in their order.
    pub operations: Vec<Operation>,
}

/// A non-empty history of transactions.
#[derive(Clone, Debug)]
pub struct History {
    /// The transactions in invocation order.
    pub transactions: Vec<Transaction>,
}

impl History {
    /// Returns whether the history's keys are lists or registers.
    pub fn workload(&self) -> Workload {
        match self.operations().next().map(|(_, operation)| &operation.action) {
            Some(Action::Write(_) | Action::ReadRegister(_)) => Workload::RwRegister,
            _ => Workload::ListAppend,
        }
    }

    /// Returns all appends and writes, each as its key, its value and its `[transaction, operation]` indexes.
    pub(super) fn writes(&self) -> impl Iterator<Item = (&Value, &Value, [usize; 2])> {
        self.operations().filter_map(|(place, operation)| Some((&operation.key, operation.action.written()?, place)))
    }

    /// Returns the operation at the given indexes.
    pub(super) fn operation(&self, [transaction, operation]: [usize; 2]) -> &Operation {
        &self.transactions[transaction].operations[operation]
    }

    /// Returns all operations, each with its `[transaction, operation]` indexes.
    pub(super) fn operations(&self) -> impl Iterator<Item = ([usize; 2], &Operation)> {
        self.transactions.iter().enumerate().flat_map(|(transaction, of)| {
            of.operations.iter().enumerate().map(move |(place, operation)| ([transaction, place], operation))
        })
    }
}
