//! Every key is a linearizable register over set, get and delete. The checker itself is [`crate::linear`]; here its
//! verdict becomes part of a run's.

use super::Finding;
use crate::{
    history::Event,
    linear::{self, Budget, Verdict},
    show,
};

/// The verdict on a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Judgement {
    /// There is an order for each key.
    Linearizable,
    /// There is none for some key; in words, with the shortest piece that shows it.
    Violated(Finding),
    /// The budget ran out.
    Undecided(String),
}

/// Judges `history`.
pub fn check(history: &[Event]) -> Judgement {
    let verdict = linear::check(history, Budget::default());
    let text = verdict.to_string();
    match &verdict {
        Verdict::Linearizable { .. } => Judgement::Linearizable,
        Verdict::Violation { key, kind, shortest, .. } => {
            // The violation has the name of its invariant already.
            let message = text.strip_prefix("not linearizable: ").unwrap_or(&text).trim_end();
            Judgement::Violated(Finding { kind: Some(kind), message: cut(message, key), operations: shortest.clone() })
        }
        Verdict::Undecided { key, .. } => Judgement::Undecided(cut(&text, key)),
    }
}

/// `text` with its key as all other checks show it: keys of some kilobytes exist.
fn cut(text: &str, key: &str) -> String {
    text.replace(&format!("{key:?}"), &show::text(key))
}
