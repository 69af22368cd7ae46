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

use axum::{
    body::{Body, HttpBody},
    http::StatusCode,
    response::Response,
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use serde::Serialize;
use serde_json::ser::Formatter;

use super::{answers::json_body, bodies::held, rows};
use crate::{
    budget::{COUNTED_BYTES_MIN, Full, Pool, Share},
    env::Env,
    front::Front,
    threshold::{Threshold, threshold},
};

/// How many bytes of a large value are escaped at a time. Must be a multiple of three, so that base64 chunks need no
/// padding.
const PIECE_BYTES: Threshold<usize> = threshold!("escaped-piece-bytes", 24 << 10);

/// How bytes are encoded inside a JSON string.
#[derive(Clone, Copy, Debug)]
pub(super) enum Form {
    /// UTF-8 text. Invalid bytes become replacement characters.
    Text,
    Base64,
    /// The text format of exported rows, see [`rows::escape`].
    Row,
}

/// Builds a JSON response incrementally, and reserves memory for it as it grows.
pub(super) struct Escaped<'a> {
    memory: &'a Pool,
    /// How many more bytes may be charged to the pool. The cap lets a response larger than the pool succeed when the
    /// pool is otherwise unused.
    countable: usize,
    /// Upper bound on the escaped bytes that a connection buffers at any time.
    buffered: usize,
    shares: Vec<Share>,
    /// The segments of the response before `tail`, each with the encoding still to be applied. `None` marks finished
    /// JSON.
    parts: VecDeque<(Option<Form>, Bytes)>,
    /// Total length of `parts` after escaping, in bytes.
    length: usize,
    /// Finished JSON that follows `parts`, and is not yet charged to the pool.
    tail: Vec<u8>,
    /// Estimated length of the whole response in bytes, or zero if unknown.
    expected: usize,
}

impl Escaped<'_> {
    pub fn new<E: Env>(front: &Front<E>) -> Escaped<'_> {
        Escaped {
            memory: &front.budget.answers,
            countable: front.limits.bodies_bytes_max(),
            buffered: front.limits.header_bytes_max + 7 * PIECE_BYTES.get(),
            shares: Vec::new(),
            parts: VecDeque::new(),
            length: 0,
            tail: Vec::with_capacity(256),
            expected: 0,
        }
    }

    /// Sets the estimated size of the response. Without an estimate, the buffer is reallocated repeatedly as it grows.
    pub fn expect(&mut self, bytes: usize) {
        self.expected = bytes;
    }

    /// Appends JSON text without escaping it.
    pub fn raw(&mut self, json: &str) {
        self.tail.extend_from_slice(json.as_bytes());
    }

    /// Appends formatted JSON text without escaping it, for example a field with a number.
    pub fn formatted(&mut self, json: fmt::Arguments<'_>) {
        io::Write::write_fmt(&mut self.tail, json).expect("a vector takes all bytes");
    }

    /// Appends `json`, which must end in a field name, and then `bytes` as that field's string value.
    pub fn field(&mut self, json: &str, form: Form, bytes: &Bytes) -> Result<(), Full> {
        self.raw(json);
        self.raw(":\"");
        self.add(form, bytes)?;
        self.raw("\"");
        Ok(())
    }

    /// Appends a base64 field like [`Self::field`], but only if `bytes` are not UTF-8.
    pub fn exact_field(&mut self, json: &str, bytes: &Bytes) -> Result<(), Full> {
        if is_text(bytes) { Ok(()) } else { self.field(json, Form::Base64, bytes) }
    }

    /// Appends a comma and the field `value`, or `value-base64` if `bytes` are not UTF-8.
    pub fn value(&mut self, bytes: &Bytes) -> Result<(), Full> {
        if is_text(bytes) {
            self.field(r#","value""#, Form::Text, bytes)
        } else {
            self.field(r#","value-base64""#, Form::Base64, bytes)
        }
    }

    /// Appends `bytes` in the given encoding to a JSON string whose opening quote is already written. Large values are
    /// only measured here, and are escaped again as they are sent.
    pub fn add(&mut self, form: Form, bytes: &Bytes) -> Result<(), Full> {
        if bytes.len() <= PIECE_BYTES.get() {
            let part_bytes = self.expected.saturating_sub(self.length).min(3 * PIECE_BYTES.get());
            self.tail.reserve(part_bytes.saturating_sub(self.tail.len()));
            form.write(bytes, &mut self.tail);
            return if self.tail.len() > 2 * PIECE_BYTES.get() { self.count_tail() } else { Ok(()) };
        }
        self.count_tail()?;
        self.count(bytes.len())?;
        let (mut rest, before) = (bytes.clone(), self.length);
        while !rest.is_empty() {
            self.length += form.next_piece(&mut rest).len();
        }
        self.parts.push_back((Some(form), bytes.clone()));
        self.count(self.buffered.min(self.length - before))
    }

    /// Serializes a value and appends all of its JSON except the prefix `start`, which the caller has already written.
    pub fn rest_of(&mut self, start: &str, answer: &impl Serialize) {
        let json = serde_json::to_string(answer).expect("our answers are JSON");
        self.raw(json.strip_prefix(start).expect("the fields keep their order"));
    }

    /// Returns the finished response, with status 200.
    pub fn finish(mut self) -> Result<Response, Full> {
        if self.parts.is_empty() && (self.tail.len() as u64) < COUNTED_BYTES_MIN {
            return Ok(json_body(StatusCode::OK, self.tail.into()));
        }
        self.count_tail()?;
        let body = Streamed { parts: self.parts, left: self.length, shares: Arc::new(self.shares) };
        Ok(json_body(StatusCode::OK, Body::new(body)))
    }

    /// Charges `tail` to the pool and moves it into `parts`.
    fn count_tail(&mut self) -> Result<(), Full> {
        self.count(self.tail.len())?;
        self.length += self.tail.len();
        self.parts.push_back((None, mem::take(&mut self.tail).into_boxed_slice().into()));
        Ok(())
    }

    fn count(&mut self, bytes: usize) -> Result<(), Full> {
        let bytes = bytes.min(self.countable);
        self.countable -= bytes;
        self.shares.push(self.memory.take_or_all(bytes)?);
        Ok(())
    }
}

fn is_text(bytes: &[u8]) -> bool {
    bytes.is_ascii() || str::from_utf8(bytes).is_ok()
}

impl Form {
    /// Removes one chunk from the start of `rest` and returns it escaped. Never splits a UTF-8 character.
    fn next_piece(self, rest: &mut Bytes) -> Vec<u8> {
        let most = rest.len().min(PIECE_BYTES.get());
        let is_boundary = |end: &usize| rest.get(*end).is_none_or(|byte| byte & 0xc0 != 0x80);
        let end = match self {
            Form::Base64 => most,
            Form::Text | Form::Row => (0..=most).rev().take(4).find(is_boundary).unwrap_or(most),
        };
        let mut piece = Vec::new();
        self.write(&rest.split_to(end), &mut piece);
        piece
    }

    fn write(self, bytes: &[u8], out: &mut Vec<u8>) {
        // Fast path: most values are plain ASCII and need neither UTF-8 validation nor escaping. Unlike `all`, `fold`
        // has no early exit, so the compiler can vectorize the check.
        let is_plain = |byte: u8| (b' '..0x80).contains(&byte) & (byte != b'"') & (byte != b'\\');
        let may_be_plain = match self {
            Form::Text => true,
            Form::Base64 => false,
            Form::Row => !bytes.starts_with(b"#"),
        };
        if may_be_plain && bytes.iter().fold(true, |are_plain, byte| are_plain & is_plain(*byte)) {
            // Reserve a little extra, so that the rest of a short response fits without another allocation.
            out.reserve(bytes.len() + 64);
            return out.extend_from_slice(bytes);
        }
        // `from_utf8` is many times faster than `from_utf8_lossy`.
        let text = match self {
            Form::Text => str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Into::into),
            Form::Base64 => BASE64_STANDARD.encode(bytes).into(),
            Form::Row => rows::escape(bytes).into(),
        };
        out.reserve(text.len() + 64);
        if matches!(self, Form::Base64) {
            return out.extend_from_slice(text.as_bytes());
        }
        text.serialize(&mut serde_json::Serializer::with_formatter(out, Unquoted)).expect("a vector takes all bytes");
    }
}

