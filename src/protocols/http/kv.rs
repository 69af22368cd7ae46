//! The route `/kv/KEY`, for binary keys and values. It supports TTLs and conditional requests, with a value's version
//! as its `ETag`.

use axum_core::{
    body::Body,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode, Uri, header, request::Parts};
use hyper::body::Body as _;
use matrixkv_base::{
    probe::probe_each,
    wire::{Edit, FoundValue, Read, ReadDetail, Ttl},
};
pub(super) use matrixkv_client::KEY_PATH as PATH;
use matrixkv_node::gateway::Gateway;
use percent_encoding::percent_decode_str;

use super::{
    authorized::{AuthorizedGateway, require_any_write_access},
    bodies::{charge_response, read_body},
    error::ApiError,
    parse::{self, TTL_HEADER, check_key_bytes, check_value_bytes},
    request::{conditions::Conditions, ranges},
    responses::{
        add_route_hint, conditional_read_response, error_response, format_etag, key_read_error, key_response,
        wants_route_hint,
    },
    routing::{is_success_or_redirect, join_methods},
    write::WriteOptions,
};

/// Placeholder bodies that HTTP libraries send for a request without a body.
const EMPTY_BODIES: [&[u8]; 4] = [b"", b"{}", b"null", b"\"\""];

/// The methods allowed on `/kv/KEY`. `POST` is treated as `PUT` because OpenTofu saves its state with `POST`. It does
/// so after creating the resources, so a rejection would leave them unrecorded.
static METHODS: [Method; 5] = [Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE];

/// Handles any request for `/kv/KEY`.
pub(super) async fn handle_kv_request(
    gateway: Gateway,
    Parts { method, uri, headers, .. }: Parts,
    body: Body,
) -> Response {
    let (key, ttl) = match parse_key(&uri).and_then(|key| Ok((key, parse_ttl(&uri, &method)?))) {
        Ok(parsed) => parsed,
        Err(error) => return error_response(&error),
    };
    let name = String::from_utf8_lossy(&key).into_owned();
    let hinted_key = wants_route_hint(&headers).then(|| key.clone());
    let response = match METHODS.iter().find(|known| **known == method) {
        Some(&Method::GET | &Method::HEAD) => get(&gateway, &method, &headers, &name, key).await,
        Some(&Method::PUT | &Method::POST) => write(&gateway, &headers, &name, key, Some(ttl), body).await,
        Some(&Method::DELETE) => write(&gateway, &headers, &name, key, None, body).await,
        _ => {
            let methods = join_methods(&METHODS, ", ");
            let reason = format!("{method}: a key takes {methods}");
            let response = error_response(&ApiError::new(StatusCode::METHOD_NOT_ALLOWED, &name, reason));
            return ([(header::ALLOW, methods)], response).into_response();
        }
    };
    probe_each!(response.as_ref().is_ok_and(is_success_or_redirect), "HTTP serves a key with", method, &METHODS);
    let mut response = response.unwrap_or_else(|error| error_response(&error));
    // Look up the route hint only after the request has run, because running it refreshes a stale entry in the route
    // cache.
    if let Some(key) = hinted_key {
        add_route_hint(&mut response, gateway.route_hint(Some(&key)));
    }
    response
}

/// Returns the percent-decoded key from the path. Clients must encode any `?` or `%` in a key.
fn parse_key(uri: &Uri) -> Result<Bytes, ApiError> {
    let key = &uri.path()[PATH.len()..];
    let is_digit = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_hexdigit);
    let mut escapes = key.as_bytes().split(|byte| *byte == b'%').skip(1);
    if !escapes.all(|escape| is_digit(escape.first()) && is_digit(escape.get(1))) {
        return Err(ApiError::bad_request("", "a percent sign must be followed by two hexadecimal digits"));
    }
    Ok(percent_decode_str(key).collect::<Vec<_>>().into())
}

