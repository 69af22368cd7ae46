//! Reads transactions from the events of Jepsen's tests:
//! `{:type :ok, :f :txn, :value [[:append 3 17] [:r 3 [15 17]]], :process 2}`.
//!
//! A history without processes is that of one client. One without invocations, as in Elle's documentation, says nothing
//! of real time: all its transactions may have overlapped.

use std::collections::{BTreeMap, BTreeSet};

use super::transaction::{Action, History, Operation, Transaction, Value};
use crate::{
    edn::Edn,
    history::{HistoryError, Outcome},
    source::Events,
};

type Fields<'e> = BTreeMap<Edn<'e>, Edn<'e>>;

/// Whether `text` is a history of transactions. The first event of a client that shows it decides.
pub fn is_history(text: &str) -> bool {
    Events::new(text).map_while(Result::ok).find_map(|(_, event)| is_transaction(&event)).unwrap_or(false)
}

/// `None` where the event does not show it.
fn is_transaction(event: &Edn) -> Option<bool> {
    let event = fields(event)?;
    client(event)?;
    match (field(event, "value").and_then(list), field(event, "f")) {
        (Some(operations), _) if !operations.is_empty() && operations.iter().all(is_operation) => Some(true),
        (_, Some(Edn::Key(f))) => Some(f == "txn"),
        _ => None,
    }
}

fn is_operation(value: &Edn) -> bool {
    matches!(list(value), Some([Edn::Key(f), _, ..]) if matches!(&**f, "append" | "r" | "w"))
}

impl History {
    /// Reads `text`. Comments may come first.
    pub fn parse(text: &str) -> Result<Self, HistoryError> {
        let mut reader = Reader::default();
        for (event, place) in Events::new(text).zip(1..) {
            let (line, event) = event?;
            reader.event(&event, [place, line]).map_err(|why| HistoryError::at(line, why))?;
        }
        let history = Self { transactions: reader.transactions };
        let mut seen = BTreeSet::new();
        for (key, element, [transaction, _]) in history.appends() {
            if !seen.insert((key, element)) {
                let why =
                    format!("{element} is appended to key {key} a second time, so a read does not show the order");
                return Err(HistoryError::at(history.transactions[transaction].line, why));
            }
        }
        if history.transactions.is_empty() { Err(HistoryError::Empty) } else { Ok(history) }
    }
}

#[derive(Default)]
struct Reader {
    transactions: Vec<Transaction>,
    /// The transaction of each client that waits for an answer.
    open: BTreeMap<u64, usize>,
    has_invocations: bool,
}

impl Reader {
    /// Reads the event at `place`, which is that among all events, and its line.
    fn event(&mut self, event: &Edn, place: [usize; 2]) -> Result<(), String> {
        let event = fields(event).ok_or_else(|| format!("not an event: {event}"))?;
        let Some(process) = client(event) else { return Ok(()) };
        let outcome = match field(event, "type") {
            Some(Edn::Key(word)) if word == "invoke" => {
                self.has_invocations = true;
                return self.invoke(event, process, place);
            }
            Some(Edn::Key(word)) if word == "ok" => Outcome::Done,
            Some(Edn::Key(word)) if word == "fail" => Outcome::Failed,
            Some(Edn::Key(word)) if word == "info" => Outcome::Unknown,
            _ => return Err("the :type of an event is :invoke, :ok, :fail or :info".into()),
        };
        if !self.has_invocations {
            self.invoke(event, process, [0, place[1]])?;
        }
        let asked = self.open.remove(&process).ok_or_else(|| format!("process {process} has no pending invocation"))?;
        let asked = &mut self.transactions[asked];
        if outcome == Outcome::Done {
            let done = operations(event)?;
            if !are_answers(&asked.operations, &done) {
                return Err("the answer has other operations than its invocation".into());
            }
            asked.operations = done;
        }
        asked.outcome = outcome;
        asked.ended = (outcome != Outcome::Unknown).then_some(place[0]);
        Ok(())
    }

    fn invoke(&mut self, event: &Fields, process: u64, [began, line]: [usize; 2]) -> Result<(), String> {
        if self.open.insert(process, self.transactions.len()).is_some() {
            return Err(format!("process {process} already has a pending invocation"));
        }
        let operations = operations(event)?;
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
}

/// Whether `done` is what `asked` asked for, with the results of its reads.
fn are_answers(asked: &[Operation], done: &[Operation]) -> bool {
    let is_answer = |(asked, done): (&Operation, &Operation)| {
        let is_read = matches!((&asked.action, &done.action), (Action::Read(_), Action::Read(_)));
        asked.key == done.key && (is_read || asked.action == done.action)
    };
    asked.len() == done.len() && asked.iter().zip(done).all(is_answer)
}

fn operations(event: &Fields) -> Result<Vec<Operation>, String> {
    let all = field(event, "value").and_then(list).ok_or("the :value of a transaction is a vector of operations")?;
    all.iter().map(operation).collect()
}

fn operation(edn: &Edn) -> Result<Operation, String> {
    let (f, key, argument) = match list(edn) {
        Some([Edn::Key(f), key]) => (&**f, key, &Edn::Nil),
        Some([Edn::Key(f), key, argument]) => (&**f, key, argument),
        _ => return Err(format!("not an operation: {edn}")),
    };
    let action = match (f, argument) {
        ("r", Edn::Nil) => Action::Read(Vec::new()),
        ("r", argument) => {
            Action::Read(list(argument).ok_or(format!("not a read of a list: {edn}"))?.iter().map(value).collect())
        }
        ("append", argument) if *argument != Edn::Nil => Action::Append(value(argument)),
        _ => return Err(format!("not [:append key element] or [:r key list], the operations that are checked: {edn}")),
    };
    Ok(Operation { key: value(key), action })
}

fn value(edn: &Edn) -> Value {
    match edn {
        Edn::Int(number) => Value::Number(*number),
        other => Value::Text(other.to_string()),
    }
}

fn list<'a, 'e>(edn: &'a Edn<'e>) -> Option<&'a [Edn<'e>]> {
    match edn {
        Edn::Vector(all) => Some(all),
        _ => None,
    }
}

fn fields<'a, 'e>(event: &'a Edn<'e>) -> Option<&'a Fields<'e>> {
    match event {
        Edn::Map(fields) => Some(fields),
        Edn::Tagged(_, inner) => match &**inner {
            Edn::Map(fields) => Some(fields),
            _ => None,
        },
        _ => None,
    }
}

/// A field of an event, `None` where it is `nil`.
fn field<'a, 'e>(event: &'a Fields<'e>, name: &'static str) -> Option<&'a Edn<'e>> {
    event.get(&Edn::Key(name.into())).filter(|value| **value != Edn::Nil)
}

/// The client whose event it is. Others have names, such as `:nemesis`.
fn client(event: &Fields) -> Option<u64> {
    match field(event, "process") {
        None => Some(0),
        Some(Edn::Int(process)) => u64::try_from(*process).ok(),
        Some(_) => None,
    }
}
