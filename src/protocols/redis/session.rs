//! The state that a connection keeps between requests, and the handlers of all commands other than plain key commands.

use std::sync::{Arc, Mutex, atomic::Ordering};

use bytes::Bytes;
use matrixkv_base::{mutex::lock, planted, types::Role, wire::parse_integer};
use matrixkv_node::{
    access::{Caller, Token, closed_cluster_error},
    budget::{PoolExhausted, Reservation},
    error::Error,
    gateway::Gateway,
};

use super::{
    all_keys,
    batch::{CommandBatch, CommandError, ReplyWithReservation, UNCHARGED_BUFFER_BYTES_MAX},
    cursors::{RecentCursors, ScanCursors, ScanPosition},
    database::DatabaseSelection,
    empty_key,
    error::InvalidCommand,
    glob::GlobPattern,
    group_limits::PipelineOrder,
    info::{self, RedisPortStats},
    multi::{MultiQueue, WatchedKeys},
    name::CommandName,
    observe::{self, ClientEntry, ClientList},
    parse::{Command, printable_prefix, to_keyword, unknown_command_error},
    resp::Reply,
    script::Scripts,
    sentinel::{self, SentinelAddresses},
    server,
    transaction::{Transaction, TxnCommand, replies_too_long_error},
};

/// The maximum length in bytes of a client name or user name, which stays in memory for the lifetime of the connection.
const NAME_BYTES_MAX: usize = 1024;
const NO_PASSWORD_ERROR: &str = "ERR AUTH <password> called without any password configured for the default user. \
                           Are you sure your configuration is correct?";

/// The state shared by all Redis connections of a node.
pub(super) struct ServerState {
    pub cursors: Arc<ScanCursors>,
    pub scripts: Scripts,
    pub addresses: SentinelAddresses,
    pub stats: RedisPortStats,
    pub connections: ClientList,
    pub pipeline_order: PipelineOrder,
}

/// The state of one Redis connection.
pub(super) struct Session {
    shared: Arc<ServerState>,
    gateway: Gateway,
    id: u64,
    client_entry: Arc<Mutex<ClientEntry>>,
    /// The name of the most recent command, for `CLIENT LIST`.
    last_command: Option<CommandName>,
    name: Bytes,
    resp_version: u8,
    queue: Option<MultiQueue>,
    /// The credentials supplied by `AUTH`.
    auth_token: Option<Token>,
    watched_keys: WatchedKeys,
    database: DatabaseSelection,
    cursors: RecentCursors,
    /// Whether the previous command was a script that failed with the error `UNKNOWN`, which means that it may or may
    /// not have taken effect.
    is_script_outcome_unknown: bool,
    /// Whether the current command has failed with `WRONGPASS`, and still has to be counted as a failed login.
    is_login_rejected: bool,
    should_close: bool,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.shared.stats.open_connections.fetch_sub(1, Ordering::Relaxed);
        self.shared.connections.remove(self.id);
    }
}

impl Session {
    pub fn new(shared: Arc<ServerState>, gateway: Gateway) -> Self {
        let id = shared.stats.accepted_connections.fetch_add(1, Ordering::Relaxed) + 1;
        shared.stats.open_connections.fetch_add(1, Ordering::Relaxed);
        Session {
            client_entry: shared.connections.add(id, gateway.client_address(), gateway.env.now()),
            last_command: None,
            shared,
            gateway,
            id,
            name: Bytes::new(),
            resp_version: 2,
            queue: None,
            auth_token: None,
            watched_keys: WatchedKeys::default(),
            database: DatabaseSelection::default(),
            cursors: RecentCursors::default(),
            is_script_outcome_unknown: false,
            is_login_rejected: false,
            should_close: false,
        }
    }

    /// Returns a gateway handle for this connection's user. The token is checked again on each call.
    pub fn gateway(&self) -> Gateway {
        planted!(KeepPermissionsFromLogin if self.has_token() && matches!(self.gateway.caller(), Caller::User(_)), {
            return self.gateway.clone();
        });
        self.gateway.for_token(self.auth_token.as_ref())
    }

