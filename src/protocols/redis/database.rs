//! Tracks which database a client believes it has selected. Only database 0 exists, but Laravel and ioredis continue
//! after a rejected `SELECT 1`. They would then read, overwrite and flush the keys of all other applications.

use bytes::Bytes;
use matrixkv_base::{log, wire::parse_integer};
use matrixkv_node::{error::Error, gateway::Gateway, metrics::RedisMetricEvent};

use super::{name::CommandName, parse::Command};

/// Tracks whether a Redis client has tried to `SELECT` a database other than 0, the only one that exists.
#[derive(Default)]
pub(super) struct DatabaseSelection {
    /// Whether the client's last `SELECT` named a database other than 0. That command was rejected, but the client may
    /// have ignored the error and believe that it is using the other database.
    pub is_other_database_selected: bool,
    /// Whether this connection's rejected `SELECT` has already been logged and counted in the metrics.
    is_rejection_logged: bool,
}

impl DatabaseSelection {
    /// Records that the client executes a `SELECT` of the database `index`, which replaces any earlier selection.
    pub fn select(&mut self, index: &Bytes, gateway: &Gateway) {
        self.is_other_database_selected = false;
        self.record_select_request(index, gateway);
    }

    /// Marks the connection as having selected another database, unless `index` is 0. Called as soon as a `SELECT` is
    /// received, so that later commands do not access database 0 even if the `SELECT` is rejected without being
    /// executed, for example while the node is starting.
    pub fn record_select_request(&mut self, index: &Bytes, gateway: &Gateway) {
        if parse_integer(index) == Some(0) {
            return;
        }
        self.is_other_database_selected = true;
        if !std::mem::replace(&mut self.is_rejection_logged, true) {
            gateway.record_redis_event(RedisMetricEvent::SelectRefused);
            log::warn!(
                from = gateway.client_address(),
                user = gateway.caller().name(),
                "a Redis client selects a database other than 0, so its commands are refused; set its database to 0"
            );
        }
    }

    /// Rejects a command that accesses the selected database, unless that is database 0.
    pub fn check_database_access(&self, command: &Command, gateway: &Gateway) -> Result<(), Error> {
        if !self.is_other_database_selected || !uses_selected_database(command) {
            return Ok(());
        }
        if matches!(command, Command::Other(CommandName::FlushDb, _)) {
            gateway.record_redis_event(RedisMetricEvent::FlushRefused);
        }
        // Reply with the error code `NOPERM`, for which the PHP client phpredis raises an exception. For the code `ERR`
        // it only returns false, so the application would not see the message.
        Err(Error::denied(
            "nothing is done: SELECT was refused, so this would use database 0, which all clients share. Give this \
             client a user that may write only its own prefix, and set its database to 0 (REDIS_CACHE_DB in Laravel, \
             db in ioredis, or /0 in the URL), or send SELECT 0",
        ))
    }
}

fn uses_selected_database(command: &Command) -> bool {
    match command {
        Command::OnKeys(..) => true,
        // `FLUSHALL` applies to all databases, regardless of which one is selected.
        Command::Invalid(_) | Command::Other(CommandName::FlushAll, _) => false,
        Command::Other(name, _) => name.covers_all_keys() || name.runs_script() || *name == CommandName::Watch,
    }
}