/// Parses the `ttl` query parameter, which only `PUT` and `POST` accept.
fn parse_ttl(uri: &Uri, method: &Method) -> Result<Ttl, ApiError> {
    // Ignore the parameters of an unsupported method, so that the client gets 405 instead of 400.
    if !METHODS.contains(method) {
        return Ok(Ttl::Forever);
    }
    if uri.query() == Some("") {
        return Err(ApiError::bad_request("", "a ? in a key is %3F"));
    }
    let takes_ttl = matches!(*method, Method::PUT | Method::POST);
    parse::parse_query_ttl(uri, takes_ttl, "/kv/KEY takes ttl=DURATION for a PUT or POST alone; a ? in a key is %3F")
}

/// Handles `POST /import?key-bytes=&ttl=`, which is a `PUT` for keys too long for a URL. The body is the key followed
/// by the value.
pub(super) async fn import(
    AuthorizedGateway(gateway): AuthorizedGateway,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let written = async {
        require_any_write_access(gateway.caller())?;
        let mut key_bytes = None;
        let mut ttl = Ttl::Forever;
        for (name, value) in parse::unique_query_parameters(&uri)? {
            match name.as_str() {
                "key-bytes" => key_bytes = value.parse().ok(),
                "ttl" => ttl = parse::parse_ttl_duration(&value)?,
                _ => {
                    return Err(ApiError::bad_request(
                        "",
                        format!("unknown parameter {name:?}; /import takes key-bytes and ttl"),
                    ));
                }
            }
        }
        let write = WriteOptions::new(&headers, ttl)?;
        let invalid_key_bytes =
            || ApiError::bad_request("", "key-bytes must be the length of the key at the start of the body");
        let key_bytes = key_bytes.ok_or_else(invalid_key_bytes)?;
        let body = read_body(&gateway, body).await?;
        let key = Bytes::copy_from_slice(body.get(..key_bytes).ok_or_else(invalid_key_bytes)?);
        write.run(&gateway, "", key, Edit::Put(body.bytes.slice(key_bytes..))).await
    };
    written.await.unwrap_or_else(|error| error_response(&error))
}

async fn get(
    gateway: &Gateway,
    method: &Method,
    headers: &HeaderMap,
    name: &str,
    key: Bytes,
) -> Result<Response, ApiError> {
    let conditions = Conditions::for_read(headers)?;
    check_key_bytes(name, &key, &gateway.limits)?;
    let requested_fields = ReadDetail::VersionAndTtl;
    let _in_flight = gateway.admit("get").map_err(|full| ApiError::for_key(name, full))?;
    let found = match gateway.read(Read { key, requested_fields }).await {
        Ok(found) => found,
        failed => return Ok(key_response(name, failed, false)),
    };
    // Respond in the JSON format of a read. Its `found` field lets a client tell a missing key from an unknown path,
    // which also gets a 404.
    let Some(FoundValue { version, remaining_ttl_millis: millis_left, value }) = found else {
        return Ok(key_read_error(&ApiError::new(StatusCode::NOT_FOUND, name, "the key is missing")));
    };
    let tag = format_etag(version);
    let response = match conditions.failure_status(Some(version)) {
        Some(status) => conditional_read_response(name, status, Some(version)),
        // Set the length explicitly, because hyper omits a zero `Content-Length` from a response to HEAD.
        None if method == Method::HEAD => ([(header::CONTENT_LENGTH, value.len())], Bytes::new()).into_response(),
        None => {
            let response = value_or_range_response(name, headers, &tag, value);
            charge_response(&gateway.resource_pools, response).await.map_err(|full| ApiError::for_key(name, full))?
        }
    };
    let ttl = millis_left.map(|millis| [(TTL_HEADER, format!("{millis}ms"))]);
    Ok(([(header::ETAG, tag)], ttl, [(header::ACCEPT_RANGES, "bytes")], response).into_response())
}

