//! Avoids writing a long value to the WAL twice, first in its raft entry and then in the row that applying the entry
//! produces. In an engine with a value log, the WAL stores the row as a reference into the entry.
//!
//! Invariants:
//! - a reference points to an entry in the same segment, which recovery reads before the reference (test
//!   `a_commit_is_atomic_and_durable`);
//! - the referenced bytes were compared with the row, so a wrong hint about the value's position in the entry only
//!   costs space (by construction).

use bytes::Bytes;

use crate::{
    engine::{
        Table,
        wal::record::{BatchChanges, EntryPosition, INLINE_ROW_PREFIX_BYTES, RaftLogKey},
    },
    probe::probe,
};

/// Minimum size in bytes of a row that is worth storing as a reference.
pub const REFERENCED_ROW_BYTES_MIN: usize = 4 * INLINE_ROW_PREFIX_BYTES;
/// The maximum number of bytes that may follow a value within its command in a raft entry. Only the position of the
/// command's end is known, so the search for the value's end goes back this far from there.
const TRAILER_BYTES_MAX: usize = 256;
/// To locate a value within a raft entry, the entry is searched for the last bytes of the value. This is the number of
/// those bytes.
const VALUE_SEARCH_SUFFIX_BYTES: usize = 8;

/// Rows whose values also occur in raft entries. Each element is the row's index among the changes to [`Table::Data`],
/// and the position in the entry at which the value ends.
pub type RaftEntryReferences = Vec<(usize, EntryPosition)>;

/// Finds where the values of rows occur in raft entries, and returns these references sorted by row index. Each of
/// `hints` points to the end of the command that wrote a row. If the row's value is found near that position, the hint
/// is adjusted to the value's end. Otherwise it is dropped.
pub fn locate_values_in_raft_entries<'a>(
    mut hints: RaftEntryReferences,
    changes: &'a BatchChanges,
    earlier: impl Fn(&[u8]) -> Option<&'a Option<Bytes>>,
) -> RaftEntryReferences {
    let Some(rows) = changes.get(&Table::Data) else { return RaftEntryReferences::new() };
    let mut last: Option<(RaftLogKey, Option<&Bytes>)> = None;
    hints.retain_mut(|(index, source)| {
        last = last.filter(|(known, _)| *known == source.entry_key);
        let (_, entry) = *last.get_or_insert_with(|| (source.entry_key, source.find_raft_entry(changes, &earlier)));
        let value = rows
            .get_index(*index)
            .and_then(|(_, row)| row.as_deref().filter(|row| row.len() >= REFERENCED_ROW_BYTES_MIN));
        let exact = entry
            .zip(value)
            .and_then(|(entry, row)| find_value_end_in_entry(&row[INLINE_ROW_PREFIX_BYTES..], entry, *source));
        exact.map(|exact| *source = exact).is_some()
    });
    hints.sort_by_key(|(index, _)| *index);
    hints.dedup_by_key(|(index, _)| *index);
    probe!(Engine, !hints.is_empty(), "a row in the journal quotes its entry");
    hints
}

/// Returns the position in the raft `entry` at which `tail`, the last part of a row's value, ends. `command` is the end
/// of the command that contains the value, and the search goes back from there by at most `TRAILER_BYTES_MAX` bytes.
fn find_value_end_in_entry(tail: &[u8], entry: &[u8], command: EntryPosition) -> Option<EntryPosition> {
    let before = &entry[..entry.len().checked_sub(command.bytes_to_entry_end as usize)?];
    let end = tail.last_chunk::<VALUE_SEARCH_SUFFIX_BYTES>()?;
    let more =
        before.windows(VALUE_SEARCH_SUFFIX_BYTES).rev().take(TRAILER_BYTES_MAX + 1).position(|bytes| bytes == end)?;
    let position = EntryPosition { bytes_to_entry_end: command.bytes_to_entry_end + more as u32, ..command };
    (position.referenced_bytes(entry, tail.len())? == tail).then_some(position)
}
