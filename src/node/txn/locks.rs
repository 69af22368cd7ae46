//! Interactive transactions: the caller holds locks while it computes the changes itself, as a Redis script does.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use matrixkv_base::{
    types::Instant,
    wire::{Change, CommittedKeyChange, KeyUse, ObservedKey},
};

use super::{
    Transactions,
    gather::{AttemptHoldingLocks, LockPlan},
};
use crate::error::Error;

/// The locks that a transaction holds. Dropping this value releases them.
pub(crate) struct HeldLocks {
    txn_attempt: AttemptHoldingLocks,
    key_uses: Vec<(Bytes, KeyUse)>,
    /// The state of the keys when they were locked. It must not be revealed to a client until the commit has succeeded,
    /// because only that proves that the locks were held throughout.
    pub observed_key_states: BTreeMap<Bytes, ObservedKey>,
    /// The time at which the last of these keys was locked.
    locked_at: Instant,
}

impl Transactions {
    /// Locks and reads sorted keys, waiting for any that other transactions have locked.
    pub fn lock(&self, key_uses: Vec<(Bytes, KeyUse)>, deadline: Instant) -> BoxFuture<'_, Result<HeldLocks, Error>> {
        Box::pin(async move {
            let may_use_more_disk = key_uses.iter().any(|(_, key_use)| key_use.may_write);
            let (txn_attempt, observed) = self
                .lock_all_without_write_id(LockPlan {
                    key_uses: &key_uses,
                    key_index_and_write_id: None,
                    may_use_more_disk,
                    waits_for_locks: false,
                    deadline,
                })
                .await?;
            let observed = key_uses.iter().map(|(key, _)| key.clone()).zip(observed).collect();
            Ok(HeldLocks { txn_attempt, key_uses, observed_key_states: observed, locked_at: self.router.env().now() })
        })
    }

    /// Commits `changes` and releases all locks. Success also proves that the locks were held until now. TTLs are
    /// measured from when [`HeldLocks::observed_key_states`] was read, so that a slow script does not extend a TTL that
    /// it copies.
    pub fn commit(&self, locks: HeldLocks, mut changes: BTreeMap<Bytes, Change>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let HeldLocks { txn_attempt, key_uses, observed_key_states: observed, locked_at } = locks;
            let elapsed = self.router.env().now().since(locked_at).as_millis() as u64;
            let settlements = key_uses.into_iter().zip(observed.into_values()).map(|((key, key_use), observed)| {
                let change = key_use
                    .may_write
                    .then(|| changes.remove(&key))
                    .flatten()
                    .map(|change| change.with_ttl_reduced_by(elapsed));
                (key, change.map(|change| CommittedKeyChange::from_change(observed.revision, change)))
            });
            let settlements = settlements.collect();
            if !changes.is_empty() {
                return Err(Error::invalid("a transaction writes a key that it has not locked for writing"));
            }
            self.commit_or_fail(txn_attempt, settlements).await
        })
    }
}
