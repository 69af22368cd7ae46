//! Parses request bodies that are a flat JSON object of strings. Only the known fields are kept, because a full JSON
//! tree could take sixteen times the size of the body.

use std::fmt;

use matrixkv_base::text::lookalike_hint;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::error::ApiError;

/// Maximum number of characters of an unknown field name that an error message quotes.
const QUOTED_FIELD_CHARS_MAX: usize = 100;

/// The UTF-8 byte order mark, which Windows editors put at the start of a file. It is stripped from request bodies.
pub const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Parses `body` as a JSON object. Any field not in `known` is an error, so that a misspelled field is not silently
/// ignored.
pub fn parse_object_fields(body: &[u8], known: &[&str]) -> Result<Map<String, Value>, ApiError> {
    let text = str::from_utf8(body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body));
    let text = text.map_err(|_| ApiError::bad_request("", "the body is not UTF-8"))?;
    let expected = || format!("expected a JSON object with {}", known.join(" and "));
    let mut reader = serde_json::Deserializer::from_str(text);
    let value = KnownFieldsVisitor(known).deserialize(&mut reader).and_then(|value| reader.end().map(|()| value));
    let value = value.map_err(|error| {
        let cause = if text.trim().is_empty() {
            "the body is empty".to_owned()
        } else {
            describe_error(text.as_bytes(), &error)
        };
        ApiError::bad_request("", format!("{cause}; {}", expected()))
    })?;
    let Value::Object(fields) = value else { return Err(ApiError::bad_request("", expected())) };
    match fields.keys().find(|name| !known.contains(&name.as_str())) {
        Some(other) => {
            let hint = misplaced_option_hint(other);
            Err(ApiError::bad_request("", format!("unknown field {other:?}; {}{hint}", expected())))
        }
        None => Ok(fields),
    }
}

/// Returns a hint for an error message if `field` looks like a TTL or a condition, which belong in the URL or a header
/// instead of the body. Returns an empty string otherwise.
fn misplaced_option_hint(field: &str) -> &'static str {
    match field.to_ascii_lowercase().replace(['_', '-'], "").as_str() {
        name if name.starts_with("ttl") || name.starts_with("expir") || matches!(name, "ex" | "px" | "lease") => {
            ". A TTL is a parameter with a unit, as in /set?ttl=30s"
        }
        "version" | "ifversion" | "ifmatch" | "ifabsent" | "ifnonematch" | "nx" | "xx" => {
            ". A condition is the header If-Match or If-None-Match"
        }
        _ => "",
    }
}

/// Describes a parse `error` in the JSON `body` more helpfully than serde does. Adds the field name for a value of the
/// wrong type, and points out lookalike characters such as typographic quotes.
pub fn describe_error(body: &[u8], error: &serde_json::Error) -> String {
    let message = error.to_string();
    let line = body.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
    let (before, after) = line.split_at(error.column().saturating_sub(1).min(line.len()));
    if error.is_syntax() {
        let letter = String::from_utf8_lossy(&after[..after.len().min(4)]).chars().take(1).collect::<String>();
        return lookalike_hint(&letter).map_or(message.clone(), |cause| format!("{message}: {cause}"));
    }
    // If a field has an array or an object in place of another type, serde reports the error before it reads the
    // opening bracket. The error position may then be the colon after the field's name. Include that colon, so that
    // `last_field_name` finds the name.
    let before = if after.starts_with(b":") { &line[..=before.len()] } else { before };
    let (Some(field), Some(mismatch)) = (last_field_name(before), TypeMismatch::detect(error, after)) else {
        return message;
    };
    let example = match mismatch {
        _ if field == "ttl" => r#"; a TTL has a unit, as in "ttl":"30s""#,
        TypeMismatch::StringExpected => "; write it as a string, in quotes",
        TypeMismatch::UnexpectedString => "; write it without quotes",
        TypeMismatch::Other => "",
    };
    format!("{field}: {message}{example}")
}

/// How the type of a JSON value differs from the type of its field.
enum TypeMismatch {
    StringExpected,
    UnexpectedString,
    Other,
}

