//! The requests that several commands of a Redis pipeline share. Each is tried once, since its sender can fall back to
//! fewer commands.

use bytes::Bytes;

use super::{Front, subject::Subject};
use crate::{
    env::Env,
    error::Error,
    etcd_layer::rows::is_reserved_key,
    txn::{Length, Looked},
    types::ShardId,
    wire::{KEYS_MAX, Program, StepResult, encoded_bytes},
};

impl<E: Env> Front<E> {
    /// The shard of each key, by the routes of one moment. So equal keys have the same shard.
    pub(crate) fn shards_of<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) -> Vec<Option<ShardId>> {
        let routes = self.router.routes();
        keys.map(|key| routes.find_before(key).map(|route| route.shard.id)).collect()
    }

    /// Whether the requests of this file take the caller's use of `key`.
    pub(crate) fn may_share_request(&self, key: &[u8], is_read: bool) -> bool {
        !is_reserved_key(key) && self.caller.demand_key(key, is_read).is_ok()
    }

    /// Reads ascending keys once, without locks. The flag of a key asks for its value. It fails if the values have more
    /// than `bytes_max`.
    pub(crate) async fn look_once(&self, keys: &[(Bytes, bool)], bytes_max: usize) -> Result<Looked, Error> {
        self.check_keys(keys.iter().map(|(key, _)| (key, false)), KEYS_MAX)?;
        refuse_reserved(keys.last().map(|(key, _)| key))?;
        let subject = Subject(keys.first().map(|(key, _)| key.clone()).unwrap_or_default(), 0);
        let bytes = |looked: &Looked| encoded_bytes(&looked.seen);
        self.measured_on("txn", subject, bytes, self.transactions.look_once(keys, bytes_max)).await
    }

    /// Tries a program once, and gives the results of the steps that are done: none after a conflict or a failed
    /// condition. If it `is_stepwise`, each step is a write of its own, and the shard may stop after any of them.
    pub(crate) async fn write_once(&self, program: Program, is_stepwise: bool) -> Result<Vec<StepResult>, Error> {
        let run = self.transactions.prepare(program, None, Length::Once, |program, uses| {
            refuse_reserved(uses.last().map(|(key, _)| *key))?;
            self.check_program(program, uses, KEYS_MAX)
        })?;
        let subject = Subject(run.keys().next().cloned().unwrap_or_default(), run.program().bytes());
        self.measured_on("txn", subject, encoded_bytes, self.transactions.run_once(run, is_stepwise)).await
    }
}

/// The range of the etcd layer follows all other keys, and needs the guard of a single command.
fn refuse_reserved(last_key: Option<&Bytes>) -> Result<(), Error> {
    if last_key.is_some_and(|key| is_reserved_key(key)) {
        return Err(Error::invalid("a key in the range of the etcd layer cannot share a request"));
    }
    Ok(())
}
