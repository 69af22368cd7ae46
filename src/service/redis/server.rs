//! Replies about the server and the connection, as clients ask for them when they connect.

use std::time::Duration;

use bytes::Bytes;

use super::{
    name::Name,
    parse::{check_database, wrong_number},
    resp::Reply,
};

/// The version of Redis whose commands are known. Clients ask for it before they use newer ones.
pub(super) const REDIS_VERSION: &str = "7.0.0";
/// The same version with a byte for each part.
pub(super) const REDIS_VERSION_NUMBER: u32 = 0x07_00_00;

/// The reply to a command that needs nothing but the Unix time; `None` for any other.
pub(super) fn plain(name: Name, args: &[Bytes], now: Duration) -> Option<Reply> {
    Some(match (name, args) {
        (Name::Ping, []) => Reply::status("PONG"),
        (Name::Ping | Name::Echo, [text]) => Reply::Text(text.clone()),
        (Name::Ping, _) => Reply::Error(wrong_number(name)),
        (Name::Select, [number]) => check_database(number).map_or_else(Reply::Error, |()| Reply::OK),
        (Name::Time, _) => {
            Reply::List(vec![Reply::text(now.as_secs().to_string()), Reply::text(now.subsec_micros().to_string())])
        }
        _ => return None,
    })
}

/// `HELLO`.
pub(super) fn hello(protocol: u8, client: u64) -> Reply {
    let text = |text: &str| Reply::text(text);
    Reply::Map(vec![
        (text("server"), text("redis")),
        (text("version"), text(REDIS_VERSION)),
        (text("proto"), Reply::Number(protocol.into())),
        (text("id"), Reply::Number(client as i64)),
        (text("mode"), text("standalone")),
        (text("role"), text("master")),
        (text("modules"), Reply::List(Vec::new())),
    ])
}

/// `COMMAND` with its subcommands: clients complete names with it, and do without.
pub(super) fn commands(args: &[Bytes]) -> Reply {
    match args.first().map(|word| word.to_ascii_uppercase()).as_deref() {
        Some(b"COUNT") => Reply::Number(0),
        Some(b"DOCS") => Reply::Map(Vec::new()),
        Some(b"INFO") => Reply::List(args[1..].iter().map(|_| Reply::NilList).collect()),
        _ => Reply::List(Vec::new()),
    }
}
