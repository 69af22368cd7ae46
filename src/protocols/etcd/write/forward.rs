//! Batches the concurrent writes of a node's clients, and forwards them to the sequencer (the task that orders a
//! keyspace's writes) in one call. A call between nodes, with its task and timers, costs more than evaluating a put.
//!
//! Invariant: each write gets its own result. Only a failure of the call itself affects all of them (workload `etcd`).

use std::{mem, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{Either, select};
use matrixkv_base::{buggify::buggify, probe::probe};
use prost::Message;
use tokio::sync::oneshot;

use super::{jobs::SequencerJob, outbox::ForwardBatch, sequencer, writer::KeyspaceWriter};
use crate::{
    format::{
        Error, ErrorCause,
        call::{Command, Reply, Writes},
        grpc::decode,
        proto::{Op, RequestOp, TxnRequest},
    },
    mvcc::KeyspaceCache,
};

/// The maximum size of a write that is batched. A larger write gains nothing from batching, and is sent alone.
const BATCHED_WRITE_BYTES_MAX: usize = 16 << 10;

/// The interval at which a pending call checks whether the sequencer (the task that orders a keyspace's writes) has
/// moved to another node.
pub(super) const SEQUENCER_MOVE_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The wire format of one write in a forwarded batch.
#[derive(Clone, PartialEq, Message)]
struct ForwardedWrite {
    #[prost(message, required, tag = 1)]
    txn: TxnRequest,
    /// Whether the write is a [`Command::Put`] rather than a [`Command::Txn`].
    #[prost(bool, tag = 2)]
    is_put: bool,
}

/// Returns whether a transaction with this `branch` may be forwarded in a batch with other requests. The branch must
/// either only read, or only write without returning previous values. Then only a read can produce a response that is
/// too large for the batch, and a read can safely be repeated.
fn is_batchable_branch(branch: &[RequestOp]) -> bool {
    let ops = || branch.iter().filter_map(RequestOp::op);
    ops().all(|op| matches!(op, Op::Range(_)))
        || ops().all(|op| match op {
            Op::Put(put) => !put.prev_kv,
            Op::Delete(delete) => !delete.prev_kv,
            Op::Range(_) | Op::Txn(_) => false,
        })
}

/// Encodes `command` for a forwarded batch, or returns `None` if it must be sent alone.
fn encode_if_batchable(command: &Command) -> Option<Bytes> {
    let (Command::Put(txn) | Command::Txn(txn)) = command else { return None };
    let may_share = is_batchable_branch(&txn.success)
        && is_batchable_branch(&txn.failure)
        && txn.encoded_len() <= BATCHED_WRITE_BYTES_MAX;
    may_share
        .then(|| ForwardedWrite { txn: txn.clone(), is_put: matches!(command, Command::Put(_)) }.encode_to_vec().into())
}

/// Sends `command` to another node, batched with other writes if possible. Does not retry.
pub(crate) async fn send(
    writer: &Arc<KeyspaceWriter>,
    node: u64,
    command: &Command,
    timeout: Duration,
) -> Result<Reply, Error> {
    let cache = &writer.cache;
    // Do not batch a retry that has already used up part of its timeout. A batch uses the shortest timeout of its
    // writes, so the retry would shorten the timeout of all the others.
    let Some(write) = encode_if_batchable(command).filter(|_| timeout > cache.limits().request_timeout * 9 / 10) else {
        return Box::pin(call_remote_sequencer(cache, node, command.clone(), timeout)).await;
    };
    let (reply, replied) = oneshot::channel();
    if writer.outbox.push(node, timeout, write, reply, cache.limits().row_and_page_bytes_max) {
        cache.host().spawn("forward etcd writes", Box::pin(send_oldest_batch(writer.clone())));
    }
    replied.await.unwrap_or(Err(Error::UNKNOWN))
}

/// Sends `command` to `node`, and gives up soon after another node has taken over the sequencer (the task that orders a
/// keyspace's writes). A frozen node neither responds nor closes its connections, so the call would otherwise hang
/// until its timeout.
async fn call_remote_sequencer(
    cache: &KeyspaceCache,
    node: u64,
    command: Command,
    timeout: Duration,
) -> Result<Reply, Error> {
    let host = cache.host();
    let sequencer = cache.cached_head().map(|head| head.sequencer);
    let replaced = async {
        loop {
            host.sleep(SEQUENCER_MOVE_CHECK_INTERVAL).await;
            if cache.cached_head().is_some_and(|head| Some(head.sequencer) != sequencer && head.node != node) {
                // Wait a little longer: after an orderly handover, the old write sequencer's response is still on its
                // way.
                return host.sleep(host.add_round_trip_margin(SEQUENCER_MOVE_CHECK_INTERVAL)).await;
            }
        }
    };
    match select(pin!(cache.send_command_to_node(node, command, timeout)), pin!(replaced)).await {
        Either::Left((outcome, _)) => outcome,
        Either::Right(_) => Err(Error::UNKNOWN),
    }
}

/// Sends the oldest batch in the outbox, and passes each result to its caller.
async fn send_oldest_batch(writer: Arc<KeyspaceWriter>) {
    let cache = &writer.cache;
    cache.host().yield_now().await;
    buggify!(Etcd, "etcd-forwarding-late");
    let ForwardBatch { sequencer_node: node, timeout, writes: encoded, replies, .. } = writer.outbox.take_oldest();
    probe!(Etcd, encoded.len() > 1, "several etcd writes go to the sequencer in one call");
    let mut outcomes = call_remote_sequencer(cache, node, Command::ForwardedWrites(Writes { encoded }), timeout).await;
    for (index, reply) in replies.into_iter().enumerate() {
        let outcome = match &mut outcomes {
            Ok(all) => all.outcomes.get_mut(index).map(mem::take).map_or(Err(Error::UNKNOWN), Reply::decode_outcome),
            Err(error) => Err(error.clone()),
        };
        // Ignore the error: the caller may have stopped waiting.
        let _ = reply.send(outcome);
    }
}

/// Submits a forwarded batch of writes to the write sequencer on this node, and collects their results.
pub(crate) async fn execute_forwarded_writes(
    writer: &Arc<KeyspaceWriter>,
    writes: Vec<Bytes>,
    timeout: Duration,
) -> Result<Reply, Error> {
    let writes = writes.into_iter().map(decode).collect::<Result<Vec<ForwardedWrite>, _>>()?;
    let cache = &writer.cache;
    let deadline = cache.host().now() + timeout;
    let submit = |ForwardedWrite { txn, is_put }| {
        let (command, (reply, replied)) =
            (if is_put { Command::Put(txn) } else { Command::Txn(txn) }, oneshot::channel());
        sequencer::submit(writer, Some(SequencerJob { command, deadline, reply }));
        replied
    };
    let replies = Vec::from_iter(writes.into_iter().map(submit));
    let mut outcomes = Vec::new();
    let gather = async {
        let mut bytes = 0;
        for replied in replies {
            let outcome = replied.await.unwrap_or(Err(Error::UNKNOWN));
            let is_read = outcome.as_ref().is_ok_and(is_read_only_reply);
            let mut outcome = Reply::encode_outcome(outcome);
            if is_read && bytes > 0 && bytes + outcome.len() > cache.limits().row_and_page_bytes_max {
                probe!(Etcd, "the answer to a forwarded etcd transaction finds no room, so it is sent again");
                outcome = Reply::encode_outcome(Err(ErrorCause::Busy.into()));
            }
            bytes += outcome.len();
            outcomes.push(outcome);
        }
    };
    // Stop collecting results at the timeout. The remaining writes may still be applied, so their callers get an
    // unknown outcome.
    cache.host().with_timeout(timeout, gather).await;
    Ok(Reply { outcomes, ..Reply::default() })
}

/// Returns whether `reply`, the result of one transaction in a forwarded batch, shows that it ran a read-only branch.
fn is_read_only_reply(reply: &Reply) -> bool {
    reply.txn.as_ref().and_then(|txn| txn.responses.first()).is_some_and(|first| first.response_range.is_some())
}
