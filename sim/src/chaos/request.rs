//! A request from a user's command, as the proxy sees it: the bytes sent since the last response on the connection.

use std::iter::from_fn;

use matrixkv::{client::KEY_PATH, text::printable};

use crate::record::{http_in_words, quoted};

/// A request stops accumulating bytes at this size.
const BYTES_MAX: usize = 16 << 10;

/// Maximum number of characters printed for a request or a response.
const SHOWN_CHARS: usize = 300;

/// The first bytes of a connection of gRPC.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Commands that Redis client libraries try on each new connection, and whose errors they ignore.
const HANDSHAKE: [&str; 8] = ["AUTH", "CLIENT", "CLUSTER", "COMMAND", "CONFIG", "HELLO", "READONLY", "SELECT"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http,
    Redis,
    Grpc,
}

pub struct Request {
    pub protocol: Protocol,
    bytes: Vec<u8>,
    /// The routes or commands that the request calls: several for a Redis pipeline, and none if the proxy cannot tell.
    pub functions: Vec<String>,
}

impl Request {
    /// Creates a request from its first `bytes`, on a connection that has used `protocol` so far.
    pub fn new(protocol: Protocol, bytes: &[u8]) -> Self {
        let (protocol, bytes) = bytes.strip_prefix(PREFACE).map_or((protocol, bytes), |rest| (Protocol::Grpc, rest));
        let functions = match protocol {
            Protocol::Http => Vec::from_iter(route(bytes)),
            Protocol::Redis => commands(bytes).filter_map(|words| function(&words)).collect(),
            // The proxy cannot read gRPC method names, because header compression depends on the state of the whole
            // connection.
            Protocol::Grpc => Vec::new(),
        };
        Request { protocol, bytes: bytes.to_vec(), functions }
    }

    pub fn extend(&mut self, bytes: &[u8]) {
        self.bytes.extend(bytes.iter().take(BYTES_MAX.saturating_sub(self.bytes.len())));
    }

    /// Returns whether the response `answer` may indicate success. A missing key and a false condition count as
    /// successes.
    pub fn has_worked(&self, answer: &[u8]) -> bool {
        match self.protocol {
            Protocol::Http => match answer.strip_prefix(b"HTTP/1.").and_then(|rest| rest.get(2..5)) {
                Some(b"404") => self.functions.iter().any(|route| route.ends_with(KEY_PATH)),
                Some(status) => status < b"400".as_slice() || status == b"412",
                None => true,
            },
            Protocol::Redis => {
                let mut lines = answer.trim_ascii_end().split(|byte| *byte == b'\n');
                lines.any(|line| !line.starts_with(b"-") || line.starts_with(b"-NOSCRIPT"))
            }
            Protocol::Grpc => true,
        }
    }

    /// Formats the request and its response `answer` as one line without control characters.
    pub fn in_words(&self, answer: &[u8]) -> String {
        let (request, answer) = match self.protocol {
            Protocol::Http => {
                http_in_words(&self.bytes, answer).unwrap_or_else(|| (quoted(&self.bytes), quoted(answer)))
            }
            Protocol::Redis => {
                let commands: Vec<_> = commands(&self.bytes).map(|words| command_in_words(&words)).collect();
                (commands.join("; "), quoted(answer.trim_ascii_end()))
            }
            Protocol::Grpc => {
                let messages: Vec<_> = grpc_messages(&self.bytes).map(quoted).collect();
                let what = if messages.is_empty() { "frames without a message".into() } else { messages.join(", ") };
                return shorten(format!("gRPC {what}"));
            }
        };
        format!("{} -> {}", shorten(request), shorten(answer))
    }
}

fn shorten(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(SHOWN_CHARS) {
        text.replace_range(end.., "...");
    }
    text
}

/// Returns the method and path of an HTTP request, without the key.
fn route(bytes: &[u8]) -> Option<String> {
    // Parsing fails because there is no room for headers, but the request line is parsed before that.
    let mut head = httparse::Request::new(&mut []);
    let _ = head.parse(bytes);
    let path = head.version.and(head.path)?.split('?').next()?;
    Some(format!("{} {}", head.method?, if path.starts_with(KEY_PATH) { KEY_PATH } else { path }))
}

/// Splits `bytes` into Redis commands, each a list of words. The last command may be truncated.
fn commands(mut bytes: &[u8]) -> impl Iterator<Item = Vec<&[u8]>> {
    let number = |line: &[u8], mark| str::from_utf8(line).ok()?.strip_prefix::<char>(mark)?.parse::<usize>().ok();
    from_fn(move || {
        let first = take_line(&mut bytes)?;
        let Some(count) = number(first, '*') else { return Some(first.split(|byte| *byte == b' ').collect()) };
        let words = from_fn(|| {
            let length = number(take_line(&mut bytes)?, '$')?;
            let word = bytes.split_off(..length.min(bytes.len()));
            take_line(&mut bytes);
            word
        });
        Some(words.take(count).collect())
    })
}

fn take_line<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    Some(bytes.split_off(..=end)?.trim_ascii_end())
}

fn name(words: &[&[u8]]) -> String {
    printable(&String::from_utf8_lossy(words.first().copied().unwrap_or_default()).to_uppercase())
}

fn function(words: &[&[u8]]) -> Option<String> {
    Some(name(words)).filter(|name| !name.is_empty() && !HANDSHAKE.contains(&name.as_str()))
}

/// Formats a Redis command. Omits the arguments of handshake commands, because they may contain a password.
fn command_in_words(words: &[&[u8]]) -> String {
    let Some(function) = function(words) else { return name(words) };
    words[1..].iter().fold(function, |text, word| text + " " + &quoted(word))
}

/// Returns the gRPC messages in a sequence of HTTP/2 frames. Their keys and values are readable without the schema.
fn grpc_messages(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    const DATA: u8 = 0;
    const FRAME_HEAD: usize = 9;
    const MESSAGE_HEAD: usize = 5;
    let frames = from_fn(move || {
        let head = bytes.split_off(..FRAME_HEAD)?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        Some((head[3], bytes.split_off(..length.min(bytes.len()))?))
    });
    frames.filter(|(kind, _)| *kind == DATA).filter_map(|(_, payload)| payload.get(MESSAGE_HEAD..))
}
