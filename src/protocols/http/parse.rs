//! Parses and validates query parameters and simple JSON bodies. Each kind of invalid input gets its own error message.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use matrixkv_base::{
    config::{Limits, parse_user_duration},
    types::ShardId,
    wire::{ConsistentSnapshotId, Edit, Ttl, check_key_size, check_value_size},
};
use serde_json::{Map, Value};

use super::{error::ApiError, request::json::parse_object_fields};

/// The response header that reports a key's remaining TTL.
pub(super) const TTL_HEADER: HeaderName = HeaderName::from_static("ttl");

/// The request header that makes a write safe to retry.
pub(super) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Maximum length of an `Idempotency-Key`, in bytes.
pub(super) const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// Parses the body of `POST /set` into the key and the change.
pub(super) fn parse_set_body(body: &[u8], limits: &Limits) -> Result<(String, Edit), ApiError> {
    let mut fields = parse_object_fields(body, &["key", "value"])?;
    let key = take_key_field(&mut fields, limits)?;
    let value = take_string_field(&mut fields, "value", &key)?;
    check_value_bytes(&key, value.len(), limits)?;
    Ok((key, Edit::Put(value.into())))
}

/// Parses the body of `POST /delete` into the key and the change.
pub(super) fn parse_delete_body(body: &[u8], limits: &Limits) -> Result<(String, Edit), ApiError> {
    Ok((take_key_field(&mut parse_object_fields(body, &["key"])?, limits)?, Edit::Remove))
}

/// Parses the `ttl` query parameter of a write. Rejects every other parameter, and also `ttl` unless `takes_ttl` is
/// set. `hint` is included in the error message.
pub(super) fn parse_query_ttl(uri: &Uri, takes_ttl: bool, hint: &str) -> Result<Ttl, ApiError> {
    let mut parsed = Ttl::Forever;
    for (name, value) in unique_query_parameters(uri)? {
        if name != "ttl" || !takes_ttl {
            return Err(ApiError::bad_request("", format!("?{name}: {hint}")));
        }
        parsed = parse_ttl_duration(&value)?;
    }
    Ok(parsed)
}

pub(super) fn parse_ttl_duration(value: &str) -> Result<Ttl, ApiError> {
    let expected = || format!("ttl={value}: expected a duration from 1ms to 1000 years, such as 30s or 1h30m");
    let ttl =
        parse_user_duration(value).map_err(|reason| ApiError::bad_request("", format!("{}; {reason}", expected())))?;
    let millis = u64::try_from(ttl.as_millis()).ok().filter(|millis| (1..=Ttl::MILLIS_MAX).contains(millis));
    Ok(Ttl::Millis(millis.ok_or_else(|| ApiError::bad_request("", expected()))?))
}

/// Returns the request's `Idempotency-Key` header, if any. Fails if it is empty, too long, or repeated with different
/// values.
pub(super) fn parse_idempotency_key(headers: &HeaderMap) -> Result<Option<HeaderValue>, ApiError> {
    let idempotency_key = headers.get(IDEMPOTENCY_KEY);
    if let Some(bytes) =
        idempotency_key.map(HeaderValue::len).filter(|bytes| !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(bytes))
    {
        return Err(ApiError::bad_request(
            "",
            format!("{IDEMPOTENCY_KEY}: {bytes} bytes; must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes long"),
        ));
    }
    if headers.get_all(IDEMPOTENCY_KEY).iter().any(|other| Some(other) != idempotency_key) {
        return Err(ApiError::bad_request("", format!("{IDEMPOTENCY_KEY} is given twice")));
    }
    Ok(idempotency_key.cloned())
}

/// Parses the value of the query parameter `cut`, the id of a consistent snapshot.
pub(super) fn snapshot_id(value: &str) -> Result<ConsistentSnapshotId, ApiError> {
    value
        .parse()
        .map_err(|_| ApiError::bad_request("", format!("cut={value}: expected a snapshot id from an earlier response")))
}

/// Parses the body of `POST /split`, and returns the split key.
pub(super) fn parse_split_key(body: &[u8], limits: &Limits) -> Result<String, ApiError> {
    take_key_field(&mut parse_object_fields(body, &["key"])?, limits)
}

/// Parses the shard id from `GET /explain?shard=ID`.
pub(super) fn parse_shard_id(uri: &Uri) -> Result<ShardId, ApiError> {
    let mut shard = None;
    for (name, value) in unique_query_parameters(uri)? {
        match name.as_str() {
            "shard" => {
                let reason = || ApiError::bad_request("", format!("shard={value}: expected a shard id"));
                shard = Some(ShardId(value.parse().map_err(|_| reason())?));
            }
            other => {
                return Err(ApiError::bad_request("", format!("unknown parameter {other:?}; /explain takes shard")));
            }
        }
    }
    shard.ok_or_else(|| ApiError::bad_request("", "the parameter shard is missing: /explain?shard=..."))
}

