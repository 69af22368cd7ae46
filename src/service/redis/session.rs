//! The state that a connection keeps between requests, and the handlers of all commands other than plain key commands.

use std::sync::{Arc, Mutex, atomic::Ordering};

use bytes::Bytes;

use super::{
    all_keys,
    batch::{Batch, FREE_BYTES, Halt, Held},
    cursors::{Cursors, Recent, ScanPosition},
    database::Database,
    empty_key,
    glob::Pattern,
    info::{self, Stats},
    multi::{Queue, Watch},
    name::Name,
    observe::{self, Connections, Listed},
    pace::Order,
    parse::{Command, SYNTAX, shown, unknown, word_of},
    resp::Reply,
    script::Scripts,
    sentinel::{self, Addresses},
    server,
    transaction::{Job, Transaction, replies_too_long},
};
use crate::{
    access::{Caller, Token},
    budget::{Full, Share},
    env::Env,
    error::Error,
    front::Front,
    mutex::lock,
    planted,
    types::Role,
    wire::number,
};

/// The maximum length in bytes of a client name or user name, which stays in memory for the lifetime of the connection.
const NAME_BYTES_MAX: usize = 1024;
const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. \
                           Are you sure your configuration is correct?";

/// The state shared by all Redis connections of a node.
pub(super) struct Shared {
    pub cursors: Arc<Cursors>,
    pub scripts: Scripts,
    pub addresses: Addresses,
    pub stats: Stats,
    pub connections: Connections,
    pub order: Order,
}

/// The state of one Redis connection.
pub(super) struct Session<E: Env> {
    shared: Arc<Shared>,
    front: Front<E>,
    id: u64,
    listed: Arc<Mutex<Listed>>,
    /// The name of the most recent command, for `CLIENT LIST`.
    command: Option<Name>,
    name: Bytes,
    protocol: u8,
    queue: Option<Queue>,
    /// The credentials supplied by `AUTH`.
    token: Option<Token>,
    watch: Watch,
    database: Database,
    cursors: Recent,
    /// Whether the previous command was a script that failed with `UNKNOWN`.
    is_script_in_doubt: bool,
    /// Whether the current command has failed with `WRONGPASS`, and still has to be counted as a failed login.
    is_login_rejected: bool,
    is_over: bool,
}

impl<E: Env> Drop for Session<E> {
    fn drop(&mut self) {
        self.shared.stats.open.fetch_sub(1, Ordering::Relaxed);
        self.shared.connections.remove(self.id);
    }
}

impl<E: Env> Session<E> {
    pub fn new(shared: Arc<Shared>, front: Front<E>) -> Self {
        let id = shared.stats.connections.fetch_add(1, Ordering::Relaxed) + 1;
        shared.stats.open.fetch_add(1, Ordering::Relaxed);
        Session {
            listed: shared.connections.add(id, front.client_address(), front.env.now()),
            command: None,
            shared,
            front,
            id,
            name: Bytes::new(),
            protocol: 2,
            queue: None,
            token: None,
            watch: Watch::default(),
            database: Database::default(),
            cursors: Recent::default(),
            is_script_in_doubt: false,
            is_login_rejected: false,
            is_over: false,
        }
    }

    /// Returns a gateway handle for this connection's user. The token is checked again on each call.
    pub fn front(&self) -> Front<E> {
        planted!(KeepLogin if self.has_token() && matches!(self.front.caller(), Caller::User(_)), {
            return self.front.clone();
        });
        self.front.for_token(self.token.as_ref())
    }

    /// Records `command` as the connection's most recent command, for `CLIENT LIST`.
    pub fn note_command(&mut self, command: &Command) {
        if let Command::OnKeys(name, _) | Command::Other(name, _) = command {
            self.command = Some(*name);
        }
    }

