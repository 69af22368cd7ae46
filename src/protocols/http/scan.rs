//! `GET /scan`: returns a page of rows or keys, in ascending or descending order, or counts the keys in a range.

use axum_core::response::Response;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{HeaderMap, StatusCode, Uri};
use matrixkv_base::{
    config::Limits,
    threshold::{Threshold, threshold},
    types::{ClusterVersion, KeyRange, Order},
    wire::{ConsistentSnapshotId, ScanDetail, ValueWithTtl, decode},
};
use matrixkv_client::api::keys::{Scanned, WANT_TTLS_HEADER};
use matrixkv_node::{error::Error, gateway::Gateway};

use super::{
    authorized::AuthorizedGateway,
    error::ApiError,
    json_builder::{JsonBuilder, StringEncoding},
    parse,
    request::keys::field_bytes,
    responses::{base64_if_binary, error_response, failure_response, json},
};

/// Default number of rows per scan page.
const SCAN_ROWS_DEFAULT: usize = 100;
/// Maximum number of rows per scan page.
const SCAN_ROWS_MAX: usize = 10_000;
/// Approximate maximum size of the keys and values in a scan page, in bytes.
const SCAN_BYTES_MAX: Threshold<usize> = threshold!("scan-page-bytes", 1 << 20);
/// Default and maximum number of keys that one request counts. The limit lets a count finish within a client's timeout.
const KEYS_COUNTED_PER_REQUEST_MAX: usize = 1_000_000;

/// Returns the start key of the next page as text. If `next` is not UTF-8, falls back to `last` (the last key of this
/// page) followed by a zero byte, which resumes the scan at the same row.
fn next_key_as_text(next: Vec<u8>, last: Option<&[u8]>) -> Option<String> {
    let after_last = || String::from_utf8([last?, &[0]].concat()).ok();
    String::from_utf8(next).ok().or_else(after_last)
}

