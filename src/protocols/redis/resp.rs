//! The RESP wire format: parses requests and encodes replies.

use std::borrow::Cow;

use bytes::{Buf, Bytes, BytesMut};
use matrixkv_base::wire::parse_integer;

use super::{
    inline,
    name::{COMMAND_NAME_BYTES_MAX, CommandName},
    output::ReplyBuffer,
};

/// The maximum number of arguments that a request may announce. A higher count is a protocol error that closes the
/// connection, whereas a request that only exceeds its [`RequestLimits`] is skipped.
const ARGS_MAX: i64 = 1 << 20;
/// The maximum length in bytes that an argument may announce. A greater length is a protocol error that closes the
/// connection, whereas a request that only exceeds its [`RequestLimits`] is skipped.
const ARG_BYTES_MAX: i64 = 512 << 20;
/// The maximum length in bytes of a line, such as a length header or an inline command.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The estimated memory in bytes that an argument needs besides its contents: its slot in the command's argument list,
/// and the result that it may produce.
pub(super) const ARG_OVERHEAD_BYTES: usize = 192;

/// The estimated overhead in bytes of each list item in a reply.
pub(super) const REPLY_ITEM_OVERHEAD_BYTES: usize = 16;

/// The size limits for one request.
#[derive(Clone, Copy)]
pub(super) struct RequestLimits {
    /// The maximum total size of the arguments, in bytes.
    pub arg_bytes_max: usize,
    pub arg_count_max: usize,
}

/// A protocol error. The connection must be closed, since the start of the next request is unknown.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("Protocol error: {0}")]
pub(super) struct ProtocolError(String);

/// Returns whether an inline command is really the request line of an HTTP request. A web page can choose the method
/// and the path, as in `DEL /key HTTP/1.1`, so such a line must not be executed.
fn is_http(line: &[u8]) -> bool {
    let words = Vec::from_iter(line.trim_ascii_end().splitn(4, |byte| *byte == b' '));
    matches!(words[..], [_, [b'/', ..], b"HTTP/1.0" | b"HTTP/1.1"])
}

fn protocol_error(reason: impl Into<String>) -> ProtocolError {
    ProtocolError(reason.into())
}

/// A request that has been received completely.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// A command with its arguments.
    Args(Vec<Bytes>),
    /// A command whose arguments were discarded, with the reason.
    ArgsDiscarded(CommandName, ArgsDiscardReason),
}

/// The reason why a request's arguments are discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ArgsDiscardReason {
    /// The request exceeds the limit on bytes or arguments.
    TooLong,
    /// The node has no free memory for the request.
    NoMemory,
}

impl Request {
    /// Discards the request's arguments, keeping only the command name and the `reason` why the request will not run.
    pub fn skip(self, reason: ArgsDiscardReason) -> Request {
        let Request::Args(args) = &self else { return self };
        Request::ArgsDiscarded(args.first().map_or(CommandName::Unknown, |word| CommandName::from_bytes(word)), reason)
    }

    /// Returns the estimated memory in bytes that the request occupies until it has a reply.
    pub fn estimated_memory_bytes(&self) -> usize {
        let Request::Args(args) = self else { return ARG_OVERHEAD_BYTES };
        args.iter().map(|arg| ARG_OVERHEAD_BYTES + arg.len()).sum()
    }
}

/// An incremental request parser, which holds the partly received request.
#[derive(Default)]
pub(super) struct RequestParser {
    args: Vec<Bytes>,
    /// The number of arguments that have not been received yet.
    missing_args: usize,
    /// The remaining bytes of the current argument, including its CRLF, or `None` until its length has been read.
    arg_bytes_left: Option<usize>,
    /// The bytes of the current argument received so far.
    partial_arg: Vec<u8>,
    /// The total length in bytes of the arguments announced so far.
    declared_arg_bytes: usize,
    /// The estimated memory used by `args`, in bytes.
    args_memory_bytes: usize,
    /// The reason why the current request is being discarded, if it is.
    skip_reason: Option<ArgsDiscardReason>,
    /// The command name of a request that is being discarded, once its first argument has arrived.
    skipped_command_name: Option<CommandName>,
}

impl RequestParser {
    /// Returns whether a request has been partly received, and some of its arguments are still missing.
    pub fn has_partial_request(&self) -> bool {
        self.missing_args > 0
    }

