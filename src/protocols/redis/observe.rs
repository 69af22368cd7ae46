//! `CLIENT LIST` and `SLOWLOG`, which show administrators the connections and the slow requests of this node.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use matrixkv_base::{
    mutex::lock,
    types::Instant,
    wire::{SlowRequest, parse_integer},
};
use matrixkv_node::gateway::Gateway;

use super::{error::InvalidCommand, name::CommandName, parse::to_keyword, resp::Reply};

/// The number of entries that `SLOWLOG GET` returns by default.
const SLOWLOG_DEFAULT_COUNT: usize = 10;
/// The maximum number of bytes of a client's name that `CLIENT LIST` shows.
const SHOWN_CLIENT_NAME_BYTES_MAX: usize = 128;

/// A connection's entry in `CLIENT LIST`, updated after each batch of requests.
pub(super) struct ClientEntry {
    pub address: String,
    pub connected_at: Instant,
    pub last_active_at: Instant,
    pub name: Bytes,
    pub user: String,
    pub resp_version: u8,
    pub last_command: Option<CommandName>,
    pub command_count: u64,
}

/// The open connections by id. Each entry has its own lock, so that connections do not contend when they update it.
#[derive(Default)]
pub(super) struct ClientList(Mutex<BTreeMap<u64, Arc<Mutex<ClientEntry>>>>);

impl ClientList {
    pub fn add(&self, id: u64, address: &str, now: Instant) -> Arc<Mutex<ClientEntry>> {
        let address = address.into();
        let name = Bytes::new();
        let user = String::new();
        let new = ClientEntry {
            address,
            connected_at: now,
            last_active_at: now,
            name,
            user,
            resp_version: 2,
            last_command: None,
            command_count: 0,
        };
        lock(&self.0).entry(id).or_insert(Arc::new(Mutex::new(new))).clone()
    }

    pub fn remove(&self, id: u64) {
        lock(&self.0).remove(&id);
    }

    pub fn count(&self) -> usize {
        lock(&self.0).len()
    }

    /// Handles `CLIENT LIST [TYPE type] [ID id ...]`.
    pub fn list(&self, args: &[Bytes], now: Instant) -> Reply {
        let ids = match args {
            [] => None,
            [option, kind] if to_keyword(option) == "TYPE" => match &to_keyword(kind)[..] {
                "NORMAL" => None,
                "MASTER" | "REPLICA" | "SLAVE" | "PUBSUB" => Some(Vec::new()),
                _ => return Reply::Error("ERR Unknown client type".into()),
            },
            [option, ids @ ..] if to_keyword(option) == "ID" && !ids.is_empty() => {
                let ids = ids.iter().map(|id| u64::try_from(parse_integer(id)?).ok()).collect::<Option<Vec<_>>>();
                let Some(mut ids) = ids else { return Reply::Error("ERR Invalid client ID".into()) };
                ids.sort_unstable();
                Some(ids)
            }
            _ => return InvalidCommand::Syntax.into(),
        };
        let all = lock(&self.0);
        let wanted = all.iter().filter(|(id, _)| ids.as_ref().is_none_or(|ids| ids.binary_search(id).is_ok()));
        Reply::text(wanted.map(|(id, entry)| lock(entry).client_list_line(*id, now)).collect::<String>())
    }
}

impl ClientEntry {
    /// Returns the reply to `CLIENT INFO`. The node does not track subscriptions or buffers, but reports placeholders
    /// for them, since redis-py 5 raises an error if those fields are missing.
    pub fn info(&self, id: u64, now: Instant) -> Reply {
        let uncounted = "sub=0 psub=0 multi=-1 qbuf=0 qbuf-free=0 argv-mem=0 obl=0 oll=0 omem=0 tot-mem=0";
        Reply::text(format!("{} {uncounted}\n", self.client_list_line(id, now).trim_end()))
    }

    fn client_list_line(&self, id: u64, now: Instant) -> String {
        let ClientEntry { resp_version, command_count, .. } = self;
        let age = now.since(self.connected_at).as_secs();
        let idle = now.since(self.last_active_at).as_secs();
        let command = self.last_command.filter(|name| *name != CommandName::Unknown);
        let command = command.map_or("NULL".into(), |name| name.to_string().to_lowercase());
        let name = escape_field(&self.name[..self.name.len().min(SHOWN_CLIENT_NAME_BYTES_MAX)]);
        let user = if self.user.is_empty() { "default".into() } else { escape_field(self.user.as_bytes()) };
        format!(
            "id={id} addr={} name={name} age={age} idle={idle} flags=N db=0 cmd={command} user={user} resp={resp_version} \
             tot-cmds={command_count}\n",
            with_placeholder_port(&self.address)
        )
    }
}

/// Escapes a field value for `CLIENT LIST`. Clients split each line at spaces, and each field at its equals sign.
fn escape_field(text: &[u8]) -> String {
    text.escape_ascii().to_string().replace(' ', "\\x20").replace('=', "\\x3d")
}

/// Appends port 0 to `host`. Clients expect a port, but the node does not record it.
fn with_placeholder_port(host: &str) -> String {
    if host.contains(':') { format!("[{host}]:0") } else { format!("{host}:0") }
}

/// Handles `SLOWLOG GET [count]`, `SLOWLOG LEN` and `SLOWLOG RESET`.
pub(super) fn slowlog(args: &[Bytes], gateway: &Gateway) -> Reply {
    let count = match (&to_keyword(&args[0])[..], args.get(1).map(|count| parse_integer(count))) {
        ("LEN", _) => return Reply::Number(gateway.slow_requests().len() as i64),
        ("RESET", _) => {
            gateway.clear_slow_requests();
            return Reply::OK;
        }
        (_, None) => SLOWLOG_DEFAULT_COUNT,
        (_, Some(Some(count @ -1..))) => usize::try_from(count).unwrap_or(usize::MAX),
        _ => return Reply::Error("ERR count should be greater than or equal to -1".into()),
    };
    let entry = |SlowRequest { id, started_at, took, kind, user, address, key, .. }| {
        let numbers = [id, started_at.as_secs(), took.as_micros() as u64].map(|number| Reply::Number(number as i64));
        let request = Reply::List(vec![Reply::text(kind), Reply::BulkString(key)]);
        Reply::List(
            numbers
                .into_iter()
                .chain([request, Reply::text(with_placeholder_port(&address)), Reply::text(user)])
                .collect(),
        )
    };
    Reply::List(gateway.slow_requests().into_iter().take(count).map(entry).collect())
}
