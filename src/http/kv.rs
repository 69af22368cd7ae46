//! `/kv/KEY`: keys and values of any bytes, with the version of a value as its `ETag`, conditions on it, and lifetimes.

use axum::{
    body::Body,
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header, request::Parts},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use percent_encoding::percent_decode_str;

use super::{
    answers::{answer_data, get_error, plain_error, tag_of},
    authorized::Authorized,
    bodies::{hold, read_body},
    parse::{self, ApiError, IDEMPOTENCY_KEY, check_key_bytes, value_too_long},
    routing::{is_served, list},
};
use crate::{
    client::Answer,
    config::parse_duration,
    env::Env,
    front::Front,
    planted::{Bug, planted},
    probe::probe_each,
    types::ClusterVersion,
    wire::{Change, Edit, Fetched, Judged, Lifetime, Op, Update, Updated, Versioned, When, WriteId},
};

pub(super) use crate::client::KEY_PATH as PATH;
pub use crate::client::key_path as path;

/// Bytes of the longest id.
const ID_BYTES_MAX: usize = 255;

/// The methods that a key takes.
static METHODS: [Method; 4] = [Method::GET, Method::HEAD, Method::PUT, Method::DELETE];

pub(super) async fn kv<E: Env>(front: Front<E>, Parts { method, uri, headers, .. }: Parts, body: Body) -> Response {
    let (key, lifetime) = match key_of(&uri).and_then(|key| Ok((key, lifetime_of(&uri, &method)?))) {
        Ok(asked) => asked,
        Err(error) => return plain_error(&error),
    };
    let name = String::from_utf8_lossy(&key).into_owned();
    let answer = match METHODS.iter().find(|known| **known == method) {
        Some(&Method::GET | &Method::HEAD) => get(&front, &headers, &name, key).await,
        Some(&Method::PUT) => put(&front, &headers, &name, key, lifetime, body).await,
        Some(&Method::DELETE) => match op(key, &headers, Change::Remove, Lifetime::Forever) {
            Ok(op) => write(&front, &name, op).await,
            Err(error) => Err(error),
        },
        _ => {
            let methods = list(&METHODS, ", ");
            let why = format!("{method}: a key takes {methods}");
            let answer = plain_error(&ApiError::new(StatusCode::METHOD_NOT_ALLOWED, &name, why));
            return ([(header::ALLOW, methods)], answer).into_response();
        }
    };
    probe_each!(answer.as_ref().is_ok_and(is_served), "HTTP serves a key with", method, &METHODS);
    answer.unwrap_or_else(|error| plain_error(&error))
}

/// The key in the path. A question mark or a percent sign in it must be encoded.
fn key_of(uri: &Uri) -> Result<Bytes, ApiError> {
    let key = &uri.path()[PATH.len()..];
    let is_digit = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_hexdigit);
    let mut escapes = key.as_bytes().split(|byte| *byte == b'%').skip(1);
    if !escapes.all(|escape| is_digit(escape.first()) && is_digit(escape.get(1))) {
        return Err(ApiError::bad("", "a percent sign must be followed by two hexadecimal digits"));
    }
    Ok(percent_decode_str(key).collect::<Vec<_>>().into())
}

/// The parameter `ttl`, which a write may have.
fn lifetime_of(uri: &Uri, method: &Method) -> Result<Lifetime, ApiError> {
    let mut lifetime = Lifetime::Forever;
    if uri.query() == Some("") {
        return Err(ApiError::bad("", "a ? in a key is %3F"));
    }
    for (name, value) in parse::query(uri)? {
        if name != "ttl" || method != Method::PUT {
            let why = format!("?{name}: {PATH}KEY takes ttl=DURATION for a PUT alone; a ? in a key is %3F");
            return Err(ApiError::bad("", why));
        }
        lifetime = ttl(&value)?;
    }
    Ok(lifetime)
}

fn ttl(value: &str) -> Result<Lifetime, ApiError> {
    let millis = parse_duration(value).and_then(|ttl| u64::try_from(ttl.as_millis()).ok());
    let millis = millis.filter(|millis| (1..=Lifetime::MILLIS_MAX).contains(millis));
    let why = || format!("ttl={value}: a duration from 1ms to 1000 years is valid, such as 30s or 1h30m");
    Ok(Lifetime::Millis(millis.ok_or_else(|| ApiError::bad("", why()))?))
}

