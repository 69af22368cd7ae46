//! The tasks and timers that a store needs for transactions and consistent snapshots.

use std::sync::Arc;

use matrixkv_base::wire::{ConsistentSnapshotId, ConsistentSnapshotReply, ConsistentSnapshotStep, Response};
use matrixkv_core::store::{Input, OverdueTxnKeys, Ticket};

use crate::{
    context::Context,
    driver::mailbox::{ReplyTo, StoreMailbox},
    txn::Transactions,
};

/// Spawns a task that resolves a transaction with overdue locks in this store, unless its coordinator is still working
/// on it.
pub(super) fn resolve_overdue_txn(
    context: &Context,
    transactions: &Arc<Transactions>,
    OverdueTxnKeys { lock, owner, keys }: OverdueTxnKeys,
) {
    let transactions = transactions.clone();
    let metrics = context.metrics.clone();
    context.env.spawn("resolve a transaction", async move {
        if let Some(is_committed) = transactions.resolve_if_abandoned(lock, owner, keys).await {
            metrics.record_transaction_event(if is_committed { "finished" } else { "aborted" });
        }
    });
}

/// Passes a step of a consistent snapshot to the store. If the step pauses writes, also starts a timer, since raft
/// ticks are too coarse to time the pause. The timer fires halfway, when the store must pin its read view at the
/// latest, and at the end, when it must resume writes.
pub(crate) fn submit_consistent_snapshot_step(
    context: &Context,
    store: &StoreMailbox,
    reply_to: ReplyTo,
    snapshot: ConsistentSnapshotId,
    mut step: ConsistentSnapshotStep,
) {
    if let ConsistentSnapshotStep::PauseWrites(length, _) | ConsistentSnapshotStep::PauseForSharedSnapshot(length) =
        &mut step
    {
        *length = context.config.limits.write_pause_max().min(*length);
        let half = *length / 2;
        let env = context.env.clone();
        let store = store.clone();
        context.env.spawn("time a pause", async move {
            for has_expired in [false, true] {
                env.sleep(half).await;
                store.send(Input::WritePauseTimerFired { snapshot, has_expired });
            }
        });
    }
    let ticket = store.issue_reply_ticket(reply_to);
    if !store.send(Input::ConsistentSnapshot(Ticket(ticket), snapshot, Box::new(step))) {
        // A store that has not started leads no shard, so it holds no part of the consistent snapshot.
        let is_started = store.was_opened();
        let reply = if is_started {
            ConsistentSnapshotReply::RetryLater("the inbox of a store is full".into())
        } else {
            ConsistentSnapshotReply::NotFound
        };
        store.respond(ticket, Response::ConsistentSnapshot(reply));
    }
}
