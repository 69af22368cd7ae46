//! The corruption marker, which records that a node has hit a bad page in its data directory.

use std::collections::BTreeSet;

use crate::{
    env::{CORRUPTION_MESSAGE_SUFFIX, ReadFault},
    migrate::parse_old_corruption_marker,
    types::ShardId,
};

/// The number of node starts or file checks that must hit a read error before it counts as persistent.
pub(super) const PERSISTENT_READ_ERROR_THRESHOLD: usize = 3;
/// The maximum number of read errors that the corruption marker file keeps.
const RECORDED_READ_ERRORS_MAX: usize = 256;
/// After hitting a corrupt page, a node stops applying entries to the affected shard and to some replicas with adjacent
/// key ranges, whose rows may be on the same page ([`CorruptionMarker::adjacent_replicas_to_suspend`]). The number of
/// those neighbours grows by about this factor with each additional corrupt shard.
const SUSPENDED_REPLICAS_GROWTH_FACTOR: usize = 8;

/// A read error that made the node exit or restart, stored as one line of the corruption marker file `store.damaged`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FileFault {
    /// The error message.
    pub message: String,
    /// The kind of failure, which determines whether it proves corruption.
    pub kind: ReadFault,
    /// Whether the failed block contained only zeros.
    pub is_block_zeroed: bool,
    /// The shard that the store was processing when it hit the error, if any.
    pub shard: Option<ShardId>,
}

impl FileFault {
    /// Parses one line of `store.damaged`.
    pub fn parse(line: &str) -> FileFault {
        Self::parse_line_with_fields(line).unwrap_or_else(|| {
            let (kind, is_block_zeroed, shard) = parse_old_corruption_marker(line);
            FileFault { message: line.into(), kind, is_block_zeroed, shard }
        })
    }

    /// Parses a line that starts with structured fields. Returns `None` for a line from an older release, which has
    /// only the message.
    fn parse_line_with_fields(line: &str) -> Option<FileFault> {
        let (fields, message) = line.strip_prefix('[')?.split_once("] ")?;
        let field = |name| fields.split(' ').find_map(|field| field.strip_prefix(name));
        Some(FileFault {
            message: message.into(),
            kind: if field("proven=")?.parse().ok()? { ReadFault::WrongBytes } else { ReadFault::Unreadable },
            is_block_zeroed: field("zeroed=")?.parse().ok()?,
            shard: field("shard=").map(str::parse).transpose().ok()?.map(ShardId),
        })
    }

    /// Formats the error as a line of `store.damaged`.
    fn text(&self) -> String {
        let is_proven = self.kind == ReadFault::WrongBytes;
        let shard = self.shard.map_or_else(String::new, |shard| format!(" shard={}", shard.0));
        format!("[proven={is_proven} zeroed={}{shard}] {}", self.is_block_zeroed, self.message)
    }
}

/// The contents of the corruption marker file `store.damaged`: the read errors that made the node exit or restart, one
/// per line, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CorruptionMarker(Vec<FileFault>);

impl FromIterator<FileFault> for CorruptionMarker {
    fn from_iter<T: IntoIterator<Item = FileFault>>(faults: T) -> CorruptionMarker {
        CorruptionMarker(Vec::from_iter(faults))
    }
}

impl CorruptionMarker {
    /// Formats the marker as the contents of `store.damaged`.
    pub fn to_file_contents(&self) -> String {
        Vec::from_iter(self.0.iter().map(FileFault::text)).join("\n")
    }

    /// Returns the message of the newest error. Falls back to a generic message, because the corruption marker file may
    /// be empty if it was written on a full disk.
    pub(super) fn last_error(&self) -> &str {
        self.0.first().map_or(CORRUPTION_MESSAGE_SUFFIX, |fault| &fault.message)
    }

    /// Returns a copy of this marker that also records `last`, the error for which the node is about to exit or
    /// restart.
    pub(super) fn with_fault_added(&self, last: FileFault) -> CorruptionMarker {
        // Keep a few copies of a recurring error, since their number shows that it is persistent. Limit them so that
        // they do not evict the errors of other shards from the marker.
        let (same, others): (Vec<_>, Vec<_>) = std::iter::once(&last).chain(&self.0).partition(|fault| **fault == last);
        same.into_iter()
            .take(PERSISTENT_READ_ERROR_THRESHOLD)
            .chain(others)
            .take(RECORDED_READ_ERRORS_MAX)
            .cloned()
            .collect()
    }

