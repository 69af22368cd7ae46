//! The routes `/set`, `/get` and `/delete`, which carry keys and values as JSON strings.

use axum_core::{body::Body, response::Response};
use bytes::Bytes;
use http::{header, request::Parts};
use matrixkv_base::{
    config::Limits,
    wire::{self, Edit, Op, Read, ReadDetail, Ttl},
};
use matrixkv_node::{budget::PoolExhausted, gateway::Gateway};

use super::{
    authorized::require_any_write_access,
    bodies::read_body,
    error::ApiError,
    json_builder::{JsonBuilder, StringEncoding},
    parse,
    request::conditions::Conditions,
    responses::{conditional_read_response, format_etag, key_response},
    write::WriteOptions,
};

pub(super) async fn set(gateway: &Gateway, head: &Parts, body: Body) -> Result<Response, ApiError> {
    let ttl = parse::parse_query_ttl(&head.uri, true, "/set takes ttl=DURATION; key and value are in its body")?;
    handle_set_or_delete(gateway, head, ttl, body, parse::parse_set_body).await
}

pub(super) async fn delete(gateway: &Gateway, head: &Parts, body: Body) -> Result<Response, ApiError> {
    let ttl = parse::parse_query_ttl(&head.uri, false, "/delete takes no parameters; the key is in its body")?;
    handle_set_or_delete(gateway, head, ttl, body, parse::parse_delete_body).await
}

/// Handles `/set` and `/delete`. `parse` extracts the key and the change from the body.
async fn handle_set_or_delete(
    gateway: &Gateway,
    head: &Parts,
    ttl: Ttl,
    body: Body,
    parse: impl Fn(&[u8], &Limits) -> Result<(String, Edit), ApiError>,
) -> Result<Response, ApiError> {
    require_any_write_access(gateway.caller())?;
    let write = WriteOptions::new(&head.headers, ttl)?;
    let mut body = read_body(gateway, body).await?;
    // Free the request body after parsing, but keep its memory reservation, which from here on accounts for the parsed
    // value.
    let (name, edit) = parse(&std::mem::take(&mut body.bytes), &gateway.limits)?;
    let key = Bytes::from(name.clone());
    if !write.has_no_options() {
        return Box::pin(write.run(gateway, &name, key, edit)).await;
    }
    // Fast path for a write without conditions, TTL, idempotency key or client session.
    let op = Op::Write(wire::Write::unconditional(key, edit));
    let _in_flight = gateway.admit(op.name()).map_err(|full| ApiError::for_key(&name, full))?;
    Ok(key_response(&name, gateway.execute(op).await, false))
}

pub(super) async fn get(gateway: &Gateway, head: &Parts) -> Result<Response, ApiError> {
    let conditions = Conditions::for_read(&head.headers)?;
    let name = parse::parse_key_param(&head.uri, &gateway.limits)?;
    let _in_flight = gateway.admit("get").map_err(|full| ApiError::for_key(&name, full))?;
    let (version, value) =
        match gateway.read(Read { key: name.clone().into(), requested_fields: ReadDetail::Version }).await {
            Ok(found) => found.map(|found| (found.version, found.value)).unzip(),
            failed => return Ok(key_response(&name, failed, true)),
        };
    let mut response = match conditions.failure_status(version) {
        Some(status) => conditional_read_response(&name, status, version),
        None => value_response(gateway, &name, value).map_err(|full| ApiError::for_key(&name, full))?,
    };
    if let Some(version) = version {
        response
            .headers_mut()
            .insert(header::ETAG, format_etag(version).try_into().expect("an ETag is a valid header value"));
    }
    Ok(response)
}

fn value_response(gateway: &Gateway, name: &str, value: Option<Bytes>) -> Result<Response, PoolExhausted> {
    let mut json = JsonBuilder::new(gateway);
    let outcome = if value.is_some() { r#","error":"","found":true"# } else { r#","error":"","found":false"# };
    let value = value.unwrap_or_default();
    json.push_string_field(r#"{"key""#, StringEncoding::Text, &Bytes::copy_from_slice(name.as_bytes()))?;
    json.append_value_field(&value)?;
    json.push_raw(outcome);
    json.push_raw("}");
    json.finish()
}
