//! Reads that contradict the other operations of their own transaction.

use std::collections::BTreeMap;

use super::transaction::{Action, History, Operation, Value, or_nil};
use crate::{edn::excerpt, history::Outcome};

/// The state of a key as a transaction knows it from its own operations.
#[derive(Default)]
struct Known<'h> {
    /// The result of the transaction's last read of the key.
    read: Option<&'h [Value]>,
    /// The values that the transaction has appended or written since that read.
    written: Vec<&'h Value>,
}

impl Known<'_> {
    /// Returns the reason why a read of the list cannot return `elements`, if there is one.
    fn list_objection(&self, elements: &[Value]) -> Option<String> {
        let start = elements.len().saturating_sub(self.written.len());
        if !elements[start..].iter().eq(self.written.iter().copied()) {
            let own = Vec::from_iter(self.written.iter().map(ToString::to_string)).join(" ");
            return Some(format!("without {} at the end, which it had appended itself", excerpt(&own)));
        }
        let is_other = self.read.is_some_and(|read| *read != elements[..start]);
        is_other.then(|| "again and found other elements there".into())
    }

    /// Returns the reason why a read of the register cannot return `value`, if there is one.
    fn register_objection(&self, value: Option<&Value>) -> Option<String> {
        let (known, verb) = match self.written.last() {
            Some(written) => (Some(*written), "written"),
            None => (self.read?.first(), "read"),
        };
        (known != value).then(|| format!("and found {} after it had {verb} {} there", or_nil(value), or_nil(known)))
    }
}

/// Finds the first transaction with a read that contradicts its own earlier reads or writes. Returns its index and an
/// explanation.
pub fn internal(history: &History) -> Option<(usize, String)> {
    let mut done = history.transactions.iter().enumerate().filter(|(_, one)| one.outcome == Outcome::Done);
    done.find_map(|(place, transaction)| Some((place, contradiction(&transaction.operations)?)))
}

fn contradiction(operations: &[Operation]) -> Option<String> {
    let mut keys: BTreeMap<&Value, Known<'_>> = BTreeMap::new();
    operations.iter().find_map(|Operation { key, action }| {
        let known = keys.entry(key).or_default();
        let objection = match action {
            Action::Append(value) | Action::Write(value) => {
                known.written.push(value);
                return None;
            }
            Action::Read(elements) => known.list_objection(elements),
            Action::ReadRegister(value) => known.register_objection(value.as_ref()),
        };
        *known = Known { read: action.found(), written: Vec::new() };
        objection.map(|objection| format!("T1 read key {key} {objection}"))
    })
}
