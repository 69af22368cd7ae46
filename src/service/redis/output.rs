//! The buffer for encoded replies. Large values are referenced rather than copied.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

use crate::threshold::{Threshold, threshold};

/// The chunk size of the output buffer, in bytes. A bulk string of at least this size becomes a chunk of its own,
/// without being copied.
const PART_BYTES: Threshold<usize> = threshold!("redis-reply-part-bytes", 32 << 10);

/// Encoded replies that have not been written to the socket yet.
#[derive(Default)]
pub(super) struct Output {
    parts: VecDeque<Bytes>,
    /// The chunk being filled, which follows all of `parts`.
    tail: BytesMut,
    bytes: usize,
}

impl Output {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a RESP line that starts with the type byte `kind`.
    pub fn line(&mut self, kind: u8, line: &str) {
        [&[kind], line.as_bytes(), b"\r\n"].into_iter().for_each(|bytes| self.copy(bytes));
    }

    /// Appends a RESP bulk string.
    pub fn text(&mut self, text: Bytes) {
        self.line(b'$', &text.len().to_string());
        if text.len() < PART_BYTES.get() {
            self.copy(&text);
        } else {
            self.end_part();
            self.bytes += text.len();
            self.parts.push_back(text);
        }
        self.copy(b"\r\n");
    }

    fn copy(&mut self, bytes: &[u8]) {
        if self.tail.len() + bytes.len() > PART_BYTES.get() {
            self.end_part();
        }
        self.tail.extend_from_slice(bytes);
        self.bytes += bytes.len();
    }

    fn end_part(&mut self) {
        self.parts.extend(Some(std::mem::take(&mut self.tail).freeze()).filter(|part| !part.is_empty()));
    }

    /// Returns the next bytes to write, or an empty slice if everything has been written.
    pub fn next(&self) -> &[u8] {
        self.parts.front().map_or(&self.tail, |part| part)
    }

    /// Consumes `bytes` bytes of the slice returned by [`Self::next`].
    pub fn advance(&mut self, bytes: usize) {
        self.bytes -= bytes;
        match self.parts.front_mut() {
            Some(part) if part.len() > bytes => part.advance(bytes),
            Some(_) => drop(self.parts.pop_front()),
            None => self.tail.advance(bytes),
        }
    }
}