    /// Updates this connection's entry in `CLIENT LIST`, and adds `commands` to its command count.
    pub fn publish(&self, front: &Front<E>, commands: u64) {
        let mut listed = lock(&self.listed);
        (listed.active, listed.command, listed.protocol) = (front.env.now(), self.command, self.protocol);
        listed.commands += commands;
        listed.name.clone_from(&self.name);
        if listed.user != front.user() {
            listed.user = front.user().into();
        }
    }

    pub fn stats(&self) -> &Stats {
        &self.shared.stats
    }

    /// Returns the value of the setting `redis.pipeline-order`.
    pub fn order(&self) -> Order {
        self.shared.order
    }

    /// Returns whether `AUTH` has accepted a token.
    pub fn has_token(&self) -> bool {
        self.token.is_some()
    }

    /// Returns whether the previous command was a script that failed with `UNKNOWN`.
    pub fn is_script_in_doubt(&self) -> bool {
        self.is_script_in_doubt
    }

    /// Returns whether the connection must be closed after the current reply.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// Returns the RESP version in use, 2 or 3.
    pub fn protocol(&self) -> u8 {
        self.protocol
    }

    /// Returns whether the connection is inside `MULTI`, so that commands are queued until `EXEC`.
    pub fn is_queueing(&self) -> bool {
        self.queue.is_some()
    }

    /// Returns the memory in bytes used by the queued commands and the watched keys.
    pub fn queued_memory(&self) -> usize {
        self.queue.as_ref().map_or(0, Queue::memory) + self.watch.memory()
    }

    /// Rejects a request with `error`. Inside `MULTI`, this also makes `EXEC` abort the transaction.
    pub fn refuse(&mut self, error: Reply) -> Reply {
        if let Some(queue) = &mut self.queue {
            queue.refuse();
        }
        error
    }

    /// Updates the session after the command `name` has failed. This protects a client that ignores the error, or that
    /// has already pipelined further commands.
    pub fn note_failure(&mut self, name: Name, failure: &Error) {
        match name {
            Name::Watch => self.watch.fail(),
            // Close the connection. The node may be ready a moment later, and would then run the transaction's commands
            // individually.
            Name::Multi if failure.is_transient() => self.is_over = true,
            // The client considers the transaction finished, so its commands must not run as part of the next one.
            Name::Exec | Name::Discard if self.is_queueing() => (self.queue, self.watch) = (None, Watch::default()),
            _ => {}
        }
    }

    /// Rejects `EXISTS` directly after a script with an unknown outcome. When its increment script returns any error,
    /// django-redis increments again with `EXISTS`, `GET` and `SET`, which can count twice and lose concurrent updates.
    /// Closing the connection would also prevent that, but would make redis-py resend the script.
    pub fn stop_fallback(&mut self, command: Command) -> Result<Command, Reply> {
        if std::mem::take(&mut self.is_script_in_doubt) && matches!(command, Command::OnKeys(Name::Exists, _)) {
            // Avoid `LOADING`, which redis-py may retry automatically.
            let why = "the outcome of the script before it is unknown";
            return Err(Reply::Error(format!("NOTDONE the command did not happen, and may be tried again: {why}")));
        }
        Ok(command)
    }

    /// Rejects a command on keys if the client believes that it has selected a database other than 0.
    pub fn check_database(&mut self, command: &Command, batch: &Batch<E>) -> Result<(), Reply> {
        let Err(failure) = self.database.check(command, &batch.front) else { return Ok(()) };
        if let Command::Other(name, _) = command {
            self.note_failure(*name, &failure);
        }
        Err(batch.error(&batch.front.caller().demand(Role::Client).err().unwrap_or(failure)))
    }

