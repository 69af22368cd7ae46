//! The state of a connection between its requests, and all commands that are not on keys alone.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;

use super::{
    all_keys,
    batch::{Batch, FREE_BYTES, Halt, Held},
    cursors::Cursors,
    execute::fetch,
    glob::Pattern,
    name::Name,
    parse::{Command, OnKeys},
    resp::{ARG_MEMORY, Reply},
    server,
};
use crate::{
    client::Failure,
    env::Env,
    front::{Caller, Front, Full, Pool, Tally, Token},
    planted::{Bug, planted},
    types::Role,
    wire::number,
};

/// Commands of a transaction.
const QUEUE_MAX: usize = 10_000;
/// Keys in all of them.
const QUEUE_KEYS_MAX: usize = 65_536;
/// Bytes of the name of a client or a user. It stays in memory as long as the connection.
const NAME_BYTES_MAX: usize = 1024;
const ONE_KEY: &str = "a transaction takes one key, since others may be in other shards";
const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. \
                           Are you sure your configuration is correct?";

/// The state that all connections share.
pub(super) struct Shared {
    pub cursors: Mutex<Cursors>,
    pub clients: AtomicU64,
    pub open: AtomicUsize,
}

/// Commands between `MULTI` and `EXEC`.
#[derive(Default)]
struct Queue {
    commands: Vec<OnKeys>,
    keys: usize,
    bytes: usize,
    is_refused: bool,
}

/// The state of a connection.
pub(super) struct Session<E: Env> {
    shared: Arc<Shared>,
    front: Front<E>,
    id: u64,
    name: Bytes,
    protocol: u8,
    queue: Option<Queue>,
    /// The token of `AUTH`.
    token: Option<Token>,
    /// The key of `WATCH`, with its version then.
    watched: Option<(Bytes, Option<u64>)>,
    is_over: bool,
}

