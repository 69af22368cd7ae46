//! The buffer for encoded replies. Large values are referenced rather than copied.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use matrixkv_base::threshold::{Threshold, threshold};

/// The chunk size of the output buffer, in bytes. A bulk string of at least this size becomes a chunk of its own,
/// without being copied.
const CHUNK_BYTES: Threshold<usize> = threshold!("redis-reply-part-bytes", 32 << 10);

/// Encoded replies that have not been written to the socket yet.
#[derive(Default)]
pub(super) struct ReplyBuffer {
    chunks: VecDeque<Bytes>,
    /// The chunk being filled, which follows all of `chunks`.
    tail: BytesMut,
    buffered_bytes: usize,
}

impl ReplyBuffer {
    pub fn bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Appends a RESP line that starts with the type byte `kind`.
    pub fn push_line(&mut self, kind: u8, line: &str) {
        [&[kind], line.as_bytes(), b"\r\n"].into_iter().for_each(|bytes| self.push_bytes(bytes));
    }

    /// Appends a RESP bulk string.
    pub fn push_bulk_string(&mut self, text: Bytes) {
        self.push_line(b'$', &text.len().to_string());
        if text.len() < CHUNK_BYTES.get() {
            self.push_bytes(&text);
        } else {
            self.finish_chunk();
            self.buffered_bytes += text.len();
            self.chunks.push_back(text);
        }
        self.push_bytes(b"\r\n");
    }

    fn push_bytes(&mut self, bytes: &[u8]) {
        if self.tail.len() + bytes.len() > CHUNK_BYTES.get() {
            self.finish_chunk();
        }
        self.tail.extend_from_slice(bytes);
        self.buffered_bytes += bytes.len();
    }

    fn finish_chunk(&mut self) {
        self.chunks.extend(Some(std::mem::take(&mut self.tail).freeze()).filter(|part| !part.is_empty()));
    }

    /// Returns the next bytes to write, or an empty slice if everything has been written.
    pub fn next_chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&self.tail, |part| part)
    }

    /// Consumes `bytes` bytes of the slice returned by [`Self::next_chunk`].
    pub fn advance(&mut self, bytes: usize) {
        self.buffered_bytes -= bytes;
        match self.chunks.front_mut() {
            Some(part) if part.len() > bytes => part.advance(bytes),
            Some(_) => drop(self.chunks.pop_front()),
            None => self.tail.advance(bytes),
        }
    }
}
