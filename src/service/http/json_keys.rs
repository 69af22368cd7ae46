//! The routes `/set`, `/get` and `/delete`, which carry keys and values as JSON strings.

use axum::{
    body::Body,
    http::{header, request::Parts},
    response::Response,
};
use bytes::Bytes;

use super::{
    answers::{answer_data, tag_of, withheld},
    authorized::demand_writer,
    bodies::read_body,
    error::ApiError,
    escaped::{Escaped, Form},
    parse,
    request::conditions::Conditions,
    write::Write,
};
use crate::{
    budget::Full,
    config::Limits,
    env::Env,
    front::Front,
    wire::{self, Edit, Op, Read, ReadDetail, Ttl},
};

pub(super) async fn set<E: Env>(front: &Front<E>, head: &Parts, body: Body) -> Result<Response, ApiError> {
    let ttl = parse::query_ttl(&head.uri, true, "/set takes ttl=DURATION; key and value are in its body")?;
    write(front, head, ttl, body, parse::set).await
}

pub(super) async fn delete<E: Env>(front: &Front<E>, head: &Parts, body: Body) -> Result<Response, ApiError> {
    let ttl = parse::query_ttl(&head.uri, false, "/delete takes no parameters; the key is in its body")?;
    write(front, head, ttl, body, parse::delete).await
}

/// Handles `/set` and `/delete`. `parse` extracts the key and the change from the body.
async fn write<E: Env>(
    front: &Front<E>,
    head: &Parts,
    ttl: Ttl,
    body: Body,
    parse: impl Fn(&[u8], &Limits) -> Result<(String, Edit), ApiError>,
) -> Result<Response, ApiError> {
    demand_writer(front.caller())?;
    let write = Write::new(&head.headers, ttl)?;
    let mut body = read_body(front, body).await?;
    // Free the body's bytes but keep its reservation, which from here on covers the parsed value.
    let (name, edit) = parse(&std::mem::take(&mut body.bytes), &front.limits)?;
    let key = Bytes::from(name.clone());
    if !write.is_plain() {
        return Box::pin(write.run(front, &name, key, edit)).await;
    }
    // Fast path for a write without conditions, TTL or retry id.
    let op = Op::Write(wire::Write::plain(key, edit));
    let _in_flight = front.admit(op.name()).map_err(|full| ApiError::of(&name, full))?;
    Ok(answer_data(&name, front.execute(op).await, false))
}

pub(super) async fn get<E: Env>(front: &Front<E>, head: &Parts) -> Result<Response, ApiError> {
    let conditions = Conditions::of_read(&head.headers)?;
    let name = parse::get(&head.uri, &front.limits)?;
    let _in_flight = front.admit("get").map_err(|full| ApiError::of(&name, full))?;
    let (version, value) = match front.read(Read { key: name.clone().into(), detail: ReadDetail::Version }).await {
        Ok(found) => found.map(|found| (found.version, found.value)).unzip(),
        failed => return Ok(answer_data(&name, failed, true)),
    };
    let mut answer = match conditions.instead(version) {
        Some(status) => withheld(&name, status, version),
        None => found(front, &name, value).map_err(|full| ApiError::of(&name, full))?,
    };
    if let Some(version) = version {
        answer.headers_mut().insert(header::ETAG, tag_of(version).try_into().expect("it has digits and quotes"));
    }
    Ok(answer)
}

fn found<E: Env>(front: &Front<E>, name: &str, value: Option<Bytes>) -> Result<Response, Full> {
    let mut json = Escaped::new(front);
    let outcome = if value.is_some() { r#","error":"","found":true"# } else { r#","error":"","found":false"# };
    let value = value.unwrap_or_default();
    json.field(r#"{"key""#, Form::Text, &Bytes::copy_from_slice(name.as_bytes()))?;
    json.value(&value)?;
    json.raw(outcome);
    json.raw("}");
    json.finish()
}