impl<E: Env> Drop for Session<E> {
    fn drop(&mut self) {
        self.shared.open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<E: Env> Session<E> {
    pub fn new(shared: Arc<Shared>, front: Front<E>) -> Self {
        let id = shared.clients.fetch_add(1, Ordering::Relaxed) + 1;
        shared.open.fetch_add(1, Ordering::Relaxed);
        Session {
            shared,
            front,
            id,
            name: Bytes::new(),
            protocol: 2,
            queue: None,
            token: None,
            watched: None,
            is_over: false,
        }
    }

    /// The node, for the user of this connection.
    pub fn front(&self) -> Front<E> {
        if planted(Bug::KeepLogin) && self.has_token() && matches!(self.front.caller, Caller::User(_)) {
            return self.front.clone();
        }
        self.front.for_token(self.token.as_ref())
    }

    /// Whether `AUTH` has accepted a token.
    pub fn has_token(&self) -> bool {
        self.token.is_some()
    }

    /// Whether the connection ends after this answer.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// The version of the protocol.
    pub fn protocol(&self) -> u8 {
        self.protocol
    }

    /// Whether commands wait for `EXEC`.
    pub fn is_queueing(&self) -> bool {
        self.queue.is_some()
    }

    /// The memory of the commands that wait for `EXEC`.
    pub fn queued_memory(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.bytes + queue.keys * ARG_MEMORY)
    }

    /// A request that cannot be run. `EXEC` then runs nothing.
    pub fn refuse(&mut self, error: Reply) -> Reply {
        if let Some(queue) = &mut self.queue {
            *queue = Queue { is_refused: true, ..Queue::default() };
        }
        error
    }

    /// Runs a command that is not on keys alone, or queues it.
    pub async fn run(&mut self, command: Command, batch: &mut Batch<E>) -> Held {
        let (name, word, args) = match command {
            Command::OnKeys(_, on_keys) => return self.enqueue(on_keys, batch).into(),
            Command::Other(name, word, args) => (name, word, args),
        };
        if self.is_queueing()
            && !matches!(name, Name::Exec | Name::Discard | Name::Multi | Name::Watch | Name::Reset | Name::Quit)
        {
            return self.refuse(Reply::Error(format!("ERR {word} does not work after MULTI"))).into();
        }
        let is_greeting = matches!(name, Name::Auth | Name::Hello | Name::Quit | Name::Reset) || is_http(&word);
        if !is_greeting && let Err(failure) = batch.front.caller.demand(Role::Client) {
            return batch.error(&failure).into();
        }
        let result = match name {
            Name::Exec if args.is_empty() && self.is_queueing() => self.exec(batch).await,
            Name::DbSize | Name::Keys | Name::FlushDb | Name::FlushAll | Name::Scan => {
                self.on_all_keys(name, &word, &args, batch).await
            }
            _ => self.other(name, &word, &args, &batch.front).await.map(Held::from),
        };
        let held = result.unwrap_or_else(|failure| batch.error(&failure).into());
        name.probe(&held.reply);
        if matches!(name, Name::Auth | Name::Hello | Name::Reset) {
            batch.front = self.front();
        }
        if matches!(&held.reply, Reply::Error(why) if why.starts_with("WRONGPASS")) {
            self.front.fail_login().await;
        }
        held
    }

    fn enqueue(&mut self, command: OnKeys, batch: &Batch<E>) -> Reply {
        if batch.is_uncounted && self.queued_memory() > FREE_BYTES {
            return self.refuse(batch.error(&Failure::NotNow(Full.to_string())));
        }
        let queue = self.queue.as_mut().expect("all others run together");
        // `EXEC` will run nothing, so the command is not kept.
        if !queue.is_refused {
            queue.keys += command.0.len();
            queue.bytes += command.0.iter().map(|(key, command)| key.len() + command.bytes()).sum::<usize>();
            queue.commands.push(command);
        }
        let is_many = queue.commands.len() > QUEUE_MAX || queue.keys > QUEUE_KEYS_MAX;
        if is_many || queue.bytes > self.front.limits.body_bytes_max {
            return self.refuse(Reply::Error("ERR the transaction is too long".into()));
        }
        Reply::Status("QUEUED")
    }

    async fn on_all_keys(&self, name: Name, word: &str, args: &[Bytes], batch: &Batch<E>) -> Result<Held, Failure> {
        let mut page = Tally::default();
        batch.reserve(Pool::Requests, &mut page, all_keys::PAGE_BYTES).await?;
        let is_mode = |mode: &Bytes| mode.eq_ignore_ascii_case(b"SYNC") || mode.eq_ignore_ascii_case(b"ASYNC");
        match (name, args) {
            (Name::DbSize, []) => all_keys::count(&batch.front).await.map(Held::from),
            (Name::Keys, [pattern]) => {
                let pattern = Pattern::new(pattern)?;
                batch.with_memory(|| all_keys::keys(batch, &pattern)).await
            }
            (Name::FlushDb | Name::FlushAll, [mode]) if !is_mode(mode) => Err(Failure::Invalid("syntax error".into())),
            (Name::FlushDb | Name::FlushAll, [] | [_]) => all_keys::flush(&batch.front).await.map(Held::from),
            (Name::Scan, [cursor, options @ ..]) => batch.with_memory(|| self.scan(batch, cursor, options)).await,
            _ => Ok(Reply::Error(unknown(word, args)).into()),
        }
    }

    async fn other(&mut self, name: Name, word: &str, args: &[Bytes], front: &Front<E>) -> Result<Reply, Failure> {
        let is = |at: usize, word: &str| args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
        Ok(match (name, args) {
            (Name::Ping, []) => Reply::Status("PONG"),
            (Name::Ping | Name::Echo, [text]) => Reply::Text(text.clone()),
            (Name::Hello, _) => self.hello(args),
            (Name::Auth, [secret]) => self.login(None, secret).unwrap_or_else(|error| error),
            (Name::Auth, [user, secret]) => self.login(Some(user), secret).unwrap_or_else(|error| error),
            (Name::Select, [number]) if number == "0" => Reply::OK,
            (Name::Select, [_]) => Reply::Error("ERR DB index is out of range".into()),
            (Name::Quit, _) => {
                self.is_over = true;
                Reply::OK
            }
            // A page in a browser tries to make it send commands.
            _ if is_http(word) => {
                self.is_over = true;
                Reply::Error("ERR this is HTTP, and the port takes the Redis protocol".into())
            }
            (Name::Reset, _) => {
                (self.queue, self.watched, self.token, self.protocol) = (None, None, None, 2);
                Reply::Status("RESET")
            }
            (Name::Client, [_, rest @ ..]) => self.client(args, rest),
            (Name::Info, _) => server::info(args, self.shared.open.load(Ordering::Relaxed)),
            (Name::Command, _) => server::commands(args),
            (Name::Config, [_, _, ..]) if is(0, "GET") => Reply::Map(Vec::new()),
            (Name::Time, []) => {
                let now = front.env.unix_time();
                Reply::List(vec![Reply::text(now.as_secs().to_string()), Reply::text(now.subsec_micros().to_string())])
            }
            (Name::Multi, []) if self.is_queueing() => {
                self.refuse(Reply::Error("ERR MULTI calls can not be nested".into()))
            }
            (Name::Multi, []) => {
                self.queue = Some(Queue::default());
                Reply::OK
            }
            (Name::Discard, []) if self.is_queueing() => {
                (self.queue, self.watched) = (None, None);
                Reply::OK
            }
            (Name::Exec | Name::Discard, []) => Reply::Error(format!("ERR {name} without MULTI")),
            (Name::Watch, [_, ..]) if self.is_queueing() => {
                Reply::Error("ERR WATCH inside MULTI is not allowed".into())
            }
            (Name::Watch, [key]) if self.watched.as_ref().is_none_or(|(watched, _)| watched == key) => {
                if self.watched.is_none() {
                    let found = fetch(front, key).await?;
                    self.watched = Some((key.clone(), found.map(|found| found.version)));
                }
                Reply::OK
            }
            (Name::Watch, [_, ..]) => Reply::Error(format!("ERR WATCH: {ONE_KEY}")),
            (Name::Unwatch, []) => {
                self.watched = None;
                Reply::OK
            }
            _ => Reply::Error(unknown(word, args)),
        })
    }

    /// `AUTH`, or the error that answers it. Without users there is `default` alone, and any password will do for it
    /// when it comes with the name: clients that are configured with one then work all the same.
    fn login(&mut self, user: Option<&Bytes>, secret: &Bytes) -> Result<Reply, Reply> {
        if user.is_some_and(|user| user.len() > NAME_BYTES_MAX) {
            return Err(Reply::Error("WRONGPASS no user has such a long name".into()));
        }
        let name = user.map(|user| String::from_utf8_lossy(user).into_owned());
        let token = Token::new(secret, name);
        let caller = self.front.access.caller(Some(&token));
        if !matches!(caller, Caller::Stranger(_)) {
            // The first user may be added while this connection is open.
            self.token = Some(token);
            if planted(Bug::KeepLogin) {
                self.front = self.front.for_token(self.token.as_ref());
            }
        }
        match caller {
            Caller::User(_) => {}
            Caller::Anonymous if user.is_none() => return Err(Reply::Error(NO_PASSWORD.into())),
            Caller::Anonymous if user.is_some_and(|user| user == "default") => {}
            Caller::Anonymous => return Err(Reply::Error("WRONGPASS there is no user but default".into())),
            Caller::TooEarly => return Err(Reply::Error("LOADING this node does not know the users yet".into())),
            Caller::Stranger(why) => return Err(Reply::Error(format!("WRONGPASS {why}"))),
        }
        Ok(Reply::OK)
    }

    /// `HELLO [version [AUTH user password] [SETNAME name]]`.
    fn hello(&mut self, args: &[Bytes]) -> Reply {
        let (mut protocol, mut name) = (self.protocol, None);
        let mut args = args.iter();
        match args.next().map(|version| number(version)) {
            None => {}
            Some(Some(version @ (2 | 3))) => protocol = version as u8,
            Some(_) => return Reply::Error("NOPROTO unsupported protocol version".into()),
        }
        while let Some(option) = args.next() {
            match (&option.to_ascii_uppercase()[..], args.next()) {
                (b"SETNAME", Some(text)) if text.len() > NAME_BYTES_MAX => return long_name(text),
                (b"SETNAME", Some(text)) => name = Some(text.clone()),
                (b"AUTH", Some(user)) => {
                    let Some(secret) = args.next() else { return Reply::Error("ERR Syntax error in HELLO".into()) };
                    if let Err(error) = self.login(Some(user), secret) {
                        return error;
                    }
                }
                _ => return Reply::Error("ERR Syntax error in HELLO".into()),
            }
        }
        self.protocol = protocol;
        self.name = name.unwrap_or_else(|| self.name.clone());
        server::hello(self.protocol, self.id)
    }

    fn client(&mut self, args: &[Bytes], rest: &[Bytes]) -> Reply {
        match (&args[0].to_ascii_uppercase()[..], rest) {
            (b"SETNAME", [name]) if name.len() > NAME_BYTES_MAX => long_name(name),
            (b"SETNAME", [name]) => {
                self.name = name.clone();
                Reply::OK
            }
            (b"GETNAME", []) => Reply::text_or_nil(Some(self.name.clone()).filter(|name| !name.is_empty())),
            (b"ID", []) => Reply::Number(self.id as i64),
            (b"SETINFO", [_, _]) | (b"NO-EVICT" | b"NO-TOUCH", [_]) => Reply::OK,
            _ => Reply::Error("ERR unknown subcommand of CLIENT, or wrong number of arguments".into()),
        }
    }

    /// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`.
    async fn scan(&self, batch: &Batch<E>, cursor: &Bytes, options: &[Bytes]) -> Result<Held, Halt> {
        let invalid = |why: &str| Failure::Invalid(why.into());
        let lock = || self.shared.cursors.lock().expect("no holder panics");
        let cursor = number(cursor).and_then(|cursor| u64::try_from(cursor).ok()).ok_or(invalid("invalid cursor"))?;
        let start = lock().get(cursor);
        let start = start.ok_or(invalid("this node does not know the cursor (any more); begin with 0 again"))?;
        let (mut pattern, mut count, mut is_string) = (None, 10, true);
        let (pairs, rest) = options.as_chunks::<2>();
        for [option, value] in pairs {
            match &option.to_ascii_uppercase()[..] {
                b"MATCH" => pattern = Some(value),
                b"COUNT" => {
                    let wanted = number(value).ok_or(invalid("value is not an integer or out of range"))?;
                    count = usize::try_from(wanted).ok().filter(|count| *count > 0).ok_or(invalid("syntax error"))?;
                }
                b"TYPE" => is_string = value.eq_ignore_ascii_case(b"string"),
                _ => return Err(invalid("syntax error").into()),
            }
        }
        if !rest.is_empty() {
            return Err(invalid("syntax error").into());
        }
        let pattern = pattern.map(|pattern| Pattern::new(pattern)).transpose()?;
        let (mut keys, next) = all_keys::page(&batch.front, start, count).await?;
        keys.retain(|key| is_string && pattern.as_ref().is_none_or(|pattern| pattern.matches(key)));
        let mut memory = Tally::default();
        batch.count(&mut memory, keys.iter().map(Bytes::len).sum())?;
        let next = next.map_or(0, |next| lock().add(next));
        let keys = Reply::List(keys.into_iter().map(Reply::Text).collect());
        Ok(Held { reply: Reply::List(vec![Reply::text(next.to_string()), keys]), memory })
    }

    async fn exec(&mut self, batch: &Batch<E>) -> Result<Held, Failure> {
        let queue = self.queue.take().expect("the caller has looked");
        let watched = self.watched.take();
        if queue.is_refused {
            return Ok(Reply::Error("EXECABORT Transaction discarded because of previous errors.".into()).into());
        }
        let on_keys = || queue.commands.iter().flat_map(|(keys, _)| keys);
        let keys = on_keys().map(|(key, _)| key).chain(watched.iter().map(|(key, _)| key));
        let key = match &Vec::from_iter(BTreeSet::from_iter(keys))[..] {
            [] => return Ok(Reply::List(Vec::new()).into()),
            [key] => (*key).clone(),
            _ => return Ok(Reply::Error(format!("ERR nothing is done: {ONE_KEY}")).into()),
        };
        let commands: Vec<_> = on_keys().map(|(_, command)| command.clone()).collect();
        let watched = watched.map(|(_, version)| version);
        let Held { reply, memory } = batch.with_memory(|| batch.all_on_key(&key, &commands, watched)).await?;
        let Reply::List(replies) = reply else { return Ok(reply.into()) };
        let mut replies = replies.into_iter();
        let combined = queue.commands.iter().map(|(keys, combine)| {
            let own = replies.by_ref().take(keys.len()).collect();
            combine.replies(own)
        });
        Ok(Held { reply: Reply::List(combined.collect()), memory })
    }
}

/// Whether this is the first word of a line in an HTTP request.
fn is_http(word: &str) -> bool {
    matches!(word, "POST" | "HOST:")
}

fn long_name(name: &Bytes) -> Reply {
    Reply::Error(format!("ERR name: {} bytes; 0 to {NAME_BYTES_MAX} are valid", name.len()))
}

fn unknown(name: &str, args: &[Bytes]) -> String {
    let shown = args.iter().take(3).map(|arg| format!("'{}' ", String::from_utf8_lossy(&arg[..arg.len().min(64)])));
    let shown: String = shown.collect();
    let name: String = name.chars().take(64).collect();
    format!("ERR unknown command '{name}', or wrong number of arguments, with args beginning with: {shown}")
}