    /// Runs a command that cannot be batched with others, or queues it if the connection is inside `MULTI`.
    pub async fn run(&mut self, command: Command, batch: &mut Batch<E>) -> Held {
        use Name::{Discard, Exec, Multi, Quit, Reset};
        if let Command::Other(Name::Select, args) = &command {
            self.database.note_request(&args[0], &batch.front);
        }
        let is_urgent = matches!(command, Command::Other(Exec | Discard | Multi | Name::Watch | Reset | Quit, _));
        if self.is_queueing() && !is_urgent {
            return self.enqueue(command, batch).into();
        }
        let may_write = match &command {
            Command::OnKeys(..) => true,
            Command::Other(name, _) => name.runs_script() || matches!(name, Exec | Name::FlushDb | Name::FlushAll),
            Command::Invalid(_) => false,
        };
        let (name, result) = match command {
            Command::Invalid(why) => return Reply::Error(why).into(),
            Command::OnKeys(name, command) => {
                (name, batch.with_memory(|| batch.transact_one(Job::OnKeys(command.clone()))).await)
            }
            Command::Other(name, args) => (name, self.run_other(name, &args, batch).await),
        };
        self.is_script_in_doubt = name.runs_script() && result.as_ref().is_err_and(Error::is_unknown);
        if let Err(failure) = &result {
            self.note_failure(name, failure);
            if may_write {
                batch.note_failed_write(failure);
            }
        }
        let held = result.unwrap_or_else(|failure| batch.error(&failure).into());
        name.probe(held.reply.is_error());
        if matches!(name, Name::Auth | Name::Hello | Name::Reset) {
            batch.front = self.front();
            if std::mem::take(&mut self.is_login_rejected) {
                self.front.fail_login().await;
            }
        }
        held
    }

    async fn run_other(&mut self, name: Name, args: &[Bytes], batch: &Batch<E>) -> Result<Held, Error> {
        // Close the connection on HTTP input: a web page may be using the browser to send commands to this port.
        if name == Name::Unknown && matches!(&word_of(&args[0])[..], "POST" | "HOST:") {
            self.is_over = true;
            return Ok(Reply::Error("ERR this is HTTP, and the port takes the Redis protocol".into()).into());
        }
        if !matches!(name, Name::Auth | Name::Hello | Name::Quit | Name::Reset) {
            batch.front.caller().demand(Role::Client)?;
        }
        match name {
            Name::Exec if self.is_queueing() => self.exec(batch).await,
            Name::Watch if !self.is_queueing() => self.watch.add(args, batch).await.map(|()| Reply::OK.into()),
            _ if name.is_on_all_keys() => self.on_all_keys(name, args, batch).await,
            _ => match self.job(name, args, batch).await? {
                Job::Answered(reply) => Ok(reply.into()),
                job => batch.with_memory(|| batch.transact_one(job.clone())).await,
            },
        }
    }

    /// Converts a command without key arguments into a job. A script is looked up for later execution, and any other
    /// command is executed immediately.
    async fn job(&mut self, name: Name, args: &[Bytes], batch: &Batch<E>) -> Result<Job, Error> {
        if name == Name::Select {
            self.database.select(&args[0], &batch.front);
        }
        let Shared { scripts, addresses, stats, connections, .. } = &*self.shared;
        Ok(Job::Answered(match name {
            _ if name.runs_script() => match scripts.call(name, args, batch).await.map_err(Halt::into_failure)? {
                Ok(call) => return Ok(Job::Script(call)),
                Err(why) => Reply::Error(why),
            },
            Name::Script => scripts.command(args, batch).await.map_err(Halt::into_failure)?,
            Name::Info => info::info(args, &batch.front, stats, scripts).await,
            Name::Sentinel => sentinel::sentinel(args, addresses, &batch.front).await,
            Name::Client if word_of(&args[0]) == "LIST" => {
                batch.front.caller().demand(Role::Admin)?;
                self.publish(&batch.front, 0);
                connections.list(&args[1..], batch.front.env.now())
            }
            Name::Client if word_of(&args[0]) == "INFO" => {
                self.publish(&batch.front, 0);
                lock(&self.listed).info(self.id, batch.front.env.now())
            }
            Name::Slowlog => {
                batch.front.caller().demand(Role::Admin)?;
                observe::slowlog(args, &batch.front)
            }
            _ => self.without_keys(name, args),
        }))
    }

