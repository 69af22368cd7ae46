//! Resolves the locks of transactions that their coordinators have abandoned.

use std::time::Duration;

use bytes::Bytes;
use matrixkv_base::{
    buggify::buggify,
    mutex::lock,
    probe::probe,
    wire::{LockOwner, LongHeldLock, Request, Response, TxnId},
};
use matrixkv_env::Channel;

use super::{Transactions, overdue::LockResolutionRecipient};

/// How long to wait for a transaction's coordinating node to confirm that it is still running the transaction.
const COORDINATOR_TIMEOUT: Duration = Duration::from_millis(600);

impl Transactions {
    /// Returns whether this node is still coordinating the attempt `id`.
    pub fn is_coordinating(&self, id: TxnId) -> bool {
        let store = self.router.own_store_id();
        lock(&self.active_attempts).contains(store, id)
    }

    /// Handles locks that this node's store has reported as overdue: resolves their transaction, unless its coordinator
    /// is still running it. Returns whether the transaction has committed, or `None` if this call did not resolve it.
    pub async fn resolve_if_abandoned(
        &self,
        long_held_lock: LongHeldLock,
        owner: LockOwner,
        keys: Vec<Bytes>,
    ) -> Option<bool> {
        let id = owner.id;
        lock(&self.overdue_locks).record_overdue_lock(id, long_held_lock, self.router.env().now());
        if !lock(&self.overdue_locks).begin_resolving_txn(id, keys) {
            return None;
        }
        let is_active = self.is_active_on_coordinator(id).await;
        buggify!(Transactions, "txn-resolution-late");
        probe!(Transactions, is_active, "a resolver spares a coordinator that works");
        let is_committed = if is_active { None } else { self.resolve_abandoned_txn(&owner).await };
        lock(&self.overdue_locks).finish_resolving_txn(id);
        is_committed
    }

    /// Asks the node that coordinates the transaction attempt `id` whether that attempt is still running. If one such
    /// query times out, all queries that are queued for the same node fail without being sent, since a paused
    /// coordinator can cause thousands of them.
    async fn is_active_on_coordinator(&self, id: TxnId) -> bool {
        let address = self.router.address_book().stores.get(&id.store).map(|store| store.client_address.clone());
        let Some(address) = address else { return false };
        buggify!(Transactions, "txn-coordinator-check-refused", return false);
        let queued = self.router.env().now();
        let semaphore = lock(&self.overdue_locks).request_semaphore_for(LockResolutionRecipient::Coordinator(id.store));
        let _permit = semaphore.acquire().await;
        if lock(&self.overdue_locks).is_unresponsive_since(id.store, queued) {
            return false;
        }
        // Box the request future, here and in `resolve`, to keep the tasks waiting in the queue small.
        let request = self.router.rpc().call(
            Channel::Client,
            &address,
            Request::IsTxnActive(id),
            self.router.rpc().add_round_trip_margin(COORDINATOR_TIMEOUT),
        );
        let response = Box::pin(request).await;
        lock(&self.overdue_locks).record_coordinator_query(id.store, response.is_ok(), self.router.env().now());
        response == Ok(Response::IsTxnActive(true))
    }

    /// Finishes or aborts an abandoned transaction that this task has claimed with `begin_resolving_txn`. Returns
    /// whether it has committed, or `None` on an error.
    async fn resolve_abandoned_txn(&self, owner: &LockOwner) -> Option<bool> {
        let target = LockResolutionRecipient::PrimaryLock(self.router.shard_of(&owner.primary));
        let semaphore = lock(&self.overdue_locks).request_semaphore_for(target);
        let _permit = semaphore.acquire().await;
        let keys = lock(&self.overdue_locks).keys_of(owner.id);
        Box::pin(self.cleanup_worker.resolve(owner, keys)).await.ok()
    }

    /// Returns the long-held locks in the shards that this node leads.
    pub fn local_long_held_locks(&self) -> Vec<LongHeldLock> {
        lock(&self.overdue_locks).long_held_locks(self.router.env().now())
    }
}
