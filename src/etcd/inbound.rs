//! The messages of a call as they arrive, by gRPC or as JSON. Their bytes count in `memory-max` from the first one on.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use prost::Message;
use serde_json::{Deserializer, Value};

use crate::{
    Permit, Status, grpc,
    host::{Budget, Pool},
    json,
    keyspace::Shared,
    schema::Field,
};

/// Bytes of a message of a streaming call, which has two keys at most.
const STREAMED_BYTES_MAX: usize = 64 << 10;
/// Commas and braces of a JSON message. Each stands for a value, which takes many times their memory.
const JSON_VALUES_MAX: usize = 1 << 16;

pub(crate) struct Inbound {
    shared: Arc<Shared>,
    body: Incoming,
    /// The fields of a request, if the call has JSON.
    json: Option<&'static [Field]>,
    buffer: BytesMut,
    permits: Vec<Permit<'static>>,
}

pub(crate) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(Status::invalid)
}

impl Inbound {
    pub fn new(shared: Arc<Shared>, body: Incoming, json: Option<&'static [Field]>) -> Inbound {
        Inbound { shared, body, json, buffer: BytesMut::new(), permits: Vec::new() }
    }

    /// The only message of the call, encoded as protobuf. Its memory counts until `self` is dropped.
    pub async fn only(&mut self) -> Result<Bytes, Status> {
        let bytes_max = self.shared.limits.message_bytes();
        let message = match self.json {
            Some(fields) => {
                // base64 takes four bytes for three.
                while self.fill().await? {
                    if self.buffer.len() > bytes_max / 3 * 4 {
                        return Err(Status::TOO_LARGE);
                    }
                }
                // An empty body stands for a message without fields.
                self.take_json(fields)?.or_else(|| self.is_used_up().then(Bytes::new))
            }
            None => self.next_encoded(bytes_max).await?,
        };
        let message = message.ok_or_else(|| Status::invalid("the request is missing or incomplete"))?;
        while self.is_used_up() && self.fill().await? {}
        if self.is_used_up() { Ok(message) } else { Err(Status::invalid("this call takes one request")) }
    }

    /// The next message of a stream; `None` after the last. Nothing is lost if the future is dropped.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let message = self.next_encoded(STREAMED_BYTES_MAX).await?;
        if self.buffer.is_empty() {
            (self.buffer, self.permits) = Default::default();
        }
        message.map(decode).transpose()
    }

    async fn next_encoded(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Status> {
        loop {
            let message = match self.json {
                Some(fields) => self.take_json(fields)?,
                None => grpc::take_message(&mut self.buffer, bytes_max)?,
            };
            if message.is_some() {
                return Ok(message);
            }
            if self.buffer.len() > bytes_max + grpc::PREFIX_BYTES {
                return Err(Status::TOO_LARGE);
            }
            if !self.fill().await? {
                return if self.is_used_up() { Ok(None) } else { Err(Status::invalid("the request is incomplete")) };
            }
        }
    }

    fn is_used_up(&self) -> bool {
        self.buffer.is_empty() || self.json.is_some() && self.buffer.trim_ascii().is_empty()
    }

    /// Reads more bytes. False at their end.
    async fn fill(&mut self) -> Result<bool, Status> {
        let Some(frame) = self.body.frame().await else { return Ok(false) };
        let frame = frame.map_err(|error| Status::invalid(format_args!("the request broke off: {error}")))?;
        let Ok(data) = frame.into_data() else { return Ok(false) };
        if self.buffer.len() + data.len() > Budget::UNCOUNTED {
            // A stream that is never empty would else keep the permits of all that it has sent.
            if self.buffer.len() <= Budget::UNCOUNTED {
                self.permits.clear();
            }
            self.permits.push(self.shared.host.memory(Pool::Requests, data.len()).ok_or(Status::TOO_MANY_REQUESTS)?);
        }
        self.buffer.extend_from_slice(&data);
        Ok(true)
    }

    /// Takes the first JSON value from the buffer, if it has arrived whole.
    fn take_json(&mut self, fields: &[Field]) -> Result<Option<Bytes>, Status> {
        if self.buffer.iter().filter(|byte| matches!(byte, b',' | b'{' | b'[')).count() > JSON_VALUES_MAX {
            return Err(Status::TOO_MANY_OPS);
        }
        let mut values = Deserializer::from_slice(&self.buffer).into_iter::<Value>();
        let value = match values.next() {
            Some(Ok(value)) => value,
            Some(Err(error)) if !error.is_eof() => {
                return Err(Status::invalid(format_args!("the JSON is malformed: {error}")));
            }
            _ => return Ok(None),
        };
        let length = values.byte_offset();
        self.buffer.advance(length);
        Ok(Some(json::to_protobuf(&value, fields)?.into()))
    }
}