    fn enqueue(&mut self, command: Command, batch: &Batch<E>) -> Reply {
        let error = match &command {
            Command::Other(Name::Unknown, request) => Reply::Error(unknown(request)),
            // Reject these commands: a transaction cannot lock the whole keyspace, and must run with the permissions of
            // a single user.
            Command::Other(name, _) if name.is_on_all_keys() || matches!(name, Name::Auth | Name::Hello) => {
                Reply::Error(format!("ERR {name} does not work after MULTI"))
            }
            _ if batch.is_uncounted && self.queued_memory() > FREE_BYTES => batch.error(&Error::from(Full)),
            _ => {
                let queue = self.queue.as_mut().expect("the caller has looked");
                if queue.push(command, self.front.limits.body_bytes_max) {
                    return Reply::status("QUEUED");
                }
                Reply::Error("ERR the transaction is too long".into())
            }
        };
        self.refuse(error)
    }

    async fn exec(&mut self, batch: &Batch<E>) -> Result<Held, Error> {
        let watched = std::mem::take(&mut self.watch).into_seen();
        let Some(commands) = self.queue.take().and_then(Queue::into_commands) else {
            return Ok(Reply::Error("EXECABORT Transaction discarded because of previous errors.".into()).into());
        };
        let Some(watched) = watched else {
            // Report a permission error first. A nil reply would make the client retry commands that the user is not
            // allowed to run.
            for command in &commands {
                if let Command::OnKeys(_, command) = command {
                    command
                        .uses()
                        .try_for_each(|(key, key_use)| batch.front.caller().demand_key(key, !key_use.may_write))?;
                }
            }
            return Ok(Reply::NilList.into());
        };
        let name = self.name.clone();
        let is_other_database = self.database.is_other;
        let replies_max = self.front.limits.body_bytes_max;
        let result = async {
            let mut memory = Share::default();
            let jobs = self.jobs(commands, &mut memory, batch).await?;
            let transaction = Transaction { jobs, watched, replies_max };
            batch.with_memory(|| batch.transact(&transaction)).await
        };
        let result = result.await;
        if !matches!(result, Ok(Held { reply: Reply::List(_), .. })) {
            self.name = name;
            self.database.is_other = is_other_database;
        }
        result
    }

    /// Converts the commands queued by `MULTI` into jobs. Commands without keys are executed here, ahead of the others,
    /// so that no reply has to be built after the commit. Their replies are charged to `memory`.
    async fn jobs(&mut self, commands: Vec<Command>, memory: &mut Share, batch: &Batch<E>) -> Result<Vec<Job>, Error> {
        let (mut jobs, mut bytes) = (Vec::with_capacity(commands.len()), 0);
        for command in commands {
            let job = match command {
                Command::OnKeys(_, command) => Job::OnKeys(command),
                Command::Invalid(why) => Job::Answered(Reply::Error(why)),
                Command::Other(name, args) => {
                    batch.in_time(true, self.job(name, &args, batch)).await.map_err(Halt::into_failure)?
                }
            };
            if let Job::Answered(reply) = &job {
                bytes += reply.bytes();
                if bytes > self.front.limits.body_bytes_max {
                    return Err(replies_too_long(self.front.limits.body_bytes_max));
                }
                batch.reserve(&batch.front.budget.requests, memory, bytes.saturating_sub(FREE_BYTES)).await?;
            }
            jobs.push(job);
        }
        Ok(jobs)
    }

