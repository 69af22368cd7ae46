//! One client for all protocols, so that a row of the table is written once.

use std::{
    io::{Read, Write},
    net::Shutdown,
};

use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use matrixkv_etcd::{
    Code, Message, Status,
    proto::{PutRequest, RangeRequest},
};
use serde_json::json;

use crate::{
    etcd,
    redis::encoded,
    support::{Answer, Line},
};

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Column {
    Http,
    Redis,
    Grpc,
    Gateway,
}

pub const COLUMNS: [Column; 4] = [Column::Http, Column::Redis, Column::Grpc, Column::Gateway];

/// The end of a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    Done,
    /// The node has said this, which means that the request did not happen.
    Refused(String),
    /// The node has said that it may have happened.
    Unknown,
    /// The connection has ended without an answer.
    Closed,
}

impl Reply {
    pub fn is_refusal_with(&self, words: &str) -> bool {
        matches!(self, Reply::Refused(why) if why.contains(words))
    }
}

/// The types of HTTP/2's frames.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RESET: u8 = 3;
const SETTINGS: u8 = 4;
pub const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// The bytes with which a connection of gRPC begins.
pub fn preface() -> Vec<u8> {
    [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, b"")].concat()
}

/// The two frames of a short call on the stream with this odd number.
pub fn grpc_call(stream: u8, method: &str, request: &impl Message) -> [Vec<u8>; 2] {
    let path = format!("/etcdserverpb.{method}");
    let fields = [(":method", "POST"), (":scheme", "http"), (":path", &path), ("content-type", "application/grpc")];
    let literal = |(name, value): (&str, &str)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    let message = [&[0][..], &(request.encoded_len() as u32).to_be_bytes(), &request.encode_to_vec()].concat();
    [frame(HEADERS, END_HEADERS, stream, &fields.map(literal).concat()), frame(DATA, END_STREAM, stream, &message)]
}

impl Line {
    /// The type and the flags of the next frame of a call; `None` at the end of the connection.
    pub fn frame_of_call(&mut self) -> Option<(u8, u8)> {
        loop {
            let mut head = [0; 9];
            self.0.read_exact(&mut head).ok()?;
            self.0.read_exact(&mut vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize]).ok()?;
            if head[8] != 0 {
                return Some((head[3], head[4]));
            }
        }
    }

    /// All that comes until the other side closes. It fails if that does not happen.
    pub fn rest(&mut self) -> String {
        let mut bytes = Vec::new();
        if let Err(error) = self.0.read_to_end(&mut bytes) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "the connection stays open");
        }
        String::from_utf8_lossy(&bytes).into()
    }

    pub fn close_own_side(&self) {
        self.0.shutdown(Shutdown::Write).unwrap();
    }
}

/// A request to the gateway.
pub fn post(path: &str, head: &str, body: &serde_json::Value) -> Vec<u8> {
    let body = body.to_string();
    format!("POST /v3/{path} HTTP/1.1\r\nhost: x\r\n{head}content-length: {}\r\n\r\n{body}", body.len()).into()
}

impl Column {
    pub fn port(self) -> u16 {
        match self {
            Column::Http => 8080,
            Column::Redis => 6379,
            Column::Grpc | Column::Gateway => 2479,
        }
    }

    pub fn address(self, host: &str) -> String {
        format!("{host}:{}", self.port())
    }

    /// The bytes of a write, as the first ones of a connection. `head` has further lines for HTTP/1.
    pub fn put(self, head: &str, key: &str, value: &str) -> Vec<u8> {
        match self {
            Column::Http => {
                format!("PUT /kv/{key} HTTP/1.1\r\nhost: x\r\n{head}content-length: {}\r\n\r\n{value}", value.len())
                    .into()
            }
            Column::Redis => encoded(&["SET", key, value]).into(),
            Column::Grpc => {
                let request =
                    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
                [preface(), grpc_call(1, "KV/Put", &request).concat()].concat()
            }
            Column::Gateway => post(
                "kv/put",
                head,
                &json!({ "key": BASE64_STANDARD.encode(key), "value": BASE64_STANDARD.encode(value) }),
            ),
        }
    }

