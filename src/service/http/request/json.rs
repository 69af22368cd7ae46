//! Bodies with a JSON object of strings. A tree of the whole body would take sixteen times its bytes, so only the
//! known fields are kept.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Characters of an unknown name that an error shows.
const NAME_CHARS_MAX: usize = 100;

/// Editors on Windows write it at the start of a file.
pub const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The body as an object with the fields `known` and no others, so that a misspelt one is not ignored. The error says
/// what is wrong with it.
pub fn fields(body: &[u8], known: &[&str]) -> Result<Map<String, Value>, String> {
    let text = str::from_utf8(body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body));
    let text = text.map_err(|_| "the body is not UTF-8")?;
    let expected = || format!("expected a JSON object with {}", known.join(" and "));
    let mut reader = serde_json::Deserializer::from_str(text);
    let value = Shallow(known).deserialize(&mut reader).and_then(|value| reader.end().map(|()| value));
    let value = value.map_err(|error| {
        let cause = if text.trim().is_empty() { "the body is empty".to_owned() } else { error.to_string() };
        format!("{cause}; {}", expected())
    })?;
    let Value::Object(fields) = value else { return Err(expected()) };
    match fields.keys().find(|name| !known.contains(&name.as_str())) {
        Some(other) => Err(format!("unknown field {other:?}; {}", expected())),
        None => Ok(fields),
    }
}

/// Reads a string, or an object with these fields and the name of the first other one. All else becomes null.
struct Shallow<'a>(&'a [&'a str]);

impl<'de> DeserializeSeed<'de> for Shallow<'_> {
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

impl<'de> Visitor<'de> for Shallow<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JSON")
    }

    as_null!(visit_unit(), visit_bool(bool), visit_u64(u64), visit_i64(i64), visit_f64(f64));

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        while list.next_element_seed(Shallow(&[]))?.is_some() {}
        Ok(Value::Null)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let (mut fields, mut unknown) = (Map::new(), None);
        while let Some((name, value)) = object.next_entry_seed(std::marker::PhantomData::<String>, Shallow(&[]))? {
            if !self.0.contains(&name.as_str()) {
                unknown.get_or_insert_with(|| name.chars().take(NAME_CHARS_MAX).collect::<String>());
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