/// Encodes a page of a scan as a JSON response.
fn encode_page(
    gateway: &Gateway,
    rows: &[(Bytes, Bytes)],
    next: Option<Bytes>,
    snapshot: Option<ConsistentSnapshotId>,
    detail: ScanDetail,
    order: Order,
) -> Result<Response, Error> {
    const RESPONSE_PREFIX: &str = r#"{"rows":["#;
    let mut json = JsonBuilder::new(gateway);
    json.set_expected_len(
        rows.iter().map(|(key, value)| r#",{"key":"","value":""}"#.len() + key.len() + value.len()).sum(),
    );
    json.push_raw(RESPONSE_PREFIX);
    for (index, (key, value)) in rows.iter().enumerate() {
        json.push_string_field(if index == 0 { r#"{"key""# } else { r#",{"key""# }, StringEncoding::Text, key)?;
        if detail == ScanDetail::Values {
            json.append_value_field(value)?;
        } else if detail == ScanDetail::ValuesWithTtls {
            write_value_with_ttl(&mut json, value)?;
        }
        json.base64_field_if_binary(r#","key-base64""#, key)?;
        json.push_raw("}");
    }
    // Pass the page's last key only for an ascending scan. `next_key_as_text` may tell the client to resume just above
    // that key, which would be wrong for a descending scan, because it has already returned the higher keys.
    let last = rows.last().filter(|_| order == Order::Ascending).map(|(key, _)| &key[..]);
    json.push_remaining_fields(RESPONSE_PREFIX, &empty_page_with_cursor(next, last, snapshot));
    Ok(json.finish()?)
}

/// Decodes a [`ValueWithTtl`], and appends to `json` its value, its remaining TTL, and the Unix time from which that
/// TTL counts.
fn write_value_with_ttl(json: &mut JsonBuilder<'_>, row: &Bytes) -> Result<(), Error> {
    let ValueWithTtl { value, millis_left, ttl_base_unix_millis: stamp } =
        decode(row).map_err(|_| Error::unexpected_reply("a scan"))?;
    json.append_value_field(&value)?;
    if let Some(millis) = millis_left {
        json.push_formatted(format_args!(r#","ttl":"{millis}ms""#));
    }
    if let Some(stamp) = stamp {
        json.push_formatted(format_args!(r#","stamp":{stamp}"#));
    }
    Ok(())
}

/// Returns a page without rows, with only the fields that a client needs to continue the scan. `last` is the page's
/// last key.
fn empty_page_with_cursor(next: Option<Bytes>, last: Option<&[u8]>, snapshot: Option<ConsistentSnapshotId>) -> Scanned {
    let snapshot = snapshot.filter(|_| next.is_some()).map(|snapshot| snapshot.to_string());
    let next_base64 = next.as_deref().and_then(base64_if_binary);
    let next = next.and_then(|next| next_key_as_text(next.into(), last));
    Scanned { rows: Vec::new(), next, next_base64, cut: snapshot, count: None, error: String::new() }
}

/// The parsed parameters of `GET /scan`.
struct ScanParams {
    range: KeyRange,
    order: Order,
    rows_max: usize,
    consistency: ScanConsistency,
    detail: ScanDetail,
}

/// The consistency level of a scan.
#[derive(Clone, Copy)]
enum ScanConsistency {
    /// `consistent=false`: each key may be read at a different point in time.
    PerKey,
    /// The default: all keys of the page are read at one point in time during the request.
    PerPage,
    /// `consistent=true`: the page is read at one point in time, and a new consistent snapshot preserves it for later
    /// pages.
    NewSnapshot,
    /// `cut=ID`: the page is read from an existing consistent snapshot.
    ExistingSnapshot(ConsistentSnapshotId),
}

/// Handles `GET /scan?prefix=&start=&end=&limit=&reverse=&consistent=&cut=&keys-only=&count-only=`. The key parameters
/// also have `-base64` forms.
pub(super) async fn scan(AuthorizedGateway(gateway): AuthorizedGateway, uri: Uri, headers: HeaderMap) -> Response {
    let ScanParams { range, order, rows_max, consistency, detail } = match parse_scan_params(&uri, &gateway.limits) {
        Ok(params) => params,
        Err(error) => return error_response(&error),
    };
    let wants_ttls =
        headers.contains_key(WANT_TTLS_HEADER.0) && !gateway.is_cluster_version_below(ClusterVersion::RELEASE_0_2_0);
    let detail = if wants_ttls && detail == ScanDetail::Values { ScanDetail::ValuesWithTtls } else { detail };
    let bytes_max = SCAN_BYTES_MAX.get();
    // A consistent snapshot cannot count keys without returning them. Fetch the keys instead, and cap their number,
    // since they are held in memory.
    let snapshot_detail = if detail == ScanDetail::Count { ScanDetail::Keys } else { detail };
    let snapshot_rows_max = rows_max.min(SCAN_ROWS_MAX);
    let scanned = match consistency {
        ScanConsistency::PerKey => {
            gateway.scan(detail, range, order, rows_max, bytes_max).await.map(|rows| (rows, None))
        }
        ScanConsistency::PerPage => {
            gateway.scan_atomic(detail, range, order, rows_max, bytes_max).await.map(|rows| (rows, None))
        }
        ScanConsistency::NewSnapshot => {
            gateway.scan_consistent(snapshot_detail, range, order, snapshot_rows_max, bytes_max).await
        }
        ScanConsistency::ExistingSnapshot(snapshot) => gateway
            .scan_snapshot(snapshot, snapshot_detail, range, order, snapshot_rows_max, bytes_max)
            .await
            .map(|rows| (rows, Some(snapshot))),
    };
    match scanned {
        Ok((found, snapshot)) if detail == ScanDetail::Count => json(
            StatusCode::OK,
            &Scanned { count: Some(found.key_count), ..empty_page_with_cursor(found.next_page_key, None, snapshot) },
        ),
        Ok((found, snapshot)) => encode_page(&gateway, &found.rows, found.next_page_key, snapshot, detail, order)
            .unwrap_or_else(|error| error_response(&error.into())),
        Err(failure) => failure_response(&failure),
    }
}

fn parse_bool(name: &str, value: &str) -> Result<bool, ApiError> {
    value.parse().map_err(|_| ApiError::bad_request("", format!("{name}={value}: expected true or false")))
}

fn decode_base64_param(name: &str, value: &str) -> Result<Vec<u8>, ApiError> {
    BASE64_STANDARD.decode(value).map_err(|error| ApiError::bad_request("", format!("{name}={value}: {error}")))
}

fn parse_scan_params(uri: &Uri, limits: &Limits) -> Result<ScanParams, ApiError> {
    let key_bytes_max = limits.key_bytes_max;
    let mut range = KeyRange::all();
    let mut prefix = None;
    let mut prefix_base64 = None;
    let mut order = Order::Ascending;
    let mut limit = None;
    let mut is_keys_only = false;
    let mut is_count_only = false;
    let mut is_consistent = None;
    let mut snapshot = None;
    for (name, value) in parse::unique_query_parameters(uri)? {
        match name.as_str() {
            "start" => range.start = value.into_bytes(),
            "start-base64" => {
                let start = decode_base64_param(&name, &value)?;
                // A client may copy both `next` and `next-base64` of the previous page into `start` and `start-base64`.
                // Allow them to differ in one case: if the next key is not UTF-8, `next` is the last key of that page
                // plus a zero byte (see `next_key_as_text`). `range.start` already holds the parameter `start`, because
                // parameters are visited in alphabetical order.
                let is_next = range.start.ends_with(&[0]) && range.start < start;
                if !(range.start.is_empty() || start.is_empty() || range.start == start || is_next) {
                    return Err(ApiError::bad_request("", "start and start-base64 name different keys"));
                }
                range.start = range.start.max(start);
            }
            "prefix" => prefix = Some(value),
            "prefix-base64" => prefix_base64 = Some(value),
            "end" => range.end = value.into_bytes(),
            "end-base64" => {
                let end = decode_base64_param(&name, &value)?;
                // Reject `end` and `end-base64` if they name different keys. Parameters are visited in alphabetical
                // order, so `range.end` already holds the value of `end`.
                if !(range.end.is_empty() || end.is_empty() || range.end == end) {
                    return Err(ApiError::bad_request("", "end and end-base64 name different keys"));
                }
                range.end = range.end.max(end);
            }
            "reverse" => order = Order::reversed_if(parse_bool(&name, &value)?),
            "consistent" => is_consistent = Some(parse_bool(&name, &value)?),
            "cut" => snapshot = Some(parse::snapshot_id(&value)?),
            "limit" => limit = Some(value),
            "keys-only" => is_keys_only = parse_bool(&name, &value)?,
            "count-only" => is_count_only = parse_bool(&name, &value)?,
            other => {
                let known = "prefix or prefix-base64, start or start-base64, end or end-base64, limit, reverse, consistent, cut, keys-only and count-only";
                return Err(ApiError::bad_request("", format!("unknown parameter {other:?}; /scan takes {known}")));
            }
        }
    }
    let (detail, limit_default, limit_max) = match (is_keys_only, is_count_only) {
        (false, false) => (ScanDetail::Values, SCAN_ROWS_DEFAULT, SCAN_ROWS_MAX),
        (true, false) => (ScanDetail::Keys, SCAN_ROWS_DEFAULT, SCAN_ROWS_MAX),
        (false, true) if order == Order::Descending => {
            return Err(ApiError::bad_request("", "count-only and reverse exclude each other"));
        }
        (false, true) => (ScanDetail::Count, KEYS_COUNTED_PER_REQUEST_MAX, KEYS_COUNTED_PER_REQUEST_MAX),
        (true, true) => return Err(ApiError::bad_request("", "keys-only and count-only exclude each other")),
    };
    let rows_max = limit.map_or(Ok(limit_default), |value| {
        let limit = value.parse().ok().filter(|limit| (1..=limit_max).contains(limit));
        limit.ok_or_else(|| ApiError::bad_request("", format!("limit={value}: must be between 1 and {limit_max}")))
    })?;
    // Allow one extra zero byte: the previous page's `next` may be the successor of a maximum-length key, see
    // `next_key_as_text`.
    let is_too_long = |bound: &[u8]| bound.strip_suffix(&[0]).unwrap_or(bound).len() > key_bytes_max;
    if is_too_long(&range.start) || is_too_long(&range.end) {
        return Err(ApiError::bad_request("", format!("start and end: must be at most {key_bytes_max} bytes long")));
    }
    if !range.end.is_empty() && range.end <= range.start {
        return Err(ApiError::bad_request("", "end: must come after start; an empty end is the end of all keys"));
    }
    if let Some(prefix) = field_bytes("prefix", prefix, prefix_base64, limits)? {
        if !range.end.is_empty() && order == Order::Ascending {
            return Err(ApiError::bad_request("", "prefix and end exclude each other"));
        }
        if !range.end.is_empty() && *range.end <= *prefix {
            return Err(ApiError::bad_request("", "end: comes before all keys with the prefix"));
        }
        // A client that pages through a prefix passes the previous page's `next` as `start` (or as `end` in a reverse
        // scan), so scan the intersection of that range and the prefix.
        let rest = range.intersection(&KeyRange::of_prefix(&prefix));
        range = rest.ok_or_else(|| ApiError::bad_request("", "start: comes after all keys with the prefix"))?;
    }
    let consistency = match (is_consistent, snapshot) {
        (Some(false), Some(_)) => return Err(ApiError::bad_request("", "consistent=false and cut exclude each other")),
        (_, Some(snapshot)) => ScanConsistency::ExistingSnapshot(snapshot),
        (Some(true), None) => ScanConsistency::NewSnapshot,
        (None, None) if detail != ScanDetail::Count => ScanConsistency::PerPage,
        (_, None) => ScanConsistency::PerKey,
    };
    Ok(ScanParams { range, order, rows_max, consistency, detail })
}