/// Parses the key from `GET /get?key=...`.
pub(super) fn parse_key_param(uri: &Uri, limits: &Limits) -> Result<String, ApiError> {
    let mut key = None;
    for (name, value) in decode_query_parameters(uri)? {
        match name.as_str() {
            "key" if key.is_some() => return Err(ApiError::bad_request("", "the parameter key is given twice")),
            "key" => key = Some(value),
            other => return Err(ApiError::bad_request("", format!("unknown parameter {other:?}; /get takes key"))),
        }
    }
    let key = key.ok_or_else(|| ApiError::bad_request("", "the parameter key is missing: /get?key=..."))?;
    check_key(&key, limits)?;
    Ok(key)
}

/// Returns whether `GET /shards` requests only this node's shards (`local=true`).
pub(super) fn requests_only_local_shards(uri: &Uri) -> Result<bool, ApiError> {
    let mut local = false;
    for (name, value) in unique_query_parameters(uri)? {
        local = match (name.as_str(), value.as_str()) {
            ("local", "true") => true,
            ("local", "false") => false,
            ("local", other) => {
                return Err(ApiError::bad_request("", format!("local={other}: expected true or false")));
            }
            (other, _) => {
                return Err(ApiError::bad_request("", format!("unknown parameter {other:?}; /shards takes local")));
            }
        };
    }
    Ok(local)
}

/// The parameters of `GET /ready`.
#[derive(Default)]
pub(super) struct ReadinessParams {
    pub is_verbose: bool,
    pub is_strict: bool,
}

pub(super) fn parse_readiness_params(uri: &Uri) -> Result<ReadinessParams, ApiError> {
    let mut params = ReadinessParams::default();
    for (name, value) in decode_query_parameters(uri)? {
        match (name.as_str(), value.as_str()) {
            ("verbose", "") => params.is_verbose = true,
            ("strict", "true" | "false") => params.is_strict = value == "true",
            _ => {
                let reason = format!("{name}={value}: /ready takes verbose, without a value, and strict=true");
                return Err(ApiError::bad_request("", reason));
            }
        }
    }
    Ok(params)
}

/// Parses the optional node name from `GET /status?can-stop=NODE`.
pub(super) fn parse_can_stop_parameter(uri: &Uri) -> Result<Option<String>, ApiError> {
    let mut node = None;
    for (name, value) in decode_query_parameters(uri)? {
        match name.as_str() {
            "can-stop" if node.is_some() => {
                return Err(ApiError::bad_request("", "can-stop takes one node: stop one after the other"));
            }
            "can-stop" => node = Some(value),
            other => {
                return Err(ApiError::bad_request("", format!("unknown parameter {other:?}; /status takes can-stop")));
            }
        }
    }
    Ok(node)
}

/// Returns the decoded query parameters by name. Unlike [`decode_query_parameters`], rejects a parameter that is
/// repeated with different values.
pub(super) fn unique_query_parameters(uri: &Uri) -> Result<BTreeMap<String, String>, ApiError> {
    let mut parameters = BTreeMap::new();
    for (name, value) in decode_query_parameters(uri)? {
        if parameters.get(&name).is_some_and(|first| *first != value) {
            return Err(ApiError::bad_request(
                "",
                format!("the parameter {name:?} is given twice, with different values"),
            ));
        }
        parameters.insert(name, value);
    }
    Ok(parameters)
}

/// Returns the percent-decoded query parameters in order. A plus sign decodes to a space, as HTML forms and curl's
/// `--data-urlencode` expect, so a literal plus must be sent as `%2B`.
pub(super) fn decode_query_parameters(uri: &Uri) -> Result<Vec<(String, String)>, ApiError> {
    let pairs = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Ok((percent_decode(name)?, percent_decode(value)?))
        })
        .collect()
}

fn percent_decode(text: &str) -> Result<String, ApiError> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'+' => b' ',
            b'%' => {
                let digits = [rest.next(), rest.next()].map(|digit| (digit? as char).to_digit(16));
                match digits {
                    [Some(high), Some(low)] => (high * 16 + low) as u8,
                    _ => {
                        return Err(ApiError::bad_request(
                            "",
                            "a percent sign must be followed by two hexadecimal digits",
                        ));
                    }
                }
            }
            other => other,
        });
    }
    String::from_utf8(bytes)
        .map_err(|_| ApiError::bad_request("", "a parameter is not UTF-8 once it is percent-decoded"))
}

fn take_string_field(fields: &mut Map<String, Value>, name: &str, key: &str) -> Result<String, ApiError> {
    match fields.remove(name) {
        Some(Value::String(text)) => Ok(text),
        Some(_) => Err(ApiError::bad_request(key, format!("{name}: must be a JSON string"))),
        None => Err(ApiError::bad_request(key, format!("the field {name} is missing"))),
    }
}

