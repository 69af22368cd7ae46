//! Graceful shutdown of a request connection. A write that is in flight when its connection closes has an unknown
//! outcome. To avoid that, a stopping node accepts no more envelopes, responds to the writes that it has accepted, and
//! sends the sequence number of the last accepted envelope. The peer then knows that its later requests had no effect,
//! and can retry them elsewhere.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Mutex,
};

use matrixkv_base::{
    types::CallId,
    wire::{Body, Request, ShutdownNotice},
};

use super::lock;
use crate::SentWriteRequests;

/// The maximum number of writes that each end of a connection tracks. The outcome of an older write stays unknown.
const TRACKED_WRITES_MAX: usize = 4096;

/// Tracks the write requests sent and received on one connection.
#[derive(Default)]
pub(super) struct WriteRequestTracker(Mutex<WriteRequestTrackerState>);

#[derive(Default)]
struct WriteRequestTrackerState {
    /// The most recent write requests that this node has sent on the connection, each as the sequence number of its
    /// message and its call id.
    sent_write_requests: VecDeque<(u64, CallId)>,
    /// The highest call id among the write requests that were evicted from `sent_write_requests`.
    highest_evicted_call_id: CallId,
    /// The call ids of the write requests that this end of the connection has accepted but not yet responded to.
    pending: BTreeSet<CallId>,
    /// The sequence number of the last accepted envelope.
    last_accepted_seq: u64,
    is_closed: bool,
}

/// Returns the call id if `body` is a write request, which its caller cannot safely retry.
fn call_id_if_write(body: &Body) -> Option<CallId> {
    let Body::Request { call, request } = body else { return None };
    request.is_write().then_some(*call)
}

impl WriteRequestTracker {
    /// Records that this side is sending `body` in the envelope with sequence number `seq`.
    pub fn record_sent(&self, seq: u64, body: &Body) {
        if let Body::Response { call, .. } = body {
            lock(&self.0).pending.remove(call);
        } else if let Some(call) = call_id_if_write(body) {
            let WriteRequestTrackerState { sent_write_requests, highest_evicted_call_id, .. } = &mut *lock(&self.0);
            if sent_write_requests.len() == TRACKED_WRITES_MAX
                && let Some((_, oldest)) = sent_write_requests.pop_front()
            {
                *highest_evicted_call_id = oldest.max(*highest_evicted_call_id);
            }
            sent_write_requests.push_back((seq, call));
        }
    }

    /// Records the arrival of `body` in the envelope with sequence number `seq`. Returns whether to deliver it to the
    /// node.
    pub fn try_accept(&self, seq: u64, body: &Body) -> bool {
        let mut state = lock(&self.0);
        if state.is_closed {
            // Keep accepting pings while the connection shuts down. If this node stopped answering them, the peer would
            // stop waiting for the responses to its pending writes.
            return matches!(body, Body::Request { request: Request::Ping, .. });
        }
        state.last_accepted_seq = seq;
        state.pending.extend(call_id_if_write(body));
        if state.pending.len() > TRACKED_WRITES_MAX {
            state.pending.pop_first();
        }
        true
    }

    /// Stops accepting envelopes, except pings.
    pub fn stop_accepting_envelopes(&self) {
        lock(&self.0).is_closed = true;
    }

    pub fn all_responded(&self) -> bool {
        lock(&self.0).pending.is_empty()
    }

    /// Returns the goodbye frame, which tells the peer the last envelope that was accepted, or `None` if
    /// [`Self::stop_accepting_envelopes`] has not been called.
    pub fn shutdown_notice(&self) -> Option<ShutdownNotice> {
        let state = lock(&self.0);
        state.is_closed.then_some(ShutdownNotice { last_accepted_seq: state.last_accepted_seq })
    }

    /// Returns the call ids of the write requests that this node has sent on the connection.
    pub fn sent_writes(&self) -> SentWriteRequests {
        let state = lock(&self.0);
        SentWriteRequests {
            recent_call_ids: state.sent_write_requests.iter().map(|(_, call)| *call).collect(),
            highest_evicted_call_id: state.highest_evicted_call_id,
        }
    }

    /// Returns the call ids of the sent writes that the peer did not accept, according to its goodbye.
    pub fn unaccepted_call_ids(&self, ShutdownNotice { last_accepted_seq }: ShutdownNotice) -> Vec<CallId> {
        lock(&self.0)
            .sent_write_requests
            .iter()
            .filter(|(seq, _)| *seq > last_accepted_seq)
            .map(|(_, call)| *call)
            .collect()
    }
}
