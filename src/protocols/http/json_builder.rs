//! Builds JSON responses that contain user keys and values, and charges them to the node's memory budget as they grow.
//! Escaping can make a value seven times as long, so large values are escaped in chunks while the client reads.

use std::{
    collections::VecDeque,
    convert::Infallible,
    fmt, io, mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use axum_core::{body::Body, response::Response};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::StatusCode;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use matrixkv_base::threshold::{Threshold, threshold};
use matrixkv_client::row_format;
use matrixkv_node::{
    budget::{CHARGED_RESPONSE_BYTES_MIN, PermitPool, PoolExhausted, Reservation},
    gateway::Gateway,
};
use serde::Serialize;
use serde_json::ser::Formatter;

use super::{bodies::attach_reservation, responses::encoded_json_response};

/// How many bytes of a large value are escaped at a time. Must be a multiple of three, so that base64 chunks need no
/// padding.
const ESCAPE_CHUNK_BYTES: Threshold<usize> = threshold!("escaped-piece-bytes", 24 << 10);

/// How bytes are encoded inside a JSON string.
#[derive(Clone, Copy, Debug)]
pub(super) enum StringEncoding {
    /// UTF-8 text. Invalid bytes become replacement characters.
    Text,
    Base64,
    /// The text format of exported rows, see [`row_format::escape`].
    ExportRowFormat,
}

/// Builds a JSON response incrementally, and reserves memory for it as it grows.
pub(super) struct JsonBuilder<'a> {
    pool: &'a PermitPool,
    /// How many more bytes of this response may be charged to the memory pool. Bytes beyond the cap are not charged, so
    /// that a response larger than the whole pool can still succeed when the pool is otherwise unused.
    chargeable_bytes_left: usize,
    /// The most bytes of a string's escaped form that a connection buffers at once. Long strings are escaped while they
    /// are sent, so this limits the memory that is reserved for escaping each one.
    buffered_bytes_max: usize,
    reservations: Vec<Reservation>,
    /// The segments of the response that precede `trailing_json`. Each has the encoding to apply when it is sent, or
    /// `None` if it is already valid JSON.
    segments: VecDeque<(Option<StringEncoding>, Bytes)>,
    /// Total length of `segments` after escaping, in bytes.
    length: usize,
    /// The most recently added bytes of the response, which come after everything in `segments`. They are JSON text
    /// that needs no escaping, and no memory has been reserved for them yet.
    trailing_json: Vec<u8>,
    /// Estimated length of the whole response in bytes, or zero if unknown.
    expected_len: usize,
}

