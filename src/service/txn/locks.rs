//! Locks that a caller holds while it computes the changes itself, as a Redis script does.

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

/// Keys that a transaction has locked. Dropping it releases them.
pub(crate) struct Locks {
    taken: Taken,
    uses: Vec<(Bytes, KeyUse)>,
    /// The keys as they were when they were locked. No client may learn of them before the commit has succeeded.
    pub seen: BTreeMap<Bytes, Seen>,
    /// When the last key was locked.
    since: Instant,
}

impl<E: Env> Transactions<E> {
    /// Locks ascending keys, and reads them. Waits for keys that other transactions have locked.
    pub async fn lock(&self, uses: Vec<(Bytes, KeyUse)>, deadline: Instant) -> Result<Locks, Error> {
        let may_grow = uses.iter().any(|(_, key_use)| key_use.may_write);
        let (taken, seen) = self.take_once(Wanted { uses: &uses, id: None, may_grow, waits: false, deadline }).await?;
        let seen = uses.iter().map(|(key, _)| key.clone()).zip(seen).collect();
        Ok(Locks { taken, uses, seen, since: self.router.env().now() })
    }

    /// Makes the changes, and releases all keys. Success also shows that the locks have lasted until now. TTLs count
    /// from the moment of [`Locks::seen`], so that a slow script lengthens none that it copies.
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
