//! Issues the ids of this node's transaction attempts, and tracks the attempts that are still in progress.
//!
//! Invariant: no id is issued twice. Numbers only increase, and each start of the node has a new incarnation
//! (asserted).

use std::collections::BTreeSet;

use bytes::Bytes;
use matrixkv_base::{
    invariant::invariant,
    types::{Incarnation, StoreId},
    wire::{LockOwner, TxnId},
};

/// The transaction attempts that this node is coordinating.
#[derive(Default)]
pub(super) struct ActiveAttempts {
    pub incarnation: Incarnation,
    last_attempt_number: u64,
    /// The `TxnId::number` of each transaction attempt in progress.
    attempt_numbers: BTreeSet<u64>,
}

impl ActiveAttempts {
    /// Issues an id like [`Self::issue_lock_owner`], for an attempt that takes locks. The attempt stays active until
    /// [`Self::end`].
    pub fn begin<T>(
        &mut self,
        store: StoreId,
        keys: &[(Bytes, T)],
        index: usize,
        primary_bytes_max: usize,
    ) -> LockOwner {
        let owner = self.issue_lock_owner(store, keys, index, primary_bytes_max);
        assert!(self.attempt_numbers.insert(owner.id.number), "attempt number issued twice");
        owner
    }

    /// Issues a transaction id and a key for its primary lock, which differs from all of `keys`. The key is
    /// `keys[index]` plus a suffix, so it normally sorts directly after that key. If it would exceed
    /// `primary_bytes_max`, only a prefix of `keys[index]` is used.
    pub fn issue_lock_owner<T>(
        &mut self,
        store: StoreId,
        keys: &[(Bytes, T)],
        index: usize,
        primary_bytes_max: usize,
    ) -> LockOwner {
        let (preceding_key, _) = &keys[index];
        loop {
            self.last_attempt_number += 1;
            let id = TxnId { number: self.last_attempt_number, store, incarnation: self.incarnation };
            invariant!(
                self.attempt_numbers.last() < Some(&id.number),
                "the number of attempt {id} is not above all earlier ones"
            );
            // The key of the primary lock is one of the transaction's keys followed by this suffix. The zero byte makes
            // the lock sort right after that key, and so keeps both in the same shard. Without the zero byte, a shard
            // boundary at `count 2` would separate the key `count` from its primary locks.
            let name = format!("\0!txn.{id}");
            let kept = preceding_key.len().min(primary_bytes_max.saturating_sub(name.len()));
            let primary = Bytes::from([&preceding_key[..kept], name.as_bytes()].concat());
            if keys.iter().all(|(key, _)| *key != primary) {
                break LockOwner { id, primary };
            }
        }
    }

    /// Ensures that this node numbers its later transaction attempts above `fence`. Called when a shard reports that it
    /// rejects the primary lock of any attempt from this node with a number up to `fence`.
    pub fn skip_attempt_numbers_through(&mut self, fence: u64) {
        self.last_attempt_number = self.last_attempt_number.max(fence);
    }

    /// Marks an attempt as finished, after which any node may resolve the locks that it has left behind.
    pub fn end(&mut self, number: u64) {
        let was_active = self.attempt_numbers.remove(&number);
        invariant!(was_active, "attempt {number} ended twice");
    }

    pub fn count(&self) -> usize {
        self.attempt_numbers.len()
    }

    /// Returns whether the attempt `id` was started by this incarnation of `store` and is still in progress.
    pub fn contains(&self, store: StoreId, id: TxnId) -> bool {
        (id.store, id.incarnation) == (store, self.incarnation) && self.attempt_numbers.contains(&id.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: StoreId = StoreId(1);
    const KEY: (Bytes, ()) = (Bytes::from_static(b"k"), ());

    #[test]
    fn attempt_is_active_in_its_incarnation_until_it_ends() {
        let mut active = ActiveAttempts::default();
        let id = active.begin(STORE, &[KEY], 0, 100).id;
        assert!(active.contains(STORE, id));
        assert!(!active.contains(StoreId(2), id));
        assert!(!active.contains(STORE, TxnId { incarnation: Incarnation(7), ..id }));
        active.end(id.number);
        assert!(!active.contains(STORE, id));
    }

    #[test]
    fn primary_key_sorts_directly_after_its_key() {
        let primary = ActiveAttempts::default().begin(STORE, &[KEY], 0, 100).primary;
        assert!(primary > "k" && primary < "k\x01", "{primary:?}");
    }

    #[test]
    fn txn_numbers_skip_rejected_numbers_and_colliding_primary_keys() {
        let first_primary = ActiveAttempts::default().begin(STORE, &[KEY], 0, 100).primary;
        let mut active = ActiveAttempts::default();
        assert_eq!(active.begin(STORE, &[KEY, (first_primary, ())], 0, 100).id.number, 2);
        active.skip_attempt_numbers_through(9);
        active.skip_attempt_numbers_through(4);
        assert_eq!(active.begin(STORE, &[KEY], 0, 100).id.number, 10);
    }
}