    /// Returns the number of read errors in the corruption marker file. Each of them made the node exit or restart.
    pub(super) fn read_error_count(&self) -> usize {
        self.0.len()
    }

    /// Returns whether corruption is proven, meaning that the node has read wrong bytes and not only hit I/O errors. An
    /// empty corruption marker file counts as proof.
    pub(super) fn proves_corruption(&self) -> bool {
        self.0.is_empty() || self.0.iter().any(|fault| fault.kind == ReadFault::WrongBytes)
    }

    /// Returns the shards that the store was processing when it hit the recorded errors.
    pub fn shards_with_read_faults(&self) -> impl Iterator<Item = ShardId> {
        self.0.iter().filter_map(|fault| fault.shard)
    }

    /// Returns how many of the store's replicas on each side of a corrupt shard, in key order, must stop applying
    /// entries along with that shard's replica. A corrupt page can hold the rows of many adjacent shards, and
    /// discovering them one by one would cost a restart each.
    pub fn adjacent_replicas_to_suspend(&self) -> usize {
        let proven = self.0.iter().filter(|fault| fault.kind == ReadFault::WrongBytes);
        let shards: BTreeSet<_> = proven.filter_map(|fault| fault.shard).collect();
        SUSPENDED_REPLICAS_GROWTH_FACTOR.saturating_pow(shards.len().saturating_sub(1) as u32) - 1
    }

    /// Returns whether the replicas that hit the recorded read errors must become witnesses, which still vote but apply
    /// no entries. A single I/O error is not enough: the same transient error may have hit all replicas of a shard, and
    /// if all became witnesses, none would serve requests.
    pub fn must_stop_applying_entries(&self) -> bool {
        self.proves_corruption() || self.read_error_count() > 1
    }

    /// Returns whether any recorded error was caused by a block that contains only zeros.
    pub(super) fn has_zeroed_block(&self) -> bool {
        self.0.iter().any(|fault| fault.is_block_zeroed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_structured_and_legacy_lines() {
        for (kind, is_block_zeroed, shard) in
            [(ReadFault::WrongBytes, true, None), (ReadFault::Unreadable, false, Some(ShardId(2)))]
        {
            let written = FileFault { message: "any words".into(), kind, is_block_zeroed, shard };
            assert_eq!(FileFault::parse(&written.text()), written);
        }
        let older = FileFault::parse("block 7 of the file has only zeros: the disk is damaged, in a turn of shard-2");
        assert_eq!((older.kind, older.is_block_zeroed, older.shard), (ReadFault::WrongBytes, true, Some(ShardId(2))));
        let older = FileFault::parse("Input/output error (os error 5)");
        assert_eq!((older.kind, older.is_block_zeroed, older.shard), (ReadFault::Unreadable, false, None));
    }

    #[test]
    fn witness_radius_grows_with_each_corrupt_shard() {
        let neighbours = |kind, shards: &[u64]| {
            let line = |id: &u64| FileFault {
                message: String::new(),
                kind,
                is_block_zeroed: false,
                shard: Some(ShardId(*id)),
            };
            CorruptionMarker::from_iter(shards.iter().map(line)).adjacent_replicas_to_suspend()
        };
        assert_eq!(neighbours(ReadFault::WrongBytes, &[4, 4]), 0);
        assert_eq!(neighbours(ReadFault::WrongBytes, &[4, 5]), 7);
        assert_eq!(neighbours(ReadFault::WrongBytes, &[4, 5, 6]), 63);
        assert_eq!(neighbours(ReadFault::Unreadable, &[4, 5, 6]), 0);
    }

    #[test]
    fn witnesses_need_wrong_bytes_or_repeated_read_errors() {
        let line =
            |fault| FileFault { message: format!("{fault:?}"), kind: fault, is_block_zeroed: false, shard: None };
        let error = || line(ReadFault::Unreadable);
        let wrong = || line(ReadFault::WrongBytes);
        let once = CorruptionMarker::default().with_fault_added(error());
        assert!(
            !once.must_stop_applying_entries()
                && once.with_fault_added(error()).must_stop_applying_entries()
                && !once.with_fault_added(error()).proves_corruption()
        );
        assert!(
            CorruptionMarker::default().with_fault_added(wrong()).must_stop_applying_entries()
                && once.with_fault_added(wrong()).proves_corruption()
        );
        let often = (0..1000).fold(once, |marker, _| marker.with_fault_added(wrong()));
        assert_eq!((often.read_error_count(), often.last_error()), (PERSISTENT_READ_ERROR_THRESHOLD + 1, "WrongBytes"));
    }
}