    /// Returns the estimated memory in bytes used by the partly received request.
    pub fn partial_request_bytes(&self) -> usize {
        self.args_memory_bytes + self.partial_arg.len()
    }

    /// Discards the partly received request and its remaining arguments, keeping only the command name.
    pub fn skip(&mut self, reason: ArgsDiscardReason) {
        if self.has_partial_request() && self.skip_reason.is_none() {
            self.skipped_command_name = self.args.first().map(|word| CommandName::from_bytes(word));
            self.partial_arg = self.partial_arg[..self.partial_arg.len().min(COMMAND_NAME_BYTES_MAX)].to_vec();
            (self.args, self.args_memory_bytes, self.skip_reason) = (Vec::new(), 0, Some(reason));
        }
    }

    /// Consumes `input` up to the end of the next request, and returns that request. Returns `None` if more input is
    /// needed.
    pub fn next(&mut self, input: &mut BytesMut, limits: RequestLimits) -> Result<Option<Request>, ProtocolError> {
        while self.missing_args == 0 {
            let Some(line) = take_line(input)? else { return Ok(None) };
            match line.strip_prefix(b"*") {
                Some(count) => {
                    let count = parse_integer(count).filter(|count| *count <= ARGS_MAX);
                    let count = count.ok_or_else(|| protocol_error("invalid multibulk length"))?;
                    (self.missing_args, self.declared_arg_bytes) = (count.max(0) as usize, 0);
                    if self.missing_args > limits.arg_count_max {
                        self.skip(ArgsDiscardReason::TooLong);
                    }
                }
                None if is_http(&line) => {
                    return Err(protocol_error("this is HTTP, and the port takes the Redis protocol"));
                }
                None => {
                    let words =
                        inline::split_args(&line).ok_or_else(|| protocol_error("unbalanced quotes in request"))?;
                    if !words.is_empty() {
                        let is_long = words.len() > limits.arg_count_max || line.len() > limits.arg_bytes_max;
                        let request = Request::Args(words);
                        return Ok(Some(if is_long { request.skip(ArgsDiscardReason::TooLong) } else { request }));
                    }
                }
            }
        }
        while self.missing_args > 0 {
            if !self.read_arg(input, limits.arg_bytes_max)? {
                return Ok(None);
            }
            self.missing_args -= 1;
        }
        self.args_memory_bytes = 0;
        Ok(Some(match self.skip_reason.take() {
            Some(reason) => {
                Request::ArgsDiscarded(self.skipped_command_name.take().unwrap_or(CommandName::Unknown), reason)
            }
            None => Request::Args(std::mem::take(&mut self.args)),
        }))
    }

    /// Consumes the bytes of the current argument from `input`, and returns whether the argument is complete.
    fn read_arg(&mut self, input: &mut BytesMut, bytes_max: usize) -> Result<bool, ProtocolError> {
        let left = match self.arg_bytes_left {
            Some(left) => left,
            None => {
                let Some(line) = take_line(input)? else { return Ok(false) };
                let digits = line.strip_prefix(b"$").ok_or_else(|| {
                    protocol_error(format!(
                        "expected '$', got '{}'",
                        line.first().copied().unwrap_or(b' ').escape_ascii()
                    ))
                })?;
                let length = parse_integer(digits).filter(|length| (0..=ARG_BYTES_MAX).contains(length));
                let length = length.ok_or_else(|| protocol_error("invalid bulk length"))? as usize;
                self.declared_arg_bytes += length;
                if self.declared_arg_bytes > bytes_max {
                    self.skip(ArgsDiscardReason::TooLong);
                }
                length + 2
            }
        };
        let available = left.min(input.len());
        let mut wanted = left.saturating_sub(2);
        if self.skip_reason.is_some() {
            wanted = if self.skipped_command_name.is_some() {
                0
            } else {
                wanted.min(COMMAND_NAME_BYTES_MAX - self.partial_arg.len())
            };
        }
        self.append_to_arg(&input[..available.min(wanted)], wanted);
        input.advance(available);
        self.arg_bytes_left = Some(left - available).filter(|left| *left > 0);
        if self.arg_bytes_left.is_none() {
            let arg = std::mem::take(&mut self.partial_arg);
            if self.skip_reason.is_some() {
                self.skipped_command_name.get_or_insert_with(|| CommandName::from_bytes(&arg));
            } else {
                self.args_memory_bytes += ARG_OVERHEAD_BYTES + arg.len();
                self.args.push(arg.into());
            }
        }
        Ok(self.arg_bytes_left.is_none())
    }

