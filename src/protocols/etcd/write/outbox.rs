//! Collects writes into batches, each of which is forwarded to the sequencer (the task that orders a keyspace's writes)
//! in one call.

use std::{sync::Mutex, time::Duration};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::format::{Error, call::Reply};

const WRITES_PER_BATCH_MAX: usize = 64;

/// A batch of encoded writes for one call to the write sequencer's node, with the channels for their results.
pub(super) struct ForwardBatch {
    pub sequencer_node: u64,
    pub timeout: Duration,
    pub writes: Vec<Bytes>,
    total_bytes: usize,
    pub replies: Vec<oneshot::Sender<Result<Reply, Error>>>,
}

/// The batches of writes that wait to be forwarded to the write sequencer's node. The limit on in-flight requests
/// bounds their number.
#[derive(Default)]
pub(super) struct Outbox(Mutex<Vec<ForwardBatch>>);

impl Outbox {
    /// Adds a write to the outbox. Returns whether it started a new batch, for which the caller must spawn a sending
    /// task.
    pub fn push(
        &self,
        node: u64,
        timeout: Duration,
        write: Bytes,
        reply: oneshot::Sender<Result<Reply, Error>>,
        bytes_max: usize,
    ) -> bool {
        let mut batches = self.0.lock().expect("lock poisoned");
        let is_open = |last: &ForwardBatch| {
            last.sequencer_node == node && last.writes.len() < WRITES_PER_BATCH_MAX && last.total_bytes < bytes_max
        };
        let is_new = !batches.last().is_some_and(is_open);
        if is_new {
            batches.push(ForwardBatch {
                sequencer_node: node,
                timeout,
                writes: Vec::new(),
                total_bytes: 0,
                replies: Vec::new(),
            });
        }
        let batch = batches.last_mut().expect("an element was pushed if the list was empty");
        (batch.timeout, batch.total_bytes) = (batch.timeout.min(timeout), batch.total_bytes + write.len());
        batch.writes.push(write);
        batch.replies.push(reply);
        is_new
    }

    pub fn take_oldest(&self) -> ForwardBatch {
        self.0.lock().expect("lock poisoned").remove(0)
    }
}
