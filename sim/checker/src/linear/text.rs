//! Formats values and durations for reports.

/// The maximum number of characters of a value to show.
const VALUE_CHARS_MAX: usize = 40;

/// Formats a value in quotes, or a number without them. A long value keeps only its start and its end, which is where
/// appends are visible.
pub(super) fn short(text: Option<&str>) -> String {
    let Some(text) = text else { return "no value".into() };
    // The simulator's clients pad a value with trailing dots.
    let name = text.trim_end_matches('.');
    if name.len() + 3 < text.len() && name.len() < VALUE_CHARS_MAX {
        return format!("{name:?}...");
    }
    let start = text.char_indices().nth(VALUE_CHARS_MAX / 3);
    let end = text.char_indices().rev().nth(VALUE_CHARS_MAX * 2 / 3);
    match (start, end) {
        (Some((start, _)), Some((end, _))) if start < end => format!("{:?}...{:?}", &text[..start], &text[end..]),
        _ if text.parse::<i64>().is_ok() || is_quoted(text) => text.into(),
        _ => format!("{text:?}"),
    }
}

/// Returns whether `text` is a string that was quoted to distinguish it from another value, such as "4" from 4.
fn is_quoted(text: &str) -> bool {
    text.len() > 2 && text.starts_with('"') && text.ends_with('"') && !text.contains(char::is_control)
}

/// Formats a duration with three significant digits, as in `69.8 ms`.
pub(crate) fn duration(nanos: u64) -> String {
    let units = [(1_000_000_000, "s"), (1_000_000, "ms"), (1_000, "µs"), (1, "ns")];
    let (unit, name) = units.into_iter().find(|(unit, _)| nanos >= *unit).unwrap_or((1, "ns"));
    let number = nanos as f64 / unit as f64;
    let digits = if number < 10.0 { 2 } else { usize::from(number < 100.0) };
    let number = format!("{number:.digits$}");
    let number = if digits > 0 { number.trim_end_matches('0').trim_end_matches('.') } else { &number };
    format!("{number} {name}")
}