    /// Appends `bytes` to the current argument, which still lacks `missing` bytes. The buffer grows only as data
    /// arrives, and never beyond the argument's length.
    fn append_to_arg(&mut self, bytes: &[u8], missing: usize) {
        if self.partial_arg.len() + bytes.len() > self.partial_arg.capacity() {
            self.partial_arg.reserve_exact(missing.min(bytes.len() + 3 * self.partial_arg.len()));
        }
        self.partial_arg.extend_from_slice(bytes);
    }
}

/// Removes the next line from `input`, and returns it without its terminator. Returns `None` if the line is incomplete.
fn take_line(input: &mut BytesMut) -> Result<Option<BytesMut>, ProtocolError> {
    let Some(end) = input.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
        let is_long = input.len() >= LINE_BYTES_MAX;
        return if is_long { Err(protocol_error("too big inline request")) } else { Ok(None) };
    };
    let mut line = input.split_to(end + 1);
    line.truncate(end);
    if line.last() == Some(&b'\r') {
        line.truncate(end - 1);
    }
    Ok(Some(line))
}

/// A RESP reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// A simple string, such as `OK`.
    Status(Cow<'static, str>),
    /// An error message, whose first word is the error code.
    Error(String),
    Number(i64),
    BulkString(Bytes),
    Nil,
    /// The null array, which RESP2 encodes differently from the null string.
    NilList,
    List(Vec<Reply>),
    Map(Vec<(Reply, Reply)>),
}

impl Reply {
    pub const OK: Reply = Reply::status("OK");

    pub const fn status(word: &'static str) -> Reply {
        Reply::Status(Cow::Borrowed(word))
    }

    pub fn text(text: impl Into<String>) -> Reply {
        Reply::BulkString(text.into().into())
    }

    pub fn text_or_nil(text: Option<Bytes>) -> Reply {
        text.map_or(Reply::Nil, Reply::BulkString)
    }

    /// Returns the approximate size of the reply in bytes: the length of its strings, plus an overhead per list item.
    pub fn bytes(&self) -> usize {
        match self {
            Reply::BulkString(text) => text.len(),
            Reply::Error(text) | Reply::Status(Cow::Owned(text)) => text.len(),
            Reply::List(items) => items.iter().map(|item| REPLY_ITEM_OVERHEAD_BYTES + item.bytes()).sum(),
            Reply::Map(pairs) => {
                pairs.iter().map(|(name, value)| 2 * REPLY_ITEM_OVERHEAD_BYTES + name.bytes() + value.bytes()).sum()
            }
            _ => 0,
        }
    }

    /// Encodes the reply in RESP2 or RESP3, according to `resp_version`.
    pub fn write(self, resp_version: u8, out: &mut ReplyBuffer) {
        let is_resp3 = resp_version == 3;
        match self {
            Reply::Status(Cow::Borrowed(word)) => out.push_line(b'+', word),
            // Replace line breaks, which the client would parse as the start of another reply.
            Reply::Status(text) => out.push_line(b'+', &text.replace(['\r', '\n'], " ")),
            Reply::Error(reason) => out.push_line(b'-', &reason.replace(['\r', '\n'], " ")),
            Reply::Number(number) => out.push_line(b':', &number.to_string()),
            Reply::BulkString(text) => out.push_bulk_string(text),
            Reply::Nil | Reply::NilList if is_resp3 => out.push_line(b'_', ""),
            Reply::Nil => out.push_line(b'$', "-1"),
            Reply::NilList => out.push_line(b'*', "-1"),
            Reply::List(items) => {
                out.push_line(b'*', &items.len().to_string());
                items.into_iter().for_each(|item| item.write(resp_version, out));
            }
            Reply::Map(pairs) => {
                let (kind, length) = if is_resp3 { (b'%', pairs.len()) } else { (b'*', 2 * pairs.len()) };
                out.push_line(kind, &length.to_string());
                pairs
                    .into_iter()
                    .flat_map(|(name, value)| [name, value])
                    .for_each(|item| item.write(resp_version, out));
            }
        }
    }

