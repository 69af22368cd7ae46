//! Sends the writes that a node's clients make at one moment to the sequencer in one call. A call between nodes, with its
//! task and its timers, costs more than the evaluation of a put.
//!
//! Invariant: each write has an outcome of its own. Only a failure of the call itself is shared by all.

use std::{
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::{
    buggify::{AnyEnv, buggify},
    probe::probe,
    types::ClusterVersion,
};
use prost::Message;
use tokio::sync::oneshot;

use crate::{
    Status,
    call::{Command, Reply, Writes},
    inbound::decode,
    inbox::Job,
    keyspace::Keyspace,
    proto::{Op, RequestOp, TxnRequest},
    sequencer,
};

/// A longer write gains nothing from company, and goes alone.
const WRITE_BYTES_MAX: usize = 16 << 10;
/// Writes of one call.
const WRITES_MAX: usize = 64;

/// A write as it travels.
#[derive(Clone, PartialEq, Message)]
struct Write {
    #[prost(message, required, tag = 1)]
    txn: TxnRequest,
    /// Whether it is a [`Command::Put`].
    #[prost(bool, tag = 2)]
    is_put: bool,
}

/// The writes for one call.
struct Parcel {
    node: u64,
    timeout: Duration,
    writes: Vec<Bytes>,
    bytes: usize,
    replies: Vec<oneshot::Sender<Result<Reply, Status>>>,
}

/// The parcels that have not left yet. The limits on requests in flight bound it.
#[derive(Default)]
pub(crate) struct Outbox(Mutex<Vec<Parcel>>);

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
fn shareable(keyspace: &Keyspace, command: &Command) -> Option<Bytes> {
    let (Command::Put(txn) | Command::Txn(txn)) = command else { return None };
    let may_share = is_short_or_harmless(&txn.success)
        && is_short_or_harmless(&txn.failure)
        && txn.encoded_len() <= WRITE_BYTES_MAX
        && keyspace.host().knows(ClusterVersion::ETCD_BATCHES);
    may_share.then(|| Write { txn: txn.clone(), is_put: matches!(command, Command::Put(_)) }.encode_to_vec().into())
}

/// Sends `command` to another node, once.
pub(crate) async fn send(
    keyspace: &Arc<Keyspace>,
    node: u64,
    command: &Command,
    timeout: Duration,
) -> Result<Reply, Status> {
    // A late try has little time left, and would cut the wait of the others short.
    let Some(write) = shareable(keyspace, command).filter(|_| timeout > keyspace.limits().deadline * 9 / 10) else {
        return Box::pin(keyspace.call(node, command.clone(), timeout)).await;
    };
    let (reply, replied) = oneshot::channel();
    if keyspace.outbox.push(node, timeout, write, reply, keyspace.limits().part_bytes) {
        keyspace.host().spawn("forward etcd writes", Box::pin(post(keyspace.clone())));
    }
    replied.await.unwrap_or(Err(Status::TIMED_OUT))
}

impl Outbox {
    /// Adds a write. Whether it has begun a parcel, which then needs a task.
    fn push(
        &self,
        node: u64,
        timeout: Duration,
        write: Bytes,
        reply: oneshot::Sender<Result<Reply, Status>>,
        bytes_max: usize,
    ) -> bool {
        let mut parcels = self.0.lock().expect("no holder panics");
        let is_open = |last: &Parcel| last.node == node && last.writes.len() < WRITES_MAX && last.bytes < bytes_max;
        let is_new = !parcels.last().is_some_and(is_open);
        if is_new {
            parcels.push(Parcel { node, timeout, writes: Vec::new(), bytes: 0, replies: Vec::new() });
        }
        let parcel = parcels.last_mut().expect("there is one now");
        (parcel.timeout, parcel.bytes) = (parcel.timeout.min(timeout), parcel.bytes + write.len());
        parcel.writes.push(write);
        parcel.replies.push(reply);
        is_new
    }
}

/// Sends the oldest parcel, and hands out its outcomes.
async fn post(keyspace: Arc<Keyspace>) {
    keyspace.host().let_others_run().await;
    buggify!(AnyEnv, Etcd, "etcd-forwarding-late");
    let Parcel { node, timeout, writes, replies, .. } = keyspace.outbox.0.lock().expect("no holder panics").remove(0);
    probe!(Etcd, writes.len() > 1, "several etcd writes go to the sequencer in one call");
    let mut outcomes = keyspace.call(node, Command::Writes(Writes { writes }), timeout).await;
    for (place, reply) in replies.into_iter().enumerate() {
        let outcome = match &mut outcomes {
            Ok(all) => all.outcomes.get_mut(place).map(mem::take).map_or(Err(Status::TIMED_OUT), Reply::decode_outcome),
            Err(why) => Err(why.clone()),
        };
        // The caller may have gone.
        let _ = reply.send(outcome);
    }
}

/// Passes the writes of a call to the sequencer on this node, and gathers their outcomes.
pub(crate) async fn execute(keyspace: &Arc<Keyspace>, writes: Vec<Bytes>, timeout: Duration) -> Result<Reply, Status> {
    let writes = writes.into_iter().map(decode).collect::<Result<Vec<Write>, _>>()?;
    let deadline = keyspace.host().now() + timeout;
    let submit = |Write { txn, is_put }| {
        let (command, (reply, replied)) =
            (if is_put { Command::Put(txn) } else { Command::Txn(txn) }, oneshot::channel());
        sequencer::submit(keyspace, Some(Job { command, deadline, reply }));
        replied
    };
    let (replies, mut outcomes) = (Vec::from_iter(writes.into_iter().map(submit)), Vec::new());
    let gather = async {
        let mut bytes = 0;
        for replied in replies {
            let outcome = replied.await.unwrap_or(Err(Status::TIMED_OUT));
            let is_read = outcome.as_ref().is_ok_and(is_of_reads);
            let mut outcome = Reply::encode_outcome(outcome);
            if is_read && bytes > 0 && bytes + outcome.len() > keyspace.limits().part_bytes {
                probe!(Etcd, "the answer to a forwarded etcd transaction finds no room, so it is sent again");
                outcome = Reply::encode_outcome(Err(Status::BUSY));
            }
            bytes += outcome.len();
            outcomes.push(outcome);
        }
    };
    // Writes without an outcome by then may still happen, which is what their callers hear.
    keyspace.host().within(timeout, gather).await;
    Ok(Reply { outcomes, ..Reply::default() })
}

/// Whether a shareable transaction has run a branch that only reads.
fn is_of_reads(reply: &Reply) -> bool {
    reply.txn.as_ref().and_then(|txn| txn.responses.first()).is_some_and(|first| first.response_range.is_some())
}
