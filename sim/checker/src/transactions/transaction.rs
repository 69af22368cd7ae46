//! Transactions as a history has them.

use std::fmt;

use crate::history::Outcome;

/// A key, an element of a list or the value of a register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
            // A control character would act on the terminal.
            Self::Text(text) => text.chars().try_for_each(|letter| match letter.is_control() {
                true => write!(f, "{}", letter.escape_default()),
                false => write!(f, "{letter}"),
            }),
        }
    }
}

/// The value of a register as text.
pub fn or_nil(value: Option<&Value>) -> String {
    value.map_or_else(|| "nil".into(), Value::to_string)
}

/// The data type of the keys, under Elle's name for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Transactions append unique elements to lists, and read whole lists.
    ListAppend,
    /// Transactions write unique values to registers, and read them.
    RwRegister,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ListAppend => "list-append",
            Self::RwRegister => "rw-register",
        })
    }
}

/// A write or a read. The result of a read is known only if the transaction was done.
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
    /// The element that it appends or the value that it writes.
    pub(super) fn written(&self) -> Option<&Value> {
        match self {
            Self::Append(value) | Self::Write(value) => Some(value),
            Self::Read(_) | Self::ReadRegister(_) => None,
        }
    }

    /// The values that it read; of a register at most one.
    pub(super) fn found(&self) -> Option<&[Value]> {
        match self {
            Self::Read(elements) => Some(elements),
            Self::ReadRegister(value) => Some(value.as_slice()),
            Self::Append(_) | Self::Write(_) => None,
        }
    }

    /// The workload that has this action. A read that found nothing fits both.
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
    /// Whether its keys are lists or registers.
    pub fn workload(&self) -> Workload {
        match self.operations().next().map(|(_, operation)| &operation.action) {
            Some(Action::Write(_) | Action::ReadRegister(_)) => Workload::RwRegister,
            _ => Workload::ListAppend,
        }
    }

    /// All appends and writes: the key, the value, and the places of the transaction and the operation.
    pub(super) fn writes(&self) -> impl Iterator<Item = (&Value, &Value, [usize; 2])> {
        self.operations().filter_map(|(place, operation)| Some((&operation.key, operation.action.written()?, place)))
    }

    /// The operation at the places of a transaction and an operation.
    pub(super) fn operation(&self, [transaction, operation]: [usize; 2]) -> &Operation {
        &self.transactions[transaction].operations[operation]
    }

    /// All operations, with the places of the transaction and the operation.
    pub(super) fn operations(&self) -> impl Iterator<Item = ([usize; 2], &Operation)> {
        self.transactions.iter().enumerate().flat_map(|(transaction, of)| {
            of.operations.iter().enumerate().map(move |(place, operation)| ([transaction, place], operation))
        })
    }
}
