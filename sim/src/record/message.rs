//! Parses a captured HTTP request or response, whose body may be incomplete.

use std::ops::Range;

use httparse::{EMPTY_HEADER, Header, Status};

const HEADERS_MAX: usize = 64;

/// The headers and the body of an HTTP message.
pub(super) struct Message<'a> {
    bytes: &'a [u8],
    headers: Vec<Header<'a>>,
    /// The ranges of `bytes` that form the body.
    chunks: Vec<Range<usize>>,
    /// Whether the body is complete.
    pub is_whole: bool,
}

impl<'a> Message<'a> {
    /// Returns the method, the target and the rest of a request, or `None` unless its head is complete.
    pub fn request(bytes: &'a [u8]) -> Option<(&'a str, &'a str, Self)> {
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Request::new(&mut headers);
        let Ok(Status::Complete(length)) = head.parse(bytes) else { return None };
        Some((head.method?, head.path?, Self::new(bytes, length, head.headers.to_vec())))
    }

    /// Returns the status and the rest of a response, or `None` unless its head is complete.
    pub fn response(bytes: &'a [u8]) -> Option<(u16, Self)> {
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Response::new(&mut headers);
        let Ok(Status::Complete(length)) = head.parse(bytes) else { return None };
        Some((head.code?, Self::new(bytes, length, head.headers.to_vec())))
    }

    /// Finds the body, which starts at the offset `at`.
    fn new(bytes: &'a [u8], mut at: usize, headers: Vec<Header<'a>>) -> Self {
        let mut message = Message { bytes, headers, chunks: Vec::new(), is_whole: false };
        if message.header("transfer-encoding").is_none() {
            let length = message.header("content-length").and_then(|length| length.parse().ok());
            message.is_whole = bytes.len() - at >= length.unwrap_or(0);
            message.chunks.push(at..bytes.len());
            return message;
        }
        while !message.is_whole
            && let Some(Ok(Status::Complete((line, size)))) = bytes.get(at..).map(httparse::parse_chunk_size)
        {
            let end = (at + line).saturating_add(size as usize).min(bytes.len());
            message.chunks.push(at + line..end);
            message.is_whole = size == 0;
            at = end + "\r\n".len();
        }
        message
    }

    pub fn header(&self, name: &str) -> Option<&'a str> {
        str::from_utf8(self.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?.value).ok()
    }

    pub fn body(&self) -> Vec<u8> {
        self.chunks.iter().flat_map(|chunk| &self.bytes[chunk.clone()]).copied().collect()
    }

    /// Returns the lines of the body with their line feeds, each with the offset of its last byte in the message.
    pub fn lines(&self) -> Vec<(Vec<u8>, usize)> {
        let offsets: Vec<_> = self.chunks.iter().cloned().flatten().collect();
        let lines = offsets.split_inclusive(|at| self.bytes[*at] == b'\n');
        lines.map(|line| (line.iter().map(|at| self.bytes[*at]).collect(), line[line.len() - 1])).collect()
    }
}