/// A JSON formatter that omits the quotes around strings.
struct Unquoted;

impl Formatter for Unquoted {
    fn begin_string<W: ?Sized + io::Write>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }

    fn end_string<W: ?Sized + io::Write>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }
}

/// The body of a large JSON response. Values are escaped one chunk at a time, as hyper polls for data.
struct Streamed {
    parts: VecDeque<(Option<Form>, Bytes)>,
    /// Bytes still to be sent, after escaping.
    left: usize,
    shares: Arc<Vec<Share>>,
}

impl HttpBody for Streamed {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some((form, mut rest)) = self.parts.pop_front() else { return Poll::Ready(None) };
        let piece = match form {
            Some(form) => form.next_piece(&mut rest).into(),
            None => mem::take(&mut rest),
        };
        if !rest.is_empty() {
            self.parts.push_front((form, rest));
        }
        self.left -= piece.len();
        Poll::Ready(Some(Ok(Frame::data(held(piece, self.shares.clone())))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_of_ascii_is_escaped_like_any_other() {
        for row in (0..0x80).flat_map(|byte| [[byte, b'v'], [b'v', byte]]) {
            let mut json = Vec::new();
            Form::Row.write(&row, &mut json);
            assert_eq!([b"\"", &json[..], b"\""].concat(), serde_json::to_vec(&rows::escape(&row)).unwrap());
        }
    }

    #[test]
    fn the_pieces_of_a_value_add_up_to_the_whole() {
        let ends: [&[u8]; 4] =
            ["\u{1f600}\u{20ac}\"".as_bytes(), b"\xf0\x9f\x98\0\\", &[0x80; 9], b"\xe2\x82\xe2\x82\xac"];
        for (end, before) in ends.iter().flat_map(|end| (0..9).map(move |before| (end, before))) {
            let value = Bytes::from([&vec![b'v'; PIECE_BYTES.get() - before][..], end].concat());
            for (form, whole) in [
                (Form::Text, String::from_utf8_lossy(&value).into_owned()),
                (Form::Base64, BASE64_STANDARD.encode(&value)),
                (Form::Row, rows::escape(&value)),
            ] {
                let (mut rest, mut json) = (value.clone(), b"\"".to_vec());
                while !rest.is_empty() {
                    json.extend(form.next_piece(&mut rest));
                }
                json.push(b'"');
                assert!(json == serde_json::to_vec(&whole).unwrap(), "{form:?} with {end:?}, {before} bytes early");
            }
        }
    }
}
