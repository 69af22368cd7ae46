//! Pairs the events of a test into transactions, independently of the file format.
//!
//! A history without invocations, as in Elle's documentation, has no real-time information, so all of its transactions
//! are treated as concurrent.

use super::transaction::{Action, History, Operation, Transaction, Workload};
use crate::hash::{HashMap, HashSet};
use crate::history::{EventType, HistoryError, Outcome};

/// Builds a [`History`] from client events, which must be given in the order in which they happened.
#[derive(Debug, Default)]
pub struct Recorder {
    /// The workload. Unless it was specified, the first operation that is specific to one workload sets it.
    workload: Option<Workload>,
    transactions: Vec<Transaction>,
    /// The index of each client's pending transaction.
    open: HashMap<u64, usize>,
    has_invocations: bool,
    events: usize,
}

impl Recorder {
    /// Creates a recorder that rejects operations that do not belong to `workload`. The default recorder accepts either
    /// workload.
    pub fn of(workload: Workload) -> Self {
        Self { workload: Some(workload), ..Self::default() }
    }

    /// Adds the event on `line`, counted from 0. `operations` is not called for an event whose value does not matter.
    /// In either workload, a read of `nil` may be given as an empty [`Action::Read`].
    pub fn event(
        &mut self,
        line: usize,
        process: u64,
        event_type: EventType,
        operations: impl Fn() -> Result<Vec<Operation>, String>,
    ) -> Result<(), String> {
        self.events += 1;
        let Some(outcome) = event_type.outcome() else {
            self.has_invocations = true;
            return self.invoke(line, process, self.events, operations()?);
        };
        if !self.has_invocations {
            self.invoke(line, process, 0, operations()?)?;
        }
        let asked = self.open.remove(&process).ok_or_else(|| format!("process {process} has no pending invocation"))?;
        if outcome == Outcome::Done {
            let done = self.of_one_workload(operations()?)?;
            if !are_answers(&self.transactions[asked].operations, &done) {
                return Err("the answer has other operations than its invocation".into());
            }
            self.transactions[asked].operations = done;
        }
        self.transactions[asked].outcome = outcome;
        self.transactions[asked].ended = (outcome != Outcome::Unknown).then_some(self.events);
        Ok(())
    }

    /// Returns the history. A transaction without a response gets an unknown outcome.
    pub fn finish(mut self) -> Result<History, HistoryError> {
        let workload = self.workload.unwrap_or(Workload::ListAppend);
        let operations = self.transactions.iter_mut().flat_map(|transaction| &mut transaction.operations);
        for operation in operations.filter(|operation| operation.action.workload().is_none()) {
            operation.action = match workload {
                Workload::ListAppend => Action::Read(Vec::new()),
                Workload::RwRegister => Action::ReadRegister(None),
            };
        }
        let history = History { transactions: self.transactions };
        refuse_repeated_writes(&history, workload)?;
        if history.transactions.is_empty() { Err(HistoryError::Empty) } else { Ok(history) }
    }

    fn invoke(&mut self, line: usize, process: u64, began: usize, operations: Vec<Operation>) -> Result<(), String> {
        if self.open.insert(process, self.transactions.len()).is_some() {
            return Err(format!("process {process} already has a pending invocation"));
        }
        let operations = self.of_one_workload(operations)?;
        self.transactions.push(Transaction {
            process,
            line,
            outcome: Outcome::Unknown,
            began,
            ended: None,
            operations,
        });
        Ok(())
    }

    fn of_one_workload(&mut self, operations: Vec<Operation>) -> Result<Vec<Operation>, String> {
        for Operation { key, action } in &operations {
            let Some(shown) = action.workload() else { continue };
            let workload = *self.workload.get_or_insert(shown);
            if shown != workload {
                let expected = match action {
                    Action::Append(_) => "[:w key value]",
                    Action::Read(_) => "a read of a single value",
                    Action::Write(_) => "[:append key element]",
                    Action::ReadRegister(_) => "a read of a list",
                };
                return Err(format!(
                    "not {expected}: the workload is {workload}, and this use of key {key} is {shown}"
                ));
            }
        }
        Ok(operations)
    }
}

/// Returns whether the response's operations `done` match the request's operations `asked`, apart from the results of
/// reads.
fn are_answers(asked: &[Operation], done: &[Operation]) -> bool {
    let is_answer = |(asked, done): (&Operation, &Operation)| {
        asked.key == done.key && asked.action.written() == done.action.written()
    };
    asked.len() == done.len() && asked.iter().zip(done).all(is_answer)
}

fn refuse_repeated_writes(history: &History, workload: Workload) -> Result<(), HistoryError> {
    let mut seen = HashSet::default();
    let Some((key, value, [transaction, _])) = history.writes().find(|(key, value, _)| !seen.insert((*key, *value)))
    else {
        return Ok(());
    };
    let why = match workload {
        Workload::ListAppend => {
            format!("{value} is appended to key {key} a second time, so a read does not show the order")
        }
        Workload::RwRegister => format!(
            "{value} is written to key {key} a second time, so a read does not show its writer; rw-register needs \
             unique values, and the model multi-register does not"
        ),
    };
    Err(HistoryError::at(history.transactions[transaction].line, why))
}
