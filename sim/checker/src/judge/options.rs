//! The settings of a check.

use std::time::{Duration, Instant};

use super::model::Model;
use crate::{
    edn::{self, Edn},
    linear::Budget,
    transactions::Consistency,
};

/// The settings of a check. Begin with `Options::default()`, since later releases add fields.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// The workload, where it is not to be recognised.
    pub model: Option<Model>,
    /// The first value of each register or counter, as EDN or as plain text. For a multi-register it may be a map.
    pub initial: Option<String>,
    /// The guarantee of transactions, if it is not strict serializability.
    pub consistency: Option<Consistency>,
    /// Whether a history passes only if one order of its operations, which agrees with real time, explains it.
    pub linearizable: bool,
    /// The money in a bank, if it is not to be taken from the reads.
    pub total_amount: Option<i64>,
    /// Whether an account of a bank may be overdrawn.
    pub allow_negative_balances: bool,
    /// The time after which a search gives up.
    pub time_limit: Option<Duration>,
    /// Whether the times of the events say what came first, instead of the order of the lines.
    pub sort_by_time: bool,
}

impl Options {
    pub(super) fn budget(&self) -> Budget {
        Budget { until: self.time_limit.and_then(|limit| Instant::now().checked_add(limit)), ..Budget::default() }
    }

    pub(super) fn initial(&self) -> Option<Edn<'_>> {
        self.initial.as_deref().map(value)
    }

    /// A note for each option that means nothing to `model`. An option for a weaker guarantee than the model
    /// checks is an error, since the verdict could accuse a store that keeps its promise.
    pub(super) fn unused_by(&self, model: Model) -> Result<Vec<String>, String> {
        let has_levels = matches!(model, Model::RwRegister | Model::ListAppend);
        if let Some(level) = self.consistency.filter(|level| !has_levels && *level != Consistency::default()) {
            return Err(format!("--consistency {level} is for rw-register and list-append, and the model is {model}"));
        }
        if let Some(level) = self.consistency.filter(|level| self.linearizable && *level != Consistency::default()) {
            return Err(format!("--consistency {level} allows histories that --linearizable forbids; choose one"));
        }
        if let Some(wrong) = self.initial().filter(|value| model == Model::Counter && value.whole().is_none()) {
            return Err(format!("--initial of a counter is an integer, and not {}", wrong.excerpt()));
        }
        let has_initial = matches!(
            model,
            Model::Register | Model::CasRegister | Model::MultiRegister | Model::Counter | Model::RwRegister
        );
        let unused = [
            ("--initial", self.initial.is_some() && !has_initial),
            ("--total-amount", self.total_amount.is_some() && model != Model::Bank),
            ("--allow-negative-balances", self.allow_negative_balances && model != Model::Bank),
        ];
        let unused = unused.into_iter().filter(|(_, is_unused)| *is_unused);
        Ok(unused.map(|(option, _)| format!("{option} has no effect on the model {model}")).collect())
    }
}

/// The value of `--initial`. Text that is no EDN, or only a symbol, is a string.
pub(super) fn value(text: &str) -> Edn<'_> {
    edn::read_all(text).filter(|value| !matches!(value, Edn::Symbol(_))).unwrap_or(Edn::Str(text.into()))
}

/// The note that a violation is none with `--initial TEXT`.
pub(super) fn suggestion(text: &str) -> String {
    let is_plain = text.chars().all(|letter| letter.is_alphanumeric() || ":._-".contains(letter));
    let word = if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) };
    format!("There is no violation if the first value was {text}: try --initial {word}")
}
