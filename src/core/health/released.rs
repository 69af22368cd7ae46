//! Reads the sentences that stand for a type, because released nodes send nothing else. The fixtures below are their
//! texts, which must stay byte for byte. No other module of this crate decides by a sentence.

use super::{IN_SERVICE, NEW_FOLDER, ZONES_HELP};
use crate::wire::ProblemCode;

/// The code of a problem that has come without one. Only those on which `ctl` branches are recognized.
pub fn code_by_words(what: &str, remedy: &str) -> ProblemCode {
    if remedy.ends_with(ZONES_HELP) {
        ProblemCode::Zones
    } else if what.ends_with(IN_SERVICE) {
        ProblemCode::FewReplicas
    } else {
        ProblemCode::Other
    }
}

/// The reason why a node cannot reach an address. A checkup carries it as text, also from older nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkFailure {
    /// A node answers there that has a new data folder, and is no store yet.
    NewFolder,
    Other,
}

impl LinkFailure {
    pub fn parse(why: &str) -> LinkFailure {
        if why.ends_with(NEW_FOLDER) { LinkFailure::NewFolder } else { LinkFailure::Other }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sentences_of_releases_are_read() {
        let few = "1 of 1 shards have fewer than 3 replicas in service";
        assert_eq!(code_by_words(few, ""), ProblemCode::FewReplicas);
        assert_eq!(code_by_words(&format!("{few}: missing are those on node1"), ""), ProblemCode::Other);
        assert_eq!(
            code_by_words("", "label them; see location-labels in docs/reference/scheduling.md"),
            ProblemCode::Zones
        );
        assert!(LinkFailure::parse("another node answers there, one with a new data folder") == LinkFailure::NewFolder);
    }
}
