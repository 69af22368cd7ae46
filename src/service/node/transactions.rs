//! The tasks and timers that a store needs for transactions and cuts.

use std::sync::Arc;

use super::{parts::Parts, tickets::ReplyTo};
use crate::{
    env::Env,
    store::{Input, Overdue, Ticket},
    wire::{CutId, CutReply, CutStep, Response},
};

/// Ends a transaction that holds keys of this node's store, unless its coordinator works on it.
pub(super) fn look_after<E: Env>(parts: &Arc<Parts<E>>, Overdue { hold, holder, keys }: Overdue) {
    let (transactions, metrics) = (parts.transactions.clone(), parts.metrics.clone());
    parts.env.spawn("resolve a transaction", async move {
        if let Some(is_committed) = transactions.look_after(hold, holder, keys).await {
            metrics.transaction(if is_committed { "finished" } else { "aborted" });
        }
    });
}

/// Passes a step of a cut to the store, and tells it when half of a pause is over, and all of it.
pub(super) fn step_cut<E: Env>(parts: &Arc<Parts<E>>, reply_to: ReplyTo, cut: CutId, mut step: CutStep) {
    if let CutStep::Pause(length, _) = &mut step {
        *length = parts.config.limits.cut_pause_max.min(*length);
        let (half, own) = (*length / 2, parts.clone());
        parts.env.spawn("time a pause", async move {
            for is_over in [false, true] {
                own.env.sleep(half).await;
                own.inboxes.to_store(Input::CutTime { cut, is_over });
            }
        });
    }
    let ticket = parts.store_tickets.issue(reply_to);
    if !parts.inboxes.to_store(Input::Cut(Ticket(ticket), cut, Box::new(step))) {
        // A store that has not started leads no shard, and has no view.
        let is_started = parts.inboxes.store.get().is_some();
        let reply = if is_started { CutReply::Later("the inbox of a store is full".into()) } else { CutReply::Over };
        parts.store_tickets.answer(&parts.network, ticket, Response::Cut(reply));
    }
}