fn take_key_field(fields: &mut Map<String, Value>, limits: &Limits) -> Result<String, ApiError> {
    let key = take_string_field(fields, "key", "")?;
    check_key(&key, limits)?;
    Ok(key)
}

fn check_key(key: &str, limits: &Limits) -> Result<(), ApiError> {
    check_key_bytes(key, key.as_bytes(), limits)
}

/// Rejects a key that is empty or above the length limit. `name` is the key as text, for the error response.
pub(super) fn check_key_bytes(name: &str, key: &[u8], limits: &Limits) -> Result<(), ApiError> {
    // The check fails only for an empty or an oversized key. Do not echo an oversized one in the response.
    let echo = if key.is_empty() { name } else { "" };
    check_key_size(key, limits.key_bytes_max).map_err(|error| ApiError::bad_request(echo, error.to_string()))
}

pub(super) fn check_value_bytes(key: &str, bytes: usize, limits: &Limits) -> Result<(), ApiError> {
    check_value_size(bytes, limits.value_bytes_max)
        .map_err(|error| ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, key, error.to_string()))
}

pub(super) fn body_too_long(limits: &Limits) -> ApiError {
    let reason = format!("the body is larger than {} bytes (limits.body-bytes-max)", limits.body_bytes_max);
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "", reason)
}

#[cfg(test)]
mod tests {
    use matrixkv_base::config::Config;

    use super::*;

    fn limits() -> Limits {
        Limits { key_bytes_max: 8, value_bytes_max: 10, ..Config::default().limits }
    }

    fn error_of(result: Result<(String, Edit), ApiError>) -> (u16, String, String) {
        let error = result.unwrap_err();
        (error.status.as_u16(), error.key, error.message)
    }

    #[test]
    fn a_valid_set_body_is_parsed_unchanged() {
        for body in [r#"{"key":"kä","value":""}"#, "\u{feff}{\"value\":\"\",\"key\":\"kä\",\"key\":\"kä\"}\r\n"] {
            assert_eq!(parse_set_body(body.as_bytes(), &limits()), Ok(("kä".into(), Edit::Put(bytes::Bytes::new()))));
        }
    }

    #[test]
    fn each_invalid_body_gets_a_specific_error() {
        for (body, key, part) in [
            (&b"{"[..], "", "EOF"),
            (b"", "", "empty"),
            (b"\xff", "", "UTF-8"),
            (b"[1]", "", "JSON object"),
            (b"{\"key\":1,\"value\":\"v\"}", "", "key: must be a JSON string"),
            (b"{\"key\":null,\"value\":\"v\"}", "", "key: must be a JSON string"),
            (b"{\"value\":\"v\"}", "", "key is missing"),
            (b"{\"key\":\"\",\"value\":\"v\"}", "", "1 to 8"),
            (b"{\"key\":\"123456789\",\"value\":\"v\"}", "", "9 bytes, but the length must be 1 to 8"),
            (b"{\"key\":\"k\"}", "k", "value is missing"),
            (b"{\"key\":\"k\",\"value\":{}}", "k", "value: must be a JSON string"),
            (b"{\"key\":\"k\",\"value\":\"v\",\"valeu\":\"x\"}", "", "unknown field \"valeu\""),
            (b"{\"key\":\"k\",\"value\":\"v\",\"key\":\"l\"}", "", "the field key is given twice"),
            (b"{\"key\":\"k\",\"value\":[true,-1,0.5,{\"a\":1}]}", "k", "value: must be a JSON string"),
            (b"{\"key\":\"k\",\"value\":\"v\"} x", "", "trailing"),
        ] {
            let (status, echoed, error) = error_of(parse_set_body(body, &limits()));
            assert_eq!((status, echoed.as_str()), (400, key), "{error}");
            assert!(error.contains(part), "{error:?} does not say {part:?}");
        }
        let (status, key, error) = error_of(parse_set_body(b"{\"key\":\"k\",\"value\":\"12345678901\"}", &limits()));
        assert_eq!((status, key.as_str()), (413, "k"), "{error}");
    }

    #[test]
    fn a_query_is_percent_decoded() {
        let key = |text: &str| parse_key_param(&text.parse().unwrap(), &limits());
        assert_eq!(key("/get?key=a%20b+c").unwrap(), "a b c");
        assert_eq!(key("/get?key=%2B%26=").unwrap(), "+&=");
        for (uri, part) in [
            ("/get", "missing"),
            ("/get?key=", "1 to 8"),
            ("/get?key=a&key=b", "twice"),
            ("/get?keey=a", "unknown parameter"),
            ("/get?key=%2", "hexadecimal"),
            ("/get?key=%zz", "hexadecimal"),
            ("/get?key=%ff", "UTF-8"),
        ] {
            let error = key(uri).unwrap_err();
            assert_eq!(error.status, StatusCode::BAD_REQUEST);
            assert!(error.message.contains(part), "{uri}: {}", error.message);
        }
    }
}
