//! A connection for the Redis protocol.

use bytes::{Buf, Bytes, BytesMut};
use matrixkv::client::http::RequestError;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// A reply, as far as these clients get one.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Done,
    Number(String),
    Text(Option<Bytes>),
    Error(String),
    /// A line of another protocol.
    Nonsense(String),
}

/// Bytes of the longest line.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Bytes of the longest text.
const TEXT_BYTES_MAX: usize = 64 << 20;

/// A connection for one request after the other.
pub(super) struct Connection<S> {
    stream: S,
    input: BytesMut,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub fn new(stream: S) -> Self {
        Connection { stream, input: BytesMut::new() }
    }

    pub async fn ask(&mut self, args: &[&[u8]]) -> Result<Reply, RequestError> {
        let mut request = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            request.extend(format!("${}\r\n", arg.len()).into_bytes());
            request.extend([arg, &b"\r\n"[..]].concat());
        }
        let lost = |error: std::io::Error| RequestError::Lost(error.to_string());
        self.stream.write_all(&request).await.map_err(lost)?;
        loop {
            if let Some(reply) = reply(&mut self.input) {
                return Ok(reply);
            }
            if self.stream.read_buf(&mut self.input).await.map_err(lost)? == 0 {
                return Err(RequestError::Lost("the connection was closed".into()));
            }
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Takes out a reply; `None` until all of it has arrived.
fn reply(input: &mut BytesMut) -> Option<Reply> {
    let end = match input.windows(2).position(|pair| pair == b"\r\n") {
        Some(end) => end,
        None if input.len() > LINE_BYTES_MAX => return Some(Reply::Nonsense(text(input))),
        None => return None,
    };
    let line = text(&input[..end]);
    let (kind, rest) = line.split_at_checked(1).unwrap_or_default();
    let length = rest.parse::<usize>().ok().filter(|length| kind == "$" && *length <= TEXT_BYTES_MAX);
    let Some(length) = length else {
        input.advance(end + 2);
        return Some(match kind {
            "$" if rest == "-1" => Reply::Text(None),
            "-" => Reply::Error(rest.to_owned()),
            "+" => Reply::Done,
            ":" => Reply::Number(rest.to_owned()),
            _ => Reply::Nonsense(line),
        });
    };
    let from = end + 2;
    if input.len() < from + length + 2 {
        return None;
    }
    let text = Bytes::copy_from_slice(&input[from..from + length]);
    input.advance(from + length + 2);
    Some(Reply::Text(Some(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_read_when_they_are_complete() {
        let all = b"+OK\r\n$5\r\na\r\nb!\r\n$-1\r\n-ERR no\r\n:1\r\nHTTP/1.1 400\r\n";
        let mut input = BytesMut::new();
        let mut replies = Vec::new();
        for byte in all {
            input.extend_from_slice(&[*byte]);
            replies.extend(reply(&mut input));
        }
        let text = Reply::Text(Some("a\r\nb!".into()));
        let (error, nonsense) = (Reply::Error("ERR no".into()), Reply::Nonsense("HTTP/1.1 400".into()));
        assert_eq!(replies, [Reply::Done, text, Reply::Text(None), error, Reply::Number("1".into()), nonsense]);
    }
}
