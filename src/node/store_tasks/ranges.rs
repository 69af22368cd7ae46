//! The background tasks that a node runs on behalf of its store, for shard merges and for watches.

use std::sync::Arc;

use bytes::Bytes;
use matrixkv_base::{
    buggify::buggify,
    types::ShardId,
    wire::{FrozenShard, OpResult, RangeOp, RangeReply, Response, WatchPoll},
};
use matrixkv_core::{
    shard::deduct_wait_from_ttls,
    store::{Input, Ticket},
};

use crate::{
    context::Context,
    driver::mailbox::{ReplyTo, StoreMailbox},
};

/// Spawns a task that asks the left neighbour of the frozen shard `right` to absorb it, and passes the response back to
/// the store. The left neighbour is the shard that owns the keys just before `start`.
pub(super) fn spawn_merge(
    context: &Arc<Context>,
    store: &StoreMailbox,
    shard: ShardId,
    start: &[u8],
    right: FrozenShard,
    confirm_only: bool,
) {
    let task_context = context.clone();
    let store = store.clone();
    let mut via = key_before(start);
    let started_at = context.env.now();
    context.env.spawn("merge a shard", async move {
        buggify!(SplitsAndMerges, "merge-late");
        let response = loop {
            let mut op = RangeOp::AbsorbRightNeighbour { via, right: right.clone(), confirm_only }.into();
            deduct_wait_from_ttls(&mut op, task_context.env.now().since(started_at));
            match task_context.router.send(op).await {
                Ok(OpResult::Range(RangeReply::ContinueAt(further))) => via = further,
                Ok(OpResult::Range(response)) => break Some(response),
                Ok(_) | Err(_) => break None,
            }
        };
        buggify!(SplitsAndMerges, "merge-answer-late", response);
        store.send(Input::AbsorbResponse { shard, response: response.map(Box::new) });
    });
}

/// Returns a key that sorts just before `key`, though not necessarily immediately before it. The two keys are so close
/// that few shard boundaries, if any, lie between them.
fn key_before(key: &[u8]) -> Bytes {
    match key.split_last() {
        Some((last @ 1.., first)) => [first, &[last - 1], &[u8::MAX; 8]].concat().into(),
        other => other.map_or_else(Bytes::new, |(_, first)| Bytes::copy_from_slice(first)),
    }
}

/// Passes a watcher's long-poll request for changes to the store, or responds with an error if the store cannot accept
/// it.
pub(crate) fn queue_watch_poll(store: &StoreMailbox, reply_to: ReplyTo, poll: Box<WatchPoll>) {
    let ticket = store.issue_reply_ticket(reply_to);
    if !store.send(Input::Poll(Ticket(ticket), poll)) {
        let refusal = Err("the store has not started, or its inbox is full".into());
        store.respond(ticket, Response::WatchUpdates(refusal));
    }
}
