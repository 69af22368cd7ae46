//! Checks a history of Elle's transactions.

use super::{
    by_key,
    model::Model,
    options::Options,
    report::{Draft, Status},
    survey::Survey,
};
use crate::{
    card::card_of_anomaly,
    edn::Edn,
    history::HistoryError,
    source::Source,
    transactions::{self, Finding, History, Recorder, Value, Workload},
};

pub fn check(
    name: &str,
    source: Source,
    survey: &Survey,
    model: Model,
    options: &Options,
) -> Result<Draft, HistoryError> {
    let workload = if model == Model::RwRegister { Workload::RwRegister } else { Workload::ListAppend };
    let history = History::read(source, Recorder::of(workload))?;
    let initial = options.initial().filter(|value| *value != Edn::Nil && workload == Workload::RwRegister);
    let initial = initial.map(|value| value.int().map_or_else(|| Value::Text(value.to_string()), Value::Number));
    let consistency = options.consistency.unwrap_or_default();
    let mut report = transactions::judge(&history, &transactions::Options { consistency, initial });
    if options.linearizable && matches!(report.finding, Finding::Valid) {
        if history.transactions.iter().all(|one| one.began == 0) && history.transactions.len() > 1 {
            report.finding = Finding::Undecided("the history has no invocations, so real time is unknown".into());
            report.notes.clear();
        } else if !report.is_complete {
            // The order of some writes is unknown. Fall back to the multi-register search, which tries all orders.
            let mut draft = by_key::check(name, source, survey, Model::MultiRegister, options)?;
            if draft.status != Status::Valid {
                draft.notes.push("No cycle was found, so the transactions were searched as a multi-register".into());
                return Ok(draft);
            }
            report.is_complete = true;
            report.notes.clear();
        }
    }
    let (status, card) = match &report.finding {
        Finding::Valid => (Status::Valid, None),
        Finding::Violation(violation) => (Status::Violation, Some(card_of_anomaly(violation, consistency))),
        Finding::Undecided(_) => (Status::Undecided, None),
    };
    let notes = std::mem::take(&mut report.notes);
    let left_out = vec![(report.unobserved, "unobserved", ["without an answer whose writes no read shows"; 2])];
    Ok(Draft { card, notes, left_out, ..Draft::new(status, report.to_string(), report.json(name)) })
}