impl TypeMismatch {
    /// Returns the mismatch that caused `error`, if any. `rest` is the body from the last byte that serde has read.
    ///
    /// serde_json puts wrong types, wrong values and unknown fields into one category, so only its error message tells
    /// whether the type was wrong, and which type was expected. Matching on that message is acceptable because the
    /// result only chooses a hint for the client, and a test below fails if the wording changes.
    fn detect(error: &serde_json::Error, rest: &[u8]) -> Option<TypeMismatch> {
        let message = error.to_string();
        if !error.is_data() || !message.starts_with("invalid type") {
            return None;
        }
        Some(match rest.first() {
            Some(b'"') => TypeMismatch::UnexpectedString,
            _ if message.contains("expected a string") => TypeMismatch::StringExpected,
            _ => TypeMismatch::Other,
        })
    }
}

/// Returns the name of the last JSON field in `before`, the text that precedes a parse error.
fn last_field_name(before: &[u8]) -> Option<&str> {
    let near = &before[before.len().saturating_sub(2 * QUOTED_FIELD_CHARS_MAX)..];
    let colon = near.iter().rposition(|byte| *byte == b':')?;
    let name = near[..colon].trim_ascii_end().strip_suffix(b"\"")?.rsplit(|byte| *byte == b'"').next()?;
    str::from_utf8(name).ok().filter(|name| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'))
}

/// A JSON visitor that discards what the caller does not need. A string is kept. An object keeps the listed fields, and
/// its first unknown field with a null value. Any other value becomes null.
struct KnownFieldsVisitor<'a>(&'a [&'a str]);

impl<'de> DeserializeSeed<'de> for KnownFieldsVisitor<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Value, D::Error> {
        reader.deserialize_any(self)
    }
}

macro_rules! as_null {
    ($($method:ident($($kind:ty)?)),+) => {
        $(fn $method<E>(self $(, _: $kind)?) -> Result<Value, E> { Ok(Value::Null) })+
    };
}

impl<'de> Visitor<'de> for KnownFieldsVisitor<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JSON")
    }

    as_null!(visit_unit(), visit_bool(bool), visit_u64(u64), visit_i64(i64), visit_f64(f64));

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        while list.next_element_seed(KnownFieldsVisitor(&[]))?.is_some() {}
        Ok(Value::Null)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        let mut unknown = None;
        while let Some((name, value)) =
            object.next_entry_seed(std::marker::PhantomData::<String>, KnownFieldsVisitor(&[]))?
        {
            if !self.0.contains(&name.as_str()) {
                unknown.get_or_insert_with(|| name.chars().take(QUOTED_FIELD_CHARS_MAX).collect::<String>());
            } else if fields.get(&name).is_some_and(|first| *first != value) {
                return Err(A::Error::custom(format!("the field {name} is given twice")));
            } else {
                fields.insert(name, value);
            }
        }
        fields.extend(unknown.map(|name| (name, Value::Null)));
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_client::api::txn::Transaction;

    use super::*;

    #[test]
    fn an_error_shows_the_field_and_its_expected_format() {
        for (body, part) in [
            (r#"{"then":[{"op":"set","key":"k","value":"v","ttl":30}]}"#, r#"as in "ttl":"30s""#),
            ("{\"then\": [\n{\"op\": \"set\", \"value\": 1.5}]}", "value: invalid type"),
            (r#"{"then":[{"op":"set","key":"k","value":[1]}]}"#, "value: invalid type"),
            (r#"{"if":[{"key":"k","version":7}]}"#, "version: invalid type: integer `7`"),
            (r#"{"if":[{"key":"k","version":7}]}"#, "as a string, in quotes"),
            (r#"{"then":[{"op":"add","key":"k","by":"1"}]}"#, "without quotes"),
            (r#"{"then":[{"op":"add","key":"k","by":"expected a string"}]}"#, "without quotes"),
            ("{\u{201c}then\u{201d}:[]}", "a typographic quote"),
            ("{\"then\":\u{a0}[]}", "a no-break space"),
        ] {
            let found = describe_error(body.as_bytes(), &Transaction::parse(body.as_bytes()).unwrap_err());
            assert!(found.contains(part), "{body}: {found}");
        }
        let found = parse_object_fields(br#"{"key":"k","value":"v","ttl":30}"#, &["key", "value"]).unwrap_err().message;
        assert!(found.ends_with("/set?ttl=30s"), "{found}");
    }
}