impl JsonBuilder<'_> {
    pub fn new(gateway: &Gateway) -> JsonBuilder<'_> {
        JsonBuilder {
            pool: &gateway.resource_pools.response_bytes,
            chargeable_bytes_left: gateway.limits.request_bodies_bytes_max(),
            buffered_bytes_max: gateway.limits.header_bytes_max + 7 * ESCAPE_CHUNK_BYTES.get(),
            reservations: Vec::new(),
            segments: VecDeque::new(),
            length: 0,
            trailing_json: Vec::with_capacity(256),
            expected_len: 0,
        }
    }

    /// Sets the estimated size of the response. Without an estimate, the buffer is reallocated repeatedly as it grows.
    pub fn set_expected_len(&mut self, bytes: usize) {
        self.expected_len = bytes;
    }

    /// Appends JSON text without escaping it.
    pub fn push_raw(&mut self, json: &str) {
        self.trailing_json.extend_from_slice(json.as_bytes());
    }

    /// Appends formatted JSON text without escaping it, for example a field with a number.
    pub fn push_formatted(&mut self, json: fmt::Arguments<'_>) {
        io::Write::write_fmt(&mut self.trailing_json, json).expect("writing to a Vec cannot fail");
    }

    /// Appends `json`, which must end in a field name, and then `bytes` as that field's string value.
    pub fn push_string_field(
        &mut self,
        json: &str,
        encoding: StringEncoding,
        bytes: &Bytes,
    ) -> Result<(), PoolExhausted> {
        self.push_raw(json);
        self.push_raw(":\"");
        self.push_escaped(encoding, bytes)?;
        self.push_raw("\"");
        Ok(())
    }

    /// Appends a base64 field like [`Self::push_string_field`], but only if `bytes` are not UTF-8.
    pub fn base64_field_if_binary(&mut self, json: &str, bytes: &Bytes) -> Result<(), PoolExhausted> {
        if is_text(bytes) { Ok(()) } else { self.push_string_field(json, StringEncoding::Base64, bytes) }
    }

    /// Appends a comma and the field `value`, or `value-base64` if `bytes` are not UTF-8.
    pub fn append_value_field(&mut self, bytes: &Bytes) -> Result<(), PoolExhausted> {
        if is_text(bytes) {
            self.push_string_field(r#","value""#, StringEncoding::Text, bytes)
        } else {
            self.push_string_field(r#","value-base64""#, StringEncoding::Base64, bytes)
        }
    }

    /// Appends `bytes` in the given encoding to a JSON string whose opening quote is already written. A large value is
    /// kept unescaped: it is escaped here only to measure its length, and again when it is sent.
    pub fn push_escaped(&mut self, encoding: StringEncoding, bytes: &Bytes) -> Result<(), PoolExhausted> {
        if bytes.len() <= ESCAPE_CHUNK_BYTES.get() {
            let segment_bytes = self.expected_len.saturating_sub(self.length).min(3 * ESCAPE_CHUNK_BYTES.get());
            self.trailing_json.reserve(segment_bytes.saturating_sub(self.trailing_json.len()));
            encoding.write(bytes, &mut self.trailing_json);
            return if self.trailing_json.len() > 2 * ESCAPE_CHUNK_BYTES.get() {
                self.flush_trailing_json()
            } else {
                Ok(())
            };
        }
        self.flush_trailing_json()?;
        self.reserve_memory(bytes.len())?;
        let mut rest = bytes.clone();
        let before = self.length;
        while !rest.is_empty() {
            self.length += encoding.escape_next_chunk(&mut rest).len();
        }
        self.segments.push_back((Some(encoding), bytes.clone()));
        self.reserve_memory(self.buffered_bytes_max.min(self.length - before))
    }

    /// Serializes `response` and appends all of its JSON except `prefix`, which the caller has already written.
    pub fn push_remaining_fields(&mut self, prefix: &str, response: &impl Serialize) {
        let json = serde_json::to_string(response).expect("responses serialize to JSON");
        self.push_raw(
            json.strip_prefix(prefix).expect("the serialized JSON starts with the prefix that was already written"),
        );
    }

    /// Returns the finished response, with status 200.
    pub fn finish(mut self) -> Result<Response, PoolExhausted> {
        if self.segments.is_empty() && (self.trailing_json.len() as u64) < CHARGED_RESPONSE_BYTES_MIN {
            return Ok(encoded_json_response(StatusCode::OK, self.trailing_json.into()));
        }
        self.flush_trailing_json()?;
        let body = StreamedJsonBody {
            segments: self.segments,
            remaining_bytes: self.length,
            reservations: Arc::new(self.reservations),
        };
        Ok(encoded_json_response(StatusCode::OK, Body::new(body)))
    }

    /// Reserves memory for `trailing_json`, and moves it into `segments`.
    fn flush_trailing_json(&mut self) -> Result<(), PoolExhausted> {
        self.reserve_memory(self.trailing_json.len())?;
        self.length += self.trailing_json.len();
        self.segments.push_back((None, mem::take(&mut self.trailing_json).into_boxed_slice().into()));
        Ok(())
    }

    fn reserve_memory(&mut self, bytes: usize) -> Result<(), PoolExhausted> {
        let bytes = bytes.min(self.chargeable_bytes_left);
        self.chargeable_bytes_left -= bytes;
        self.reservations.push(self.pool.try_reserve_capped(bytes)?);
        Ok(())
    }
}

fn is_text(bytes: &[u8]) -> bool {
    bytes.is_ascii() || str::from_utf8(bytes).is_ok()
}

impl StringEncoding {
    /// Removes one chunk from the start of `rest` and returns it escaped. Never splits a UTF-8 character.
    fn escape_next_chunk(self, rest: &mut Bytes) -> Vec<u8> {
        let len_max = rest.len().min(ESCAPE_CHUNK_BYTES.get());
        let is_boundary = |end: &usize| rest.get(*end).is_none_or(|byte| byte & 0xc0 != 0x80);
        let end = match self {
            StringEncoding::Base64 => len_max,
            StringEncoding::Text | StringEncoding::ExportRowFormat => {
                (0..=len_max).rev().take(4).find(is_boundary).unwrap_or(len_max)
            }
        };
        let mut chunk = Vec::new();
        self.write(&rest.split_to(end), &mut chunk);
        chunk
    }

    fn write(self, bytes: &[u8], out: &mut Vec<u8>) {
        // Fast path: most values are plain ASCII and need neither UTF-8 validation nor escaping. Unlike `all`, `fold`
        // has no early exit, so the compiler can vectorize the check.
        let is_plain = |byte: u8| (b' '..0x80).contains(&byte) & (byte != b'"') & (byte != b'\\');
        let may_be_plain = match self {
            StringEncoding::Text => true,
            StringEncoding::Base64 => false,
            StringEncoding::ExportRowFormat => !bytes.starts_with(b"#"),
        };
        if may_be_plain && bytes.iter().fold(true, |are_plain, byte| are_plain & is_plain(*byte)) {
            // Reserve a little extra, so that the rest of a short response fits without another allocation.
            out.reserve(bytes.len() + 64);
            return out.extend_from_slice(bytes);
        }
        // `from_utf8` is many times faster than `from_utf8_lossy`.
        let text = match self {
            StringEncoding::Text => str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Into::into),
            StringEncoding::Base64 => BASE64_STANDARD.encode(bytes).into(),
            StringEncoding::ExportRowFormat => row_format::escape(bytes).into(),
        };
        out.reserve(text.len() + 64);
        if matches!(self, StringEncoding::Base64) {
            return out.extend_from_slice(text.as_bytes());
        }
        text.serialize(&mut serde_json::Serializer::with_formatter(out, UnquotedStringFormatter))
            .expect("writing to a Vec cannot fail");
    }
}