    /// Records `command` as the connection's most recent command, for `CLIENT LIST`.
    pub fn record_command(&mut self, command: &Command) {
        if let Command::OnKeys(name, _) | Command::Other(name, _) = command {
            self.last_command = Some(*name);
        }
    }

    /// Updates this connection's entry in `CLIENT LIST`, and adds `commands` to its command count.
    pub fn update_client_entry(&self, gateway: &Gateway, commands: u64) {
        let mut entry = lock(&self.client_entry);
        (entry.last_active_at, entry.last_command, entry.resp_version) =
            (gateway.env.now(), self.last_command, self.resp_version);
        entry.command_count += commands;
        entry.name.clone_from(&self.name);
        if entry.user != gateway.user() {
            entry.user = gateway.user().into();
        }
    }

    pub fn stats(&self) -> &RedisPortStats {
        &self.shared.stats
    }

    /// Returns the value of the setting `redis.pipeline-order`.
    pub fn pipeline_order(&self) -> PipelineOrder {
        self.shared.pipeline_order
    }

    /// Returns whether `AUTH` has accepted a token.
    pub fn has_token(&self) -> bool {
        self.auth_token.is_some()
    }

    /// Returns whether the previous command was a script that failed with `UNKNOWN`.
    pub fn is_script_outcome_unknown(&self) -> bool {
        self.is_script_outcome_unknown
    }

    /// Returns whether the connection must be closed after the current reply.
    pub fn should_close(&self) -> bool {
        self.should_close
    }

    /// Returns the RESP version in use, 2 or 3.
    pub fn resp_version(&self) -> u8 {
        self.resp_version
    }

    /// Returns whether the connection is inside `MULTI`, so that commands are queued until `EXEC`.
    pub fn is_queueing(&self) -> bool {
        self.queue.is_some()
    }

    /// Returns the memory in bytes used by the queued commands and the watched keys.
    pub fn queued_memory(&self) -> usize {
        self.queue.as_ref().map_or(0, MultiQueue::memory_bytes) + self.watched_keys.memory_bytes()
    }

    /// Rejects a request with `error`. Inside `MULTI`, this also makes `EXEC` abort the transaction.
    pub fn reject_command(&mut self, error: Reply) -> Reply {
        if let Some(queue) = &mut self.queue {
            queue.abort();
        }
        error
    }

    /// Updates the session after the command `name` has failed. For example, a failed `WATCH` makes the next `EXEC`
    /// abort. This keeps a transaction safe even if the client ignores the error, or has already pipelined further
    /// commands.
    pub fn record_failure(&mut self, name: CommandName, failure: &Error) {
        match name {
            CommandName::Watch => self.watched_keys.mark_watch_failed(),
            // Close the connection if `MULTI` fails with a transient error, for example while the node is starting. The
            // commands that the client has pipelined after it might otherwise succeed one by one, outside any
            // transaction.
            CommandName::Multi if failure.is_transient() => self.should_close = true,
            // Clear the queue even though `EXEC` or `DISCARD` has failed. The client considers the transaction
            // finished, so its commands must not run as part of the next one.
            CommandName::Exec | CommandName::Discard if self.is_queueing() => {
                (self.queue, self.watched_keys) = (None, WatchedKeys::default())
            }
            _ => {}
        }
    }

    /// Rejects `EXISTS` directly after a script with an unknown outcome. When its increment script returns any error,
    /// django-redis increments again with `EXISTS`, `GET` and `SET`, which can count twice and lose concurrent updates.
    /// Closing the connection would also prevent that, but would make redis-py resend the script.
    pub fn reject_exists_after_uncertain_script(&mut self, command: Command) -> Result<Command, Reply> {
        if std::mem::take(&mut self.is_script_outcome_unknown)
            && matches!(command, Command::OnKeys(CommandName::Exists, _))
        {
            // Use the error code `NOTDONE` rather than `LOADING`. After `LOADING`, redis-py may automatically resend
            // the `EXISTS`, which would then succeed and let django-redis increment again.
            let reason = "the outcome of the script before it is unknown";
            return Err(Reply::Error(format!("NOTDONE the command did not happen, and may be tried again: {reason}")));
        }
        Ok(command)
    }

