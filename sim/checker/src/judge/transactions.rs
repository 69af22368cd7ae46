//! The verdict on a history of Elle's transactions.

use super::{
    model::Model,
    options::Options,
    report::{Draft, Status},
};
use crate::{
    card::card_of_anomaly,
    edn::Edn,
    history::HistoryError,
    source::Source,
    transactions::{self, Finding, History, Value, Workload},
};

pub fn check(name: &str, source: Source, model: Model, options: &Options) -> Result<Draft, HistoryError> {
    let workload = if model == Model::RwRegister { Workload::RwRegister } else { Workload::ListAppend };
    let history = History::read_as(source, workload)?;
    let initial = options.initial().filter(|value| *value != Edn::Nil && workload == Workload::RwRegister);
    let initial = initial.map(|value| value.int().map_or_else(|| Value::Text(value.to_string()), Value::Number));
    let consistency = options.consistency.unwrap_or_default();
    let mut report = transactions::judge(&history, &transactions::Options { consistency, initial });
    let (status, card) = match &report.finding {
        Finding::Valid => (Status::Valid, None),
        Finding::Violation(violation) => (Status::Violation, Some(card_of_anomaly(violation, consistency))),
        Finding::Undecided(_) => (Status::Undecided, None),
    };
    let notes = std::mem::take(&mut report.notes);
    let left_out = vec![(report.unobserved, "unobserved", ["without an answer whose writes no read shows"; 2])];
    Ok(Draft { card, notes, left_out, ..Draft::new(status, report.to_string(), report.json(name)) })
}
