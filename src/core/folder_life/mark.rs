//! The corruption marker, which records that a node has hit a bad page in its data directory.

use std::collections::BTreeSet;

use crate::{
    env::{DAMAGED, ReadFault},
    migrate::parse_damage_line,
    types::ShardId,
};

/// The number of runs or file checks that must hit a read error before it counts as persistent.
pub(super) const TRIES: usize = 3;
/// The maximum number of errors that a corruption marker keeps.
const ERRORS_MAX: usize = 256;
/// The factor by which [`Mark::neighbours`] grows with each additional affected shard.
const NEIGHBOURS_GROWTH: usize = 8;

/// A read error that ended a run of the node, stored as one line of `store.damaged`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FileFault {
    /// The error message.
    pub line: String,
    /// The kind of failure, which determines whether it proves corruption.
    pub fault: ReadFault,
    /// Whether the failed block contained only zeros.
    pub is_zeroed: bool,
    /// The shard whose turn hit the error, if any.
    pub shard: Option<ShardId>,
}

impl FileFault {
    /// Parses one line of `store.damaged`.
    pub fn parse(line: &str) -> FileFault {
        Self::with_fields(line).unwrap_or_else(|| {
            let (fault, is_zeroed, shard) = parse_damage_line(line);
            FileFault { line: line.into(), fault, is_zeroed, shard }
        })
    }

    /// Parses a line that starts with structured fields. Returns `None` for a line from an older release, which has
    /// only the message.
    fn with_fields(line: &str) -> Option<FileFault> {
        let (fields, words) = line.strip_prefix('[')?.split_once("] ")?;
        let field = |name| fields.split(' ').find_map(|field| field.strip_prefix(name));
        Some(FileFault {
            line: words.into(),
            fault: if field("proven=")?.parse().ok()? { ReadFault::WrongBytes } else { ReadFault::Unreadable },
            is_zeroed: field("zeroed=")?.parse().ok()?,
            shard: field("shard=").map(str::parse).transpose().ok()?.map(ShardId),
        })
    }

    /// Formats the error as a line of `store.damaged`.
    fn text(&self) -> String {
        let is_proven = self.fault == ReadFault::WrongBytes;
        let shard = self.shard.map_or_else(String::new, |shard| format!(" shard={}", shard.0));
        format!("[proven={is_proven} zeroed={}{shard}] {}", self.is_zeroed, self.line)
    }
}

/// The corruption marker in `store.damaged`. It lists the errors that ended runs of the node, one per line, newest
/// first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Mark(Vec<FileFault>);

impl FromIterator<FileFault> for Mark {
    fn from_iter<T: IntoIterator<Item = FileFault>>(lines: T) -> Mark {
        Mark(Vec::from_iter(lines))
    }
}

impl Mark {
    /// Formats the marker as the contents of `store.damaged`.
    pub fn text(&self) -> String {
        Vec::from_iter(self.0.iter().map(FileFault::text)).join("\n")
    }

    /// Returns the message of the newest error. Falls back to a generic message, because a marker written on a full
    /// disk may be empty.
    pub(super) fn why(&self) -> &str {
        self.0.first().map_or(DAMAGED, |fault| &fault.line)
    }

    /// Returns this marker extended by `last`, the error that ended another run.
    pub(super) fn with(&self, last: FileFault) -> Mark {
        // Keep a few repeats, which count as runs, but not so many that they evict the errors of other shards.
        let (same, others): (Vec<_>, Vec<_>) = std::iter::once(&last).chain(&self.0).partition(|fault| **fault == last);
        same.into_iter().take(TRIES).chain(others).take(ERRORS_MAX).cloned().collect()
    }

    /// Returns the number of recorded runs that ended with an error.
    pub(super) fn runs(&self) -> usize {
        self.0.len()
    }

    /// Returns whether corruption is proven, meaning that a run has read wrong bytes and not only hit I/O errors. An
    /// empty marker counts as proof.
    pub(super) fn has_proof(&self) -> bool {
        self.0.is_empty() || self.0.iter().any(|line| line.fault == ReadFault::WrongBytes)
    }

    /// Returns the shards whose turns hit the recorded errors.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.0.iter().filter_map(|fault| fault.shard)
    }

    /// Returns how many replicas on each side of an affected shard must also stop applying entries. A page can hold the
    /// rows of many adjacent shards, and discovering them one by one would cost a restart each.
    pub fn neighbours(&self) -> usize {
        let proven = self.0.iter().filter(|line| line.fault == ReadFault::WrongBytes);
        let shards: BTreeSet<_> = proven.filter_map(|line| line.shard).collect();
        NEIGHBOURS_GROWTH.saturating_pow(shards.len().saturating_sub(1) as u32) - 1
    }

    /// Returns whether the affected replicas must become witnesses, which stop applying entries. A single I/O error is
    /// not enough: it may have hit all replicas of a shard, and then none of them would serve requests.
    pub fn needs_witnesses(&self) -> bool {
        self.has_proof() || self.runs() > 1
    }

    /// Returns whether any run has hit a zeroed block.
    pub(super) fn has_zeroed_block(&self) -> bool {
        self.0.iter().any(|fault| fault.is_zeroed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_read_by_its_fields_and_that_of_an_older_release_by_its_words() {
        for (fault, is_zeroed, shard) in
            [(ReadFault::WrongBytes, true, None), (ReadFault::Unreadable, false, Some(ShardId(2)))]
        {
            let written = FileFault { line: "any words".into(), fault, is_zeroed, shard };
            assert_eq!(FileFault::parse(&written.text()), written);
        }
        let older = FileFault::parse("block 7 of the file has only zeros: the disk is damaged, in a turn of shard-2");
        assert_eq!((older.fault, older.is_zeroed, older.shard), (ReadFault::WrongBytes, true, Some(ShardId(2))));
        let older = FileFault::parse("Input/output error (os error 5)");
        assert_eq!((older.fault, older.is_zeroed, older.shard), (ReadFault::Unreadable, false, None));
    }

    #[test]
    fn neighbours_become_witnesses_once_a_second_shard_has_met_wrong_bytes() {
        let neighbours = |fault, shards: &[u64]| {
            let line = |id: &u64| FileFault { line: String::new(), fault, is_zeroed: false, shard: Some(ShardId(*id)) };
            Mark::from_iter(shards.iter().map(line)).neighbours()
        };
        assert_eq!(neighbours(ReadFault::WrongBytes, &[4, 4]), 0);
        assert_eq!(neighbours(ReadFault::WrongBytes, &[4, 5]), 7);
        assert_eq!(neighbours(ReadFault::WrongBytes, &[4, 5, 6]), 63);
        assert_eq!(neighbours(ReadFault::Unreadable, &[4, 5, 6]), 0);
    }

    #[test]
    fn one_read_error_makes_no_witness_and_wrong_bytes_do() {
        let line = |fault| FileFault { line: format!("{fault:?}"), fault, is_zeroed: false, shard: None };
        let (error, wrong) = (|| line(ReadFault::Unreadable), || line(ReadFault::WrongBytes));
        let once = Mark::default().with(error());
        assert!(!once.needs_witnesses() && once.with(error()).needs_witnesses() && !once.with(error()).has_proof());
        assert!(Mark::default().with(wrong()).needs_witnesses() && once.with(wrong()).has_proof());
        let often = (0..1000).fold(once, |mark, _| mark.with(wrong()));
        assert_eq!((often.runs(), often.why()), (TRIES + 1, "WrongBytes"));
    }
}
