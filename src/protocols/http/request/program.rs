//! Parses the body of `POST /txn` into a [`Program`]. Every field is either used or rejected, never ignored.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv_base::{
    config::Limits,
    wire::{Edit, KeyCondition, Program, Step, Ttl, When},
};
use matrixkv_client::api::txn::{self, Condition, StepKind, Transaction};

use super::json::{BYTE_ORDER_MARK, describe_error};
use crate::{
    error::ApiError,
    parse::{self, check_key_bytes, check_value_bytes},
};

/// Maximum length of an error message, in characters. The message may quote the body.
const ERROR_MESSAGE_CHARS_MAX: usize = 400;

/// Parses and validates the transaction in `body`. An error identifies the invalid entry, or the line and column.
pub fn parse_txn_program(body: &[u8], limits: &Limits) -> Result<Program, ApiError> {
    let read = || {
        let body = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
        let Transaction { conditions, then, otherwise } = Transaction::parse(body)
            .map_err(|error| bad_request(format!("the body is not a transaction: {}", describe_error(body, &error))))?;
        Ok(Program {
            conditions: convert_list_items("if", conditions, |entry| parse_condition(entry, limits))?,
            then: convert_list_items("then", then, |entry| parse_step(entry, limits))?,
            otherwise: convert_list_items("else", otherwise, |entry| parse_step(entry, limits))?,
        })
    };
    read().map_err(|error: ApiError| ApiError {
        message: error.message.chars().take(ERROR_MESSAGE_CHARS_MAX).collect(),
        ..error
    })
}

fn bad_request(reason: impl Into<String>) -> ApiError {
    ApiError::bad_request("", reason)
}

/// Converts each entry of the list named `list` with `read`, and prefixes an error with the entry's position.
fn convert_list_items<T, U>(
    list: &str,
    entries: Vec<T>,
    read: impl Fn(T) -> Result<U, ApiError>,
) -> Result<Vec<U>, ApiError> {
    let with_position =
        |index, error: ApiError| ApiError { message: format!("{list}[{index}]: {}", error.message), ..error };
    // Do not use `collect`, which would convert in place and keep the allocation of `entries`. The parsed JSON entries
    // are many times larger than the converted ones.
    let mut all = Vec::with_capacity(entries.len());
    for (index, entry) in entries.into_iter().enumerate() {
        all.push(read(entry).map_err(|error| with_position(index, error))?);
    }
    Ok(all)
}

fn parse_condition(entry: Condition, limits: &Limits) -> Result<(Bytes, KeyCondition), ApiError> {
    let key =
        checked_key(required_field("key", decode_text_or_base64_field("key", entry.key, entry.key_base64)?)?, limits)?;
    let test =
        match (entry.exists, entry.version, decode_text_or_base64_field("value", entry.value, entry.value_base64)?) {
            (Some(exists), None, None) => {
                KeyCondition::ExistenceOrVersion(if exists { When::Present } else { When::Absent })
            }
            (None, Some(digits), None) => KeyCondition::ExistenceOrVersion(When::Version(parse_key_version(&digits)?)),
            (None, None, Some(wanted)) => KeyCondition::ValueEquals(checked_value(wanted, limits)?),
            _ => return Err(bad_request("a condition has one of exists, version and value")),
        };
    Ok((key, test))
}

fn parse_step(entry: txn::Step, limits: &Limits) -> Result<Step, ApiError> {
    let key =
        checked_key(required_field("key", decode_text_or_base64_field("key", entry.key, entry.key_base64)?)?, limits)?;
    let mut given = decode_text_or_base64_field("value", entry.value, entry.value_base64)?
        .map(|given| checked_value(given, limits))
        .transpose()?;
    let mut from = decode_text_or_base64_field("from", entry.from, entry.from_base64)?;
    let mut ttl = entry.ttl.as_deref().map(parse_step_ttl).transpose()?;
    let mut by = entry.by;
    let mut write = |key, edit, default| Step::Write(key, edit, ttl.take().unwrap_or(default));
    let step = match entry.op {
        StepKind::Set => write(key, Edit::Put(required_field("value", given.take())?), Ttl::Forever),
        StepKind::Add => write(key, Edit::Add(required_field("by", by.take())?), Ttl::Keep),
        StepKind::Append => write(key, Edit::Append(required_field("value", given.take())?), Ttl::Keep),
        StepKind::Get => Step::Get(key),
        StepKind::Delete => Step::Write(key, Edit::Remove, Ttl::Forever),
        StepKind::Expire => Step::Write(key, Edit::Keep, required_field("ttl", ttl.take())?),
        StepKind::Copy => {
            Step::Copy { from: self::checked_key(required_field("from", from.take())?, limits)?, to: key }
        }
    };
    let unused = [("value", given.is_some()), ("from", from.is_some()), ("ttl", ttl.is_some()), ("by", by.is_some())];
    match unused.into_iter().find(|(_, is_unused)| *is_unused) {
        Some((name, _)) => Err(bad_request(format!("{} takes no field {name}", entry.op))),
        None => Ok(step),
    }
}

