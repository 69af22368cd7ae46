//! Parses inline commands, which are sent as one line of text with the quoting rules of `redis-cli`.

use bytes::Bytes;

/// Splits a line into arguments. Returns `None` if a quote is not closed, or if a closing quote is not followed by
/// white space.
pub(super) fn split_args(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let is_end = |byte: &u8| byte.is_ascii_whitespace() || matches!(byte, b'"' | b'\'');
        let (plain, after) = rest.split_at(rest.iter().position(is_end).unwrap_or(rest.len()));
        let mut word = plain.to_vec();
        rest = match after {
            [quote @ (b'"' | b'\''), inside @ ..] => parse_quoted(*quote, inside, &mut word)?,
            after => after,
        };
        if !rest.first().is_none_or(u8::is_ascii_whitespace) {
            return None;
        }
        words.push(word.into());
        rest = rest.trim_ascii_start();
    }
    Some(words)
}

/// Appends the unescaped bytes up to the closing `quote` to `word`, and returns the input after that quote.
fn parse_quoted<'a>(quote: u8, mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).unwrap_or_default() as u8;
    loop {
        let byte;
        (byte, rest) = match (quote, rest) {
            (_, []) => return None,
            (_, [end, rest @ ..]) if *end == quote => return Some(rest),
            (b'"', [b'\\', b'x', high, low, rest @ ..]) if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                (16 * digit(high) + digit(low), rest)
            }
            (b'"', [b'\\', byte, rest @ ..]) => (unescape(*byte), rest),
            (_, [b'\\', byte @ b'\'', rest @ ..] | [byte, rest @ ..]) => (*byte, rest),
        };
        word.push(byte);
    }
}

fn unescape(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_keep_a_word_together() {
        let found = split_args(br#" a "b c\n\x41\"" '' d'e \'\n' "#).unwrap();
        assert_eq!(found, ["a", "b c\nA\"", "", r"de '\n"]);
        for invalid in [r#""a"#, r#""a"b"#, r"'a\'", "it's"] {
            assert_eq!(split_args(invalid.as_bytes()), None, "{invalid}");
        }
    }
}