    async fn on_all_keys(&self, name: Name, args: &[Bytes], batch: &Batch<E>) -> Result<Held, Error> {
        batch.check_open()?;
        let mut page = Share::default();
        batch.reserve(&batch.front.budget.requests, &mut page, all_keys::PAGE_BYTES).await?;
        let is_mode = |mode: &Bytes| mode.eq_ignore_ascii_case(b"SYNC") || mode.eq_ignore_ascii_case(b"ASYNC");
        match (name, args) {
            (Name::DbSize, _) => all_keys::count(&batch.front).await.map(Held::from),
            (Name::Keys, [pattern]) => {
                let pattern = Pattern::new(pattern)?;
                batch.with_memory(|| all_keys::keys(batch, &pattern)).await
            }
            (Name::Scan, [cursor, options @ ..]) => batch.with_memory(|| self.scan(batch, cursor, options)).await,
            (Name::FlushDb | Name::FlushAll, [] | [_]) if args.iter().all(is_mode) => {
                batch.check_write_order()?;
                all_keys::flush(&batch.front).await.map(Held::from)
            }
            _ => Ok(Reply::Error(SYNTAX.into()).into()),
        }
    }

    fn without_keys(&mut self, name: Name, args: &[Bytes]) -> Reply {
        if let Some(reply) = server::plain(name, args, self.front.env.unix_time()) {
            return reply;
        }
        match (name, args) {
            (Name::Hello, _) => self.hello(args),
            (Name::Auth, [secret]) => self.login(None, secret).unwrap_or_else(|error| error),
            (Name::Auth, [user, secret]) => self.login(Some(user), secret).unwrap_or_else(|error| error),
            (Name::Quit, _) => {
                self.is_over = true;
                Reply::OK
            }
            (Name::Reset, _) => {
                (self.queue, self.watch) = (None, Watch::default());
                (self.token, self.protocol, self.name) = (None, 2, Bytes::new());
                self.database.is_other = false;
                Reply::status("RESET")
            }
            (Name::Client, [subcommand, rest @ ..]) => self.client(&word_of(subcommand), rest),
            // Both are no-ops: every node serves reads and writes, and every read is linearizable.
            (Name::ReadOnly | Name::ReadWrite, _) => Reply::OK,
            (Name::Role, _) => sentinel::role(),
            (Name::Command, _) => server::commands(args),
            (Name::Config, _) => Reply::Map(Vec::new()),
            (Name::Multi, _) if self.is_queueing() => Reply::Error("ERR MULTI calls can not be nested".into()),
            (Name::Multi, _) => {
                self.queue = Some(Queue::default());
                Reply::OK
            }
            (Name::Discard, _) if self.is_queueing() => {
                (self.queue, self.watch) = (None, Watch::default());
                Reply::OK
            }
            (Name::Exec | Name::Discard, _) => Reply::Error(format!("ERR {name} without MULTI")),
            (Name::Watch, _) => Reply::Error("ERR WATCH inside MULTI is not allowed".into()),
            (Name::Unwatch, _) => {
                self.watch = Watch::default();
                Reply::OK
            }
            (Name::Unknown, _) => Reply::Error(unknown(args)),
            _ => Reply::Error(SYNTAX.into()),
        }
    }

    /// Handles `AUTH`, and returns the error reply if it fails. While the cluster has no users, the user `default` is
    /// accepted with any password if the name is given explicitly, so that clients configured with a password still
    /// work.
    fn login(&mut self, user: Option<&Bytes>, secret: &Bytes) -> Result<Reply, Reply> {
        if user.is_some_and(|user| user.len() > NAME_BYTES_MAX) {
            return Err(self.reject_login("no user has such a long name"));
        }
        let name = user.map(|user| String::from_utf8_lossy(user).into_owned());
        let token = Token::new(secret, name);
        let caller = self.front.for_token(Some(&token)).caller().clone();
        if !matches!(caller, Caller::Stranger(_)) {
            // Keep the token even if the cluster has no users: the first user may be added while this connection is
            // open.
            self.token = Some(token);
            planted!(KeepLogin, self.front = self.front.for_token(self.token.as_ref()));
        }
        match caller {
            Caller::User(_) => {}
            Caller::Anonymous if user.is_none() => return Err(Reply::Error(NO_PASSWORD.into())),
            Caller::Anonymous if user.is_some_and(|user| user == "default") => {}
            Caller::Anonymous => return Err(self.reject_login("there is no user but default")),
            Caller::TooEarly(_) => return Err(Reply::Error("LOADING this node is starting".into())),
            Caller::Stranger(why) => return Err(self.reject_login(why)),
        }
        Ok(Reply::OK)
    }

