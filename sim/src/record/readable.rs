//! Formats keys, values and the JSON of the HTTP API for humans: without base64, and without control characters.

use std::collections::BTreeSet;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use matrixkv::text::printable;
use serde_json::{Map, Value};

/// The fields that are printed first, in this order. The others follow alphabetically.
const ORDER: [&str; 9] = ["if", "then", "else", "op", "from", "key", "start", "branch", "found"];

/// The name suffix of fields whose value is base64-encoded.
const BASE64: &str = "-base64";

/// Returns `bytes` in quotes. Text stays readable, and binary data has `\xNN` for each byte that is not printable
/// ASCII.
pub fn quoted(bytes: &[u8]) -> String {
    let is_binary = |letter: char| letter.is_control() && !matches!(letter, '\n' | '\r' | '\t');
    if let Some(text) = str::from_utf8(bytes).ok().filter(|text| !text.contains(is_binary)) {
        return format!("\"{}\"", printable(&text.replace('\\', "\\\\").replace('"', "\\\"")));
    }
    let escape = |byte: &u8| match byte {
        b'"' | b'\\' => format!("\\{}", char::from(*byte)),
        b' '..=b'~' => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    format!("\"{}\"", bytes.iter().map(escape).collect::<String>())
}

/// Returns `text` with each substring that [`quoted`] produced replaced by the result of `replace`.
pub fn replace_quoted(text: &str, replace: impl Fn(&str) -> String) -> String {
    let (mut replaced, mut start, mut is_escaped) = (String::new(), None, false);
    for (at, letter) in text.char_indices() {
        match (start, letter) {
            (None, '"') => start = Some(at),
            (None, _) => replaced.push(letter),
            (Some(from), '"') if !is_escaped => {
                replaced += &replace(&text[from..=at]);
                start = None;
            }
            (Some(_), _) => is_escaped = letter == '\\' && !is_escaped,
        }
    }
    replaced + start.map_or("", |from| &text[from..])
}

/// Returns the bytes of the field `name`, from its base64 form if there is one, and otherwise from its text.
pub fn bytes_of(object: &Map<String, Value>, name: &str) -> Option<Vec<u8>> {
    let exact = object.get(&format!("{name}{BASE64}")).and_then(Value::as_str);
    let text = || object.get(name).and_then(Value::as_str).or(exact).map(Vec::from);
    exact.and_then(|exact| BASE64_STANDARD.decode(exact).ok()).or_else(text)
}

/// Formats fields as readable text, and collects the keys and values that they contain.
#[derive(Default)]
pub struct Reader {
    pub keys: Vec<Vec<u8>>,
    pub values: Vec<Vec<u8>>,
}

impl Reader {
    /// Formats a field that contains text or bytes.
    pub fn field(&mut self, name: &str, bytes: &[u8]) -> String {
        match name {
            "key" | "from" => self.keys.push(bytes.to_vec()),
            "value" => self.values.push(bytes.to_vec()),
            _ => {}
        }
        let word = str::from_utf8(bytes).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        match (name, word) {
            ("key", _) => quoted(bytes),
            ("op", Some(word)) => word.into(),
            ("branch" | "version" | "ttl" | "limit", Some(word)) => format!("{name}={word}"),
            _ => format!("{}={}", printable(name), quoted(bytes)),
        }
    }

    /// Formats a query parameter of a URL.
    pub fn parameter(&mut self, name: &str, bytes: &[u8]) -> String {
        match name.strip_suffix(BASE64).zip(BASE64_STANDARD.decode(bytes).ok()) {
            Some((name, exact)) => self.field(name, &exact),
            None => self.field(name, bytes),
        }
    }

    /// Formats all fields of an object, except an empty `error`.
    pub fn object(&mut self, object: &Map<String, Value>) -> String {
        let rank = |name| (ORDER.iter().position(|known| *known == name).unwrap_or(ORDER.len()), name);
        let names: BTreeSet<_> = object.keys().map(|name| rank(name.strip_suffix(BASE64).unwrap_or(name))).collect();
        let mut words = Vec::new();
        for (_, name) in names {
            match (bytes_of(object, name), object.get(name)) {
                (Some(bytes), _) if name == "error" && bytes.is_empty() => {}
                (Some(bytes), _) => words.push(self.field(name, &bytes)),
                (None, Some(value)) => words.push(format!("{}={}", printable(name), self.value(value))),
                (None, None) => {}
            }
        }
        words.join(" ")
    }

    fn value(&mut self, value: &Value) -> String {
        match value {
            Value::Array(items) => {
                let item = |item: &Value| match item {
                    Value::Object(object) => self.object(object),
                    other => self.value(other),
                };
                format!("[{}]", items.iter().map(item).collect::<Vec<_>>().join(", "))
            }
            Value::Object(object) => format!("{{{}}}", self.object(object)),
            Value::String(text) => quoted(text.as_bytes()),
            other => other.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_keys_look_alike_and_none_steers_a_terminal() {
        assert_eq!(quoted("grün \"a\"\n".as_bytes()), r#""grün \"a\"\n""#);
        assert_eq!(quoted(b"jobs/\0\n\xff\x1b[2J"), r#""jobs/\x00\x0a\xff\x1b[2J""#);
        assert_eq!(quoted(br"jobs/\x00"), r#""jobs/\\x00""#);
        let text = format!("a {} b {} \"open", quoted(b"\"\\"), quoted(b""));
        assert_eq!(replace_quoted(&text, |part| part.len().to_string()), "a 6 b 2 \"open");
    }
}
