//! Cleans up after transaction attempts: writes the secondary keys, releases the locks, and removes the primary locks.
//! The client waits for these writes only if they start a TTL, so the cleanup of fast-path transactions can be batched.
//!
//! Invariants:
//! - the primary lock of a committed transaction is removed only after all its writes, since a lock whose primary lock
//!   is missing is treated as aborted (test `readers_reach_one_shard_late`);
//! - cleanup runs in a different task than the request, so it completes even if the client disconnects (test
//!   `a_client_that_vanishes_leaves_all_or_nothing_and_no_lock`);
//! - a command batches only transactions of the same shard, so a shard that is down does not delay other shards (by
//!   construction).

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use matrixkv_base::{
    buggify::buggify,
    invariant::invariant,
    mutex::lock,
    probe::probe,
    threshold::{Threshold, threshold},
    wire::{Change, KeysToUnlock, LockOwner, PROGRAM_KEYS_MAX, TxnId, TxnOp, TxnReply, encoded_size_bytes},
};
use tokio::sync::{mpsc, oneshot};

use super::{active::ActiveAttempts, unexpected_reply};
use crate::{error::Error, router::Router};

/// The maximum number of shards to which a transaction sends requests concurrently.
pub(super) const CONCURRENT_SHARD_REQUESTS_MAX: Threshold<usize> = threshold!("transaction-shards", 64);
/// How long the writes to a committed transaction's secondary keys wait for the node's next request, in order to share
/// its disk sync. If they were sent immediately, that request would have to wait for their sync.
const SECONDARY_WRITE_BATCH_DELAY: Duration = Duration::from_millis(1);
/// The maximum size in bytes of a command that writes and unlocks the keys of several committed transactions.
const SECONDARY_WRITE_BATCH_BYTES_MAX: Threshold<u64> = threshold!("shared-command-bytes", 64 << 10);
/// How long the primary locks of finished transactions are collected before one command removes them. No request waits
/// for their removal.
const PRIMARY_REMOVAL_DELAY: Duration = Duration::from_millis(20);

/// The cleanup that remains after a transaction attempt.
pub(super) enum AttemptCleanup {
    /// The attempt has not committed and never will, so unlock these keys.
    Release(Vec<Bytes>),
    /// It is unknown whether the attempt has committed. Determine that from the transaction's primary lock, and resolve
    /// the locks on these keys accordingly.
    ResolveUnknownOutcome(Vec<Bytes>),
    /// The transaction has committed, so apply its writes to these keys and unlock them. The boolean says whether the
    /// transaction's primary lock still has to be removed too.
    SettleCommitted(KeysToUnlock, bool),
    /// A single [`TxnOp::Commit`] (the fast path) has committed the transaction. Apply its writes to these keys, which
    /// it locked before that command, and unlock them. This may be batched with the cleanup of other transactions.
    ApplyAndUnlockInBatch(KeysToUnlock),
    /// The transaction has committed, and its primary lock still exists. Write and unlock these keys while the client
    /// waits, and then drop the sender to notify the client.
    ApplyAndUnlockThenNotify(KeysToUnlock, oneshot::Sender<()>),
}

/// The channel through which finished transaction attempts are handed to a background task that releases their
/// remaining locks. That task runs as long as any sender exists.
pub(super) type CleanupSender = mpsc::UnboundedSender<(LockOwner, AttemptCleanup)>;

/// Performs the cleanup of this node's transaction attempts in the background.
pub(super) struct TxnCleanupWorker {
    router: Router,
    active_attempts: Arc<Mutex<ActiveAttempts>>,
    cleanup_sender: Mutex<Option<mpsc::WeakUnboundedSender<(LockOwner, AttemptCleanup)>>>,
    /// The committed transactions whose secondary keys wait to be written and unlocked in a batch. Each entry starts
    /// with the transaction's first secondary key, by which the entries are grouped into shards.
    pending_settlements: Mutex<Vec<(Bytes, (LockOwner, KeysToUnlock))>>,
    /// The primary locks that are queued for removal, each as its key and transaction id. These transactions have
    /// already written and unlocked all their other keys.
    primary_locks_to_remove: Mutex<Vec<(Bytes, TxnId)>>,
}

