//! Reads the request messages of a call, as gRPC or as JSON. Their bytes are charged to `memory-max` as they arrive.

use std::sync::Arc;

use axum_core::body::Body;
use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame};
use matrixkv_base::types::Instant;
use prost::Message;
use serde_json::{Deserializer, Value};

use super::json;
use crate::{
    format::{
        Status,
        grpc::{self, decode},
        schema::Field,
    },
    host::{MemoryBudget, MemoryPoolKind, Permit},
    mvcc::ResourcesSharedByKeyspaces,
};

/// The maximum size of a request in a streaming call. Such a request contains at most two keys.
const STREAMED_REQUEST_BYTES_MAX: usize = 64 << 10;
/// The maximum number of commas and opening brackets in a JSON request. Each starts a value, which takes many times
/// more memory once parsed.
const JSON_VALUES_MAX: usize = 1 << 16;
/// The deadline for receiving a message is extended each time this many bytes arrive, so that a distant client can send
/// a large one.
const BYTES_PER_DEADLINE_EXTENSION: usize = 64 << 10;

/// Reads the request messages of one call from its HTTP body.
pub(crate) struct RequestReader {
    shared: Arc<ResourcesSharedByKeyspaces>,
    body: Body,
    /// The fields of the request message if the client uses JSON, or `None` for gRPC.
    json_schema: Option<&'static [Field]>,
    buffer: BytesMut,
    buffer_memory_permits: Vec<Permit<'static>>,
    /// Whether the call has a single request. Only a streaming call may be idle between messages.
    has_single_request: bool,
    /// The deadline for the partly received message, and the length that `buffer` must reach for the timeout to
    /// restart.
    receive_deadline: Option<(Instant, usize)>,
}

impl RequestReader {
    pub fn new(
        shared: Arc<ResourcesSharedByKeyspaces>,
        body: Body,
        json_schema: Option<&'static [Field]>,
    ) -> RequestReader {
        RequestReader {
            shared,
            body,
            json_schema,
            buffer: BytesMut::new(),
            buffer_memory_permits: Vec::new(),
            has_single_request: false,
            receive_deadline: None,
        }
    }

    /// Reads the only request of the call, and returns it encoded as protobuf. Its memory stays charged until `self` is
    /// dropped.
    pub async fn read_single(&mut self) -> Result<Bytes, Status> {
        self.has_single_request = true;
        let bytes_max = self.shared.limits.message_bytes_max();
        let message = match self.json_schema {
            Some(fields) => {
                // Allow a JSON body to be a third larger than `bytes_max`, because base64 encodes three bytes as four.
                while self.fill_buffer().await? {
                    if self.buffer.len() > bytes_max / 3 * 4 {
                        return Err(Status::TOO_LARGE);
                    }
                }
                // An empty body means a message with no fields set.
                self.take_json(fields)?.or_else(|| self.is_buffer_empty().then(Bytes::new))
            }
            None => self.next_encoded(bytes_max).await?,
        };
        let message = message.ok_or_else(|| Status::invalid("the request is missing or incomplete"))?;
        while self.is_buffer_empty() && self.fill_buffer().await? {}
        if self.is_buffer_empty() {
            Ok(message)
        } else {
            Err(Status::invalid("this method accepts only one request message"))
        }
    }

    /// Returns the next request of a stream, or `None` after the last one. This method is cancel-safe.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let message = self.next_encoded(STREAMED_REQUEST_BYTES_MAX).await?;
        self.receive_deadline = None;
        if self.buffer.is_empty() {
            (self.buffer, self.buffer_memory_permits) = Default::default();
        }
        Ok(message.map(decode).transpose()?)
    }

    async fn next_encoded(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Status> {
        loop {
            let message = match self.json_schema {
                Some(fields) => self.take_json(fields)?,
                None => grpc::take_message(&mut self.buffer, bytes_max)?,
            };
            if message.is_some() {
                return Ok(message);
            }
            if self.buffer.len() > bytes_max + grpc::MESSAGE_PREFIX_BYTES {
                return Err(Status::TOO_LARGE);
            }
            if !self.fill_buffer().await? {
                return if self.is_buffer_empty() {
                    Ok(None)
                } else {
                    Err(Status::invalid("the request is incomplete"))
                };
            }
        }
    }

    fn is_buffer_empty(&self) -> bool {
        self.buffer.is_empty() || self.json_schema.is_some() && self.buffer.trim_ascii().is_empty()
    }

    /// Reads more of the body into the buffer. Returns false at the end of the body.
    pub async fn fill_buffer(&mut self) -> Result<bool, Status> {
        let frame = match self.body.frame().now_or_never() {
            Some(frame) => frame,
            None => self.wait_for_frame().await?,
        };
        let Some(frame) = frame else { return Ok(false) };
        let frame = frame.map_err(|error| Status::invalid(format_args!("failed to read the request body: {error}")))?;
        let Ok(data) = frame.into_data() else { return Ok(false) };
        if self.buffer.len() + data.len() > MemoryBudget::BYTES_ALLOWED_WITHOUT_RESERVATION {
            // Release the memory permits of earlier messages. Otherwise a stream whose buffer never becomes completely
            // empty would hold permits for every byte that it has ever received.
            if self.buffer.len() <= MemoryBudget::BYTES_ALLOWED_WITHOUT_RESERVATION {
                self.buffer_memory_permits.clear();
            }
            self.buffer_memory_permits.push(
                self.shared
                    .host
                    .reserve_memory(MemoryPoolKind::Requests, data.len())
                    .ok_or(Status::TOO_MANY_REQUESTS)?,
            );
        }
        self.buffer.extend_from_slice(&data);
        Ok(true)
    }

    /// Waits for the next frame of the body. A partly received message must be completed, or grow by
    /// [`BYTES_PER_DEADLINE_EXTENSION`], within the request timeout.
    async fn wait_for_frame(&mut self) -> Result<Option<Result<Frame<Bytes>, axum_core::Error>>, Status> {
        if !self.has_single_request && self.is_buffer_empty() && self.body.size_hint().lower() == 0 {
            return Ok(self.body.frame().await);
        }
        let host = &*self.shared.host;
        let length = self.buffer.len();
        self.receive_deadline.take_if(|(_, extend_at)| length >= *extend_at);
        let (deadline, _) = *self
            .receive_deadline
            .get_or_insert((host.now() + self.shared.limits.request_timeout, length + BYTES_PER_DEADLINE_EXTENSION));
        let timed_out = || Status::unavailable("the request did not arrive in time (limits.request-deadline)");
        host.with_timeout(deadline.since(host.now()), self.body.frame()).await.ok_or_else(timed_out)
    }

    /// Removes the first JSON value from the buffer if it is complete, and converts it to protobuf.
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
