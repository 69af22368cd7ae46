//! The send queue of a connection, bounded by message count and bytes. It has many producers and one consumer.

use std::{
    collections::VecDeque,
    mem,
    sync::{Mutex, MutexGuard},
};

use matrixkv_base::{invariant::invariant, types::CallId, wire::Body};
use tokio::sync::Notify;

use crate::{
    NetworkLimits,
    link::{ENVELOPE_OVERHEAD_BYTES_MAX, body_bytes},
};

/// A bounded queue of messages to send on one connection. While closed, it rejects all messages.
#[derive(Debug)]
pub(super) struct Outbox {
    limits: NetworkLimits,
    state: Mutex<OutboxState>,
    message_queued: Notify,
}

#[derive(Debug, Default)]
struct OutboxState {
    /// The queued messages, each with its encoded size in bytes.
    queued_messages: VecDeque<(u64, Body)>,
    queued_bytes: u64,
    closed: bool,
    /// Whether the writer should close the connection once the queue is empty.
    is_close_requested: bool,
}

impl Outbox {
    pub(super) fn new(limits: NetworkLimits) -> Self {
        Self { limits, state: Mutex::default(), message_queued: Notify::new() }
    }

    /// Queues `body`. Returns it instead if the queue is full or closed, or if it exceeds the frame size limit. An
    /// empty queue accepts a body above its byte limit, so that a large message can still be sent.
    #[must_use]
    pub(super) fn push(&self, body: Body) -> Option<Body> {
        let bytes = body_bytes(&body);
        if bytes + ENVELOPE_OVERHEAD_BYTES_MAX > self.limits.frame_bytes_max {
            return Some(body);
        }
        let mut state = self.lock();
        if state.closed || !state.has_capacity(bytes, &self.limits) {
            return Some(body);
        }
        state.queued_bytes += bytes;
        state.queued_messages.push_back((bytes, body));
        drop(state);
        self.message_queued.notify_one();
        None
    }

    /// Resolves when a message is queued or [`Self::request_close`] has been called. Only one task may wait at a time.
    pub(super) async fn wait_for_message_or_close(&self) {
        while self.is_idle() {
            self.message_queued.notified().await;
        }
    }

    fn is_idle(&self) -> bool {
        let state = self.lock();
        state.queued_messages.is_empty() && !state.is_close_requested
    }

    /// Asks the writer to close its connection once the queue is empty.
    pub(super) fn request_close(&self) {
        self.lock().is_close_requested = true;
        self.message_queued.notify_one();
    }

    /// Returns whether [`Self::request_close`] was called since the queue was last closed.
    pub(super) fn is_close_requested(&self) -> bool {
        self.lock().is_close_requested
    }

    /// Dequeues messages until their total size reaches `bytes_max` or the queue is empty.
    pub(super) fn take(&self, bytes_max: u64) -> Vec<Body> {
        let mut state = self.lock();
        let mut dequeued = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max {
            let Some((size, body)) = state.queued_messages.pop_front() else { break };
            bytes += size;
            dequeued.push(body);
        }
        state.queued_bytes -= bytes;
        invariant!(
            state.queued_bytes == 0 || !state.queued_messages.is_empty(),
            "an empty outbox counts {} bytes",
            state.queued_bytes
        );
        dequeued
    }

    /// Removes the request `call` from the queue. Returns true if it was queued.
    pub(super) fn withdraw(&self, call: CallId) -> bool {
        let mut state = self.lock();
        let Some(at) = state.queued_messages.iter().position(|(_, body)| body.is_request_with_id(call)) else {
            return false;
        };
        let (bytes, _) = state.queued_messages.remove(at).expect("the index is in range");
        state.queued_bytes -= bytes;
        true
    }

    /// Closes the queue and returns the unsent messages.
    pub(super) fn close(&self) -> Vec<Body> {
        let state = mem::replace(&mut *self.lock(), OutboxState { closed: true, ..OutboxState::default() });
        state.queued_messages.into_iter().map(|(_, body)| body).collect()
    }

    /// Closes the queue if it is empty. Returns whether it is closed.
    pub(super) fn close_if_empty(&self) -> bool {
        let mut state = self.lock();
        state.closed |= state.queued_messages.is_empty();
        state.closed
    }

    /// Reopens a closed queue.
    pub(super) fn open(&self) {
        self.lock().closed = false;
    }

    fn lock(&self) -> MutexGuard<'_, OutboxState> {
        self.state.lock().expect("lock poisoned")
    }
}

impl OutboxState {
    fn has_capacity(&self, bytes: u64, limits: &NetworkLimits) -> bool {
        self.queued_messages.is_empty()
            || (self.queued_messages.len() < limits.queue_messages_max
                && self.queued_bytes + bytes <= limits.queue_bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::wire::Request;

    use super::*;

    fn outbox() -> Outbox {
        Outbox::new(NetworkLimits {
            queue_messages_max: 3,
            queue_bytes_max: 1000,
            frame_bytes_max: 5000,
            queued_events_max: 1,
            connections_max: 1,
        })
    }

    fn body(call: u64) -> Body {
        Body::Request { call: CallId(call), request: Request::Routes }
    }

    fn body_of_size(bytes: usize) -> Body {
        let message = vec![0; bytes].into();
        let peer = matrixkv_base::types::Peer {
            replica: Default::default(),
            store: Default::default(),
            role: matrixkv_base::types::PeerRole::Voter,
        };
        let shard = Default::default();
        let epoch = Default::default();
        Body::Raft(matrixkv_base::wire::RaftMessage {
            shard,
            from: peer,
            to: peer,
            epoch,
            range: None,
            quiesce_index: None,
            message,
        })
    }

    #[test]
    fn queue_is_bounded_by_count() {
        let outbox = outbox();
        assert!((0..3).all(|call| outbox.push(body(call)).is_none()));
        assert_eq!(outbox.push(body(3)), Some(body(3)));
        assert_eq!(outbox.take(u64::MAX), [body(0), body(1), body(2)]);
        assert!(outbox.push(body(4)).is_none());
    }

    #[test]
    fn byte_limit_applies_except_to_the_first_message() {
        let outbox = outbox();
        assert!(outbox.push(body_of_size(4000)).is_none());
        assert!(outbox.push(body(1)).is_some());
        assert_eq!(outbox.take(1).len(), 1);
        assert!(outbox.push(body_of_size(500)).is_none());
        assert!(outbox.push(body_of_size(500)).is_some());
        assert!(outbox.push(body_of_size(300)).is_none());
    }

    #[test]
    fn oversized_message_is_rejected() {
        assert!(outbox().push(body_of_size(4990)).is_some());
    }

    #[test]
    fn a_withdrawn_request_is_not_sent() {
        let outbox = outbox();
        assert!((0..3).all(|call| outbox.push(body(call)).is_none()));
        assert!(outbox.withdraw(CallId(1)));
        assert!(!outbox.withdraw(CallId(1)));
        assert!(outbox.push(body(3)).is_none(), "withdrawing frees a slot");
        assert_eq!(outbox.take(u64::MAX), [body(0), body(2), body(3)]);
        assert!(!outbox.withdraw(CallId(0)), "the request was already dequeued");
        assert_eq!(outbox.lock().queued_bytes, 0);
    }

    #[test]
    fn closed_queue_rejects_messages() {
        let outbox = outbox();
        assert_eq!(outbox.push(body(1)), None);
        assert_eq!(outbox.close(), [body(1)]);
        assert!(outbox.push(body(2)).is_some());
        outbox.open();
        assert!(outbox.push(body(3)).is_none());
        assert_eq!(outbox.take(u64::MAX), [body(3)]);
    }
}