impl TxnCleanupWorker {
    pub fn new(router: Router, active_attempts: Arc<Mutex<ActiveAttempts>>) -> TxnCleanupWorker {
        TxnCleanupWorker {
            router,
            active_attempts,
            cleanup_sender: Mutex::default(),
            pending_settlements: Mutex::default(),
            primary_locks_to_remove: Mutex::default(),
        }
    }

    /// Returns the number of transactions whose cleanup is queued to be sent in a batch: either the writes to their
    /// secondary keys, or the removal of their primary lock.
    pub fn queued_count(&self) -> usize {
        lock(&self.pending_settlements).len() + lock(&self.primary_locks_to_remove).len()
    }

    /// Returns the channel through which a new attempt submits its cleanup. Spawns the receiving task if none is
    /// running.
    pub fn cleanup_sender(self: &Arc<Self>) -> CleanupSender {
        let mut known = lock(&self.cleanup_sender);
        known.as_ref().and_then(|sender| sender.upgrade()).unwrap_or_else(|| {
            let ((sender, mut receiver), worker) = (mpsc::unbounded_channel(), self.clone());
            *known = Some(sender.downgrade());
            self.router.env().spawn("ends of transactions", async move {
                while let Some((owner, cleanup)) = receiver.recv().await {
                    worker.start_cleanup(owner, cleanup);
                }
            });
            sender
        })
    }

    fn start_cleanup(self: &Arc<Self>, owner: LockOwner, cleanup: AttemptCleanup) {
        let is_one_shard = |keys: &KeysToUnlock| {
            keys.first()
                .zip(keys.last())
                .is_some_and(|((first, _), (last, _))| self.router.are_in_same_shard(first, last))
        };
        match cleanup {
            AttemptCleanup::ApplyAndUnlockInBatch(keys) if is_one_shard(&keys) => {
                let mut pending = lock(&self.pending_settlements);
                pending.push((keys[0].0.clone(), (owner, keys)));
                if pending.len() == 1 {
                    self.router.env().spawn("end of a transaction", self.clone().commit_queued_secondaries());
                }
            }
            cleanup => self.router.env().spawn("end of a transaction", self.clone().clean_up(owner, cleanup)),
        }
    }

    async fn clean_up(self: Arc<Self>, owner: LockOwner, cleanup: AttemptCleanup) {
        // Ignore errors. If the cleanup fails, the leaders of the shards with the locked keys will eventually have the
        // transaction resolved.
        let _ = match cleanup {
            AttemptCleanup::Release(keys) => self.apply_and_unlock(owner.id, keys_to_unlock_without_writes(keys)).await,
            AttemptCleanup::ResolveUnknownOutcome(keys) => self.resolve(&owner, keys).await.map(drop),
            AttemptCleanup::SettleCommitted(keys, has_primary) => {
                self.finish_committed_txn(&owner, keys, has_primary).await
            }
            AttemptCleanup::ApplyAndUnlockInBatch(keys) => {
                let has_primary = has_committed_writes(&keys);
                self.finish_committed_txn(&owner, keys, has_primary).await
            }
            AttemptCleanup::ApplyAndUnlockThenNotify(keys, waiter) => {
                let writes = self.apply_and_unlock(owner.id, keys).inspect(|_| drop(waiter));
                self.remove_primary_locks_after(writes, vec![(owner.primary.clone(), owner.id)]).await
            }
        };
        lock(&self.active_attempts).end(owner.id.number);
    }

    /// Waits briefly for the node's next request, in order to share its disk sync. Then writes and unlocks the
    /// secondary keys of the queued committed transactions, in batches per shard.
    async fn commit_queued_secondaries(self: Arc<Self>) {
        self.router.next_request_notifier().wait_for_next_request(self.router.env(), SECONDARY_WRITE_BATCH_DELAY).await;
        buggify!(Transactions, "txn-secondaries-late");
        let mut all = std::mem::take(&mut *lock(&self.pending_settlements));
        all.sort_by(|(a, _), (b, _)| a.cmp(b));
        let shards = self.router.group_by_shard(&all);
        let mut all = all.into_iter().map(|(_, txn)| txn);
        let bytes_max = SECONDARY_WRITE_BATCH_BYTES_MAX.get().min(self.router.entry_bytes_max() / 2) as usize;
        let commands =
            shards.into_iter().flat_map(|shard| split_into_batches(all.by_ref().take(shard.len()), bytes_max));
        stream::iter(Vec::from_iter(commands))
            .for_each_concurrent(None, |batch| self.apply_and_unlock_batch(batch))
            .await;
    }