    pub fn is_error(&self) -> bool {
        matches!(self, Reply::Error(_))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(parser: &mut RequestParser, input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        parser.next(input, RequestLimits { arg_bytes_max: 100, arg_count_max: 3 })
    }

    #[test]
    fn requests_parse_at_any_split_point() {
        let long = format!("*2\r\n$101\r\n{}\r\n$1\r\na\r\n", "y".repeat(101));
        let whole =
            format!("\r\n*2\r\n$3\r\nGET\r\n$5\r\na\r\nb\0\r\nPING  x\r\n{long}*0\r\n*1\r\n$0\r\n\r\n").into_bytes();
        let words = |words: &[&'static [u8]]| Request::Args(words.iter().copied().map(Bytes::from_static).collect());
        for split in 0..whole.len() {
            let mut parser = RequestParser::default();
            let mut input = BytesMut::new();
            let mut found = Vec::new();
            for part in [&whole[..split], &whole[split..]] {
                input.extend_from_slice(part);
                while let Some(request) = read(&mut parser, &mut input).unwrap() {
                    found.push(request);
                }
            }
            assert_eq!(
                found,
                [
                    words(&[b"GET", b"a\r\nb\0"]),
                    words(&[b"PING", b"x"]),
                    Request::ArgsDiscarded(CommandName::Unknown, ArgsDiscardReason::TooLong),
                    words(&[b""])
                ],
                "{split}"
            );
        }
    }

    #[test]
    fn malformed_input_is_rejected_before_allocating() {
        for (invalid, part) in [
            ("*2147483648\r\n", "multibulk length"),
            ("*x\r\n", "multibulk length"),
            ("*1\r\n:1\r\n", "expected '$', got ':'"),
            ("*1\r\n$-1\r\n", "bulk length"),
            ("*1\r\n$536870913\r\n", "bulk length"),
            (&"x".repeat(LINE_BYTES_MAX), "too big inline"),
        ] {
            let error = read(&mut RequestParser::default(), &mut BytesMut::from(invalid.as_bytes())).unwrap_err();
            assert!(error.to_string().contains(part), "{error}");
        }
    }

    #[test]
    fn partial_request_is_accounted_and_can_be_skipped_anywhere() {
        let whole = b"*3\r\n$3\r\nset\r\n$4\r\nabcd\r\n$1\r\ne\r\n";
        for split in 4..whole.len() {
            let mut parser = RequestParser::default();
            let mut input = BytesMut::from(&whole[..split]);
            assert_eq!(read(&mut parser, &mut input), Ok(None));
            assert!(split != 19 || parser.partial_request_bytes() == ARG_OVERHEAD_BYTES + 5);
            parser.skip(ArgsDiscardReason::NoMemory);
            input.extend_from_slice(&[&whole[split..], b"del b c d\r\nPING\r\n"].concat());
            for expected in [
                Request::ArgsDiscarded(CommandName::Set, ArgsDiscardReason::NoMemory),
                Request::ArgsDiscarded(CommandName::Del, ArgsDiscardReason::TooLong),
                Request::Args(vec!["PING".into()]),
            ] {
                assert_eq!(
                    (read(&mut parser, &mut input), parser.partial_request_bytes()),
                    (Ok(Some(expected)), 0),
                    "{split}"
                );
            }
        }
    }

    proptest! {
            #[test]
            fn parser_never_panics_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..200), text in "[*$0-9\r\n a-]{0,60}") {
                for bytes in [&bytes[..], text.as_bytes()] {
                    let mut parser = RequestParser::default();
    let mut input = BytesMut::from(bytes);
                    while let Ok(Some(_)) = read(&mut parser, &mut input) {}
                }
            }
        }

    #[test]
    fn replies_encode_in_resp2_and_resp3() {
        let pair = (Reply::text("a"), Reply::Nil);
        let reply = Reply::List(vec![Reply::OK, Reply::Number(-7), Reply::NilList, Reply::Map(vec![pair])]);
        let written = |resp_version| {
            let mut out = ReplyBuffer::default();
            reply.clone().write(resp_version, &mut out);
            String::from_utf8(out.next_chunk().to_vec()).unwrap()
        };
        assert_eq!(written(2), "*4\r\n+OK\r\n:-7\r\n*-1\r\n*2\r\n$1\r\na\r\n$-1\r\n");
        assert_eq!(written(3), "*4\r\n+OK\r\n:-7\r\n_\r\n%1\r\n$1\r\na\r\n_\r\n");
    }
}
