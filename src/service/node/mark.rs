//! The mark of a folder whose node has met a bad page.

use crate::{engine::ZEROED, env::DAMAGED};

/// A read error counts as lasting when so many runs of the node, or so many checks of its files, have met one.
pub(super) const TRIES: usize = 3;
/// Errors that a mark keeps.
const ERRORS_MAX: usize = 256;

/// The content of `store.damaged`: the errors that have ended runs of the node, a line each, the last one first.
/// Releases up to 0.1.3 write and read these lines too, so their kinds are known only by their texts.
#[derive(Clone, Debug, Default)]
pub(super) struct Mark(String);

impl Mark {
    pub fn new(text: String) -> Mark {
        Mark(text)
    }

    pub fn text(&self) -> &str {
        &self.0
    }

    /// The last error. On a full disk the mark may have no text.
    pub fn why(&self) -> &str {
        self.0.lines().next().unwrap_or(DAMAGED)
    }

    /// This mark after one more run that has ended with `why`.
    pub fn with(&self, why: &str) -> Mark {
        // Repeats count as runs, but must not push the errors of other shards out.
        let (same, others): (Vec<_>, Vec<_>) =
            std::iter::once(why).chain(self.0.lines()).partition(|line| *line == why);
        Mark(Vec::from_iter(same.into_iter().take(TRIES).chain(others).take(ERRORS_MAX)).join("\n"))
    }

    pub fn runs(&self) -> usize {
        self.0.lines().count()
    }

    /// Whether a run has met wrong bytes, and not only errors of the system.
    pub fn has_proof(&self) -> bool {
        self.0.is_empty() || self.0.lines().any(|line| !line.contains("(os error "))
    }

    /// Whether the replicas that have met the errors must stop applying. Not after a single read error: it may have
    /// come to all replicas of a shard, and then none would serve.
    pub fn needs_witnesses(&self) -> bool {
        self.has_proof() || self.runs() > 1
    }

    /// Whether a run has met a zeroed block, which only the engine can tell from a block that was never written.
    pub fn has_zeroed_block(&self) -> bool {
        self.0.contains(ZEROED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_read_error_makes_no_witness_and_wrong_bytes_do() {
        // As release 0.1.3 writes them.
        let error =
            "cannot read store.redb: Input/output error (os error 5): the disk is damaged, in a turn of shard-2";
        let wrong = "block 7 of the file is not what was written there: the disk is damaged";
        let once = Mark::default().with(error);
        assert!(!once.needs_witnesses() && once.with(error).needs_witnesses() && !once.with(error).has_proof());
        assert!(Mark::default().with(wrong).needs_witnesses() && once.with(wrong).has_proof());
        let often = (0..1000).fold(once, |mark, _| mark.with(wrong));
        assert_eq!((often.runs(), often.why()), (TRIES + 1, wrong));
    }
}
