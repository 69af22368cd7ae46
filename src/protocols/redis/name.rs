//! The names of all supported commands. Requests are dispatched by name, and the simulator counts how often each
//! command is served.

use std::ops::RangeInclusive;

use matrixkv_base::probe::probe_each;
use strum::IntoEnumIterator;

/// The name of a Redis command, parsed from its upper-case spelling.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumIter, strum::EnumString)]
#[strum(serialize_all = "UPPERCASE")]
pub(super) enum CommandName {
    // Commands on one key.
    Get,
    Strlen,
    Type,
    Ttl,
    Pttl,
    ExpireTime,
    PexpireTime,
    Persist,
    GetDel,
    DelIfEq,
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
    // Commands on several keys.
    Mget,
    Del,
    Unlink,
    Exists,
    Touch,
    Mset,
    MsetNx,
    Rename,
    RenameNx,
    Copy,
    // Commands on the whole keyspace.
    DbSize,
    Keys,
    FlushDb,
    FlushAll,
    Scan,
    // Transaction commands.
    Multi,
    Discard,
    Exec,
    Watch,
    Unwatch,
    // Scripting commands.
    Eval,
    EvalSha,
    #[strum(serialize = "EVAL_RO")]
    EvalRo,
    #[strum(serialize = "EVALSHA_RO")]
    EvalShaRo,
    Script,
    // Connection and server commands.
    Ping,
    Echo,
    Hello,
    Auth,
    Select,
    ReadOnly,
    ReadWrite,
    Quit,
    Reset,
    Client,
    Info,
    Command,
    Config,
    Time,
    Role,
    Sentinel,
    Slowlog,
    /// Any unsupported command.
    #[strum(disabled)]
    Unknown,
}

/// The valid range for a command's number of arguments.
type Arity = RangeInclusive<usize>;

const UNLIMITED_ARGS: usize = usize::MAX;

/// An upper bound on the length of a command name, in bytes.
pub(super) const COMMAND_NAME_BYTES_MAX: usize = 32;

impl CommandName {
    /// Parses a command name, ignoring case. Returns `Unknown` if the command is not supported.
    pub fn from_bytes(word: &[u8]) -> CommandName {
        let word = String::from_utf8_lossy(&word[..word.len().min(COMMAND_NAME_BYTES_MAX)]);
        word.to_ascii_uppercase().parse().unwrap_or(CommandName::Unknown)
    }

    /// Returns the valid range for the number of arguments. Inside `MULTI`, a wrong number of arguments aborts the
    /// whole transaction, whereas a command with invalid arguments is queued and fails by itself.
    pub fn arity(self) -> Arity {
        use CommandName::*;
        match self {
            DbSize | Multi | Discard | Exec | Unwatch | Reset | Time | Role | ReadOnly | ReadWrite => 0..=0,
            Get | Strlen | Type | Ttl | Pttl | ExpireTime | PexpireTime | Persist | GetDel | Incr | Decr => 1..=1,
            Keys | Echo | Select => 1..=1,
            IncrBy | DecrBy | IncrByFloat | Append | SetNx | GetSet | DelIfEq | Rename | RenameNx => 2..=2,
            GetRange | Substr | SetRange | SetEx | PsetEx => 3..=3,
            FlushDb | FlushAll | Ping | Hello | Quit | Info | Command | Unknown => 0..=UNLIMITED_ARGS,
            GetEx | Mget | Del | Unlink | Exists | Touch | Scan | Watch | Auth | Client | Config => 1..=UNLIMITED_ARGS,
            Script | Sentinel | Slowlog => 1..=UNLIMITED_ARGS,
            Eval | EvalSha | EvalRo | EvalShaRo => 2..=UNLIMITED_ARGS,
            Set | Expire | Pexpire | ExpireAt | PexpireAt | Mset | MsetNx | Copy => 2..=UNLIMITED_ARGS,
        }
    }

    pub fn runs_script(self) -> bool {
        matches!(self, CommandName::Eval | CommandName::EvalSha | CommandName::EvalRo | CommandName::EvalShaRo)
    }

    pub fn covers_all_keys(self) -> bool {
        matches!(
            self,
            CommandName::DbSize | CommandName::Keys | CommandName::FlushDb | CommandName::FlushAll | CommandName::Scan
        )
    }

    /// Returns the command's subcommands, each with the valid range for the number of arguments that follow it.
    pub fn subcommands(self) -> &'static [(&'static str, Arity)] {
        match self {
            CommandName::Client => &[
                ("SETNAME", 1..=1),
                ("GETNAME", 0..=0),
                ("ID", 0..=0),
                ("INFO", 0..=0),
                ("LIST", 0..=UNLIMITED_ARGS),
                ("SETINFO", 2..=2),
                ("NO-EVICT", 1..=1),
                ("NO-TOUCH", 1..=1),
            ],
            CommandName::Slowlog => &[("GET", 0..=1), ("LEN", 0..=0), ("RESET", 0..=0)],
            CommandName::Config => &[("GET", 1..=UNLIMITED_ARGS)],
            CommandName::Script => &[("LOAD", 1..=1), ("EXISTS", 1..=UNLIMITED_ARGS), ("FLUSH", 0..=UNLIMITED_ARGS)],
            CommandName::Sentinel => &[
                ("GET-MASTER-ADDR-BY-NAME", 1..=1),
                ("MASTERS", 0..=0),
                ("MASTER", 1..=1),
                ("REPLICAS", 1..=1),
                ("SLAVES", 1..=1),
                ("SENTINELS", 1..=1),
            ],
            _ => &[],
        }
    }

    /// Records in the simulator's coverage probes that this command was served, unless its reply is an error.
    pub fn record_coverage(self, is_error: bool) {
        probe_each!(!is_error, "Redis serves", self, CommandName::iter());
    }
}