    async fn apply_and_unlock_batch(&self, batch: Vec<(LockOwner, KeysToUnlock)>) {
        probe!(Transactions, batch.len() > 1, "several transactions are settled by one command");
        let numbers: Vec<_> = batch.iter().map(|(owner, _)| owner.id.number).collect();
        let mut keys = Vec::with_capacity(batch.len());
        let mut primaries = Vec::with_capacity(batch.len());
        for (LockOwner { id, primary }, settlements) in batch {
            if has_committed_writes(&settlements) {
                primaries.push((primary, id));
            }
            keys.extend(settlements.into_iter().map(|(key, effect)| (key, (id, effect))));
        }
        keys.sort_by(|(a, _), (b, _)| a.cmp(b));
        // Ignore errors: the leaders of the locked keys will resolve the transactions.
        let _ = self.remove_primary_locks_after(self.release_locks(&keys, TxnOp::ApplyAndUnlockMany), primaries).await;
        let mut active = lock(&self.active_attempts);
        for number in numbers {
            active.end(number);
        }
    }

    /// Applies a transaction's writes, if any, and unlocks its keys, in all shards involved.
    async fn apply_and_unlock(&self, id: TxnId, settlements: KeysToUnlock) -> Result<(), Error> {
        self.release_locks(&settlements, |settlements| TxnOp::ApplyAndUnlock(id, settlements)).await
    }

    /// Sends `op` for the sorted `keys`, repeating it until each shard has released all of its keys.
    async fn release_locks<T: Clone>(
        &self,
        keys: &[(Bytes, T)],
        op: impl Fn(Vec<(Bytes, T)>) -> TxnOp,
    ) -> Result<(), Error> {
        invariant!(keys.is_sorted_by_key(|(key, _)| key), "keys are released out of order");
        let deadline = self.router.env().now() + self.router.request_deadline();
        let op = &op;
        let release = |mut part: Range<usize>| async move {
            while !part.is_empty() {
                buggify!(Transactions, "txn-release-late");
                let some = keys[part.clone()].iter().take(PROGRAM_KEYS_MAX).cloned().collect();
                match self.router.send_txn_op(op(some), deadline).await? {
                    (TxnReply::KeysSettled(count), _) if (1..=part.len()).contains(&count) => part.start += count,
                    _ => return Err(unexpected_reply()),
                }
            }
            Ok(())
        };
        let parts = self.router.group_by_shard(keys);
        if let [only] = &parts[..] {
            return release(only.clone()).await;
        }
        // Collect all results first, so that an error in one shard does not cancel the requests to the others.
        stream::iter(parts)
            .map(release)
            .buffer_unordered(CONCURRENT_SHARD_REQUESTS_MAX.get())
            .collect::<Vec<_>>()
            .await
            .into_iter()
            .collect()
    }

    /// Writes and unlocks the keys of a committed transaction, and then removes its primary lock if it has one.
    async fn finish_committed_txn(
        &self,
        owner: &LockOwner,
        settlements: KeysToUnlock,
        has_primary: bool,
    ) -> Result<(), Error> {
        let primaries = Vec::from_iter(has_primary.then(|| (owner.primary.clone(), owner.id)));
        self.remove_primary_locks_after(self.apply_and_unlock(owner.id, settlements), primaries).await
    }

