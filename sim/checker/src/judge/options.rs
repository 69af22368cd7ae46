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
    /// The workload's model, or `None` to detect it from the history.
    pub model: Option<Model>,
    /// The initial value of each register or counter, as EDN or as plain text. For a multi-register it may be a map.
    pub initial: Option<String>,
    /// The consistency level of transactions. The default is strict serializability.
    pub consistency: Option<Consistency>,
    /// Whether to require linearizability: a single order of all operations that respects real time and explains every
    /// result.
    pub linearizable: bool,
    /// The total amount of money in a bank, or `None` to infer it from the reads.
    pub total_amount: Option<i64>,
    /// Whether an account of a bank may be overdrawn.
    pub allow_negative_balances: bool,
    /// The time after which a search gives up.
    pub time_limit: Option<Duration>,
    /// Whether to order events by timestamp instead of by line.
    pub sort_by_time: bool,
}

impl Options {
    pub(super) fn budget(&self) -> Budget {
        Budget { until: self.time_limit.and_then(|limit| Instant::now().checked_add(limit)), ..Budget::default() }
    }

    pub(super) fn initial(&self) -> Option<Edn<'_>> {
        self.initial.as_deref().map(value)
    }

    /// Returns a note for each option that has no effect on `model`. Requesting a weaker guarantee than the model
    /// checks is an error, because the verdict could then blame a store that meets the requested guarantee.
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

/// Parses the argument of `--initial`. Invalid EDN and bare symbols are treated as strings.
pub(super) fn value(text: &str) -> Edn<'_> {
    edn::read_all(text).filter(|value| !matches!(value, Edn::Symbol(_))).unwrap_or(Edn::Str(text.into()))
}

/// Returns the note that the violation disappears with `--initial TEXT`.
pub(super) fn suggestion(text: &str) -> String {
    let is_plain = text.chars().all(|letter| letter.is_alphanumeric() || ":._-".contains(letter));
    let word = if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) };
    format!("There is no violation if the first value was {text}: try --initial {word}")
}