/// Returns the bytes of the field `name`, which may be given as text or base64.
fn decode_text_or_base64_field(
    name: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Bytes>, ApiError> {
    let Some(base64) = base64 else { return Ok(text.map(Bytes::from)) };
    let exact = BASE64_STANDARD.decode(base64).map_err(|error| bad_request(format!("{name}-base64: {error}")))?;
    // Accept a field that is given both as text and in base64 if the two agree. Responses contain both forms, and a
    // client may send them back unchanged.
    if text.is_some_and(|text| text != String::from_utf8_lossy(&exact)) {
        return Err(bad_request(format!("{name} and {name}-base64 differ")));
    }
    Ok(Some(exact.into()))
}

fn required_field<T>(name: &str, field: Option<T>) -> Result<T, ApiError> {
    field.ok_or_else(|| bad_request(format!("the field {name} is missing")))
}

fn checked_key(key: Bytes, limits: &Limits) -> Result<Bytes, ApiError> {
    check_key_bytes("", &key, limits).map(|()| key)
}

fn checked_value(value: Bytes, limits: &Limits) -> Result<Bytes, ApiError> {
    check_value_bytes("", value.len(), limits).map(|()| value)
}

fn parse_key_version(digits: &str) -> Result<u64, ApiError> {
    let version = digits.parse().ok().filter(|version: &u64| version.to_string() == digits);
    version.ok_or_else(|| bad_request("version: expected the digits of an ETag, without its quotes"))
}

fn parse_step_ttl(ttl: &str) -> Result<Ttl, ApiError> {
    match ttl {
        "none" => Ok(Ttl::Forever),
        "keep" => Ok(Ttl::Keep),
        _ => parse::parse_ttl_duration(ttl)
            .map_err(|error| bad_request(format!("{}; none and keep are also accepted", error.message))),
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::config::Config;

    use super::*;

    fn read(body: &str) -> Result<Program, ApiError> {
        parse_txn_program(
            body.as_bytes(),
            &Limits { key_bytes_max: 8, value_bytes_max: 10, ..Config::default().limits },
        )
    }

    #[test]
    fn json_transaction_is_parsed_into_conditions_and_steps() {
        let body = r#"{
            "if": [{"key":"a","exists":false}, {"key-base64":"/w==","version":"17"}, {"key":"a","value":""}],
            "then": [
                {"op":"set","key":"a","value":"\ufffd","value-base64":"/w=="}, {"op":"add","key":"a","by":-1},
                {"op":"append","key":"a","value":"v","ttl":"1s"}, {"op":"expire","key":"a","ttl":"none"}
            ],
            "else": [{"op":"get","key":"a"}, {"op":"delete","key":"a"}, {"op":"copy","key":"a","from":"b"}]
        }"#;
        let a = || Bytes::from("a");
        let raw = || Bytes::from_static(b"\xff");
        let wanted = Program {
            conditions: vec![
                (a(), KeyCondition::ExistenceOrVersion(When::Absent)),
                (raw(), KeyCondition::ExistenceOrVersion(When::Version(17))),
                (a(), KeyCondition::ValueEquals(Bytes::new())),
            ],
            then: vec![
                Step::Write(a(), Edit::Put(raw()), Ttl::Forever),
                Step::Write(a(), Edit::Add(-1), Ttl::Keep),
                Step::Write(a(), Edit::Append("v".into()), Ttl::Millis(1000)),
                Step::Write(a(), Edit::Keep, Ttl::Forever),
            ],
            otherwise: vec![
                Step::Get(a()),
                Step::Write(a(), Edit::Remove, Ttl::Forever),
                Step::Copy { from: "b".into(), to: a() },
            ],
        };
        assert_eq!(read(&format!("\u{feff}{body}")), Ok(wanted));
    }

    #[test]
    fn each_invalid_transaction_gets_a_specific_error() {
        let step = |fields: &str| format!(r#"{{"else":[{{"op":"get","key":"k"}},{{{fields}}}]}}"#);
        for (body, part) in [
            (String::new(), "EOF"),
            ("[]".into(), "a JSON object"),
            (r#"{"then":[["get","k"]]}"#.into(), "a JSON object"),
            (r#"{"than":[]}"#.into(), "unknown field `than`"),
            (r#"{"then":[],"then":[]}"#.into(), "duplicate field `then`"),
            (format!(r#"{{"{}":1}}"#, "x".repeat(5000)), "unknown field"),
            (r#"{"if":[{"key":"k"}]}"#.into(), "if[0]: a condition has one of"),
            (r#"{"if":[{"key":"k","exists":true,"value":""}]}"#.into(), "has one of"),
            (r#"{"if":[{"key":"k","version":"+1"}]}"#.into(), "digits of an ETag"),
            (step(r#""op":"put","key":"k""#), "unknown variant `put`"),
            (step(r#""op":"get""#), "else[1]: the field key is missing"),
            (step(r#""op":"get","key":"""#), "1 to 8"),
            (step(r#""op":"get","key":"k","key-base64":"/w==""#), "differ"),
            (step(r#""op":"get","key-base64":"?""#), "key-base64: "),
            (step(r#""op":"get","key":"k","value":"v""#), "get takes no field value"),
            (step(r#""op":"delete","key":"k","ttl":"1s""#), "delete takes no field ttl"),
            (step(r#""op":"set","key":"k","value":"v","by":1"#), "set takes no field by"),
            (step(r#""op":"add","key":"k","by":1,"from":"l""#), "add takes no field from"),
            (step(r#""op":"set","key":"k","value":"v","ttl":"30""#), "none and keep"),
            (step(r#""op":"expire","key":"k""#), "ttl is missing"),
            (step(r#""op":"copy","key":"k","from":"123456789""#), "9 bytes"),
        ] {
            let ApiError { status, message: error, .. } = read(&body).unwrap_err();
            assert!(status == 400 && error.contains(part) && error.len() <= ERROR_MESSAGE_CHARS_MAX, "{body}: {error}");
        }
        assert_eq!(read(&step(r#""op":"set","key":"k","value":"12345678901""#)).unwrap_err().status, 413);
    }
}