/// A JSON formatter that omits the quotes around strings.
struct UnquotedStringFormatter;

impl Formatter for UnquotedStringFormatter {
    fn begin_string<W: ?Sized + io::Write>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }

    fn end_string<W: ?Sized + io::Write>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }
}

/// The body of a large JSON response. Values are escaped one chunk at a time, as hyper polls for data.
struct StreamedJsonBody {
    segments: VecDeque<(Option<StringEncoding>, Bytes)>,
    /// Bytes still to be sent, after escaping.
    remaining_bytes: usize,
    reservations: Arc<Vec<Reservation>>,
}

impl HttpBody for StreamedJsonBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some((encoding, mut rest)) = self.segments.pop_front() else { return Poll::Ready(None) };
        let chunk = match encoding {
            Some(encoding) => encoding.escape_next_chunk(&mut rest).into(),
            None => mem::take(&mut rest),
        };
        if !rest.is_empty() {
            self.segments.push_front((encoding, rest));
        }
        self.remaining_bytes -= chunk.len();
        Poll::Ready(Some(Ok(Frame::data(attach_reservation(chunk, self.reservations.clone())))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining_bytes as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ascii_fast_path_matches_general_row_escaping() {
        for row in (0..0x80).flat_map(|byte| [[byte, b'v'], [b'v', byte]]) {
            let mut json = Vec::new();
            StringEncoding::ExportRowFormat.write(&row, &mut json);
            assert_eq!([b"\"", &json[..], b"\""].concat(), serde_json::to_vec(&row_format::escape(&row)).unwrap());
        }
    }

    #[test]
    fn chunked_escaping_matches_escaping_the_whole_value() {
        let ends: [&[u8]; 4] =
            ["\u{1f600}\u{20ac}\"".as_bytes(), b"\xf0\x9f\x98\0\\", &[0x80; 9], b"\xe2\x82\xe2\x82\xac"];
        for (end, before) in ends.iter().flat_map(|end| (0..9).map(move |before| (end, before))) {
            let value = Bytes::from([&vec![b'v'; ESCAPE_CHUNK_BYTES.get() - before][..], end].concat());
            for (encoding, whole) in [
                (StringEncoding::Text, String::from_utf8_lossy(&value).into_owned()),
                (StringEncoding::Base64, BASE64_STANDARD.encode(&value)),
                (StringEncoding::ExportRowFormat, row_format::escape(&value)),
            ] {
                let mut rest = value.clone();
                let mut json = b"\"".to_vec();
                while !rest.is_empty() {
                    json.extend(encoding.escape_next_chunk(&mut rest));
                }
                json.push(b'"');
                assert!(json == serde_json::to_vec(&whole).unwrap(), "{encoding:?} with {end:?}, {before} bytes early");
            }
        }
    }
}
