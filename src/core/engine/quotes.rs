//! A long value comes in an entry of the log, and then stands in a row of its own. In format 12 the journal has it
//! once: the row *quotes* the entry.
//!
//! Invariants:
//! - a quote names an entry of the same segment, which a start reads before it;
//! - the quoted bytes were compared with the row, so a wrong hint costs space and nothing else.

use bytes::Bytes;

use super::{
    Table,
    record::{AllChanges, LogKey, OWN_BYTES, Source},
};
use crate::probe::probe;

/// A row with fewer bytes is not worth a quote.
pub(super) const ROW_BYTES_MIN: usize = 4 * OWN_BYTES;
/// Bytes that may lie between the end of a value and its hint.
const TRAILER_BYTES_MAX: usize = 256;
/// The end of a value is recognised by so many bytes.
const END_BYTES: usize = 8;

/// Rows by their places among the changes of [`Table::Data`], each with the place in an entry at which it ends.
pub(super) type Quotes = Vec<(usize, Source)>;

/// Turns hints, which name the end of the command that wrote a row, into quotes. Their places ascend.
pub(super) fn find<'a>(
    mut hints: Quotes,
    changes: &'a AllChanges,
    earlier: impl Fn(&[u8]) -> Option<&'a Option<Bytes>>,
) -> Quotes {
    let Some(rows) = changes.get(&Table::Data) else { return Quotes::new() };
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
    (place.quoted(entry, tail.len())? == tail).then_some(place)
}