    /// Rejects a command on keys if the client believes that it has selected a database other than 0.
    pub fn check_selected_database(&mut self, command: &Command, batch: &CommandBatch) -> Result<(), Reply> {
        let Err(failure) = self.database.check_database_access(command, &batch.gateway) else { return Ok(()) };
        if let Command::Other(name, _) = command {
            self.record_failure(*name, &failure);
        }
        Err(batch.error_reply(&batch.gateway.caller().require_role(Role::Client).err().unwrap_or(failure)))
    }

    /// Runs a command that cannot be batched with others, or queues it if the connection is inside `MULTI`.
    pub async fn run(&mut self, command: Command, batch: &mut CommandBatch) -> ReplyWithReservation {
        use CommandName::{Discard, Exec, Multi, Quit, Reset};
        if let Command::Other(CommandName::Select, args) = &command {
            self.database.record_select_request(&args[0], &batch.gateway);
        }
        let is_never_queued =
            matches!(command, Command::Other(Exec | Discard | Multi | CommandName::Watch | Reset | Quit, _));
        if self.is_queueing() && !is_never_queued {
            return self.queue_in_multi(command, batch).into();
        }
        let may_write = match &command {
            Command::OnKeys(..) => true,
            Command::Other(name, _) => {
                name.runs_script() || matches!(name, Exec | CommandName::FlushDb | CommandName::FlushAll)
            }
            Command::Invalid(_) => false,
        };
        let (name, result) = match command {
            Command::Invalid(reason) => return Reply::from(reason).into(),
            Command::OnKeys(name, command) => (
                name,
                batch.retry_on_memory_shortage(|| batch.run_command_as_txn(TxnCommand::OnKeys(command.clone()))).await,
            ),
            Command::Other(name, args) => (name, self.run_non_key_command(name, &args, batch).await),
        };
        self.is_script_outcome_unknown = name.runs_script() && result.as_ref().is_err_and(Error::is_outcome_unknown);
        if let Err(failure) = &result {
            self.record_failure(name, failure);
            if may_write {
                batch.record_failed_write(failure);
            }
        }
        let reply = result.unwrap_or_else(|failure| batch.error_reply(&failure).into());
        name.record_coverage(reply.reply.is_error());
        if matches!(name, CommandName::Auth | CommandName::Hello | CommandName::Reset) {
            batch.gateway = self.gateway();
            if std::mem::take(&mut self.is_login_rejected) {
                self.gateway.on_failed_login().await;
            }
        }
        reply
    }

    async fn run_non_key_command(
        &mut self,
        name: CommandName,
        args: &[Bytes],
        batch: &CommandBatch,
    ) -> Result<ReplyWithReservation, Error> {
        // Close the connection on HTTP input: a web page may be using the browser to send commands to this port.
        if name == CommandName::Unknown && matches!(&to_keyword(&args[0])[..], "POST" | "HOST:") {
            self.should_close = true;
            return Ok(Reply::Error("ERR this is HTTP, and the port takes the Redis protocol".into()).into());
        }
        if !matches!(name, CommandName::Auth | CommandName::Hello | CommandName::Quit | CommandName::Reset) {
            batch.gateway.caller().require_role(Role::Client)?;
        }
        match name {
            CommandName::Exec if self.is_queueing() => self.exec(batch).await,
            CommandName::Watch if !self.is_queueing() => {
                self.watched_keys.add(args, batch).await.map(|()| Reply::OK.into())
            }
            _ if name.covers_all_keys() => self.run_keyspace_command(name, args, batch).await,
            _ => match self.prepare_txn_command(name, args, batch).await? {
                TxnCommand::PrecomputedReply(reply) => Ok(reply.into()),
                txn_command => batch.retry_on_memory_shortage(|| batch.run_command_as_txn(txn_command.clone())).await,
            },
        }
    }

