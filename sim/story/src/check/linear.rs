//! Checks that every key is a linearizable register under set, get and delete. The checker itself is [`crate::linear`];
//! this module turns its verdict into part of the run's verdict.

use super::Finding;
use crate::{
    history::Event,
    linear::{self, Budget, Verdict},
    show,
};

/// The verdict on a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// Every key has a linearization.
    Linearizable,
    /// Some key has no linearization. The finding has the shortest part of the history that shows it.
    Violated(Finding),
    /// The budget ran out.
    Undecided(String),
}

/// Checks whether `history` is linearizable.
pub fn check(history: &[Event]) -> CheckResult {
    let verdict = linear::check(history, Budget::default());
    let text = verdict.to_string();
    match &verdict {
        Verdict::Linearizable { .. } => CheckResult::Linearizable,
        Verdict::Violation { key, kind, shortest, .. } => {
            // Drop the prefix, because the violation already carries the name of its invariant.
            let message = text.strip_prefix("not linearizable: ").unwrap_or(&text).trim_end();
            CheckResult::Violated(Finding {
                kind: Some(kind),
                message: cut(message, key),
                operations: shortest.clone(),
            })
        }
        Verdict::Undecided { key, .. } => CheckResult::Undecided(cut(&text, key)),
    }
}

/// Returns `text` with `key` abbreviated as in all other checks, because a key may be several kilobytes long.
fn cut(text: &str, key: &str) -> String {
    text.replace(&format!("{key:?}"), &show::text(key))
}
