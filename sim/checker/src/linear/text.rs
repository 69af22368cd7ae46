//! Values and durations as text.

/// Characters of a value that are shown.
const VALUE_CHARS_MAX: usize = 40;

/// A value in quotes, a number without; of a long one the start and the end, where appends show.
pub(super) fn short(text: Option<&str>) -> String {
    let Some(text) = text else { return "no value".into() };
    // The simulator's clients fill a value up with dots behind its name.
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

/// Whether `text` is a string that got its quotes to differ from another value, as "4" from 4.
fn is_quoted(text: &str) -> bool {
    text.len() > 2 && text.starts_with('"') && text.ends_with('"') && !text.contains(char::is_control)
}

/// `69.8 ms`: three digits.
pub(crate) fn duration(nanos: u64) -> String {
    let units = [(1_000_000_000, "s"), (1_000_000, "ms"), (1_000, "µs"), (1, "ns")];
    let (unit, name) = units.into_iter().find(|(unit, _)| nanos >= *unit).unwrap_or((1, "ns"));
    let number = nanos as f64 / unit as f64;
    let digits = if number < 10.0 { 2 } else { usize::from(number < 100.0) };
    let number = format!("{number:.digits$}");
    let number = if digits > 0 { number.trim_end_matches('0').trim_end_matches('.') } else { &number };
    format!("{number} {name}")
}