    fn reject_login(&mut self, why: &str) -> Reply {
        self.is_login_rejected = true;
        Reply::Error(format!("WRONGPASS {why}"))
    }

    /// Handles `HELLO [version [AUTH user password] [SETNAME name]]`.
    fn hello(&mut self, args: &[Bytes]) -> Reply {
        let (mut protocol, mut name) = (self.protocol, None);
        let mut args = args.iter();
        match args.next().map(|version| number(version)) {
            None => {}
            Some(Some(version @ (2 | 3))) => protocol = version as u8,
            Some(None) => return Reply::Error("ERR Protocol version is not an integer or out of range".into()),
            Some(_) => return Reply::Error("NOPROTO unsupported protocol version".into()),
        }
        while let Some(option) = args.next() {
            let wrong = || Reply::Error(format!("ERR Syntax error in HELLO option '{}'", shown(option, 64)));
            match (&option.to_ascii_uppercase()[..], args.next()) {
                (b"SETNAME", Some(text)) if text.len() > NAME_BYTES_MAX => return long_name(text),
                (b"SETNAME", Some(text)) => name = Some(text.clone()),
                (b"AUTH", Some(user)) => {
                    let Some(secret) = args.next() else { return wrong() };
                    if let Err(error) = self.login(Some(user), secret) {
                        return error;
                    }
                }
                _ => return wrong(),
            }
        }
        self.protocol = protocol;
        self.name = name.unwrap_or_else(|| self.name.clone());
        server::hello(self.protocol, self.id)
    }

    fn client(&mut self, subcommand: &str, args: &[Bytes]) -> Reply {
        match (subcommand, args) {
            ("SETNAME", [name]) if name.len() > NAME_BYTES_MAX => long_name(name),
            ("SETNAME", [name]) => {
                self.name = name.clone();
                Reply::OK
            }
            ("GETNAME", _) => Reply::text_or_nil(Some(self.name.clone()).filter(|name| !name.is_empty())),
            ("ID", _) => Reply::Number(self.id as i64),
            // The remaining subcommands are no-ops, since the node evicts neither clients nor keys.
            _ => Reply::OK,
        }
    }

    /// Handles `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`.
    async fn scan(&self, batch: &Batch<E>, cursor: &Bytes, options: &[Bytes]) -> Result<Held, Halt> {
        let invalid = |why: &str| Error::invalid(why);
        let cursors = &self.shared.cursors;
        let cursor = number(cursor).and_then(|cursor| u64::try_from(cursor).ok()).ok_or(invalid("invalid cursor"))?;
        let start = cursors.resolve(&batch.front, cursor).await;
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
        let (keys, next) = all_keys::page(&batch.front, pattern.as_ref(), start.key, count).await?;
        let mut keys: Vec<_> = keys.into_iter().map(empty_key::named).collect();
        keys.retain(|key| is_string && pattern.as_ref().is_none_or(|pattern| pattern.matches(key)));
        let mut memory = Share::default();
        batch.count(&mut memory, keys.iter().map(Bytes::len).sum())?;
        let next = next.map_or(0, |key| {
            cursors.issue(&batch.front, ScanPosition { key, restarts: start.restarts }, &self.cursors)
        });
        let keys = Reply::List(keys.into_iter().map(Reply::Text).collect());
        Ok(Held { reply: Reply::List(vec![Reply::text(next.to_string()), keys]), memory })
    }
}

fn long_name(name: &Bytes) -> Reply {
    Reply::Error(format!("ERR name: {} bytes; 0 to {NAME_BYTES_MAX} are valid", name.len()))
}
