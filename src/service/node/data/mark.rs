//! The mark of a folder whose node has met a bad page.

use crate::{
    env::{DAMAGED, ReadFault},
    released::FileFault,
    types::ShardId,
};

/// A read error counts as lasting when so many runs of the node, or so many checks of its files, have met one.
pub(in crate::node) const TRIES: usize = 3;
/// Errors that a mark keeps.
const ERRORS_MAX: usize = 256;

/// The content of `store.damaged`: the errors that have ended runs of the node, a line each, the last one first.
#[derive(Clone, Debug, Default)]
pub(in crate::node) struct Mark(Vec<FileFault>);

impl Mark {
    pub fn parse(text: &str) -> Mark {
        Mark(text.lines().map(FileFault::parse).collect())
    }

    pub fn text(&self) -> String {
        Vec::from_iter(self.0.iter().map(|fault| fault.line.as_str())).join("\n")
    }

    /// The last error. On a full disk the mark may have no text.
    pub fn why(&self) -> &str {
        self.0.first().map_or(DAMAGED, |fault| &fault.line)
    }

    /// This mark after one more run that has ended with `fault`, for the reason `why`.
    pub fn with(&self, fault: ReadFault, why: &str) -> Mark {
        let last = FileFault::new(fault, why);
        // Repeats count as runs, but must not push the errors of other shards out.
        let (same, others): (Vec<_>, Vec<_>) = std::iter::once(&last).chain(&self.0).partition(|fault| **fault == last);
        Mark(same.into_iter().take(TRIES).chain(others).take(ERRORS_MAX).cloned().collect())
    }

    pub fn runs(&self) -> usize {
        self.0.len()
    }

    /// Whether a run has met wrong bytes, and not only errors of the system.
    pub fn has_proof(&self) -> bool {
        self.0.is_empty() || self.0.iter().any(|line| line.fault == ReadFault::WrongBytes)
    }

    /// The shards whose turns have met the errors.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.0.iter().filter_map(|fault| fault.shard)
    }

    /// Whether the replicas that have met the errors must stop applying. Not after a single read error: it may have
    /// come to all replicas of a shard, and then none would serve.
    pub fn needs_witnesses(&self) -> bool {
        self.has_proof() || self.runs() > 1
    }

    /// Whether a run has met a zeroed block, which only the engine can tell from a block that was never written.
    pub fn has_zeroed_block(&self) -> bool {
        self.0.iter().any(|fault| fault.is_zeroed)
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
        let once = Mark::default().with(ReadFault::Unreadable, error);
        assert!(
            !once.needs_witnesses()
                && once.with(ReadFault::Unreadable, error).needs_witnesses()
                && !once.with(ReadFault::Unreadable, error).has_proof()
        );
        assert!(
            Mark::default().with(ReadFault::WrongBytes, wrong).needs_witnesses()
                && once.with(ReadFault::WrongBytes, wrong).has_proof()
        );
        let often = (0..1000).fold(once, |mark, _| mark.with(ReadFault::WrongBytes, wrong));
        assert_eq!((often.runs(), often.why()), (TRIES + 1, wrong));
    }

    /// A read error makes a value count as damaged too, and the text of that error does not name the system's.
    #[test]
    fn a_damaged_value_is_no_proof_after_a_restart_either() {
        let mark = Mark::default().with(ReadFault::Unreadable, "a value is damaged, in a turn of shard-2");
        let read = Mark::parse(&mark.text());
        assert!(!read.has_proof() && !read.needs_witnesses());
        assert_eq!(Vec::from_iter(read.shards()), [ShardId(2)]);
    }
}
