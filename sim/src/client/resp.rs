//! The encoding of the Redis protocol.

use std::fmt;

use bytes::{Buf, Bytes, BytesMut};

use crate::show;

/// A reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A word such as `OK`.
    Status(String),
    Number(String),
    Text(Option<Bytes>),
    Error(String),
    List(Option<Vec<Reply>>),
    /// Alternating names and values. Only in version 3 of the protocol.
    Map(Vec<Reply>),
    /// A missing string or list in version 3 of the protocol.
    Null,
    /// A line that is not valid in the Redis protocol.
    Nonsense(String),
}

/// Maximum length of a line.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Maximum number of bytes in a string, and of items in a list.
const LENGTH_MAX: usize = 64 << 20;

/// Maximum nesting depth of lists.
const DEPTH_MAX: usize = 8;

/// Encodes a command and its arguments.
pub fn encode(args: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut request = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args.iter().map(AsRef::as_ref) {
        request.extend(format!("${}\r\n", arg.len()).into_bytes());
        request.extend([arg, b"\r\n"].concat());
    }
    request
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Removes one reply from `input` and returns it, or returns `None` if the reply is incomplete.
pub(super) fn take(input: &mut BytesMut) -> Option<Reply> {
    let mut rest = &input[..];
    let reply = reply(&mut rest, 0)?;
    input.advance(input.len() - rest.len());
    Some(reply)
}

fn reply(input: &mut &[u8], depth: usize) -> Option<Reply> {
    let end = match input.windows(2).position(|pair| pair == b"\r\n") {
        Some(end) => end,
        None if input.len() > LINE_BYTES_MAX => return Some(Reply::Nonsense(text(input))),
        None => return None,
    };
    let line = text(&input[..end]);
    input.advance(end + 2);
    let (kind, rest) = line.split_at_checked(1).unwrap_or_default();
    let length = rest.parse::<usize>().ok().filter(|length| *length <= LENGTH_MAX && depth < DEPTH_MAX);
    let mut items = |count: usize| (0..count).map(|_| reply(input, depth + 1)).collect::<Option<Vec<_>>>();
    Some(match (kind, length) {
        ("*", Some(length)) => Reply::List(Some(items(length)?)),
        ("%", Some(length)) => Reply::Map(items(2 * length)?),
        ("$", Some(length)) => {
            let text = Bytes::copy_from_slice(&input.get(..length + 2)?[..length]);
            input.advance(length + 2);
            Reply::Text(Some(text))
        }
        ("$", _) if rest == "-1" => Reply::Text(None),
        ("*", _) if rest == "-1" => Reply::List(None),
        ("_", _) if rest.is_empty() => Reply::Null,
        ("-", _) => Reply::Error(rest.to_owned()),
        ("+", _) => Reply::Status(rest.to_owned()),
        (":", _) => Reply::Number(rest.to_owned()),
        _ => Reply::Nonsense(line),
    })
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Status(line) | Reply::Number(line) | Reply::Error(line) | Reply::Nonsense(line) => f.write_str(line),
            Reply::Text(Some(text)) => f.write_str(&show::bytes(text)),
            Reply::Text(None) | Reply::List(None) => f.write_str("nil"),
            Reply::Null => f.write_str("null"),
            Reply::List(Some(items)) | Reply::Map(items) => {
                write!(f, "[{}]", items.iter().map(Reply::to_string).collect::<Vec<_>>().join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_read_when_they_are_complete() {
        let all = b"+OK\r\n$5\r\na\r\nb!\r\n$-1\r\n-ERR no\r\n*2\r\n:1\r\n%1\r\n_\r\n*-1\r\nHTTP/1.1 400\r\n";
        let mut input = BytesMut::new();
        let mut replies = Vec::new();
        for byte in all {
            input.extend_from_slice(&[*byte]);
            replies.extend(take(&mut input));
        }
        let text = Reply::Text(Some("a\r\nb!".into()));
        let list = Reply::List(Some(vec![Reply::Number("1".into()), Reply::Map(vec![Reply::Null, Reply::List(None)])]));
        let (error, nonsense) = (Reply::Error("ERR no".into()), Reply::Nonsense("HTTP/1.1 400".into()));
        assert_eq!(replies, [Reply::Status("OK".into()), text, Reply::Text(None), error, list, nonsense]);
    }
}
