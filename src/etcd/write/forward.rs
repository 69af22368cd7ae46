//! Sends the writes that a node's clients make at one moment to the sequencer in one call. A call between nodes, with its
//! task and its timers, costs more than the evaluation of a put.
//!
//! Invariant: each write has an outcome of its own. Only a failure of the call itself is shared by all
//! (workload `etcd`).

use std::{mem, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{Either, select};
use matrixkv_base::{
    buggify::{AnyEnv, buggify},
    probe::probe,
};
use prost::Message;
use tokio::sync::oneshot;

use super::{jobs::Job, outbox::Parcel, sequencer, writer::Writer};
use crate::{
    format::{
        Cause, Error,
        call::{Command, Reply, Writes},
        grpc::decode,
        proto::{Op, RequestOp, TxnRequest},
    },
    mvcc::Mirror,
};

/// A longer write gains nothing from company, and goes alone.
const WRITE_BYTES_MAX: usize = 16 << 10;

/// A call that waits looks at this interval whether the sequencer has moved.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(200);

/// A write as it travels.
#[derive(Clone, PartialEq, Message)]
struct Write {
    #[prost(message, required, tag = 1)]
    txn: TxnRequest,
    /// Whether it is a [`Command::Put`].
    #[prost(bool, tag = 2)]
    is_put: bool,
}

/// Whether a long answer to this branch proves that it has written nothing. Such an answer may be dropped.
fn is_short_or_harmless(branch: &[RequestOp]) -> bool {
    let ops = || branch.iter().filter_map(RequestOp::op);
    ops().all(|op| matches!(op, Op::Range(_)))
        || ops().all(|op| match op {
            Op::Put(put) => !put.prev_kv,
            Op::Delete(delete) => !delete.prev_kv,
            Op::Range(_) | Op::Txn(_) => false,
        })
}

/// The encoded write, if `command` may share a call.
fn shareable(command: &Command) -> Option<Bytes> {
    let (Command::Put(txn) | Command::Txn(txn)) = command else { return None };
    let may_share = is_short_or_harmless(&txn.success)
        && is_short_or_harmless(&txn.failure)
        && txn.encoded_len() <= WRITE_BYTES_MAX;
    may_share.then(|| Write { txn: txn.clone(), is_put: matches!(command, Command::Put(_)) }.encode_to_vec().into())
}

/// Sends `command` to another node, once.
pub(crate) async fn send(
    writer: &Arc<Writer>,
    node: u64,
    command: &Command,
    timeout: Duration,
) -> Result<Reply, Error> {
    let mirror = &writer.mirror;
    // A late try has little time left, and would cut the wait of the others short.
    let Some(write) = shareable(command).filter(|_| timeout > mirror.limits().deadline * 9 / 10) else {
        return Box::pin(call(mirror, node, command.clone(), timeout)).await;
    };
    let (reply, replied) = oneshot::channel();
    if writer.outbox.push(node, timeout, write, reply, mirror.limits().part_bytes) {
        mirror.host().spawn("forward etcd writes", Box::pin(post(writer.clone())));
    }
    replied.await.unwrap_or(Err(Error::UNKNOWN))
}

/// A frozen node neither answers nor breaks its connections. So the call ends soon after another node has taken over.
async fn call(mirror: &Mirror, node: u64, command: Command, timeout: Duration) -> Result<Reply, Error> {
    let host = mirror.host();
    let sequencer = mirror.known().map(|head| head.sequencer);
    let replaced = async {
        loop {
            host.sleep(LOOK_EVERY).await;
            if mirror.known().is_some_and(|head| Some(head.sequencer) != sequencer && head.node != node) {
                // A sequencer that has resigned in order has its answer on the way.
                return host.sleep(host.patience(LOOK_EVERY)).await;
            }
        }
    };
    match select(pin!(mirror.call(node, command, timeout)), pin!(replaced)).await {
        Either::Left((outcome, _)) => outcome,
        Either::Right(_) => Err(Error::UNKNOWN),
    }
}

/// Sends the oldest parcel, and hands out its outcomes.
async fn post(writer: Arc<Writer>) {
    let mirror = &writer.mirror;
    mirror.host().let_others_run().await;
    buggify!(AnyEnv, Etcd, "etcd-forwarding-late");
    let Parcel { node, timeout, writes, replies, .. } = writer.outbox.take_oldest();
    probe!(Etcd, writes.len() > 1, "several etcd writes go to the sequencer in one call");
    let mut outcomes = call(mirror, node, Command::Writes(Writes { writes }), timeout).await;
    for (place, reply) in replies.into_iter().enumerate() {
        let outcome = match &mut outcomes {
            Ok(all) => all.outcomes.get_mut(place).map(mem::take).map_or(Err(Error::UNKNOWN), Reply::decode_outcome),
            Err(why) => Err(why.clone()),
        };
        // The caller may have gone.
        let _ = reply.send(outcome);
    }
}

/// Passes the writes of a call to the sequencer on this node, and gathers their outcomes.
pub(crate) async fn execute(writer: &Arc<Writer>, writes: Vec<Bytes>, timeout: Duration) -> Result<Reply, Error> {
    let writes = writes.into_iter().map(decode).collect::<Result<Vec<Write>, _>>()?;
    let mirror = &writer.mirror;
    let deadline = mirror.host().now() + timeout;
    let submit = |Write { txn, is_put }| {
        let (command, (reply, replied)) =
            (if is_put { Command::Put(txn) } else { Command::Txn(txn) }, oneshot::channel());
        sequencer::submit(writer, Some(Job { command, deadline, reply }));
        replied
    };
    let (replies, mut outcomes) = (Vec::from_iter(writes.into_iter().map(submit)), Vec::new());
    let gather = async {
        let mut bytes = 0;
        for replied in replies {
            let outcome = replied.await.unwrap_or(Err(Error::UNKNOWN));
            let is_read = outcome.as_ref().is_ok_and(is_of_reads);
            let mut outcome = Reply::encode_outcome(outcome);
            if is_read && bytes > 0 && bytes + outcome.len() > mirror.limits().part_bytes {
                probe!(Etcd, "the answer to a forwarded etcd transaction finds no room, so it is sent again");
                outcome = Reply::encode_outcome(Err(Cause::Busy.into()));
            }
            bytes += outcome.len();
            outcomes.push(outcome);
        }
    };
    // Writes without an outcome by then may still happen, which is what their callers hear.
    mirror.host().within(timeout, gather).await;
    Ok(Reply { outcomes, ..Reply::default() })
}

/// Whether a shareable transaction has run a branch that only reads.
fn is_of_reads(reply: &Reply) -> bool {
    reply.txn.as_ref().and_then(|txn| txn.responses.first()).is_some_and(|first| first.response_range.is_some())
}