/// Builds the response with the whole value, or with the byte range that the `Range` header selects.
fn value_or_range_response(name: &str, headers: &HeaderMap, tag: &str, value: Bytes) -> Response {
    let length = value.len();
    let (range, response) = match ranges::requested_range(headers, tag, length) {
        None => return value.into_response(),
        Some(range) if range.is_empty() => {
            let reason = format!("range: the value has {length} bytes");
            ("*".to_owned(), error_response(&ApiError::new(StatusCode::RANGE_NOT_SATISFIABLE, name, reason)))
        }
        Some(range) => {
            let byte_range = format!("{}-{}", range.start, range.end - 1);
            // Copy the requested bytes. A `Bytes` slice would keep the whole value in memory, while only the slice's
            // length would count against the memory budget for responses.
            (byte_range, (StatusCode::PARTIAL_CONTENT, Bytes::copy_from_slice(&value[range])).into_response())
        }
    };
    ([(header::CONTENT_RANGE, format!("bytes {range}/{length}"))], response).into_response()
}

/// Handles a `PUT` if `ttl` is `Some`, and a `DELETE` otherwise. Every check that needs only the headers runs before
/// the body is read.
async fn write(
    gateway: &Gateway,
    headers: &HeaderMap,
    name: &str,
    key: Bytes,
    ttl: Option<Ttl>,
    body: Body,
) -> Result<Response, ApiError> {
    let write = WriteOptions::new(headers, ttl.unwrap_or(Ttl::Forever))?;
    check_key_bytes(name, &key, &gateway.limits)?;
    let is_allowed = gateway.caller().require_key_access(&key, false);
    is_allowed.map_err(|failure| ApiError { key: name.to_owned(), ..failure.into() })?;
    check_value_bytes(name, body.size_hint().lower() as usize, &gateway.limits)?;
    let body = read_body(gateway, body).await?;
    check_value_bytes(name, body.len(), &gateway.limits)?;
    let edit = match ttl {
        Some(_) => Edit::Put(body.bytes.clone()),
        None if EMPTY_BODIES.contains(&body.trim_ascii()) => Edit::Remove,
        None => {
            return Err(ApiError::bad_request(name, "a DELETE takes no body; its condition is the header If-Match"));
        }
    };
    write.run(gateway, name, key, edit).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_is_percent_decoded_from_the_path() {
        let key = |path: &str| parse_key(&path.parse().unwrap()).map_err(|error| error.message);
        assert_eq!(key("/kv/a%00%FF/b+c"), Ok(Bytes::from_static(b"a\0\xff/b+c")));
        for (path, part) in [("/kv/a%2", "hexadecimal"), ("/kv/%%", "hexadecimal")] {
            assert!(key(path).unwrap_err().contains(part), "{path}");
        }
    }

    #[test]
    fn a_write_may_have_a_ttl() {
        let ttl = |path: &str, method| parse_ttl(&path.parse().unwrap(), &method).map_err(|error| error.message);
        assert_eq!(ttl("/kv/a", Method::GET), Ok(Ttl::Forever));
        assert_eq!(ttl("/kv/a?ttl=1m30s", Method::PUT), Ok(Ttl::Millis(90_000)));
        assert!(ttl("/kv/a?b=1", Method::PUT).unwrap_err().contains("%3F"));
        assert!(ttl("/kv/a?ttl=1s", Method::GET).unwrap_err().contains("for a PUT or POST alone"));
        assert_eq!(ttl("/kv/a?ttl=1s&ttl=1s", Method::PUT), Ok(Ttl::Millis(1000)));
        assert!(ttl("/kv/a?ttl=1s&ttl=2s", Method::PUT).unwrap_err().contains("twice"));
        assert!(ttl("/kv/what?", Method::PUT).unwrap_err().contains("%3F"));
        for invalid in ["", "30", "-1s", "0s", "1us", "9999999999999999d", "2000y"] {
            assert!(
                ttl(&format!("/kv/a?ttl={invalid}"), Method::PUT).unwrap_err().contains("expected a duration"),
                "{invalid}"
            );
        }
    }
}
