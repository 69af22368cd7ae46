//! A request of a user's command, as its proxy sees it: the bytes since the last answer on its connection.

use std::iter::from_fn;

use matrixkv::{client::KEY_PATH, text::printable};

use crate::record::{http_in_words, quoted};

/// Bytes of a request that are kept.
const BYTES_MAX: usize = 16 << 10;

/// Characters that show a request or an answer.
const SHOWN_CHARS: usize = 300;

/// The first bytes of a connection of gRPC.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Libraries of Redis try these on each connection, and go on after an error.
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
    /// The functions that it calls: several in a pipeline of Redis, and none where the proxy cannot tell.
    pub functions: Vec<String>,
}

impl Request {
    /// The request that begins with `bytes`, on a connection that has spoken `protocol` so far.
    pub fn new(protocol: Protocol, bytes: &[u8]) -> Self {
        let (protocol, bytes) = bytes.strip_prefix(PREFACE).map_or((protocol, bytes), |rest| (Protocol::Grpc, rest));
        let functions = match protocol {
            Protocol::Http => Vec::from_iter(route(bytes)),
            Protocol::Redis => commands(bytes).filter_map(|words| function(&words)).collect(),
            // Its methods are compressed with the state of the whole connection.
            Protocol::Grpc => Vec::new(),
        };
        Request { protocol, bytes: bytes.to_vec(), functions }
    }

    pub fn extend(&mut self, bytes: &[u8]) {
        self.bytes.extend(bytes.iter().take(BYTES_MAX.saturating_sub(self.bytes.len())));
    }

    /// Whether `answer` may be a success. A missing key and a false condition are successes.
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

    /// The request and its `answer` in one line, without control characters.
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

/// The method and the path of a request over HTTP, without its key.
fn route(bytes: &[u8]) -> Option<String> {
    // The first line is parsed even though the headers find no room.
    let mut head = httparse::Request::new(&mut []);
    let _ = head.parse(bytes);
    let path = head.version.and(head.path)?.split('?').next()?;
    Some(format!("{} {}", head.method?, if path.starts_with(KEY_PATH) { KEY_PATH } else { path }))
}

/// The words of each command of Redis. The last one may be cut off.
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

/// The arguments of a handshake are left out, since they may have a password.
fn command_in_words(words: &[&[u8]]) -> String {
    let Some(function) = function(words) else { return name(words) };
    words[1..].iter().fold(function, |text, word| text + " " + &quoted(word))
}

/// The messages in frames of HTTP/2. Their keys and values are readable without the schema.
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
