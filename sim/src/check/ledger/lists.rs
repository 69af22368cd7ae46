//! Converts the list operations of a ledger into a history for the checker in [`crate::transactions`].

use super::{Key, Step, Transaction, Wrong};
use crate::{
    history::Outcome,
    transactions::{self, Action, History, Operation, Value, Verdict},
};

/// Returns the most severe anomaly in `all`, which must be sorted by send time.
pub(super) fn check(all: &[Transaction]) -> Option<Wrong<'_>> {
    // At equal timestamps, requests sort before responses, so that such transactions count as concurrent.
    let asked = (0..).zip(all).map(|(place, one)| (one.asked, false, place));
    let answered = (0..).zip(all).filter_map(|(place, one)| Some((one.answered?, true, place)));
    let mut events: Vec<(_, _, usize)> = asked.chain(answered).collect();
    events.sort();
    let order = |event| events.partition_point(|other| *other <= event);
    let convert = |(line, one): (usize, &Transaction)| transactions::Transaction {
        process: one.client as u64,
        line,
        outcome: one.outcome,
        began: order((one.asked, false, line)),
        ended: one.answered.map(|answered| order((answered, true, line))),
        operations: one.steps.iter().filter_map(|step| operation(step, one.outcome)).collect(),
    };
    let transactions: Vec<_> = all.iter().enumerate().map(convert).filter(|one| !one.operations.is_empty()).collect();
    if transactions.is_empty() {
        return None;
    }
    let Verdict::Violation(found) = transactions::check(&History { transactions }) else { return None };
    let order: String = found.order.iter().map(|reason| format!("\n  {reason}")).collect();
    let shown = found.transactions.iter().map(|one| &all[one.line]).collect();
    Some((format!("{}: {}{order}", found.anomaly, found.why), shown))
}

fn operation(step: &Step, outcome: Outcome) -> Option<Operation> {
    let action = match step {
        Step::Append(_, element) => Action::Append(Value::Number(*element as i64)),
        Step::Read(Key::List(_), found) if outcome == Outcome::Done => {
            // Transactions append only numbers, so the checker will report any element that is passed on as text.
            let element = |text: &str| text.parse().map_or_else(|_| Value::Text(format!("{text:?}")), Value::Number);
            let elements = |text: &String| text.strip_suffix(',').unwrap_or(text).split(',').map(element).collect();
            Action::Read(found.as_ref().map(elements).unwrap_or_default())
        }
        _ => return None,
    };
    Some(Operation { key: Value::Text(step.key().to_string()), action })
}
