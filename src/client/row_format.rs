//! The text format for binary rows: one `KEY TAB VALUE` per line, with escape sequences. Lines that start with `#` are
//! comments. Exports and `inspect --rows` write this format, and `ctl load` and `ctl verify` read it.

/// The header line of a file of exported rows.
pub const FILE_HEADER_LINE: &str = "# matrixkv rows";

/// Escapes `bytes` into text without tabs or line breaks. Bytes that are not valid UTF-8 are written as `\xNN`.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let mut rest = chunk.valid();
        // Escape a leading `#`, which would turn the line into a comment.
        if let Some(after) = rest.strip_prefix('#').filter(|_| text.is_empty()) {
            text.push_str("\\x23");
            rest = after;
        }
        while let Some(at) = first_escape(rest.as_bytes()) {
            text.push_str(&rest[..at]);
            text.push_str(match rest.as_bytes()[at] {
                b'\t' => "\\t",
                b'\n' => "\\n",
                b'\r' => "\\r",
                _ => "\\\\",
            });
            rest = &rest[at + 1..];
        }
        text.push_str(rest);
        for byte in chunk.invalid() {
            text.push_str("\\x");
            text.extend([byte >> 4, byte & 15].map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])));
        }
    }
    text
}

/// Returns the offset of the first backslash, tab or line break in `bytes`.
fn first_escape(bytes: &[u8]) -> Option<usize> {
    let needs_escape = |byte: &u8| (*byte == b'\\') | (*byte == b'\t') | (*byte == b'\n') | (*byte == b'\r');
    // `fold` has no early exit, so the compiler can vectorize the check of each block.
    let is_plain = |block: &&[u8; 16]| !block.iter().fold(false, |found, byte| found | needs_escape(byte));
    let plain = 16 * bytes.as_chunks().0.iter().take_while(is_plain).count();
    Some(plain + bytes[plain..].iter().position(needs_escape)?)
}

/// Reverses [`escape`]. Returns `None` if `text` contains an invalid escape sequence.
pub fn unescape(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('\\') {
        bytes.extend(before.as_bytes());
        let (byte, length) = match after.as_bytes().first()? {
            b'\\' => (b'\\', 1),
            b't' => (b'\t', 1),
            b'n' => (b'\n', 1),
            b'r' => (b'\r', 1),
            b'x' => (u8::from_str_radix(after.get(1..3)?, 16).ok()?, 3),
            _ => return None,
        };
        bytes.push(byte);
        rest = &after[length..];
    }
    bytes.extend(rest.as_bytes());
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn escape_round_trips_any_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..50), text in "[#\\\\\t\n\rxé]{0,9}") {
            for bytes in [bytes, text.into_bytes()] {
                let line = escape(&bytes);
                prop_assert!(!line.contains(['\t', '\n', '\r']) && !line.starts_with('#'));
                prop_assert_eq!(unescape(&line), Some(bytes));
            }
        }
    }
}
