//! Parses JSON events into EDN values.

use serde_json::{Deserializer, Value as Json};

use crate::edn::{self, DEPTH_MAX, Edn, ParseError, excerpt};

/// The field name of the wrapper object for an EDN value that JSON cannot express, as in `{"edn": ":timeout"}`.
pub const EDN: &str = "edn";

/// Parses the first value of `text`, and returns it with the remaining text.
pub fn read(text: &str) -> Result<(Edn<'_>, &str), ParseError> {
    let mut values = Deserializer::from_str(text).into_iter::<Json>();
    let value = values.next().ok_or(ParseError::CutOff)?.map_err(|error| parse_error(text, &error))?;
    let (source, rest) = text.split_at(values.byte_offset());
    let value = match with_exact_integers(source) {
        Some(exact) => serde_json::from_str(&exact).map_err(|_| ParseError::TooDeep)?,
        None => value,
    };
    Ok((from_json(value, 0)?, rest))
}

/// Rewrites the valid JSON `source` so that integers beyond 64 bits are wrapped as [`EDN`], because `serde_json` would
/// round them. Returns `None` if there are none.
fn with_exact_integers(source: &str) -> Option<String> {
    let (mut exact, mut copied, mut at, mut is_in_string) = (String::new(), 0, 0, false);
    while let Some(byte) = source.as_bytes().get(at) {
        let mut length = 1;
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => length = 2,
            b'-' | b'0'..=b'9' if !is_in_string => {
                length = source[at..].bytes().take_while(|byte| b"+-.eE0123456789".contains(byte)).count();
                let number = &source[at..at + length];
                if number.parse::<i64>().is_err() && number.parse::<u64>().is_err() && !number.contains(['.', 'e', 'E'])
                {
                    exact += &format!(r#"{}{{"{EDN}":"{number}"}}"#, &source[copied..at]);
                    copied = at + length;
                }
            }
            _ => {}
        }
        at += length;
    }
    (copied > 0).then(|| exact + &source[copied..])
}

/// Converts a `serde_json` error to our own error type and wording.
fn parse_error(text: &str, error: &serde_json::Error) -> ParseError {
    let start: usize = text.split_inclusive('\n').take(error.line().saturating_sub(1)).map(str::len).sum();
    let (before, after) = text.split_at(text.floor_char_boundary(start + error.column().saturating_sub(1)));
    let found = after.lines().next().unwrap_or_default();
    match found {
        _ if error.is_eof() || after.trim().is_empty() => ParseError::CutOff,
        _ if error.to_string().starts_with("recursion limit") => ParseError::TooDeep,
        "" => ParseError::Wrong("a line ends in the middle of a value".into(), text.len() - before.trim_end().len()),
        _ => ParseError::Wrong(format!("the event cannot go on with {}", excerpt(found)), after.len()),
    }
}

fn from_json<'t>(json: Json, depth: usize) -> Result<Edn<'t>, ParseError> {
    if depth > DEPTH_MAX {
        return Err(ParseError::TooDeep);
    }
    Ok(match json {
        Json::Null => Edn::Nil,
        Json::Bool(is_true) => Edn::Bool(is_true),
        Json::Number(number) => match number.as_i64() {
            Some(number) => Edn::Int(number),
            None => owned(edn::read(&number.to_string())?.0),
        },
        Json::String(text) => Edn::Str(text.into()),
        Json::Array(all) => {
            Edn::Vector(all.into_iter().map(|one| from_json(one, depth + 1)).collect::<Result<_, _>>()?)
        }
        Json::Object(fields) => {
            let source = fields.get(EDN).and_then(Json::as_str).filter(|_| fields.len() == 1);
            if let Some(value) = source.and_then(edn::read_all) {
                return Ok(owned(value));
            }
            let field = |(name, value): (String, Json)| Ok((Edn::Str(name.into()), from_json(value, depth + 1)?));
            Edn::Map(fields.into_iter().map(field).collect::<Result<_, _>>()?)
        }
    })
}

/// Converts `value` to one that does not borrow from the input text.
fn owned<'t>(value: Edn<'_>) -> Edn<'t> {
    match value {
        Edn::Nil => Edn::Nil,
        Edn::Bool(is_true) => Edn::Bool(is_true),
        Edn::Int(number) => Edn::Int(number),
        Edn::Number(text) => Edn::Number(text),
        Edn::Char(letter) => Edn::Char(letter),
        Edn::Str(text) => Edn::Str(text.into_owned().into()),
        Edn::Key(word) => Edn::Key(word.into_owned().into()),
        Edn::Symbol(word) => Edn::Symbol(word.into_owned().into()),
        Edn::Vector(all) => Edn::Vector(all.into_iter().map(owned).collect()),
        Edn::Set(all) => Edn::Set(all.into_iter().map(owned).collect()),
        Edn::Map(fields) => Edn::Map(fields.into_iter().map(|(name, value)| (owned(name), owned(value))).collect()),
        Edn::Tagged(tag, inner) => Edn::Tagged(tag.into_owned().into(), Box::new(owned(*inner))),
    }
}
