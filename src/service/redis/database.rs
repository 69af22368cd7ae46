//! The database that a client believes it has selected. There is only database 0, but Laravel and ioredis go on after a
//! refused `SELECT 1`. They would then read, overwrite and flush the keys of all other programs.

use bytes::Bytes;

use super::{name::Name, parse::Command};
use crate::{env::Env, error::Error, front::Front, log, metrics::RedisEvent, wire::number};

/// The effect of the `SELECT` commands of a connection.
#[derive(Default)]
pub(super) struct Database {
    /// Whether the client may believe that it uses another database.
    pub is_other: bool,
    /// A connection is counted and logged once.
    is_reported: bool,
}

impl Database {
    /// Notes a `SELECT` that is run.
    pub fn select<E: Env>(&mut self, index: &Bytes, front: &Front<E>) {
        self.is_other = false;
        self.note_request(index, front);
    }

    /// Notes a `SELECT` that may be refused before it is run, for instance because the node is starting.
    pub fn note_request<E: Env>(&mut self, index: &Bytes, front: &Front<E>) {
        if number(index) == Some(0) {
            return;
        }
        self.is_other = true;
        if !std::mem::replace(&mut self.is_reported, true) {
            front.count_redis(RedisEvent::SelectRefused);
            log::warn!(
                from = front.client_address(),
                user = front.caller().name(),
                "a Redis client selects a database other than 0, so its commands are refused; set its database to 0"
            );
        }
    }

    /// Refuses a command on the keys of the selected database, if that is not database 0.
    pub fn check<E: Env>(&self, command: &Command, front: &Front<E>) -> Result<(), Error> {
        if !self.is_other || !uses_selected_database(command) {
            return Ok(());
        }
        if matches!(command, Command::Other(Name::FlushDb, _)) {
            front.count_redis(RedisEvent::FlushRefused);
        }
        // phpredis raises an exception for `NOPERM`. For `ERR` it returns false, which hides the advice.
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
        // `FLUSHALL` means all databases, whichever one is selected.
        Command::Invalid(_) | Command::Other(Name::FlushAll, _) => false,
        Command::Other(name, _) => name.is_on_all_keys() || name.runs_script() || *name == Name::Watch,
    }
}
