//! Simple commands about the server and the connection, which clients typically send when they connect.

use std::time::Duration;

use bytes::Bytes;

use super::{
    name::CommandName,
    parse::{check_database, wrong_arity_error},
    resp::Reply,
};

/// The Redis version reported to clients, which check it before they use newer commands.
pub(super) const REDIS_VERSION: &str = "7.0.0";
/// The reported Redis version as a number, with one byte per component.
pub(super) const REDIS_VERSION_NUMBER: u32 = 0x07_00_00;

/// Executes a command that needs no state other than the Unix time. Returns `None` for any other command.
pub(super) fn stateless_reply(name: CommandName, args: &[Bytes], unix_time: Duration) -> Option<Reply> {
    Some(match (name, args) {
        (CommandName::Ping, []) => Reply::status("PONG"),
        (CommandName::Ping | CommandName::Echo, [text]) => Reply::BulkString(text.clone()),
        (CommandName::Ping, _) => wrong_arity_error(name).into(),
        (CommandName::Select, [database]) => check_database(database).map_or_else(Reply::from, |()| Reply::OK),
        (CommandName::Time, _) => Reply::List(vec![
            Reply::text(unix_time.as_secs().to_string()),
            Reply::text(unix_time.subsec_micros().to_string()),
        ]),
        _ => return None,
    })
}

/// Returns the reply to `HELLO`.
pub(super) fn hello_reply(resp_version: u8, client_id: u64) -> Reply {
    let text = |text: &str| Reply::text(text);
    Reply::Map(vec![
        (text("server"), text("redis")),
        (text("version"), text(REDIS_VERSION)),
        (text("proto"), Reply::Number(resp_version.into())),
        (text("id"), Reply::Number(client_id as i64)),
        (text("mode"), text("standalone")),
        (text("role"), text("master")),
        (text("modules"), Reply::List(Vec::new())),
    ])
}

/// Returns an empty reply to `COMMAND` and its subcommands. Clients use it to complete command names, and work without
/// it.
pub(super) fn command_reply(args: &[Bytes]) -> Reply {
    match args.first().map(|word| word.to_ascii_uppercase()).as_deref() {
        Some(b"COUNT") => Reply::Number(0),
        Some(b"DOCS") => Reply::Map(Vec::new()),
        Some(b"INFO") => Reply::List(args[1..].iter().map(|_| Reply::NilList).collect()),
        _ => Reply::List(Vec::new()),
    }
}