    /// Converts a command without key arguments into a [`TxnCommand`]. A script is looked up for later execution, and
    /// any other command is executed immediately.
    async fn prepare_txn_command(
        &mut self,
        name: CommandName,
        args: &[Bytes],
        batch: &CommandBatch,
    ) -> Result<TxnCommand, Error> {
        if name == CommandName::Select {
            self.database.select(&args[0], &batch.gateway);
        }
        let ServerState { scripts, addresses, stats, connections, .. } = &*self.shared;
        Ok(TxnCommand::PrecomputedReply(match name {
            _ if name.runs_script() => {
                match scripts.prepare_call(name, args, batch).await.map_err(CommandError::into_failure)? {
                    Ok(call) => return Ok(TxnCommand::Script(call)),
                    Err(reason) => reason.into(),
                }
            }
            CommandName::Script => {
                scripts.handle_script_command(args, batch).await.map_err(CommandError::into_failure)?
            }
            CommandName::Info => info::info(args, &batch.gateway, stats, scripts).await,
            CommandName::Sentinel => sentinel::sentinel(args, addresses, &batch.gateway).await,
            CommandName::Client if to_keyword(&args[0]) == "LIST" => {
                batch.gateway.caller().require_role(Role::Admin)?;
                self.update_client_entry(&batch.gateway, 0);
                connections.list(&args[1..], batch.gateway.env.now())
            }
            CommandName::Client if to_keyword(&args[0]) == "INFO" => {
                self.update_client_entry(&batch.gateway, 0);
                lock(&self.client_entry).info(self.id, batch.gateway.env.now())
            }
            CommandName::Slowlog => {
                batch.gateway.caller().require_role(Role::Admin)?;
                observe::slowlog(args, &batch.gateway)
            }
            _ => self.run_connection_command(name, args),
        }))
    }

    fn queue_in_multi(&mut self, command: Command, batch: &CommandBatch) -> Reply {
        let error = match &command {
            Command::Other(CommandName::Unknown, request) => Reply::Error(unknown_command_error(request)),
            // Inside `MULTI`, reject `AUTH`, `HELLO` and the commands that cover the whole keyspace, such as `KEYS`. A
            // transaction must run with the permissions of a single user, and cannot lock the whole keyspace.
            Command::Other(name, _)
                if name.covers_all_keys() || matches!(name, CommandName::Auth | CommandName::Hello) =>
            {
                Reply::Error(format!("ERR {name} does not work after MULTI"))
            }
            _ if batch.lacks_memory_reservation && self.queued_memory() > UNCHARGED_BUFFER_BYTES_MAX => {
                batch.error_reply(&Error::from(PoolExhausted))
            }
            _ => {
                let queue = self.queue.as_mut().expect("queue_in_multi is only called inside MULTI");
                if queue.push(command, self.gateway.limits.body_bytes_max) {
                    return Reply::status("QUEUED");
                }
                Reply::Error("ERR the transaction is too long".into())
            }
        };
        self.reject_command(error)
    }

