//! Replies as bytes, on their way to the client. A long value is not copied.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

use crate::threshold::{Threshold, threshold};

/// Bytes from which a text is a part of its own, and at which a part of shorter ones ends.
const PART_BYTES: Threshold<usize> = threshold!("redis-reply-part-bytes", 32 << 10);

/// The bytes that are not written yet.
#[derive(Default)]
pub(super) struct Output {
    parts: VecDeque<Bytes>,
    /// The bytes after all parts.
    tail: BytesMut,
    bytes: usize,
}

impl Output {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a line that begins with `kind`.
    pub fn line(&mut self, kind: u8, line: &str) {
        [&[kind], line.as_bytes(), b"\r\n"].into_iter().for_each(|bytes| self.copy(bytes));
    }

    /// Adds a text with its length.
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

    /// The next bytes to write; none if all are written.
    pub fn next(&self) -> &[u8] {
        self.parts.front().map_or(&self.tail, |part| part)
    }

    /// So many bytes of [`Self::next`] are written.
    pub fn advance(&mut self, bytes: usize) {
        self.bytes -= bytes;
        match self.parts.front_mut() {
            Some(part) if part.len() > bytes => part.advance(bytes),
            Some(_) => drop(self.parts.pop_front()),
            None => self.tail.advance(bytes),
        }
    }
}