/// `POST /import?key-bytes=&ttl=`: a `PUT` of a key that is too long for a URL. The body is the key, then the value.
pub(super) async fn import<E: Env>(
    Authorized(front): Authorized<E>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let written = async {
        let (mut key_bytes, mut lifetime) = (None, Lifetime::Forever);
        for (name, value) in parse::query(&uri)? {
            match name.as_str() {
                "key-bytes" => key_bytes = value.parse().ok(),
                "ttl" => lifetime = ttl(&value)?,
                _ => {
                    return Err(ApiError::bad(
                        "",
                        format!("unknown parameter {name:?}; /import takes key-bytes and ttl"),
                    ));
                }
            }
        }
        let body = read_body(&front, body).await?;
        let parts = key_bytes.and_then(|bytes| body.split_at_checked(bytes));
        let why = "key-bytes: the length of the key at the start of the body is valid";
        let (key, value) = parts.ok_or_else(|| ApiError::bad("", why))?;
        let change = Change::Put(Bytes::copy_from_slice(value));
        write(&front, "", op(Bytes::copy_from_slice(key), &headers, change, lifetime)?).await
    };
    written.await.unwrap_or_else(|error| plain_error(&error))
}

async fn get<E: Env>(front: &Front<E>, headers: &HeaderMap, name: &str, key: Bytes) -> Result<Response, ApiError> {
    check_key_bytes(name, key.len(), &front.limits)?;
    let op = if front.router.knows(ClusterVersion::LIFETIMES) { Op::Fetch { key } } else { Op::Read { key } };
    let _in_flight = front.admit(op.name()).map_err(|full| ApiError::overloaded(name, &full))?;
    let found = match front.execute(op).await {
        Ok(Answer::Fetched(found)) => found,
        Ok(Answer::Versioned(found)) => {
            found.map(|Versioned { version, value }| Fetched { version, value, millis_left: None })
        }
        other => return Ok(answer_data(name, other, false)),
    };
    // Its `found` tells it from a path that an older build does not know.
    let Some(Fetched { version, millis_left, value }) = found else {
        return Ok(get_error(&ApiError::new(StatusCode::NOT_FOUND, name, "the key is missing")));
    };
    let tag = [(header::ETAG, tag_of(version))];
    let ttl = millis_left.map(|millis| [(HeaderName::from_static("ttl"), format!("{millis}ms"))]);
    if headers.get(header::IF_NONE_MATCH).is_some_and(|tags| has_tag(tags, version)) {
        return Ok((StatusCode::NOT_MODIFIED, tag, ttl, ()).into_response());
    }
    // hyper leaves a length of zero out of the answer to HEAD.
    let length = [(header::CONTENT_LENGTH, value.len())];
    hold(&front.memory, (tag, ttl, length, value).into_response())
        .await
        .map_err(|full| ApiError::overloaded(name, &full))
}

async fn put<E: Env>(
    front: &Front<E>,
    headers: &HeaderMap,
    name: &str,
    key: Bytes,
    lifetime: Lifetime,
    body: Body,
) -> Result<Response, ApiError> {
    let body = read_body(front, body).await?;
    if body.len() > front.limits.value_bytes_max {
        return Err(value_too_long(name, body.len(), &front.limits));
    }
    write(front, name, op(key, headers, Change::Put(Bytes::copy_from_slice(&body)), lifetime)?).await
}

/// The write that a request asks for.
fn op(key: Bytes, headers: &HeaderMap, change: Change, lifetime: Lifetime) -> Result<Op, ApiError> {
    let when = condition(headers)?;
    let Some(name) = headers.get(IDEMPOTENCY_KEY) else {
        return Ok(match (change, lifetime) {
            (Change::Put(value), Lifetime::Millis(_)) => {
                Op::Update { key, update: Update { when, edit: Edit::Put(value), lifetime }, wants_old: false }
            }
            (change, _) => Op::Write { key, when, change },
        });
    };
    if !(1..=ID_BYTES_MAX).contains(&name.len()) {
        return Err(ApiError::bad(
            "",
            format!("{IDEMPOTENCY_KEY}: {} bytes; 1 to {ID_BYTES_MAX} are valid", name.len()),
        ));
    }
    let id = WriteId::of(name.as_bytes(), when, &change, lifetime);
    Ok(Op::WriteOnce { key, when, change, lifetime, id })
}

async fn write<E: Env>(front: &Front<E>, name: &str, op: Op) -> Result<Response, ApiError> {
    check_key_bytes(name, op.key().len(), &front.limits)?;
    let _in_flight = front.admit(op.name()).map_err(|full| ApiError::overloaded(name, &full))?;
    let op = if planted(Bug::JudgeTooSoon) { judge_now(front, op).await } else { op };
    let Judged { is_done, version } = match front.execute(op).await {
        Ok(Answer::Judged(judged) | Answer::Updated(Updated { judged, .. })) => judged,
        other => return Ok(answer_data(name, other, false)),
    };
    let tag = version.map(|version| [(header::ETAG, tag_of(version))]);
    let answer = if is_done {
        answer_data(name, Ok(Answer::Written), false)
    } else {
        let current = version.map_or("is missing".into(), |version| format!("has version {version}"));
        let why = format!("nothing was changed, since the condition does not hold: the key {current}");
        plain_error(&ApiError::new(StatusCode::PRECONDITION_FAILED, name, why))
    };
    Ok((tag, answer).into_response())
}

