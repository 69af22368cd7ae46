//! The tasks and timers that a store needs for transactions and consistent snapshots.

use std::sync::Arc;

use crate::{
    env::Env,
    node::{
        context::Context,
        driver::mailbox::{ReplyTo, StoreMailbox},
    },
    store::{Input, Overdue, Ticket},
    txn::Transactions,
    wire::{CutId, CutReply, CutStep, Response},
};

/// Spawns a task that resolves a transaction with overdue locks in this store, unless its coordinator is still working
/// on it.
pub(super) fn look_after<E: Env>(
    context: &Context<E>,
    transactions: &Arc<Transactions<E>>,
    Overdue { lock, owner, keys }: Overdue,
) {
    let (transactions, metrics) = (transactions.clone(), context.metrics.clone());
    context.env.spawn("resolve a transaction", async move {
        if let Some(is_committed) = transactions.look_after(lock, owner, keys).await {
            metrics.transaction(if is_committed { "finished" } else { "aborted" });
        }
    });
}

/// Passes a step of a consistent snapshot to the store. For a pause, also starts a timer that notifies the store at the
/// halfway point and at the end.
pub(in crate::node) fn step_cut<E: Env>(
    context: &Context<E>,
    store: &StoreMailbox<E>,
    reply_to: ReplyTo,
    cut: CutId,
    mut step: CutStep,
) {
    if let CutStep::Pause(length, _) | CutStep::PauseShared(length) = &mut step {
        *length = context.config.limits.longest_cut_pause().min(*length);
        let (half, env, store) = (*length / 2, context.env.clone(), store.clone());
        context.env.spawn("time a pause", async move {
            for is_over in [false, true] {
                env.sleep(half).await;
                store.send(Input::CutTime { cut, is_over });
            }
        });
    }
    let ticket = store.issue(reply_to);
    if !store.send(Input::Cut(Ticket(ticket), cut, Box::new(step))) {
        // A store that has not started leads no shard, so it holds no part of the consistent snapshot.
        let is_started = store.was_opened();
        let reply = if is_started { CutReply::Later("the inbox of a store is full".into()) } else { CutReply::Over };
        store.answer(ticket, Response::Cut(reply));
    }
}
