//! gRPC over HTTP/2: message framing and status trailers, shared by the server and the client.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue};
use http_body_util::combinators::UnsyncBoxBody;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    error::Error,
    status::{Code, Status},
};

/// The length of the prefix before each gRPC message, which holds a compression flag and the message length.
pub(crate) const MESSAGE_PREFIX_BYTES: usize = 5;
pub(crate) const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");
const ESCAPED_CHARS: &AsciiSet = &CONTROLS.add(b'%');

pub(crate) type Body = UnsyncBoxBody<Bytes, Infallible>;

/// A bidirectional byte stream, either real or simulated.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Socket for T {}

/// Spawns the background tasks of an HTTP/2 connection.
#[derive(Clone)]
pub struct Spawner(pub Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Spawner {
    fn execute(&self, task: F) {
        (self.0)(Box::pin(task));
    }
}

/// Encodes `message` with its gRPC length prefix.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let mut frame = Vec::with_capacity(MESSAGE_PREFIX_BYTES + message.encoded_len());
    frame.resize(MESSAGE_PREFIX_BYTES, 0);
    message.encode_raw(&mut frame);
    frame_in_place(frame)
}

/// Fills in the length prefix of `frame`, which must consist of a zeroed prefix followed by the encoded message.
pub(crate) fn frame_in_place(mut frame: Vec<u8>) -> Bytes {
    let length = frame.len() - MESSAGE_PREFIX_BYTES;
    write_length_prefix(&mut frame, length);
    frame.into()
}

/// Writes `length` into the gRPC prefix at the start of `frame`.
pub(crate) fn write_length_prefix(frame: &mut [u8], length: usize) {
    frame[1..MESSAGE_PREFIX_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
}

/// Removes the first message from `buffer`, if it is complete. A message longer than `bytes_max` is rejected as soon as
/// its prefix has arrived.
pub(crate) fn take_message(buffer: &mut BytesMut, bytes_max: usize) -> Result<Option<Bytes>, Status> {
    let Some(mut prefix) = buffer.get(..MESSAGE_PREFIX_BYTES) else { return Ok(None) };
    if prefix.get_u8() != 0 {
        return Err(Status::new(Code::UNIMPLEMENTED, "matrixkv: compressed messages are not supported"));
    }
    let length = prefix.get_u32() as usize;
    if length > bytes_max {
        let text = format!("grpc: received message larger than max ({length} vs. {bytes_max})");
        return Err(Status::new(Code::RESOURCE_EXHAUSTED, text));
    }
    if buffer.len() < MESSAGE_PREFIX_BYTES + length {
        return Ok(None);
    }
    buffer.advance(MESSAGE_PREFIX_BYTES);
    Ok(Some(buffer.split_to(length).freeze()))
}

/// Returns the trailers that end a call: the status `failure`, or OK if there is none.
pub(crate) fn trailers(failure: Option<&Status>) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    let Some(Status { code, message }) = failure else {
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        return trailers;
    };
    let message = utf8_percent_encode(message, ESCAPED_CHARS).to_string();
    trailers.insert("grpc-status", u16::from(code.0).into());
    trailers.insert("grpc-message", message.try_into().expect("a percent-encoded message is a valid header value"));
    trailers
}

/// Parses the client's `grpc-timeout` header, if present.
pub(crate) fn parse_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let parse = |text: &[u8]| {
        let (unit, digits) = text.split_last()?;
        let count = str::from_utf8(digits).ok().filter(|digits| digits.len() <= 8)?.parse().ok()?;
        Some(match unit {
            b'H' => Duration::from_secs(count * 3600),
            b'M' => Duration::from_secs(count * 60),
            b'S' => Duration::from_secs(count),
            b'm' => Duration::from_millis(count),
            b'u' => Duration::from_micros(count),
            b'n' => Duration::from_nanos(count),
            _ => return None,
        })
    };
    let Some(text) = headers.get("grpc-timeout") else { return Ok(None) };
    let invalid = || Status::invalid("grpc-timeout must be up to eight digits followed by H, M, S, m, u or n");
    // Cap the timeout at one year. The header allows thousands of years, which a timer cannot represent.
    Ok(Some(parse(text.as_bytes()).ok_or_else(invalid)?.min(Duration::from_secs(365 * 86_400))))
}

/// Parses the gRPC status in `trailers`. Returns `None` if there is no status.
pub(crate) fn parse_status(trailers: &HeaderMap) -> Option<Result<(), Status>> {
    let code = trailers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
    let message = trailers.get("grpc-message").map_or(&[][..], HeaderValue::as_bytes);
    let message = percent_decode(message).decode_utf8_lossy().into_owned();
    Some(if code == 0 { Ok(()) } else { Err(Status::new(Code(code), message)) })
}

pub(crate) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Error> {
    M::decode(message).map_err(|error| Error::refused(Code::INVALID_ARGUMENT, error))
}