    async fn exec(&mut self, batch: &CommandBatch) -> Result<ReplyWithReservation, Error> {
        let watched = std::mem::take(&mut self.watched_keys).into_observed();
        let Some(commands) = self.queue.take().and_then(MultiQueue::into_commands) else {
            return Ok(Reply::Error("EXECABORT Transaction discarded because of previous errors.".into()).into());
        };
        let Some(watched) = watched else {
            // An earlier `WATCH` has failed, so `EXEC` aborts with a nil reply, which makes the client retry. Check the
            // permissions for the queued commands first, so that a user who may not run them gets an error instead of
            // retrying.
            for command in &commands {
                if let Command::OnKeys(_, command) = command {
                    command.key_uses().try_for_each(|(key, key_use)| {
                        batch.gateway.caller().require_key_access(key, !key_use.may_write)
                    })?;
                }
            }
            return Ok(Reply::NilList.into());
        };
        let name = self.name.clone();
        let is_other_database = self.database.is_other_database_selected;
        let reply_bytes_max = self.gateway.limits.body_bytes_max;
        let result = async {
            let mut memory = Reservation::default();
            let txn_commands = self.prepare_txn_commands(commands, &mut memory, batch).await?;
            let transaction = Transaction { txn_commands, watched, reply_bytes_max };
            batch.retry_on_memory_shortage(|| batch.transact(&transaction)).await
        };
        let result = result.await;
        if !matches!(result, Ok(ReplyWithReservation { reply: Reply::List(_), .. })) {
            self.name = name;
            self.database.is_other_database_selected = is_other_database;
        }
        result
    }

    /// Converts the commands queued by `MULTI` into [`TxnCommand`]s. Commands without keys are executed here, ahead of
    /// the others, so that no reply has to be built after the commit. Their replies are charged to `memory`.
    async fn prepare_txn_commands(
        &mut self,
        commands: Vec<Command>,
        memory: &mut Reservation,
        batch: &CommandBatch,
    ) -> Result<Vec<TxnCommand>, Error> {
        let mut txn_commands = Vec::with_capacity(commands.len());
        let mut bytes = 0;
        for command in commands {
            let txn_command = match command {
                Command::OnKeys(_, command) => TxnCommand::OnKeys(command),
                Command::Invalid(reason) => TxnCommand::PrecomputedReply(reason.into()),
                Command::Other(name, args) => batch
                    .with_deadline(true, self.prepare_txn_command(name, &args, batch))
                    .await
                    .map_err(CommandError::into_failure)?,
            };
            if let TxnCommand::PrecomputedReply(reply) = &txn_command {
                bytes += reply.bytes();
                if bytes > self.gateway.limits.body_bytes_max {
                    return Err(replies_too_long_error(self.gateway.limits.body_bytes_max));
                }
                batch
                    .wait_to_reserve_memory(
                        &batch.gateway.resource_pools.request_body_bytes,
                        memory,
                        bytes.saturating_sub(UNCHARGED_BUFFER_BYTES_MAX),
                    )
                    .await?;
            }
            txn_commands.push(txn_command);
        }
        Ok(txn_commands)
    }

    async fn run_keyspace_command(
        &self,
        name: CommandName,
        args: &[Bytes],
        batch: &CommandBatch,
    ) -> Result<ReplyWithReservation, Error> {
        batch.ensure_port_open()?;
        let mut page = Reservation::default();
        batch
            .wait_to_reserve_memory(
                &batch.gateway.resource_pools.request_body_bytes,
                &mut page,
                all_keys::SCAN_PAGE_BYTES_MAX,
            )
            .await?;
        let is_mode = |mode: &Bytes| mode.eq_ignore_ascii_case(b"SYNC") || mode.eq_ignore_ascii_case(b"ASYNC");
        match (name, args) {
            (CommandName::DbSize, _) => all_keys::count_all_keys(&batch.gateway).await.map(ReplyWithReservation::from),
            (CommandName::Keys, [pattern]) => {
                let pattern = GlobPattern::new(pattern)?;
                batch.retry_on_memory_shortage(|| all_keys::keys(batch, &pattern)).await
            }
            (CommandName::Scan, [cursor, options @ ..]) => {
                batch.retry_on_memory_shortage(|| self.scan(batch, cursor, options)).await
            }
            (CommandName::FlushDb | CommandName::FlushAll, [] | [_]) if args.iter().all(is_mode) => {
                batch.ensure_no_failed_write()?;
                all_keys::flush_db(&batch.gateway).await.map(ReplyWithReservation::from)
            }
            _ => Ok(Reply::from(InvalidCommand::Syntax).into()),
        }
    }

