//! Resolves the locks of transactions that their coordinators have abandoned.

use std::time::Duration;

use bytes::Bytes;

use super::{Transactions, overdue::Target};
use crate::{
    buggify::buggify,
    env::{Channel, Env},
    mutex::lock,
    planted,
    probe::probe,
    wire::{LockOwner, LongLock, Request, Response, TxnId},
};

/// The time for a coordinator to say that it still works.
const COORDINATOR_PATIENCE: Duration = Duration::from_millis(600);

impl<E: Env> Transactions<E> {
    /// Whether this node still works on the try.
    pub fn works_on(&self, id: TxnId) -> bool {
        let store = self.router.store();
        lock(&self.active).contains(store, id)
    }

    /// This node's store has had these locks for some time. Ends their transaction, unless its coordinator works on it.
    /// Gives whether it is committed, if this call has ended it.
    pub async fn look_after(&self, long_lock: LongLock, owner: LockOwner, keys: Vec<Bytes>) -> Option<bool> {
        let id = owner.id;
        lock(&self.overdue).report(id, long_lock, self.router.env().now());
        if !lock(&self.overdue).begin_resolving(id, keys) {
            return None;
        }
        let works = self.is_worked_on(id).await;
        buggify!(E, Transactions, "txn-resolution-late");
        probe!(Transactions, works, "a resolver spares a coordinator that works");
        let is_committed = if works { None } else { self.resolve(&owner).await };
        lock(&self.overdue).end_resolving(id);
        is_committed
    }

    /// Asks the coordinator of a try. One timeout counts for all questions in the queue, of which a paused coordinator
    /// leaves thousands.
    async fn is_worked_on(&self, id: TxnId) -> bool {
        let address = self.router.address_book().stores.get(&id.store).map(|store| store.client_address.clone());
        planted!(ResolveWorking, let address = None);
        let Some(address) = address else { return false };
        buggify!(E, Transactions, "txn-coordinator-check-refused", return false);
        let queued = self.router.env().now();
        let queue = lock(&self.overdue).queue(Target::Coordinator(id.store));
        let _permit = queue.acquire().await;
        if lock(&self.overdue).is_silent_since(id.store, queued) {
            return false;
        }
        // Boxed here and below, so that a task in a queue is small.
        let question = self.router.rpc().call(
            Channel::Client,
            &address,
            Request::Works(id),
            self.router.rpc().patience(COORDINATOR_PATIENCE),
        );
        let answer = Box::pin(question).await;
        lock(&self.overdue).note_question(id.store, answer.is_ok(), self.router.env().now());
        answer == Ok(Response::Works(true))
    }

    /// Ends a claimed transaction, and gives whether it is committed.
    async fn resolve(&self, owner: &LockOwner) -> Option<bool> {
        let target = Target::PrimaryLock(self.router.shard_of(&owner.primary));
        let queue = lock(&self.overdue).queue(target);
        let _permit = queue.acquire().await;
        let keys = lock(&self.overdue).keys_of(owner.id);
        Box::pin(self.settler.resolve(owner, keys)).await.ok()
    }

    /// The locks that last too long in the shards that this node leads.
    pub fn own_long_locks(&self) -> Vec<LongLock> {
        lock(&self.overdue).long_locks(self.router.env().now())
    }
}
