//! Interactive transactions: the caller holds locks while it computes the changes itself, as a Redis script does.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Transactions,
    gather::{Taken, Wanted},
};
use crate::{
    env::Env,
    error::Error,
    types::Instant,
    wire::{Change, Effect, KeyUse, Seen},
};

/// The locks that a transaction holds. Dropping this value releases them.
pub(crate) struct Locks {
    taken: Taken,
    uses: Vec<(Bytes, KeyUse)>,
    /// The state of the keys when they were locked. It must not be revealed to a client until the commit has succeeded.
    pub seen: BTreeMap<Bytes, Seen>,
    /// When the last key was locked.
    since: Instant,
}

impl<E: Env> Transactions<E> {
    /// Locks and reads sorted keys, waiting for any that other transactions have locked.
    pub async fn lock(&self, uses: Vec<(Bytes, KeyUse)>, deadline: Instant) -> Result<Locks, Error> {
        let may_grow = uses.iter().any(|(_, key_use)| key_use.may_write);
        let (taken, seen) = self.take_once(Wanted { uses: &uses, id: None, may_grow, waits: false, deadline }).await?;
        let seen = uses.iter().map(|(key, _)| key.clone()).zip(seen).collect();
        Ok(Locks { taken, uses, seen, since: self.router.env().now() })
    }

    /// Commits `changes` and releases all locks. Success also proves that the locks were held until now. TTLs are
    /// measured from when [`Locks::seen`] was read, so that a slow script does not extend a TTL that it copies.
    pub async fn commit(&self, locks: Locks, mut changes: BTreeMap<Bytes, Change>) -> Result<(), Error> {
        let Locks { taken, uses, seen, since } = locks;
        let passed = self.router.env().now().since(since).as_millis() as u64;
        let settlements = uses.into_iter().zip(seen.into_values()).map(|((key, key_use), seen)| {
            let change = key_use.may_write.then(|| changes.remove(&key)).flatten().map(|change| change.after(passed));
            (key, change.map(|change| Effect::of(seen.revision, change)))
        });
        let settlements = settlements.collect();
        if !changes.is_empty() {
            return Err(Error::invalid("a transaction writes a key that it has not locked for that"));
        }
        self.end(taken, settlements).await
    }
}
