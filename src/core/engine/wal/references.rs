//! A long value comes in an entry of the log, and then stands in a row of its own. In format 12 the journal has it
//! once: the row refers to the entry.
//!
//! Invariants:
//! - a reference names an entry of the same segment, which a start reads before it
//!   (test `a_commit_is_atomic_and_durable`);
//! - the bytes that it names were compared with the row, so a wrong hint costs space and nothing else
//!   (by construction).

use bytes::Bytes;

use crate::{
    engine::{
        Table,
        wal::record::{AllChanges, LogKey, OWN_BYTES, Source},
    },
    probe::probe,
};

/// A row with fewer bytes is not worth a reference.
pub const ROW_BYTES_MIN: usize = 4 * OWN_BYTES;
/// Bytes that may lie between the end of a value and its hint.
const TRAILER_BYTES_MAX: usize = 256;
/// The end of a value is recognised by so many bytes.
const END_BYTES: usize = 8;

/// Rows by their places among the changes of [`Table::Data`], each with the place in an entry at which it ends.
pub type References = Vec<(usize, Source)>;

/// Turns hints, which name the end of the command that wrote a row, into references. Their places ascend.
pub fn find<'a>(
    mut hints: References,
    changes: &'a AllChanges,
    earlier: impl Fn(&[u8]) -> Option<&'a Option<Bytes>>,
) -> References {
    let Some(rows) = changes.get(&Table::Data) else { return References::new() };
    let mut last: Option<(LogKey, Option<&Bytes>)> = None;
    hints.retain_mut(|(place, source)| {
        last = last.filter(|(known, _)| *known == source.entry);
        let (_, entry) = *last.get_or_insert_with(|| (source.entry, source.entry(changes, &earlier)));
        let value = rows.at(*place).and_then(|(_, row)| row.as_deref().filter(|row| row.len() >= ROW_BYTES_MIN));
        let exact = entry.zip(value).and_then(|(entry, row)| place_of(&row[OWN_BYTES..], entry, *source));
        exact.map(|exact| *source = exact).is_some()
    });
    hints.sort_by_key(|(place, _)| *place);
    hints.dedup_by_key(|(place, _)| *place);
    probe!(Engine, !hints.is_empty(), "a row in the journal quotes its entry");
    hints
}

/// The place at which `tail` ends, shortly before the end of its command.
fn place_of(tail: &[u8], entry: &[u8], command: Source) -> Option<Source> {
    let (before, end) = (&entry[..entry.len().checked_sub(command.behind as usize)?], tail.last_chunk::<END_BYTES>()?);
    let more = before.windows(END_BYTES).rev().take(TRAILER_BYTES_MAX + 1).position(|bytes| bytes == end)?;
    let place = Source { behind: command.behind + more as u32, ..command };
    (place.referenced(entry, tail.len())? == tail).then_some(place)
}
