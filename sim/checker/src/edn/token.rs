//! Parses single tokens: numbers, keywords, characters, and escape sequences in strings.

use std::borrow::Cow;

use super::Edn;

/// Parses one token. Returns `None` for a malformed number or keyword.
pub fn atom(word: &str) -> Option<Edn<'_>> {
    let unsigned = word.strip_prefix(['-', '+']).unwrap_or(word);
    match word {
        "nil" => Some(Edn::Nil),
        "true" | "false" => Some(Edn::Bool(word == "true")),
        ":" => None,
        _ if word.starts_with(':') => Some(Edn::Key(word[1..].into())),
        _ if unsigned.starts_with(|first: char| first.is_ascii_digit()) => {
            number(if word.starts_with('-') { "-" } else { "" }, unsigned)
        }
        _ => Some(Edn::Symbol(word.into())),
    }
}

fn number<'t>(sign: &str, unsigned: &str) -> Option<Edn<'t>> {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let digits = unsigned.strip_suffix('N').unwrap_or(unsigned);
    if is_digits(digits) {
        let small = digits.parse::<i128>().ok().map(|size| if sign.is_empty() { size } else { -size });
        let large = || Edn::Number(format!("{sign}{}N", digits.trim_start_matches('0')));
        return Some(small.and_then(|number| number.try_into().ok()).map_or_else(large, Edn::Int));
    }
    if let Some(hex) = unsigned.strip_prefix("0x") {
        return i64::from_str_radix(&format!("{sign}{hex}"), 16).ok().map(Edn::Int);
    }
    if unsigned.split_once('/').is_some_and(|(above, below)| is_digits(above) && is_digits(below)) {
        return Some(Edn::Number(format!("{sign}{unsigned}")));
    }
    if let Some(decimal) = unsigned.strip_suffix('M') {
        decimal.parse::<f64>().ok()?;
        let has_zeros = decimal.contains('.') && !decimal.contains(['e', 'E']);
        let decimal = if has_zeros { decimal.trim_end_matches('0').trim_end_matches('.') } else { decimal };
        return Some(Edn::Number(format!("{sign}{decimal}M")));
    }
    // Adding 0.0 normalizes -0.0 to 0.0.
    let float = format!("{sign}{unsigned}").parse::<f64>().ok()? + 0.0;
    Some(Edn::Number(if float.is_finite() { format!("{float:?}") } else { format!("##{sign}Inf") }))
}

/// Parses a character literal, given the `name` that follows its backslash.
pub fn character(name: &str) -> Option<char> {
    let code = |digits, radix| char::from_u32(u32::from_str_radix(digits, radix).ok()?);
    match name {
        _ if name.chars().count() == 1 => name.chars().next(),
        "newline" => Some('\n'),
        "return" => Some('\r'),
        "space" => Some(' '),
        "tab" => Some('\t'),
        "backspace" => Some('\x08'),
        "formfeed" => Some('\x0c'),
        _ if name.starts_with('o') => code(&name[1..], 8),
        _ => code(name.strip_prefix('u')?, 16),
    }
}

/// Decodes the escape sequences in a string. Returns `None` if one of them is not valid in Clojure.
pub fn unescape(text: &str) -> Option<Cow<'_, str>> {
    if !text.contains('\\') {
        return Some(text.into());
    }
    // Decode to UTF-16 first, because two escapes may form a surrogate pair, as in Java.
    let mut units = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((plain, escaped)) = rest.split_once('\\') {
        let (unit, length) = escape(escaped)?;
        units.extend(plain.encode_utf16().chain([unit]));
        rest = &escaped[length..];
    }
    units.extend(rest.encode_utf16());
    Some(String::from_utf16_lossy(&units).into())
}

/// Decodes the escape sequence that follows a backslash. Returns its UTF-16 code unit and its length in bytes.
fn escape(text: &str) -> Option<(u16, usize)> {
    let plain = |byte: u8| Some((byte.into(), 1));
    match text.bytes().next()? {
        b'n' => plain(b'\n'),
        b'r' => plain(b'\r'),
        b't' => plain(b'\t'),
        b'b' => plain(0x08),
        b'f' => plain(0x0c),
        byte @ (b'"' | b'\\') => plain(byte),
        b'u' => Some((u16::from_str_radix(text.get(1..5)?, 16).ok()?, 5)),
        _ => {
            let length = text.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
            Some((u16::from_str_radix(&text[..length], 8).ok()?, length))
        }
    }
}
