//! Events with the lines on which they stand.

use super::record::Record;

/// Events, each with its line from 0.
pub(super) type Lines = Vec<(usize, Record)>;

/// A line that is no event, and why.
pub(super) type Broken = (usize, String);

/// Reads an event from each line that is not empty.
pub(super) fn by_line(text: &str, parse: impl Fn(&str) -> Result<Record, String>) -> Result<Lines, Broken> {
    let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    lines.map(|(place, line)| Ok((place, parse(line).map_err(|why| (place, why))?))).collect()
}