    fn run_connection_command(&mut self, name: CommandName, args: &[Bytes]) -> Reply {
        if let Some(reply) = server::stateless_reply(name, args, self.gateway.env.unix_time()) {
            return reply;
        }
        match (name, args) {
            (CommandName::Hello, _) => self.hello(args),
            (CommandName::Auth, [secret]) => self.login(None, secret).unwrap_or_else(|error| error),
            (CommandName::Auth, [user, secret]) => self.login(Some(user), secret).unwrap_or_else(|error| error),
            (CommandName::Quit, _) => {
                self.should_close = true;
                Reply::OK
            }
            (CommandName::Reset, _) => {
                (self.queue, self.watched_keys) = (None, WatchedKeys::default());
                (self.auth_token, self.resp_version, self.name) = (None, 2, Bytes::new());
                self.database.is_other_database_selected = false;
                Reply::status("RESET")
            }
            (CommandName::Client, [subcommand, rest @ ..]) => self.client_command(&to_keyword(subcommand), rest),
            // `READONLY` and `READWRITE` are no-ops: every node serves reads and writes, and every read is
            // linearizable.
            (CommandName::ReadOnly | CommandName::ReadWrite, _) => Reply::OK,
            (CommandName::Role, _) => sentinel::role_reply(),
            (CommandName::Command, _) => server::command_reply(args),
            (CommandName::Config, _) => Reply::Map(Vec::new()),
            (CommandName::Multi, _) if self.is_queueing() => Reply::Error("ERR MULTI calls can not be nested".into()),
            (CommandName::Multi, _) => {
                self.queue = Some(MultiQueue::default());
                Reply::OK
            }
            (CommandName::Discard, _) if self.is_queueing() => {
                (self.queue, self.watched_keys) = (None, WatchedKeys::default());
                Reply::OK
            }
            (CommandName::Exec | CommandName::Discard, _) => Reply::Error(format!("ERR {name} without MULTI")),
            (CommandName::Watch, _) => Reply::Error("ERR WATCH inside MULTI is not allowed".into()),
            (CommandName::Unwatch, _) => {
                self.watched_keys = WatchedKeys::default();
                Reply::OK
            }
            (CommandName::Unknown, _) => Reply::Error(unknown_command_error(args)),
            _ => Reply::from(InvalidCommand::Syntax),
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
        let caller = self.gateway.for_token(Some(&token)).caller().clone();
        if !matches!(caller, Caller::Unauthenticated(_)) {
            // Keep the token even if the cluster has no users: the first user may be added while this connection is
            // open.
            self.auth_token = Some(token);
            planted!(KeepPermissionsFromLogin, self.gateway = self.gateway.for_token(self.auth_token.as_ref()));
        }
        match caller {
            Caller::User(_) => {}
            Caller::Anonymous if user.is_none() => return Err(Reply::Error(NO_PASSWORD_ERROR.into())),
            Caller::Anonymous if user.is_some_and(|user| user == "default") => {}
            Caller::Anonymous => return Err(self.reject_login("there is no user but default")),
            Caller::NotReady(_) => return Err(Reply::Error("LOADING this node is starting".into())),
            Caller::ClusterClosed => return Err(Reply::Error(format!("LOADING {}", closed_cluster_error()))),
            Caller::Unauthenticated(reason) => return Err(self.reject_login(reason)),
        }
        Ok(Reply::OK)
    }

    fn reject_login(&mut self, reason: &str) -> Reply {
        self.is_login_rejected = true;
        Reply::Error(format!("WRONGPASS {reason}"))
    }

    /// Handles `HELLO [version [AUTH user password] [SETNAME name]]`.
    fn hello(&mut self, args: &[Bytes]) -> Reply {
        let mut resp_version = self.resp_version;
        let mut name = None;
        let mut args = args.iter();
        match args.next().map(|version| parse_integer(version)) {
            None => {}
            Some(Some(version @ (2 | 3))) => resp_version = version as u8,
            Some(None) => return Reply::Error("ERR Protocol version is not an integer or out of range".into()),
            Some(_) => return Reply::Error("NOPROTO unsupported protocol version".into()),
        }
        while let Some(option) = args.next() {
            let syntax_error =
                || Reply::Error(format!("ERR Syntax error in HELLO option '{}'", printable_prefix(option, 64)));
            match (&option.to_ascii_uppercase()[..], args.next()) {
                (b"SETNAME", Some(text)) if text.len() > NAME_BYTES_MAX => return name_too_long_error(text),
                (b"SETNAME", Some(text)) => name = Some(text.clone()),
                (b"AUTH", Some(user)) => {
                    let Some(secret) = args.next() else { return syntax_error() };
                    if let Err(error) = self.login(Some(user), secret) {
                        return error;
                    }
                }
                _ => return syntax_error(),
            }
        }
        self.resp_version = resp_version;
        self.name = name.unwrap_or_else(|| self.name.clone());
        server::hello_reply(self.resp_version, self.id)
    }

    fn client_command(&mut self, subcommand: &str, args: &[Bytes]) -> Reply {
        match (subcommand, args) {
            ("SETNAME", [name]) if name.len() > NAME_BYTES_MAX => name_too_long_error(name),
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
    async fn scan(
        &self,
        batch: &CommandBatch,
        cursor: &Bytes,
        options: &[Bytes],
    ) -> Result<ReplyWithReservation, CommandError> {
        let invalid = |reason: &str| Error::invalid(reason);
        let cursors = &self.shared.cursors;
        let cursor =
            parse_integer(cursor).and_then(|cursor| u64::try_from(cursor).ok()).ok_or(invalid("invalid cursor"))?;
        let start = cursors.resolve(&batch.gateway, cursor).await;
        let start = start.ok_or(invalid("this node does not know the cursor (any more); begin with 0 again"))?;
        let mut pattern = None;
        let mut count = 10;
        let mut is_string = true;
        let (pairs, rest) = options.as_chunks::<2>();
        for [option, value] in pairs {
            match &option.to_ascii_uppercase()[..] {
                b"MATCH" => pattern = Some(value),
                b"COUNT" => {
                    let wanted = parse_integer(value).ok_or(invalid("value is not an integer or out of range"))?;
                    count = usize::try_from(wanted).ok().filter(|count| *count > 0).ok_or(invalid("syntax error"))?;
                }
                b"TYPE" => is_string = value.eq_ignore_ascii_case(b"string"),
                _ => return Err(invalid("syntax error").into()),
            }
        }
        if !rest.is_empty() {
            return Err(invalid("syntax error").into());
        }
        let pattern = pattern.map(|pattern| GlobPattern::new(pattern)).transpose()?;
        let (keys, next) = all_keys::scan_page(&batch.gateway, pattern.as_ref(), start.key, count).await?;
        let mut keys: Vec<_> = keys.into_iter().map(empty_key::to_client_key).collect();
        keys.retain(|key| is_string && pattern.as_ref().is_none_or(|pattern| pattern.matches(key)));
        let mut memory = Reservation::default();
        batch.try_reserve_reply(&mut memory, keys.iter().map(Bytes::len).sum())?;
        let next = next.map_or(0, |key| {
            cursors.issue(&batch.gateway, ScanPosition { key, restart_count: start.restart_count }, &self.cursors)
        });
        let keys = Reply::List(keys.into_iter().map(Reply::BulkString).collect());
        Ok(ReplyWithReservation { reply: Reply::List(vec![Reply::text(next.to_string()), keys]), memory })
    }
}

fn name_too_long_error(name: &Bytes) -> Reply {
    Reply::Error(format!("ERR name: {} bytes; the maximum is {NAME_BYTES_MAX}", name.len()))
}
