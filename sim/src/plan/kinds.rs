//! The names of the faults in plan files, with the defaults of their fields.

use std::{collections::BTreeMap, sync::LazyLock};

use serde::Deserialize;
use toml::Table;

use crate::fault::Fault;

static KINDS: LazyLock<BTreeMap<String, Described>> =
    LazyLock::new(|| toml::from_str(include_str!("kinds.toml")).expect("the built-in kinds are valid"));

/// A word that occurs in more descriptions than this, such as "node", is too common to yield a suggestion.
const SUGGESTIONS_MAX: usize = 6;

/// The entry of a kind of fault in `kinds.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Described {
    /// A sentence for the reference.
    pub about: String,
    /// The tag of its variant of [`Fault`], if that is not its own name.
    #[serde(rename = "type")]
    pub variant: Option<String>,
    /// The values of the fields that a plan leaves out.
    pub defaults: Table,
}

/// Returns the kind with this name. Also accepts the tag of a variant, which `plan --seed` prints, and then returns the
/// first kind of that variant.
pub fn find(name: &str) -> Result<&'static Described, String> {
    let in_order = || Fault::kinds().into_iter().filter_map(|kind| KINDS.get(kind.name));
    let found = KINDS.get(name).or_else(|| in_order().find(|kind| kind.variant.as_deref() == Some(name)));
    found.ok_or_else(|| {
        let names: Vec<_> = KINDS.keys().map(String::as_str).collect();
        format!("fault: there is no {name:?}{}; the kinds are {}", suggestion(name), names.join(", "))
    })
}

/// Returns a "did you mean" hint with the kinds whose description has a word that begins with `unknown`. The hint is
/// empty if no kind matches, or too many do.
pub fn suggestion(unknown: &str) -> String {
    let unknown = unknown.to_lowercase();
    let has_word = |about: &str| about.to_lowercase().split(' ').any(|word| word.starts_with(&unknown));
    let alike = KINDS.iter().filter(|(_, kind)| has_word(&kind.about));
    let alike: Vec<_> = alike.map(|(name, _)| format!("{name:?}")).collect();
    if (1..=SUGGESTIONS_MAX).contains(&alike.len()) {
        format!(" (did you mean {}?)", alike.join(" or "))
    } else {
        String::new()
    }
}

/// Returns whether the kind `name` shares its variant with other kinds.
pub(super) fn is_narrow(name: &str) -> bool {
    KINDS.get(name).is_some_and(|kind| kind.variant.is_some())
}