    /// As [`Self::put`], for a read.
    pub fn get(self, head: &str, key: &str) -> Vec<u8> {
        match self {
            Column::Http => format!("GET /kv/{key} HTTP/1.1\r\nhost: x\r\n{head}\r\n").into(),
            Column::Redis => encoded(&["GET", key]).into(),
            Column::Grpc => {
                let request = RangeRequest { key: key.to_owned().into(), ..Default::default() };
                [preface(), grpc_call(1, "KV/Range", &request).concat()].concat()
            }
            Column::Gateway => post("kv/range", head, &json!({ "key": BASE64_STANDARD.encode(key) })),
        }
    }

    /// The header with which this column signs in, or for Redis the token.
    pub fn authorization(self, name: &str, token: &str) -> String {
        match self {
            Column::Http => format!("Bearer {token}"),
            Column::Redis => token.to_owned(),
            Column::Grpc | Column::Gateway => [name, token].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join("."),
        }
    }
}

/// One connection.
pub enum Client {
    /// With the further lines of each head.
    Plain(Column, Line, String),
    Grpc(Box<etcd::Client>),
}

impl Client {
    pub fn open(column: Column, host: &str) -> Client {
        match column {
            Column::Grpc => Client::Grpc(Box::new(etcd::Client::at(&column.address(host), None))),
            _ => Client::Plain(column, Line::open(&column.address(host)), String::new()),
        }
    }

    /// Sends this header, or this item of metadata, with each later request.
    pub fn set_header(&mut self, name: &'static str, value: &str) {
        match self {
            Client::Plain(_, _, head) => *head = format!("{name}: {value}\r\n"),
            Client::Grpc(client) => {
                client.1.metadata = [(name.parse().unwrap(), value.parse().unwrap())].into_iter().collect()
            }
        }
    }

    pub fn sign_in(&mut self, name: &str, token: &str) {
        match self {
            Client::Plain(Column::Redis, line, _) => drop(line.ask(&format!("AUTH {token}"))),
            Client::Plain(column, ..) => {
                let value = column.authorization(name, token);
                self.set_header("authorization", &value);
            }
            Client::Grpc(_) => self.set_header("token", &Column::Grpc.authorization(name, token)),
        }
    }

    pub fn put(&mut self, key: &str, value: &str) -> Reply {
        match self {
            Client::Plain(column, line, head) => exchange(*column, line, &column.put(head, key, value)),
            Client::Grpc(client) => of_status(client.put(key, value.to_owned()).map(drop)),
        }
    }

    pub fn get(&mut self, key: &str) -> Reply {
        match self {
            Client::Plain(column, line, head) => exchange(*column, line, &column.get(head, key)),
            Client::Grpc(client) => {
                of_status(client.range(RangeRequest { key: key.to_owned().into(), ..Default::default() }).map(drop))
            }
        }
    }
}

/// Sends all of a request before it reads, as most clients do.
fn exchange(column: Column, line: &mut Line, request: &[u8]) -> Reply {
    if line.0.write_all(request).is_err() { Reply::Closed } else { reply(column, line) }
}

/// The next reply on a connection of HTTP/1 or Redis.
pub fn reply(column: Column, line: &mut Line) -> Reply {
    if !line.0.peek(&mut [0]).is_ok_and(|bytes| bytes > 0) {
        return Reply::Closed;
    }
    if column == Column::Redis {
        return match line.reply() {
            text if text.starts_with("-UNKNOWN") => Reply::Unknown,
            text if text.starts_with('-') => Reply::Refused(text),
            _ => Reply::Done,
        };
    }
    match line.answer() {
        Answer { status: 200, .. } => Reply::Done,
        Answer { status, body, .. }
            if status == 504 && column == Column::Http || body.contains("request timed out") =>
        {
            Reply::Unknown
        }
        Answer { head, body, .. } => Reply::Refused(head + &body),
    }
}

fn of_status(result: Result<(), Status>) -> Reply {
    match result {
        Ok(()) => Reply::Done,
        Err(status) if status == Status::TIMED_OUT => Reply::Unknown,
        Err(status) if status.code == Code::UNKNOWN => Reply::Closed,
        Err(status) => Reply::Refused(status.message.into()),
    }
}