    /// Awaits `writes` and, if they succeed, queues the primary locks in `primaries` for removal. Concurrent callers
    /// share the queue. The caller that finds it empty waits for `PRIMARY_REMOVAL_DELAY` and then removes all queued
    /// locks in one batch, while the others return immediately.
    async fn remove_primary_locks_after(
        &self,
        writes: impl Future<Output = Result<(), Error>>,
        primaries: Vec<(Bytes, TxnId)>,
    ) -> Result<(), Error> {
        writes.await?;
        let is_first = !primaries.is_empty() && {
            let mut waiting = lock(&self.primary_locks_to_remove);
            let is_first = waiting.is_empty();
            waiting.extend(primaries);
            is_first
        };
        if !is_first {
            return Ok(());
        }
        self.router.env().sleep(PRIMARY_REMOVAL_DELAY).await;
        buggify!(Transactions, "txn-primary-removal-late");
        let mut primaries = std::mem::take(&mut *lock(&self.primary_locks_to_remove));
        primaries.sort_unstable();
        primaries.dedup_by(|(a, _), (b, _)| a == b);
        self.release_locks(&primaries, TxnOp::RemovePrimaryLocks).await
    }

    /// Finishes or aborts a transaction that has locked `keys`, and possibly other keys. Returns whether the
    /// transaction has committed.
    pub async fn resolve(&self, owner: &LockOwner, mut keys: Vec<Bytes>) -> Result<bool, Error> {
        keys.retain(|key| *key != owner.primary);
        let deadline = self.router.env().now() + self.router.request_deadline();
        match self.router.send_txn_op(TxnOp::Resolve(owner.clone()), deadline).await?.0 {
            TxnReply::NoPrimaryLock => {
                self.apply_and_unlock(owner.id, keys_to_unlock_without_writes(keys)).await.map(|()| false)
            }
            TxnReply::Committed(effects) => {
                let all: BTreeMap<_, _> = keys_to_unlock_without_writes(keys).into_iter().chain(effects).collect();
                self.finish_committed_txn(owner, all.into_iter().collect(), true).await.map(|()| true)
            }
            _ => Err(unexpected_reply()),
        }
    }
}

/// Groups transactions into commands of at most `bytes_max` bytes. A larger transaction gets a command of its own.
fn split_into_batches(
    all: impl Iterator<Item = (LockOwner, KeysToUnlock)>,
    bytes_max: usize,
) -> Vec<Vec<(LockOwner, KeysToUnlock)>> {
    let mut commands = Vec::<Vec<_>>::new();
    let mut sum = 0;
    for (owner, keys) in all {
        let bytes = encoded_size_bytes(&keys) + keys.len() * encoded_size_bytes(&owner.id);
        sum += bytes;
        match commands.last_mut().filter(|_| sum <= bytes_max) {
            Some(last) => last.push((owner, keys)),
            None => {
                commands.push(vec![(owner, keys)]);
                sum = bytes;
            }
        }
    }
    commands
}

fn has_committed_writes(settlements: &KeysToUnlock) -> bool {
    settlements.iter().any(|(_, effect)| effect.is_some())
}

/// Returns whether any of the writes starts a TTL.
pub(super) fn any_write_sets_ttl(settlements: &KeysToUnlock) -> bool {
    settlements.iter().any(|(_, effect)| match effect.as_ref().and_then(|effect| effect.change.as_ref()) {
        Some(Change::Put(_, ttl) | Change::KeepValue(ttl)) => ttl.millis().is_some(),
        Some(Change::Remove) | None => false,
    })
}

fn keys_to_unlock_without_writes(keys: impl IntoIterator<Item = Bytes>) -> KeysToUnlock {
    keys.into_iter().map(|key| (key, None)).collect()
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::{Incarnation, StoreId};

    use super::*;

    #[test]
    fn batches_hold_whole_transactions_within_the_size_limit() {
        let id = TxnId { number: 1, store: StoreId(1), incarnation: Incarnation(1) };
        let txn =
            |bytes| (LockOwner { id, primary: Bytes::new() }, keys_to_unlock_without_writes([vec![0; bytes].into()]));
        let commands = split_into_batches([400, 400, 400, 2000, 10, 10].map(txn).into_iter(), 1000);
        assert_eq!(commands.iter().map(Vec::len).collect::<Vec<_>>(), [2, 1, 1, 2]);
    }
}
