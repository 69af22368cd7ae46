//! The names of all commands. Requests are dispatched on them, and each is a probe.

use strum::IntoEnumIterator;

use super::resp::Reply;
use crate::probe::probe_each;

/// The name of a command, which is read from capitals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumIter, strum::EnumString)]
#[strum(serialize_all = "UPPERCASE")]
pub(super) enum Name {
    // These take one key.
    Get,
    Strlen,
    Type,
    Ttl,
    Pttl,
    ExpireTime,
    PexpireTime,
    Persist,
    GetDel,
    Incr,
    Decr,
    IncrBy,
    DecrBy,
    IncrByFloat,
    Append,
    GetRange,
    Substr,
    SetRange,
    Set,
    SetNx,
    GetSet,
    SetEx,
    PsetEx,
    GetEx,
    Expire,
    Pexpire,
    ExpireAt,
    PexpireAt,
    // These take several keys.
    Mget,
    Del,
    Unlink,
    Exists,
    Touch,
    Mset,
    MsetNx,
    // These concern all keys.
    DbSize,
    Keys,
    FlushDb,
    FlushAll,
    Scan,
    // These make transactions.
    Multi,
    Discard,
    Exec,
    Watch,
    Unwatch,
    // These concern the connection or the server.
    Ping,
    Echo,
    Hello,
    Auth,
    Select,
    Quit,
    Reset,
    Client,
    Info,
    Command,
    Config,
    Time,
    /// Any other word.
    #[strum(disabled)]
    Unknown,
}

impl Name {
    /// Counts the command as served, unless its reply is an error.
    pub fn probe(self, reply: &Reply) {
        probe_each!(!matches!(reply, Reply::Error(_)), "Redis serves", self, Name::iter());
    }
}