/// For a planted bug: if the condition holds now, the write goes on without it.
async fn judge_now<E: Env>(front: &Front<E>, op: Op) -> Op {
    let Op::Write { key, when, change } = op else { return op };
    let found = front.execute(Op::Read { key: key.clone() }).await;
    let holds = matches!(found, Ok(Answer::Versioned(found)) if when.holds(found.as_ref().map(|found| found.version)));
    Op::Write { key, when: if holds { When::Always } else { when }, change }
}

/// Whether a reader knows this version. Proxies that compress make weak tags of ours.
fn has_tag(tags: &HeaderValue, version: u64) -> bool {
    let mut tags = tags.to_str().unwrap_or_default().split(',').map(str::trim);
    tags.any(|tag| tag == "*" || tag.trim_start_matches("W/") == tag_of(version))
}

/// The condition that the headers of a write set.
fn condition(headers: &HeaderMap) -> Result<When, ApiError> {
    let (wanted, unwanted) = (headers.get(header::IF_MATCH), headers.get(header::IF_NONE_MATCH));
    match (wanted, unwanted) {
        (None, None) => Ok(When::Always),
        (Some(tag), None) if tag == "*" => Ok(When::Present),
        (Some(tag), None) => version(tag).map(When::Version),
        (None, Some(tag)) if tag == "*" => Ok(When::Absent),
        (None, Some(_)) => Err(ApiError::bad("", "if-none-match: a write takes * alone, for a key that is missing")),
        (Some(_), Some(_)) => Err(ApiError::bad("", "if-match and if-none-match exclude each other")),
    }
}

/// The version that `If-Match` names.
fn version(tag: &HeaderValue) -> Result<u64, ApiError> {
    let text = tag.to_str().ok().and_then(|text| text.strip_prefix('"')?.strip_suffix('"'));
    let number = text.and_then(|text| text.parse().ok());
    let why = || format!("if-match: {tag:?} is not an ETag; the ETag of a read with its quotes, or * are valid");
    number.ok_or_else(|| ApiError::bad("", why()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_holds_the_key_alone() {
        let key = |path: &str| key_of(&path.parse().unwrap()).map_err(|error| error.error);
        assert_eq!(key("/kv/a%00%FF/b+c"), Ok(Bytes::from_static(b"a\0\xff/b+c")));
        for (path, part) in [("/kv/a%2", "hexadecimal"), ("/kv/%%", "hexadecimal")] {
            assert!(key(path).unwrap_err().contains(part), "{path}");
        }
    }

    #[test]
    fn a_write_may_have_a_lifetime() {
        let lifetime = |path: &str, method| lifetime_of(&path.parse().unwrap(), &method).map_err(|error| error.error);
        assert_eq!(lifetime("/kv/a", Method::GET), Ok(Lifetime::Forever));
        assert_eq!(lifetime("/kv/a?ttl=1m30s", Method::PUT), Ok(Lifetime::Millis(90_000)));
        assert!(lifetime("/kv/a?b=1", Method::PUT).unwrap_err().contains("%3F"));
        assert!(lifetime("/kv/a?ttl=1s", Method::GET).unwrap_err().contains("for a PUT alone"));
        assert!(lifetime("/kv/what?", Method::PUT).unwrap_err().contains("%3F"));
        for wrong in ["", "30", "-1s", "0s", "1us", "9999999999999999d", "2000y"] {
            assert!(lifetime(&format!("/kv/a?ttl={wrong}"), Method::PUT).unwrap_err().contains("valid"), "{wrong}");
        }
    }

    #[test]
    fn a_reader_may_know_several_versions() {
        let knows = |tags| has_tag(&HeaderValue::from_static(tags), 17);
        assert!(["\"17\"", "W/\"17\"", "\"3\", W/\"17\"", "*"].into_iter().all(knows));
        assert!(!["\"1\"", "17", ""].into_iter().any(knows));
    }

    #[test]
    fn headers_set_the_condition() {
        let of = |pairs: &[(HeaderName, &'static str)]| {
            let pairs = pairs.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value)));
            condition(&pairs.collect()).map_err(|error| error.error)
        };
        assert_eq!(of(&[]), Ok(When::Always));
        assert_eq!(of(&[(header::IF_MATCH, "*")]), Ok(When::Present));
        assert_eq!(of(&[(header::IF_MATCH, "\"17\"")]), Ok(When::Version(17)));
        assert_eq!(of(&[(header::IF_NONE_MATCH, "*")]), Ok(When::Absent));
        for wrong in ["17", "W/\"17\"", "\"a\"", "\"1\", \"2\"", "\"-1\"", ""] {
            assert!(of(&[(header::IF_MATCH, wrong)]).unwrap_err().contains("if-match"), "{wrong}");
        }
        assert!(of(&[(header::IF_NONE_MATCH, "\"17\"")]).is_err());
        assert!(of(&[(header::IF_MATCH, "*"), (header::IF_NONE_MATCH, "*")]).is_err());
    }
}
